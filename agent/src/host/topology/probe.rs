//! Measures whether other hosts route a network back through this one.
//!
//! The host sends them an echo request from its own address in that network. A reply shows that they do. Silence shows
//! the opposite only if the same host answers an ordinary request, because it may be down or ignore ICMP.

use crate::kernel::linux::spawn_in_namespace;
use crate::packet::echo::{Echo, EchoSockets};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The time between two measurements. Another host's routes change without notice.
const INTERVAL: Duration = Duration::from_secs(30);
/// How often a request is sent until it is answered, and how long each attempt waits.
const ATTEMPTS: u16 = 5;
const ATTEMPT_WAIT: Duration = Duration::from_millis(200);
/// How many ordinary requests a host must answer before its silence counts. One could be its first sign of life.
const MIN_CONTROL_REPLIES: usize = 2;

/// For each measured address of this host, whether replies to its network come back through this host.
pub(super) type ReturnPaths = BTreeMap<IpAddr, bool>;

/// One question to one host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Probe {
    /// This host's address in the network in question.
    pub(super) source: IpAddr,
    pub(super) target: IpAddr,
    /// The interface on which the reply must arrive. One that arrives over the network in question shows that the
    /// target has another way there.
    pub(super) device: Option<String>,
}

/// The task that sends the probes.
pub(in crate::host) struct Prober {
    pub(super) namespace: Option<PathBuf>,
    pub(super) probes: watch::Receiver<Vec<Probe>>,
    pub(super) results: watch::Sender<ReturnPaths>,
}

impl Prober {
    /// Measures whenever the probes change, and every [`INTERVAL`], until cancelled.
    pub(in crate::host) async fn run(mut self, cancel: CancellationToken) {
        let work = async {
            // Until the first probes are planned, the results of the previous run stand.
            let mut is_open = self.probes.changed().await.is_ok();
            while is_open {
                self.measure().await;
                is_open = !matches!(tokio::time::timeout(INTERVAL, self.probes.changed()).await, Ok(Err(_)));
            }
        };
        cancel.run_until_cancelled(work).await;
        cancel.cancelled().await;
    }

    async fn measure(&mut self) {
        let probes = self.probes.borrow_and_update().clone();
        let verdicts = send_all(self.namespace.clone(), probes.clone()).await;
        let old = self.results.borrow().clone();
        let new = merge(&old, &probes, &verdicts);
        if new != old {
            tracing::info!(routed_back = ?new, "measured which networks other hosts route through this one");
            self.results.send_replace(new);
        }
    }
}

/// Returns each source's result: true only if every target with a verdict routes it back. Without any, the `old` stands.
fn merge(old: &ReturnPaths, probes: &[Probe], verdicts: &[(IpAddr, bool)]) -> ReturnPaths {
    let mut new = ReturnPaths::new();
    for (source, returns) in verdicts {
        *new.entry(*source).or_insert(true) &= *returns;
    }
    for probe in probes {
        if let Some(returns) = old.get(&probe.source) {
            new.entry(probe.source).or_insert(*returns);
        }
    }
    new
}

/// Returns the source and the verdict of each probe that has one.
async fn send_all(namespace: Option<PathBuf>, probes: Vec<Probe>) -> Vec<(IpAddr, bool)> {
    if probes.is_empty() {
        return Vec::new();
    }
    // A socket cannot be opened without `CAP_NET_RAW`, or if its address has just been removed. That is no verdict.
    let open_all = move || -> Vec<Exchange> { probes.iter().filter_map(|probe| Exchange::open(probe).ok()).collect() };
    let mut exchanges = spawn_in_namespace(namespace, open_all).await.unwrap_or_default();
    for attempt in 0..ATTEMPTS {
        for exchange in exchanges.iter_mut().filter(|exchange| !exchange.is_answered) {
            exchange.send(attempt);
        }
        tokio::time::sleep(ATTEMPT_WAIT).await;
        exchanges.iter_mut().for_each(Exchange::receive);
    }
    exchanges.iter().filter_map(|exchange| Some((exchange.source, exchange.verdict()?))).collect()
}

/// A probe in flight.
struct Exchange {
    source: IpAddr,
    target: IpAddr,
    probe: EchoSockets,
    /// Sends the ordinary requests.
    control: EchoSockets,
    is_answered: bool,
    control_replies: usize,
}

impl Exchange {
    fn open(probe: &Probe) -> io::Result<Self> {
        let any =
            if probe.source.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
        Ok(Self {
            source: probe.source,
            target: probe.target,
            probe: EchoSockets::bound(probe.source, probe.device.as_deref())?,
            control: EchoSockets::bound(any, None)?,
            is_answered: false,
            control_replies: 0,
        })
    }

    fn send(&mut self, attempt: u16) {
        let echo = Echo { address: self.target, sequence: attempt };
        // A request that cannot be sent is one without a reply.
        let _ = self.probe.send(echo);
        if attempt > 0 {
            let _ = self.control.send(echo);
        }
    }

    fn receive(&mut self) {
        self.control_replies += self.control.receive().len();
        self.is_answered |= !self.probe.receive().is_empty();
    }

    fn verdict(&self) -> Option<bool> {
        (self.is_answered || self.control_replies >= MIN_CONTROL_REPLIES).then_some(self.is_answered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_host_without_a_route_decides_and_silence_changes_nothing() {
        let [mixed, routed, silent, removed] = [1, 2, 3, 4].map(|network| IpAddr::from([10, network, 0, 1]));
        let probes =
            [mixed, routed, silent].map(|source| Probe { source, target: [10, 0, 0, 12].into(), device: None });
        let old = ReturnPaths::from([(mixed, true), (routed, false), (silent, false), (removed, true)]);
        let new = merge(&old, &probes, &[(mixed, false), (mixed, true), (routed, true)]);
        assert_eq!(new, ReturnPaths::from([(mixed, false), (routed, true), (silent, false)]));
    }
}
