//! Decides which clients are trusted. Only they may use recursion and receive large UDP replies, because either would
//! let any host use the server for amplification attacks.

use crate::config::LocalNetworksFn;
use crate::data::ZoneData;
use crate::node_local::NODE_LOCAL_ADDRESS;
use fairlead_proto::lock::MutexExt as _;
use ipnet::IpNet;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The host's networks are read again for a client outside them, but not more often than this.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// That interval grows to this many times the duration of a slow read.
const REFRESH_PAUSE_FACTOR: u32 = 100;
/// How long a network is trusted after it was last seen on the host.
const MAX_AGE: Duration = Duration::from_secs(10);

pub(crate) struct TrustedClients {
    allowed: Vec<IpNet>,
    read_local: Option<LocalNetworksFn>,
    local: Mutex<Option<LocalNetworks>>,
}

struct LocalNetworks {
    networks: Vec<IpNet>,
    read_at: Instant,
    /// The time after `read_at` during which they are not read again.
    pause: Duration,
}

impl TrustedClients {
    pub fn new(allowed: Vec<IpNet>, read_local: Option<LocalNetworksFn>) -> Self {
        Self { allowed, read_local, local: Mutex::default() }
    }

    pub fn contains(&self, data: &ZoneData, client: IpAddr) -> bool {
        let client = client.to_canonical();
        client.is_loopback()
            || client == NODE_LOCAL_ADDRESS
            || self.allowed.iter().any(|network| network.contains(&client))
            || data.is_cluster_address(client)
            || self.in_local_network(|network| network.contains(&client))
    }

    /// Returns whether `address` is assigned to this host.
    pub fn is_own_address(&self, address: IpAddr) -> bool {
        address.is_loopback() || self.in_local_network(|network| *network == IpNet::from(address))
    }

    fn in_local_network(&self, matches: impl Fn(&IpNet) -> bool) -> bool {
        let Some(read) = &self.read_local else { return false };
        let mut local = self.local.locked();
        if let Some(local) = &*local {
            let (found, age) = (local.networks.iter().any(&matches), local.read_at.elapsed());
            if age < local.pause || (found && age < MAX_AGE) {
                return found;
            }
        }
        let read_at = Instant::now();
        let networks = read().unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to list the host's networks; using the previous list");
            local.take().map(|local| local.networks).unwrap_or_default()
        });
        let pause = (read_at.elapsed() * REFRESH_PAUSE_FACTOR).clamp(MIN_REFRESH_INTERVAL, MAX_AGE);
        local.insert(LocalNetworks { networks, read_at, pause }).networks.iter().any(matches)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;
    use std::sync::Arc;

    #[test]
    fn trusts_cluster_host_and_configured_networks_only() {
        let local: LocalNetworksFn = Arc::new(|| Ok(vec!["172.17.0.0/16".parse().unwrap()]));
        let clients = TrustedClients::new(vec!["198.51.100.0/24".parse().unwrap()], Some(local));
        let trusts = |client: &str| clients.contains(&fixtures::state(), client.parse().unwrap());
        for client in ["127.0.0.9", "::1", "::ffff:10.0.0.21", "10.244.1.2", "172.17.0.2", "198.51.100.7"] {
            assert!(trusts(client), "{client}");
        }
        for client in ["10.0.0.22", "172.18.0.2", "192.0.2.1", "fd00::22"] {
            assert!(!trusts(client), "{client}");
        }
    }

    #[test]
    fn new_container_network_is_found_but_strangers_cause_few_reads() {
        let reads = Arc::new(Mutex::new(0));
        let counter = reads.clone();
        let local: LocalNetworksFn = Arc::new(move || {
            let mut reads = counter.lock().unwrap();
            *reads += 1;
            Ok((*reads > 1).then(|| "172.18.0.0/16".parse().unwrap()).into_iter().collect())
        });
        let (clients, data) = (TrustedClients::new(Vec::new(), Some(local)), fixtures::state());
        let mut queries = 0;
        while !clients.contains(&data, "172.18.0.2".parse().unwrap()) {
            queries += 1;
        }
        assert!(queries > 0 && *reads.lock().unwrap() == 2);
    }
}
