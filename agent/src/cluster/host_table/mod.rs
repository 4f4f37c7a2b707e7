//! The node's one table of other hosts. Only its `pinger` does IO; times are durations since any fixed instant.
//!
//! Each part of the agent asks for probes at the rate that it needs, and reads the same [`Record`]. A host is therefore
//! pinged only at the highest of those rates. The monitor sums the records and the servers' word up as [`Verdicts`].

mod pinger;
pub(crate) mod record;

pub(crate) use pinger::Pinger;

use crate::packet::echo::Echo;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::view::NamespacedName;
use record::Record;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::watch;

/// A host that nothing has probed for this long is forgotten.
const RECORD_LIFETIME: Duration = Duration::from_secs(600);

/// What this node holds of the other nodes' hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Verdicts {
    /// The nodes that new connections and datagrams should avoid, whatever the view says of their endpoints.
    pub silent: BTreeSet<String>,
    /// The nodes that have been silent for long enough to permit what cannot be undone.
    pub dead: BTreeSet<String>,
    /// Whether this node has no server although it hears half of the cluster, so that it has to act by itself.
    pub is_without_servers: bool,
    /// This node's pods that pass their probes again, while it acts by itself and a host is silent.
    pub ready_pods: BTreeSet<NamespacedName>,
}

/// What the stream to the servers has told.
#[derive(Debug, Default)]
pub(crate) struct FromServers {
    /// The address of the server in use, if there is another one to move to.
    pub server: Option<IpAddr>,
    /// The nodes that the leader has found unreachable, as far as anything waits for their death.
    pub unreachable: BTreeSet<String>,
    /// The suspected nodes that the leader has found alive, until the monitor takes them.
    pub refuted: BTreeSet<String>,
}

/// The address of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct HostKey {
    address: IpAddr,
    /// Set for a link-local address, which names another host on each interface.
    interface: Option<u32>,
}

impl HostKey {
    pub fn on_interface(address: IpAddr, interface: u32) -> Self {
        let is_link_local = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
        Self { address, interface: is_link_local.then_some(interface) }
    }
}

impl From<IpAddr> for HostKey {
    fn from(address: IpAddr) -> Self {
        Self { address, interface: None }
    }
}

/// A handle to the table. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct HostTable(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    records: Mutex<BTreeMap<HostKey, Record>>,
    from_servers: Mutex<FromServers>,
    verdicts: watch::Sender<Verdicts>,
}

impl HostTable {
    pub fn get(&self, host: impl Into<HostKey>) -> Record {
        self.0.records.locked().get(&host.into()).copied().unwrap_or_default()
    }

    /// Changes the record of a host, if it has been probed.
    pub fn update(&self, host: impl Into<HostKey>, change: impl FnOnce(&mut Record)) {
        if let Some(record) = self.0.records.locked().get_mut(&host.into()) {
            change(record);
        }
    }

    /// Returns the echo request to send, unless the host has had one within `interval`.
    pub fn probe(&self, host: impl Into<HostKey>, interval: Duration, now: Duration) -> Option<Echo> {
        let host = host.into();
        let mut records = self.0.records.locked();
        if !records.contains_key(&host) {
            records.retain(|_, record| !record.is_probe_due(now, RECORD_LIFETIME));
        }
        let record = records.entry(host).or_default();
        if !record.is_probe_due(now, interval) {
            return None;
        }
        record.add_probe(now, interval);
        Some(Echo { address: host.address, sequence: timestamp(now) })
    }

    /// Records an echo reply.
    pub fn receive(&self, reply: Echo, now: Duration) {
        let rtt = Duration::from_millis(timestamp(now).wrapping_sub(reply.sequence).into());
        self.update(reply.address, |record| record.hear_echo(now, rtt));
    }

    pub fn servers_word(&self) -> MutexGuard<'_, FromServers> {
        self.0.from_servers.locked()
    }

    pub fn verdicts(&self) -> watch::Receiver<Verdicts> {
        self.0.verdicts.subscribe()
    }

    /// Sets the verdicts, and wakes their readers if that changes them.
    pub fn publish(&self, verdicts: Verdicts) {
        self.0.verdicts.send_if_modified(|published| std::mem::replace(published, verdicts) != *published);
    }
}

/// Returns the sequence number of an echo request. It is the time in milliseconds, so a reply tells its own round trip.
#[allow(clippy::cast_possible_truncation, reason = "only differences are used")]
fn timestamp(now: Duration) -> u16 {
    now.as_millis() as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn host_is_pinged_at_the_highest_rate_that_is_asked_for() {
        let table = HostTable::default();
        let asked = (0..10_000).step_by(100).flat_map(|now| [500, 100, 200].map(|interval| (now, interval)));
        assert_eq!(asked.filter_map(|(now, interval)| table.probe(HOST, ms(interval), ms(now))).count(), 100);
    }

    #[test]
    fn own_stall_brings_no_host_closer_to_death() {
        let table = HostTable::default();
        let mut times = (0..1_000).chain(60_000..70_000).step_by(100);
        let died_at = times.find(|now| {
            table.probe(HOST, ms(100), ms(*now));
            table.get(HOST).without_echo.proves_death(ms(*now), Duration::ZERO)
        });
        assert_eq!(died_at, Some(64_000));
    }
}
