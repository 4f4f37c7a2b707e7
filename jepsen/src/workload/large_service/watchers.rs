//! The watchers of the large Service: of its Endpoints object through gRPC, and of its EndpointSlices through the
//! Kubernetes API. They move between servers and resume where they left off, so an event that is lost stays lost.
//!
//! After the faults, each watcher makes one long visit. If it still differs from the pods, the cause is then not that it
//! kept leaving before a server had caught up.

use super::slices::{self, Expired};
use super::{Backends, EndpointsVersion, NAMESPACE, SERVICE, backends_of};
use crate::hosts::Host;
use crate::random::Random;
use crate::workload::RunContext;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{EventType, Kind, WatchRequest};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tonic::{Code, Status};

const WATCHERS_PER_KIND: u8 = 2;
const RECONNECT_DELAY: Duration = Duration::from_millis(150);
/// The length of a visit that begins after the faults. It outlasts the run, unless the stream fails.
const LAST_VISIT: Duration = Duration::from_secs(3_600);

/// What a watcher has received, and what explains it if that is not enough.
#[derive(Clone, Debug, Default)]
pub(super) struct WatcherState {
    /// Its copy of the endpoints, or `None` before the first.
    pub(super) backends: Option<Backends>,
    /// The revision from which it would resume.
    revision: u64,
    /// The number of its current visit.
    visit: u64,
    /// Its current server.
    server: String,
    /// The last error, with the visit that it ended.
    last_error: Option<String>,
}

impl WatcherState {
    fn begin_visit(&mut self, host: Host) {
        self.visit += 1;
        self.server = host.name();
    }

    fn receive(&mut self, revision: u64, backends: Backends) {
        self.revision = revision;
        self.backends = Some(backends);
    }

    fn fail(&mut self, error: &anyhow::Error) {
        self.last_error = Some(format!("in visit {} at {}: {error:#}", self.visit, self.server));
    }
}

impl fmt::Display for WatcherState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { revision, visit, server, .. } = self;
        write!(formatter, "revision {revision}, visit {visit} at {server}, ")?;
        match &self.last_error {
            Some(error) => write!(formatter, "last error {error}"),
            None => formatter.write_str("no error"),
        }
    }
}

fn update_state(context: &RunContext, name: &str, change: impl FnOnce(&mut WatcherState)) {
    change(context.large_service.locked().watchers.entry(name.to_owned()).or_default());
}

/// Records and returns the error that ended a visit, if the watcher did not leave by itself.
fn record_end(context: &RunContext, name: &str, ended: Result<anyhow::Result<()>, Elapsed>) -> Option<anyhow::Error> {
    let error = ended.ok()?.err().unwrap_or_else(|| anyhow::anyhow!("the server ended the stream"));
    update_state(context, name, |state| state.fail(&error));
    Some(error)
}

/// Starts the watchers and returns their names. They end when the run stops.
pub(super) fn spawn(context: &Arc<RunContext>, random: &mut Random) -> Vec<String> {
    let mut names = Vec::new();
    for number in 1..=WATCHERS_PER_KIND {
        let (endpoints, slices) = (format!("Endpoints watcher {number}"), format!("EndpointSlice watcher {number}"));
        tokio::spawn(watch_endpoints(context.clone(), random.fork(), endpoints.clone()));
        tokio::spawn(watch_slices(context.clone(), random.fork(), slices.clone()));
        names.extend([endpoints, slices]);
    }
    names
}

/// Waits briefly, then returns the server for a watcher's next stream and how long to stay there.
async fn next_visit(context: &RunContext, random: &mut Random, name: &str) -> (Host, Duration) {
    tokio::time::sleep(RECONNECT_DELAY).await;
    let number = u8::try_from(1 + random.below(context.cluster.servers.into())).unwrap_or(1);
    let host = Host::Server(number);
    update_state(context, name, |state| state.begin_visit(host));
    let short_visit = Duration::from_millis(500 + random.below(4_000));
    (host, if context.have_faults_ended() { LAST_VISIT } else { short_visit })
}

async fn watch_slices(context: Arc<RunContext>, mut random: Random, name: String) {
    let publish = |slices: &slices::Slices| {
        update_state(&context, &name, |state| state.receive(slices.revision, slices.backends()));
    };
    let mut listed = None;
    while !context.is_stopped() {
        let (host, stay) = next_visit(&context, &mut random, &name).await;
        if listed.is_none() {
            let list = slices::list(&context.cluster, host).await;
            listed = list
                .inspect(publish)
                .inspect_err(|error| update_state(&context, &name, |state| state.fail(error)))
                .ok();
        }
        let Some(current) = &mut listed else { continue };
        let ended = timeout(stay, slices::watch(&context.cluster, host, current, publish)).await;
        if record_end(&context, &name, ended).is_some_and(|error| error.is::<Expired>()) {
            listed = None;
        }
    }
}

async fn watch_endpoints(context: Arc<RunContext>, mut random: Random, name: String) {
    let mut current = None;
    while !context.is_stopped() {
        let (host, stay) = next_visit(&context, &mut random, &name).await;
        let ended = timeout(stay, read_endpoints(&context, host, &name, &mut current)).await;
        let error = record_end(&context, &name, ended);
        if error.is_some_and(|error| error.downcast_ref().map(Status::code) == Some(Code::OutOfRange)) {
            context.large_service.locked().versions.extend(current.take());
        }
    }
}

/// Keeps `current` up to date, and records each version when the next one replaces it.
async fn read_endpoints(
    context: &RunContext,
    host: Host,
    name: &str,
    current: &mut Option<EndpointsVersion>,
) -> anyhow::Result<()> {
    let request = WatchRequest {
        kind: Kind::Endpoints as i32,
        namespace: NAMESPACE.to_owned(),
        name: SERVICE.to_owned(),
        from_revision: current.as_ref().map_or(0, |version| version.until),
        ..WatchRequest::default()
    };
    let mut stream = ObjectsClient::new(context.cluster.dial(host).await?).watch(request).await?.into_inner();
    // The initial state can be resumed only after its bookmark: the object's own revision may be compacted already.
    let mut initial = current.is_none().then_some(None);
    while let Some(message) = stream.message().await? {
        let (source, revision) = (format!("{name} at {}", host.name()), message.revision);
        let version = message.object.as_ref().map(|object| {
            let backends = if message.r#type() == EventType::Deleted { Vec::new() } else { backends_of(object) };
            EndpointsVersion { source, from: revision, until: revision, backends }
        });
        let mut observed = context.large_service.locked();
        match (version, &mut initial) {
            (Some(version), Some(pending)) => *pending = Some(version),
            (Some(version), None) => {
                let replaced = current.replace(version);
                observed
                    .versions
                    .extend(replaced.map(|old| EndpointsVersion { until: revision.saturating_sub(1), ..old }));
            }
            (None, _) => {
                if message.initial_events_end {
                    *current = initial.take().flatten();
                }
                if let Some(version) = current {
                    version.until = version.until.max(revision);
                }
            }
        }
        if let Some(version) = current {
            observed.watchers.entry(name.to_owned()).or_default().receive(version.until, version.backends.clone());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_names_the_revision_and_the_visit_of_the_last_error() {
        let (first, second) = (Host::Server(1), Host::Server(2));
        let mut state = WatcherState::default();
        state.begin_visit(first);
        state.receive(41, Vec::new());
        assert_eq!(state.to_string(), format!("revision 41, visit 1 at {}, no error", first.name()));
        state.fail(&Expired.into());
        state.begin_visit(second);
        let error = format!("last error in visit 1 at {}: the revision has expired", first.name());
        assert_eq!(state.to_string(), format!("revision 41, visit 2 at {}, {error}", second.name()));
    }
}
