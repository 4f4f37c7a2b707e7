//! Resolves the members that are configured by name, so that their hosts count as trusted clients.

use crate::machine::State;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::time::Instant;

/// The time between look-ups, and that time while a name has never resolved.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);

/// The addresses of the members that have names.
#[derive(Default)]
pub(super) struct NamedMembers {
    /// By `HOST:PORT`.
    addresses: BTreeMap<String, Vec<IpAddr>>,
    resolved_at: Option<Instant>,
}

impl NamedMembers {
    /// Returns the members' addresses that are not IP addresses.
    pub fn names(state: &State) -> BTreeSet<String> {
        let addresses = state.members().flat_map(|member| [&member.grpc_address, &member.peer_address]);
        addresses.filter(|address| !address.is_empty() && address.parse::<SocketAddr>().is_err()).cloned().collect()
    }

    /// Resolves `names` if they have changed or it is time, and returns their addresses. A name that fails to resolve keeps
    /// its last ones.
    pub async fn refresh(&mut self, names: BTreeSet<String>) -> BTreeSet<IpAddr> {
        let interval = if self.addresses.values().any(Vec::is_empty) { RETRY_INTERVAL } else { REFRESH_INTERVAL };
        if !names.iter().eq(self.addresses.keys()) || self.resolved_at.is_none_or(|at| at.elapsed() >= interval) {
            let lookup = async |name: String| {
                let found = tokio::time::timeout(LOOKUP_TIMEOUT, fairlead_proto::resolve::lookup(&name)).await;
                let found = found.ok().and_then(Result::ok).map(|found| found.iter().map(SocketAddr::ip).collect());
                let addresses = found.or_else(|| self.addresses.get(&name).cloned()).unwrap_or_default();
                (name, addresses)
            };
            self.addresses = join_all(names.into_iter().map(lookup)).await.into_iter().collect();
            self.resolved_at = Some(Instant::now());
        }
        self.addresses.values().flatten().copied().collect()
    }
}
