//! Turns failing endpoints into the ejections of each Service, and follows those into the kernel. Pure; callers pass
//! the time.
//!
//! Invariant: an ejection is listed, reported and rescued only after the kernel has accepted it.

use crate::outlier::detector::{Detector, Outcome, Reason};
use crate::outlier::index::EndpointIndex;
use crate::outlier::rescue::Rescues;
use crate::plan::ejection::{Candidates, EjectedEndpoint};
use crate::plan::service::is_large;
use crate::plan::{Family, NodeFacts};
use fairlead_proto::v1::Ejection;
use fairlead_proto::view::{NamespacedName, ServiceView};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Instant;

/// Maximum number of departed endpoints that wait for the kernel. Further ones are not rescued.
const MAX_DEPARTED: usize = 10_000;

/// A change to the ejections in the kernel.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Change {
    Ejected(Ejection),
    Readmitted(Ejection),
}

/// The state of outlier ejection on one node.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) index: EndpointIndex,
    pub(super) detector: Detector,
    pub(super) rescues: Rescues,
    /// The Services with an endpoint that has started or stopped failing since they were planned.
    pub(super) outdated: BTreeSet<NamespacedName>,
    /// The families that had watched endpoints when the kernel was last in sync.
    pub(super) families: Vec<Family>,
    /// The name of this node, once a Service has been planned.
    pub(super) node_name: String,
    /// The candidates of the large Services, kept so that a change visits only the endpoints that changed.
    large: BTreeMap<NamespacedName, Candidates>,
    /// The ejections in the desired rules, with their reasons.
    planned: BTreeMap<NamespacedName, (Vec<EjectedEndpoint>, BTreeMap<SocketAddr, Reason>)>,
    /// The ejections in the kernel, with their reasons and start times.
    programmed: BTreeMap<NamespacedName, BTreeMap<SocketAddr, (Reason, Instant)>>,
    /// The Services for which `planned` may differ from `programmed`.
    unprogrammed: BTreeSet<NamespacedName>,
    /// Endpoints that have left a Service in the desired rules, but maybe not in the kernel.
    departed: BTreeSet<SocketAddr>,
}

impl State {
    /// Records the current endpoints of a Service, or its deletion, and selects those to eject.
    pub(super) fn plan(&mut self, name: &NamespacedName, service: Option<&ServiceView>, facts: &NodeFacts) {
        self.node_name.clone_from(&facts.node_name);
        let previous = self.large.remove(name).unwrap_or_default();
        let candidates = service.map(|service| previous.updated(service, facts)).unwrap_or_default();
        let removed = self.index.update(name, candidates.addresses().clone(), candidates.allow_ejection());
        removed.unwatched.into_iter().for_each(|endpoint| self.detector.forget(endpoint));
        if service.is_some() {
            let room = MAX_DEPARTED.saturating_sub(self.departed.len());
            self.departed.extend(removed.departed.into_iter().take(room));
        }
        let with_time = |endpoint: SocketAddr| Some((self.detector.failure(endpoint)?.since, endpoint));
        let ejected = if service.is_some_and(is_large) {
            let ejected = candidates.select(self.detector.failing().filter_map(with_time));
            self.large.insert(name.clone(), candidates);
            ejected
        } else {
            candidates.select(candidates.addresses().keys().copied().filter_map(with_time))
        };
        if self.planned.remove(name).is_some() || !ejected.is_empty() {
            self.unprogrammed.insert(name.clone());
        }
        if !ejected.is_empty() {
            let with_reason =
                |endpoint: &EjectedEndpoint| Some((endpoint.address, self.detector.failure(endpoint.address)?.reason));
            let reasons = ejected.iter().filter_map(with_reason).collect();
            self.planned.insert(name.clone(), (ejected, reasons));
        }
    }

    /// Returns the Services about which something is recorded.
    pub(super) fn services(&self) -> impl Iterator<Item = &NamespacedName> {
        self.index.names().chain(self.large.keys())
    }

    /// Returns the endpoints that the desired rules of a Service leave out.
    pub(super) fn planned(&self, name: &NamespacedName) -> &[EjectedEndpoint] {
        self.planned.get(name).map_or(&[], |(ejected, _)| ejected.as_slice())
    }

    /// Records that the kernel holds the desired rules, and returns what that changed. An ejection that ends because
    /// its endpoint left the Service is no readmission.
    pub(super) fn mark_programmed(&mut self, now: Instant) -> Vec<Change> {
        self.families = self.index.families();
        for endpoint in std::mem::take(&mut self.departed) {
            self.rescues.add_departed(endpoint, now);
        }
        let mut changes = Vec::new();
        for name in std::mem::take(&mut self.unprogrammed) {
            let mut old = self.programmed.remove(&name).unwrap_or_default();
            let mut new = BTreeMap::new();
            for (endpoint, reason) in self.planned.get(&name).into_iter().flat_map(|(_, reasons)| reasons) {
                let entry = old.remove(endpoint).unwrap_or_else(|| {
                    self.rescues.add_ejected(*endpoint);
                    changes.push(Change::Ejected(to_wire(&name, *endpoint, (*reason, now), now)));
                    (*reason, now)
                });
                new.insert(*endpoint, entry);
            }
            let readmitted = old.into_iter().filter(|(endpoint, _)| self.index.contains(&name, *endpoint));
            changes
                .extend(readmitted.map(|(endpoint, entry)| Change::Readmitted(to_wire(&name, endpoint, entry, now))));
            if !new.is_empty() {
                self.programmed.insert(name, new);
            }
        }
        changes
    }

    /// Returns the ejections in the kernel.
    pub(super) fn list(&self, now: Instant) -> impl Iterator<Item = Ejection> {
        self.programmed.iter().flat_map(move |(name, endpoints)| {
            endpoints.iter().map(move |(endpoint, entry)| to_wire(name, *endpoint, *entry, now))
        })
    }

    /// Returns the number of ejections in the kernel.
    pub(super) fn count(&self) -> usize {
        self.programmed.values().map(BTreeMap::len).sum()
    }

    /// Records the outcome of a confirmation, and returns the reason if the endpoint is now failing.
    pub(super) fn finish_confirmation(
        &mut self,
        endpoint: SocketAddr,
        outcome: Outcome,
        was_suspected: bool,
        now: Instant,
    ) -> Option<Reason> {
        self.detector.finish_confirmation(endpoint, outcome, was_suspected, now);
        if !self.index.is_watched(endpoint) {
            self.detector.forget(endpoint);
        }
        let failure = self.detector.failure(endpoint)?;
        self.outdated.extend(self.index.services_of(endpoint).cloned());
        Some(failure.reason)
    }

    /// Records the outcome of a readmission probe.
    pub(super) fn finish_readmission_probe(&mut self, endpoint: SocketAddr, outcome: Outcome, now: Instant) {
        if self.detector.finish_readmission_probe(endpoint, outcome, now) {
            self.outdated.extend(self.index.services_of(endpoint).cloned());
        }
    }
}

fn to_wire(name: &NamespacedName, endpoint: SocketAddr, (reason, since): (Reason, Instant), now: Instant) -> Ejection {
    Ejection {
        service: name.to_string(),
        endpoint: endpoint.to_string(),
        reason: reason.name().to_owned(),
        duration_ms: u64::try_from(now.saturating_duration_since(since).as_millis()).unwrap_or(u64::MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{Endpoint, EndpointPort, ServiceItem, ServicePort};
    use std::time::Duration;

    struct Node {
        state: State,
        now: Instant,
    }

    fn endpoint(host: u8) -> SocketAddr {
        ([10, 0, 0, host], 80).into()
    }

    impl Node {
        fn new() -> Self {
            Self { state: State::default(), now: Instant::now() }
        }

        fn plan(&mut self, hosts: &[u8]) {
            let ports = vec![ServicePort { port: 80, protocol: "TCP".into(), ..ServicePort::default() }];
            let item = ServiceItem { cluster_ips: vec!["10.96.0.1".into()], ports, ..ServiceItem::default() };
            let ready = |host: &u8| Endpoint {
                address: endpoint(*host).ip().to_string(),
                ready: true,
                ports: vec![EndpointPort { port: 80, protocol: "TCP".into(), ..EndpointPort::default() }],
                ..Endpoint::default()
            };
            let service = ServiceView::new(&item, hosts.iter().map(ready).collect());
            self.state.plan(&NamespacedName::new("default", "web"), Some(&service), &NodeFacts::default());
        }

        /// Plans and programs the Service, and returns the changes.
        fn program(&mut self, hosts: &[u8]) -> Vec<String> {
            self.plan(hosts);
            let describe = |change| match change {
                Change::Ejected(ejection) => format!("-{}", ejection.endpoint),
                Change::Readmitted(ejection) => format!("+{}", ejection.endpoint),
            };
            self.state.mark_programmed(self.now).into_iter().map(describe).collect()
        }

        fn fail(&mut self, host: u8) -> Option<Reason> {
            self.now += Duration::from_millis(1);
            self.state.finish_confirmation(endpoint(host), Outcome::Failed(Reason::Refused), true, self.now)
        }
    }

    #[test]
    fn ejection_counts_once_it_is_programmed() {
        let mut node = Node::new();
        node.program(&[1, 2]);
        node.fail(1);
        assert_eq!(node.state.outdated.len(), 1);
        node.plan(&[1, 2]);
        assert!(node.state.count() == 0 && node.state.rescues.take_due(node.now, |_, _| true).is_empty());
        assert_eq!(node.program(&[1, 2]), ["-10.0.0.1:80"]);
        assert_eq!(node.state.rescues.take_due(node.now, |_, _| false), [endpoint(1)].into());
        assert!(node.program(&[1, 2, 3]).is_empty());
        let listed: Vec<_> = node.state.list(node.now + Duration::from_secs(2)).collect();
        assert_eq!((&*listed[0].service, &*listed[0].reason, listed[0].duration_ms), ("default/web", "Refused", 2_000));
    }

    #[test]
    fn limit_follows_the_endpoints() {
        let mut node = Node::new();
        node.program(&[1, 2, 3]);
        node.fail(2);
        node.fail(1);
        assert_eq!(node.program(&[1, 2, 3]), ["-10.0.0.2:80"]);
        assert_eq!(node.program(&[1, 2, 3, 4]), ["-10.0.0.1:80"]);
        assert_eq!(node.program(&[1, 2, 3]), ["+10.0.0.1:80"]);
        node.state.finish_readmission_probe(endpoint(2), Outcome::Accepted(Duration::ZERO), node.now);
        assert_eq!(node.program(&[1, 2, 3]), ["-10.0.0.1:80", "+10.0.0.2:80"]);
        assert_eq!(node.program(&[1]), ["+10.0.0.1:80"], "the last endpoint");
    }

    #[test]
    fn departed_endpoint_is_rescued_and_forgotten() {
        let mut node = Node::new();
        node.program(&[1, 2, 3]);
        node.fail(1);
        node.program(&[1, 2, 3]);
        assert!(node.program(&[2, 3]).is_empty(), "leaving is no readmission");
        assert_eq!(node.fail(1), None, "a probe that was in flight");
        assert!(node.program(&[1, 2]).is_empty() && node.state.count() == 0, "the address may be a new pod's");
        assert!(node.state.rescues.take_due(node.now, |_, _| true).contains(&endpoint(3)));
    }
}
