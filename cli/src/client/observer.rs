//! Lets a server's notifier see the problems that `fairlead status` shows, as a client of its own cluster.

use crate::client::config::{self, Overrides};
use crate::client::connect::ServerPool;
use crate::client::diagnosis::findings::Level;
use crate::client::failure::Failure;
use crate::client::{DEFAULT_REQUEST_TIMEOUT, overview};
use crate::notify::{Observation, Problem};
use fairlead_proto::tls::{self, Transport};
use jiff::Timestamp;
use std::path::Path;

/// Looks at the cluster through `servers`, which are tried in order. Without `client_config`, it uses plaintext.
///
/// # Errors
/// Fails if the client configuration is unusable.
pub async fn observe_cluster(servers: &[String], client_config: Option<&Path>) -> Result<Observation, String> {
    // The server replaces its credentials now and then, so they are read each time.
    let transport = client_config.map_or_else(|| Ok(Transport::plain()), read_transport);
    let transport = transport.map_err(|failure| failure.text_without_prefix())?;
    let overview = overview::fetch(&ServerPool::new(servers, transport, None, DEFAULT_REQUEST_TIMEOUT)).await;
    // A drained host that is down is only a note.
    let keys = overview.problems.iter().chain(&overview.notes).map(|problem| &problem.key);
    let silent_hosts = keys.filter_map(|key| key.strip_prefix("host/")).map(str::to_owned).collect();
    let now = Timestamp::now().as_second();
    let problems = overview.problems.into_iter().map(|problem| Problem {
        key: problem.key,
        is_failure: problem.level == Level::Wrong,
        text: problem.text,
        next: problem.next,
        began: now.saturating_sub_unsigned(problem.age_seconds.unwrap_or(0)),
    });
    Ok(Observation { problems: problems.collect(), is_complete: overview.is_complete, silent_hosts })
}

fn read_transport(path: &Path) -> Result<Transport, Failure> {
    let target = config::resolve(&Overrides::default(), Some(&config::read(path)?))?;
    let Some(credentials) = target.credentials else { return Ok(Transport::plain()) };
    let tls = tls::client_config(&credentials);
    tls.map(Transport::tls).map_err(|error| Failure::local(format!("{} is not usable: {error}", path.display())))
}
