//! Turns failing endpoints into the ejections of each Service, and follows those into the kernel. Pure; callers pass
//! the time.
//!
//! Invariant: an ejection is listed, reported and rescued only after the kernel has accepted it.

use crate::outlier::detector::Reason;
use crate::outlier::index::{EndpointIndex, Entry};
use crate::outlier::prober::{Observations, Prober, Step};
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
    pub(super) prober: Prober,
    pub(super) rescues: Rescues,
    /// The Services with an endpoint that has started or stopped failing since they were planned.
    pub(super) outdated: BTreeSet<NamespacedName>,
    /// The families that had watched endpoints when the kernel was last in sync.
    pub(super) families: Vec<Family>,
    /// The name of this node, once a Service has been planned.
    pub(super) node_name: String,
    /// The Services whose external traffic can reach only failing endpoints on this node, on some port.
    pub(super) failing_locally: BTreeSet<NamespacedName>,
    /// The failing endpoints for which a traffic policy has no ready replacement.
    missed: BTreeMap<NamespacedName, Vec<SocketAddr>>,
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
        let is_large = service.is_some_and(is_large);
        let (detector, all) = (&self.prober.detector, candidates.with_terminating());
        let failing: BTreeSet<SocketAddr> = if is_large {
            detector.failing().filter(|endpoint| all.contains_key(endpoint)).collect()
        } else {
            all.keys().copied().filter(|endpoint| detector.failure(*endpoint).is_some()).collect()
        };
        // A failure is remembered while its endpoint is the only one, since the others may return.
        let is_watched = candidates.allow_ejection() || (candidates.is_enabled() && !failing.is_empty());
        let mut entry = Entry { chosen: candidates.addresses().clone(), ..Entry::default() };
        if is_watched {
            (entry.watched, entry.groups) = (all.clone(), candidates.alternatives());
            entry.external_local = candidates.external_local();
        }
        self.follow_endpoints(name, service.is_some(), entry);
        self.select(name, &candidates, &failing);
        if is_large {
            self.large.insert(name.clone(), candidates);
        }
    }

    fn follow_endpoints(&mut self, name: &NamespacedName, exists: bool, entry: Entry) {
        let mut changes = self.index.update(name, entry);
        changes.arrived.into_iter().for_each(|endpoint| self.prober.detector.probe_soon(endpoint));
        changes.unwatched.iter().for_each(|endpoint| self.prober.forget(*endpoint));
        // Terminating endpoints may have stood in for the ready ones.
        if self.missed.contains_key(name) {
            changes.departed.append(&mut changes.unwatched);
        }
        if exists {
            let room = MAX_DEPARTED.saturating_sub(self.departed.len());
            self.departed.extend(changes.departed.into_iter().take(room));
        }
    }

    fn select(&mut self, name: &NamespacedName, candidates: &Candidates, failing: &BTreeSet<SocketAddr>) {
        let selection = candidates.selection(failing);
        self.failing_locally.remove(name);
        self.failing_locally.extend(selection.fails_locally.then(|| name.clone()));
        self.missed.remove(name);
        if !selection.missed.is_empty() {
            self.missed.insert(name.clone(), selection.missed);
        }
        if self.planned.remove(name).is_some() || !selection.ejected.is_empty() {
            self.unprogrammed.insert(name.clone());
        }
        if !selection.ejected.is_empty() {
            let with_reason = |endpoint: &EjectedEndpoint| {
                Some((endpoint.address, self.prober.detector.failure(endpoint.address)?.reason))
            };
            let reasons = selection.ejected.iter().filter_map(with_reason).collect();
            self.planned.insert(name.clone(), (selection.ejected, reasons));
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
            let readmitted = old.into_iter().filter(|(endpoint, _)| self.may_get_connections(&name, *endpoint));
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

    /// Runs the prober, and marks the Services whose failing endpoints have changed as outdated.
    pub(super) fn step(&mut self, mut observed: Observations<'_>, now: Instant) -> Step {
        // A draining endpoint is promised no new connections.
        observed
            .checks
            .retain(|endpoint| self.index.services_of(*endpoint).any(|name| self.may_get_connections(name, *endpoint)));
        let missed = self.missed.values().flatten().copied().collect();
        let step = self.prober.step(&self.index, &missed, observed, now);
        for endpoint in step.failed.iter().map(|(endpoint, _)| endpoint).chain(&step.recovered) {
            self.outdated.extend(self.index.services_of(*endpoint).cloned());
        }
        step
    }

    /// Returns whether a Service chooses from the endpoint, or has fallen back to it.
    fn may_get_connections(&self, name: &NamespacedName, endpoint: SocketAddr) -> bool {
        self.index.is_chosen_by(name, endpoint)
            || (self.missed.contains_key(name) && self.index.services_of(endpoint).any(|other| other == name))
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

        fn fail(&mut self, host: u8) {
            self.state.prober.detector.record_failure(endpoint(host), Reason::Refused, self.now);
        }
    }

    #[test]
    fn ejection_counts_once_it_is_programmed() {
        let mut node = Node::new();
        node.program(&[1, 2]);
        node.fail(1);
        node.plan(&[1, 2]);
        assert!(node.state.count() == 0 && node.state.rescues.take_due(node.now, |_, _| true).is_empty());
        assert_eq!(node.program(&[1, 2]), ["-10.0.0.1:80"]);
        assert_eq!(node.state.rescues.take_due(node.now, |_, _| false), [endpoint(1)].into());
        assert!(node.program(&[1, 2, 3]).is_empty());
        let listed: Vec<_> = node.state.list(node.now + Duration::from_secs(2)).collect();
        assert_eq!((&*listed[0].service, &*listed[0].reason, listed[0].duration_ms), ("default/web", "Refused", 2_000));
    }

    #[test]
    fn failure_is_remembered_while_its_endpoint_is_the_last() {
        let mut node = Node::new();
        node.program(&[1, 2, 3]);
        node.fail(2);
        node.fail(1);
        assert_eq!(node.program(&[1, 2, 3]), ["-10.0.0.1:80", "-10.0.0.2:80"]);
        assert_eq!(node.program(&[1]), ["+10.0.0.1:80"], "the last endpoint");
        assert_eq!(node.program(&[1, 3]), ["-10.0.0.1:80"]);
    }

    #[test]
    fn departed_endpoint_is_rescued_and_forgotten() {
        let mut node = Node::new();
        node.program(&[1, 2, 3]);
        node.fail(1);
        node.program(&[1, 2, 3]);
        assert!(node.program(&[2, 3]).is_empty(), "leaving is no readmission");
        assert!(node.program(&[1, 2]).is_empty() && node.state.count() == 0, "the address may be a new pod's");
        assert!(node.state.rescues.take_due(node.now, |_, _| true).contains(&endpoint(3)));
    }
}
