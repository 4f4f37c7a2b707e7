//! What one round has sent from the station and what has come back, and which ways that shows to work. Pure.

use super::catcher::Caught;
use super::station::{Heard, Lease};
use crate::plan::Family;
use crate::pods::network::plan::is_same_family;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// A way that a container's packets take. A failure of an earlier one may explain those of the later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Way {
    ToGateway,
    ToOtherNodes,
    FromOtherNodes,
    ToClusterIps,
    ToOutside,
}

/// Whether each way that could be tested works.
pub(super) type Results = BTreeMap<(Way, Family), bool>;

/// Another node's response to a request for a call.
#[derive(Clone, Copy)]
pub(super) struct Response {
    pub has_called: bool,
    pub station: Option<IpAddr>,
}

#[derive(Default)]
pub(super) struct Round {
    pub leases: Vec<Lease>,
    /// The probes to ClusterIPs, each with its source port.
    pub cluster_ips: Vec<(SocketAddr, u16)>,
    pub outside: Vec<IpAddr>,
    /// The tunnel addresses of the nodes that were asked for a call, with their responses.
    pub asked: BTreeMap<IpAddr, Option<Response>>,
    pub heard: Vec<Heard>,
    pub caught: Vec<Caught>,
}

impl Round {
    pub fn results(&self) -> Results {
        let mut results = Results::new();
        let mut record = |way, ip: IpAddr, has_passed: bool| {
            // One packet that passes shows that the way is open. Those of other nodes or Services may have other faults.
            *results.entry((way, Family::from_ip(ip))).or_default() |= has_passed;
        };
        for lease in &self.leases {
            record(Way::ToGateway, lease.gateway, self.heard.contains(&Heard::Neighbor(lease.gateway)));
        }
        for (tunnel, response) in self.responses() {
            let mut addresses = response.station.into_iter().chain([tunnel]);
            record(Way::ToOtherNodes, tunnel, addresses.any(|ip| self.heard.contains(&Heard::Reset(ip))));
            if response.has_called {
                record(Way::FromOtherNodes, tunnel, self.heard.contains(&Heard::Syn(tunnel)));
            }
        }
        for (cluster_ip, source_port) in &self.cluster_ips {
            record(
                Way::ToClusterIps,
                cluster_ip.ip(),
                self.caught.iter().any(|it| self.is_translated(it, *cluster_ip, *source_port)),
            );
        }
        for outside in &self.outside {
            let is_masqueraded = |caught: &Caught| self.leases.iter().all(|lease| lease.address != caught.source);
            record(
                Way::ToOutside,
                *outside,
                self.caught.iter().any(|it| it.destination == *outside && is_masqueraded(it)),
            );
        }
        results
    }

    /// Returns whether the station of the node with this tunnel address has not answered, although it should.
    pub fn has_lost_station(&self, tunnel: IpAddr) -> bool {
        let station = self.asked.get(&tunnel).and_then(|response| response.as_ref()?.station);
        station.is_some_and(|station| !self.heard.contains(&Heard::Reset(station)))
    }

    /// Returns whether waiting longer could change nothing.
    pub fn is_complete(&self) -> bool {
        let have_all_answered = self.asked.iter().all(|(ip, it)| it.is_some() && !self.has_lost_station(*ip));
        have_all_answered && self.results().values().all(|has_passed| *has_passed)
    }

    pub fn responses(&self) -> impl Iterator<Item = (IpAddr, Response)> {
        self.asked.iter().filter_map(|(tunnel, response)| Some((*tunnel, (*response)?)))
    }

    /// Returns whether `caught` is the probe to a ClusterIP, on its way to an endpoint.
    fn is_translated(&self, caught: &Caught, cluster_ip: SocketAddr, source_port: u16) -> bool {
        let has_endpoint = is_same_family(caught.destination, cluster_ip.ip())
            && self.cluster_ips.iter().all(|(address, _)| address.ip() != caught.destination)
            && !self.outside.contains(&caught.destination);
        let is_masqueraded = self.leases.iter().all(|lease| lease.address != caught.source);
        has_endpoint && (caught.source_port == source_port || is_masqueraded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn caught(source: &str, destination: &str) -> Caught {
        Caught { source: ip(source), destination: ip(destination), source_port: 9 }
    }

    fn working() -> Round {
        let response = Response { has_called: true, station: Some(ip("10.244.1.254")) };
        Round {
            leases: vec![Lease { address: ip("10.244.0.254"), gateway: ip("10.244.0.1") }],
            cluster_ips: vec![("10.96.0.5:80".parse().unwrap(), 9)],
            outside: vec![ip("198.51.100.74")],
            asked: [(ip("10.244.1.0"), Some(response))].into(),
            heard: vec![
                Heard::Neighbor(ip("10.244.0.1")),
                Heard::Syn(ip("10.244.1.0")),
                Heard::Reset(ip("10.244.1.254")),
            ],
            caught: vec![caught("10.244.0.254", "10.244.1.2"), caught("10.0.0.11", "198.51.100.74")],
        }
    }

    fn broken_after(change: impl FnOnce(&mut Round)) -> Vec<Way> {
        let mut round = working();
        change(&mut round);
        round.results().into_iter().filter(|(_, has_passed)| !has_passed).map(|((way, _), _)| way).collect()
    }

    #[test]
    fn each_way_needs_its_own_evidence() {
        assert!(working().is_complete() && working().results().len() == 5);
        assert_eq!(broken_after(|round| round.heard.truncate(1)), [Way::ToOtherNodes, Way::FromOtherNodes]);
        assert_eq!(broken_after(|round| round.caught[0].destination = ip("10.96.0.5")), [Way::ToClusterIps]);
        assert_eq!(broken_after(|round| round.caught[1].source = ip("10.244.0.254")), [Way::ToOutside]);
    }

    #[test]
    fn another_nodes_fault_is_not_this_ones() {
        let only_its_host_answers = |round: &mut Round| round.heard[2] = Heard::Reset(ip("10.244.1.0"));
        assert_eq!(broken_after(only_its_host_answers), []);
        let is_silent = |round: &mut Round| {
            round.heard.truncate(1);
            round.asked.insert(ip("10.244.1.0"), None);
        };
        assert_eq!(broken_after(is_silent), []);
    }
}
