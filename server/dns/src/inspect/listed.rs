//! Decides which of Fairlead's listeners a host may list as its name servers.
//!
//! musl asks all name servers at once and takes the first answer, so even the last must answer as the host's own do.

use super::{Request, UpstreamInfo, ask, difference, is_own_address};
use crate::NODE_LOCAL_ADDRESS;
use crate::host_resolvers::HostFiles;
use crate::host_resolvers::records::Records;
use crate::host_resolvers::resolv_conf::DNS_PORT;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Time limit for a server's list of upstreams.
const SERVER_TIME: Duration = Duration::from_secs(1);
/// Maximum number of servers that are compared.
const MAX_SERVERS: usize = 32;

/// What a listener must do for the host's outside names.
#[derive(Debug)]
pub struct Needs<'a> {
    /// The host's own name servers. Without any, it loses nothing if Fairlead does not forward.
    pub upstreams: &'a [SocketAddr],
    /// Whether the host asks a name server over TLS.
    pub uses_tls: bool,
    /// Whether the user accepts other upstreams.
    pub allows_other_upstreams: bool,
}

/// A listener that responds.
#[derive(Clone, Debug)]
pub struct Listener {
    /// Its address.
    pub address: IpAddr,
    /// Its upstreams, if it is recent enough to list them.
    pub upstreams: Option<Vec<UpstreamInfo>>,
}

/// Returns why the host would not get its own answers from `candidate`, which is one of `all`.
#[must_use]
pub fn objection(candidate: &Listener, all: &[Listener], needs: &Needs<'_>) -> Option<String> {
    let is_local = is_own_address(candidate.address);
    let forwards_over_tls = candidate.upstreams.iter().flatten().any(|upstream| upstream.uses_tls);
    if needs.uses_tls && !(is_local && forwards_over_tls) {
        let remedy = if is_local {
            "upgrade it, and remove its --dns-upstream"
        } else {
            "only an agent on this host can be used"
        };
        return Some(format!("this host uses DNS over TLS, and its names would travel in clear text; {remedy}"));
    }

    // The first listener on this host has the host's name servers, or the upstreams that its operator has chosen.
    let reference = all.iter().find(|listener| is_own_address(listener.address));
    let is_reference = reference.is_some_and(|reference| reference.address == candidate.address);
    if needs.upstreams.is_empty() || needs.allows_other_upstreams || is_reference {
        return None;
    }
    let remedy = match reference {
        Some(_) => "",
        None => "; run an agent on this host, or accept that with --allow-other-upstreams",
    };
    let Some(mut theirs) = candidate.upstreams.clone() else {
        return Some(format!("it is too old to list its upstreams{remedy}"));
    };
    let ours = reference.and_then(|reference| reference.upstreams.clone()).unwrap_or_else(|| {
        theirs.retain(|upstream| upstream.zone.is_none());
        needs.upstreams.iter().copied().map(UpstreamInfo::local).collect()
    });
    difference(&ours, candidate.address, &theirs).map(|reason| format!("{reason}{remedy}"))
}

/// Asks the servers that the host lists or has left out for their upstreams, and compares those with its `own` listener's.
/// Returns each server that responds with the [`objection`] to it, if there is one.
pub async fn compare_servers(files: &HostFiles, own: &Listener) -> Vec<(IpAddr, Option<String>)> {
    if !files.is_installed() {
        return Vec::new();
    }
    let records = Records::of(files);
    let mut servers: BTreeSet<IpAddr> = files.fairlead_addresses().into_iter().chain(records.left_out).collect();
    servers.remove(&NODE_LOCAL_ADDRESS.into());
    servers.remove(&own.address);
    let list = async |address: IpAddr| {
        let report = ask((address, DNS_PORT).into(), &Request::List, SERVER_TIME).await.ok()??;
        Some(Listener { address, upstreams: Some(report.upstreams) })
    };
    let responding = join_all(servers.into_iter().take(MAX_SERVERS).map(list)).await;

    // The stand-in for a missing `nameserver` line counts only if it is known to exist.
    let exists = |upstream: &&UpstreamInfo| !upstream.is_implied || upstream.test.is_some();
    let own_upstreams = own.upstreams.iter().flatten().filter(exists);
    let addresses: Vec<SocketAddr> = own_upstreams.clone().map(|upstream| upstream.address).collect();
    let needs = Needs {
        upstreams: &addresses,
        uses_tls: own_upstreams.into_iter().any(|upstream| upstream.uses_tls),
        allows_other_upstreams: records.allows_other_upstreams,
    };
    let all = std::slice::from_ref(own);
    responding.into_iter().flatten().map(|server| (server.address, objection(&server, all, &needs))).collect()
}
