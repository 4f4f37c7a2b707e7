//! Turns failing endpoints into the ejections of each Service, and follows those into the kernel. Pure; callers pass
//! the time.
//!
//! An ejection is *planned* when it is part of the desired rules, and *programmed* when the kernel has those.
//!
//! A Service with session affinity *awaits* an endpoint that may only have paused, because an ejection would move its
//! sessions for good.
//!
//! Invariant: an ejection is listed, reported and rescued only after the kernel has accepted it.

use crate::plan::ejection::{Candidates, EjectedEndpoint};
use crate::plan::service::is_large;
use crate::plan::{Family, NodeFacts};
use crate::services::outlier::active::{ActiveChecks, Check};
use crate::services::outlier::client_failures::{ClientFailures, MAX_SERVICES, RECENT, RecentFailures};
use crate::services::outlier::detector::Reason;
use crate::services::outlier::index::{EndpointIndex, Entry, Members};
use crate::services::outlier::prober::{Observations, Prober, Step};
use crate::services::outlier::rescue::Rescues;
use crate::services::outlier::traffic::LAPSE;
use fairlead_proto::v1::Ejection;
use fairlead_proto::view::{NamespacedName, ServiceView};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Instant;

/// Maximum number of departed endpoints that wait for the kernel. Further ones are not rescued.
const MAX_DEPARTED: usize = 10_000;

/// A Service with this many endpoints takes longer to index again than to compile.
const MIN_KEPT_ENDPOINTS: usize = 5;
/// Beyond this many Services, only large ones keep their candidates, to save memory.
const MAX_KEPT_SERVICES: usize = 512;

/// A change to the ejections in the kernel.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Change {
    Ejected(Ejection),
    Readmitted(Ejection),
}

/// The ejections in the desired rules of one Service.
#[derive(Debug)]
struct Planned {
    ejected: Vec<EjectedEndpoint>,
    /// How each of them failed when it was planned.
    reasons: BTreeMap<SocketAddr, Reason>,
}

/// One ejection in the kernel.
#[derive(Clone, Copy, Debug)]
struct Programmed {
    reason: Reason,
    since: Instant,
}

/// The state of outlier ejection on one node.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) index: EndpointIndex,
    pub(super) prober: Prober,
    pub(super) rescues: Rescues,
    pub(super) checks: ActiveChecks,
    recent_failures: RecentFailures,
    /// The Services whose endpoints' answers this node has dropped.
    unforwarded: RecentFailures,
    /// The Services with an endpoint that has started or stopped failing since they were planned.
    pub(super) outdated: BTreeSet<NamespacedName>,
    /// The families that had endpoints when the kernel was last in sync.
    pub(super) families: Vec<Family>,
    /// The name of this node, once a Service has been planned.
    pub(super) node_name: String,
    /// The Services whose external traffic can reach only dead endpoints on this node, on some port.
    pub(super) failing_locally: BTreeSet<NamespacedName>,
    /// The failing endpoints for which a traffic policy has no ready replacement.
    missed: BTreeMap<NamespacedName, Vec<SocketAddr>>,
    /// The failing endpoints that Services with session affinity do not eject yet.
    awaited: BTreeMap<NamespacedName, BTreeSet<SocketAddr>>,
    /// The candidates of the larger Services, kept so that a change visits only the endpoints that changed.
    kept: BTreeMap<NamespacedName, Candidates>,
    /// The ejections in the desired rules.
    planned: BTreeMap<NamespacedName, Planned>,
    /// The ejections in the kernel.
    programmed: BTreeMap<NamespacedName, BTreeMap<SocketAddr, Programmed>>,
    /// The Services for which `planned` may differ from `programmed`.
    unprogrammed: BTreeSet<NamespacedName>,
    /// Endpoints that have left a Service in the desired rules, but maybe not in the kernel.
    departed: BTreeSet<SocketAddr>,
    /// Those of them that were awaited, and therefore have clients that wait.
    given_up: BTreeSet<SocketAddr>,
}

impl State {
    /// Records the current endpoints of a Service, or its deletion, and selects those to eject.
    pub(super) fn plan(&mut self, name: &NamespacedName, service: Option<&ServiceView>, facts: &NodeFacts) {
        self.node_name.clone_from(&facts.node_name);
        let previous = self.kept.remove(name).unwrap_or_default();
        let candidates = match service {
            Some(service) => previous.updated(service, facts),
            None => Candidates::default(),
        };
        let is_large = service.is_some_and(is_large);

        // Both branches find the same endpoints. The first avoids a visit to each endpoint of a large Service.
        let detector = &self.prober.detector;
        let all = candidates.with_terminating();
        let mut failing: BTreeSet<SocketAddr> = if is_large {
            detector.failing().filter(|endpoint| all.contains_key(endpoint)).collect()
        } else {
            all.keys().copied().filter(|endpoint| detector.failure(*endpoint).is_some()).collect()
        };

        let mut entry = Entry {
            chosen: candidates.addresses().clone(),
            all: all.clone(),
            groups: candidates.alternatives().into_iter().map(Members::from).collect(),
            on_node: candidates.on_node(),
            allows_probes: candidates.allows_probes(),
            ..Entry::default()
        };
        // A failure is remembered while its endpoint is the only one, since the others may return.
        let has_failure_to_remember = candidates.is_enabled() && !failing.is_empty();
        if candidates.allow_ejection() || has_failure_to_remember {
            entry.watched = all.clone();
            entry.external_local = candidates.external_local();
        }
        let departed = self.update_index(name, entry);
        if let Some(awaited) = self.awaited.remove(name) {
            self.given_up.extend(departed.iter().filter(|endpoint| awaited.contains(endpoint)));
        }
        // A deleted Service has no other endpoint that a rescued connection could reach.
        if service.is_some() {
            let room = MAX_DEPARTED.saturating_sub(self.departed.len());
            self.departed.extend(departed.into_iter().take(room));
        }

        if !failing.is_empty() && service.is_some_and(|service| service.item().affinity_seconds > 0) {
            self.await_paused(name, &mut failing);
        }
        self.select(name, &candidates, &failing);
        let is_worth_keeping = service.is_some_and(|service| service.endpoints.len() >= MIN_KEPT_ENDPOINTS);
        if is_large || (is_worth_keeping && self.kept.len() < MAX_KEPT_SERVICES) {
            self.kept.insert(name.clone(), candidates);
        }
    }

    /// Replaces the endpoints of a Service, and returns those that have left it and may have pending connections.
    fn update_index(&mut self, name: &NamespacedName, entry: Entry) -> Vec<SocketAddr> {
        let changes = self.index.update(name, entry);
        // A failing endpoint that the servers have marked as ready again may have recovered.
        for &endpoint in &changes.arrived {
            self.prober.probe_soon(endpoint);
        }
        for &endpoint in &changes.unwatched {
            self.prober.forget(endpoint);
        }
        let mut departed = changes.departed;
        // Terminating endpoints may have stood in for the ready ones.
        if self.missed.contains_key(name) {
            departed.extend(changes.unwatched);
        }
        departed
    }

    /// Moves the endpoints that may only have paused from `failing` to those that the Service awaits.
    fn await_paused(&mut self, name: &NamespacedName, failing: &mut BTreeSet<SocketAddr>) {
        let detector = &self.prober.detector;
        let awaited: BTreeSet<SocketAddr> = failing.extract_if(.., |it| detector.may_have_paused(*it)).collect();
        if !awaited.is_empty() {
            self.awaited.insert(name.clone(), awaited);
        }
    }

    /// Decides which of a Service's `failing` endpoints to eject, and replaces what was planned for it.
    fn select(&mut self, name: &NamespacedName, candidates: &Candidates, failing: &BTreeSet<SocketAddr>) {
        let selection = candidates.selection(failing);
        if selection.fails_locally && candidates.selection(&self.dead_among(failing)).fails_locally {
            self.failing_locally.insert(name.clone());
        } else {
            self.failing_locally.remove(name);
        }
        if selection.missed.is_empty() {
            self.missed.remove(name);
        } else {
            self.missed.insert(name.clone(), selection.missed);
        }

        if selection.ejected.is_empty() {
            let had_ejections = self.planned.remove(name).is_some();
            if had_ejections {
                self.unprogrammed.insert(name.clone());
            }
            return;
        }
        let mut reasons = BTreeMap::new();
        for endpoint in &selection.ejected {
            if let Some(failure) = self.prober.detector.failure(endpoint.address) {
                reasons.insert(endpoint.address, failure.reason);
            }
        }
        self.planned.insert(name.clone(), Planned { ejected: selection.ejected, reasons });
        self.unprogrammed.insert(name.clone());
    }

    /// Returns those of the `failing` endpoints that are not merely overloaded. Moving an address cures no overload.
    fn dead_among(&self, failing: &BTreeSet<SocketAddr>) -> BTreeSet<SocketAddr> {
        let is_dead =
            |endpoint: &SocketAddr| self.prober.detector.failure(*endpoint).is_some_and(|it| !it.may_be_overload);
        failing.iter().copied().filter(is_dead).collect()
    }

    /// Returns the Services about which something is recorded. One may appear twice.
    pub(super) fn services(&self) -> impl Iterator<Item = &NamespacedName> {
        self.index.names().chain(self.kept.keys())
    }

    /// Returns the endpoints that the desired rules of a Service leave out.
    pub(super) fn planned(&self, name: &NamespacedName) -> &[EjectedEndpoint] {
        match self.planned.get(name) {
            Some(planned) => &planned.ejected,
            None => &[],
        }
    }

    /// Records that the kernel holds the desired rules, and returns what that changed.
    pub(super) fn mark_programmed(&mut self, now: Instant) -> Vec<Change> {
        self.families = self.index.families();
        // An earlier rescue would be useless: the old rules could choose the same endpoint again.
        for endpoint in std::mem::take(&mut self.departed) {
            self.rescues.add_departed(endpoint, now);
        }
        for endpoint in std::mem::take(&mut self.given_up) {
            self.rescues.add_ejected(endpoint);
        }
        let mut changes = Vec::new();
        for name in std::mem::take(&mut self.unprogrammed) {
            self.mark_service_programmed(name, &mut changes, now);
        }
        changes
    }

    /// Makes the planned ejections of a Service its programmed ones, and adds the differences to `changes`.
    fn mark_service_programmed(&mut self, name: NamespacedName, changes: &mut Vec<Change>, now: Instant) {
        let mut old = self.programmed.remove(&name).unwrap_or_default();
        let mut new = BTreeMap::new();
        if let Some(planned) = self.planned.get(&name) {
            for (&endpoint, &reason) in &planned.reasons {
                // An ejection that continues keeps its reason and its start.
                if let Some(ejection) = old.remove(&endpoint) {
                    new.insert(endpoint, ejection);
                    continue;
                }
                let ejection = Programmed { reason, since: now };
                new.insert(endpoint, ejection);
                self.rescues.add_ejected(endpoint);
                changes.push(Change::Ejected(to_wire(&name, endpoint, ejection, now)));
            }
        }
        // The remaining ejections have ended. One whose endpoint has left the Service is no readmission.
        for (endpoint, ejection) in old {
            if self.may_get_connections(&name, endpoint) {
                changes.push(Change::Readmitted(to_wire(&name, endpoint, ejection, now)));
            }
        }
        if !new.is_empty() {
            self.programmed.insert(name, new);
        }
    }

    /// Returns the ejections in the kernel.
    pub(super) fn list(&self, now: Instant) -> impl Iterator<Item = Ejection> {
        self.programmed.iter().flat_map(move |(name, ejections)| {
            ejections.iter().map(move |(&endpoint, &ejection)| to_wire(name, endpoint, ejection, now))
        })
    }

    /// Returns the number of ejections in the kernel.
    pub(super) fn count(&self) -> usize {
        self.programmed.values().map(BTreeMap::len).sum()
    }

    /// Returns the active checks that are due among the endpoints for which `needs_checks` holds.
    pub(super) fn due_checks(&mut self, needs_checks: impl Fn(SocketAddr) -> bool, now: Instant) -> Vec<Check> {
        let mut checks = std::mem::take(&mut self.checks);
        let is_wanted = |endpoint| {
            // A draining endpoint is promised no new connections, which includes active checks.
            let is_in_service = self.index.services_of(endpoint).any(|name| self.may_get_connections(name, endpoint));
            let is_failing = self.prober.detector.failure(endpoint).is_some();
            is_in_service && !is_failing && self.index.allows_probes(endpoint) && needs_checks(endpoint)
        };
        let due = checks.take_due(&self.index, is_wanted, now);
        self.checks = checks;
        due
    }

    /// Runs the prober, and marks the Services whose failing endpoints have changed as outdated.
    pub(super) fn step(&mut self, mut observed: Observations, now: Instant) -> Step {
        // The kernel also reports endpoints that have left, and connections that are not for a Service's endpoint.
        observed.traffic.unanswered.retain(|clients| self.index.users_of(clients.endpoint).next().is_some());
        // Clients still use an awaited endpoint, so its recovery is as urgent as that of a missed one.
        let missed = self.missed.values().flatten().chain(self.awaited.values().flatten());
        let step = self.prober.step(&self.index, &missed.copied().collect(), observed, now);
        self.end_waits(now);
        for failed in &step.failed {
            self.mark_outdated(failed.endpoint);
            self.checks.end_streak(failed.endpoint);
        }
        for &endpoint in &step.recovered {
            self.mark_outdated(endpoint);
        }
        for &endpoint in &step.dead {
            if self.index.is_external_local(endpoint) {
                self.mark_outdated(endpoint);
            }
        }
        for &endpoint in &step.passed_checks {
            self.checks.record_acceptance(endpoint, now);
        }
        // Conntrack does not show refused clients, but a check that fails stands for them.
        let refusing = step.failed.iter().filter(|failed| failed.reason == Reason::Refused);
        for endpoint in refusing.map(|failed| failed.endpoint).chain(step.unanswered.iter().copied()) {
            for name in self.index.users_of(endpoint) {
                self.recent_failures.record(name, now);
            }
        }
        step
    }

    /// Marks the Services as outdated that await an endpoint which is no longer taken for paused.
    fn end_waits(&mut self, now: Instant) {
        let detector = &mut self.prober.detector;
        detector.rule_out_pauses(now);
        for (name, awaited) in &self.awaited {
            if !awaited.iter().all(|endpoint| detector.may_have_paused(*endpoint)) {
                self.outdated.insert(name.clone());
            }
        }
    }

    /// Records that this node drops the answers of these endpoints to clients on other hosts.
    pub(super) fn record_unforwarded(&mut self, endpoints: &[SocketAddr], now: Instant) {
        for endpoint in endpoints {
            for name in self.index.users_of(*endpoint) {
                self.unforwarded.record(name, now);
            }
        }
    }

    /// Returns the Services whose clients fail.
    pub(super) fn client_failures(&mut self, now: Instant) -> ClientFailures {
        let unforwarded = self.unforwarded.services(LAPSE, now);
        let mut persistent = unforwarded.clone();
        for endpoint in self.prober.persistently_silent(now) {
            for name in self.index.users_of(endpoint) {
                let is_ejected = self.programmed.get(name).is_some_and(|ejected| ejected.contains_key(&endpoint));
                if !is_ejected && persistent.len() < MAX_SERVICES && self.may_get_connections(name, endpoint) {
                    persistent.insert(name.clone());
                }
            }
        }
        ClientFailures { recent: self.recent_failures.services(RECENT, now), persistent, unforwarded }
    }

    /// Marks the Services of `endpoint` as outdated.
    fn mark_outdated(&mut self, endpoint: SocketAddr) {
        for name in self.index.services_of(endpoint) {
            self.outdated.insert(name.clone());
        }
    }

    /// Returns whether a Service chooses from the endpoint, or has fallen back to it.
    fn may_get_connections(&self, name: &NamespacedName, endpoint: SocketAddr) -> bool {
        if self.index.is_chosen_by(name, endpoint) {
            return true;
        }
        // A Service that misses its ready endpoints falls back to the terminating ones, which it also watches.
        let has_fallen_back = self.missed.contains_key(name);
        has_fallen_back && self.index.services_of(endpoint).any(|other| other == name)
    }
}

/// Returns an ejection as it is listed and reported.
fn to_wire(name: &NamespacedName, endpoint: SocketAddr, ejection: Programmed, now: Instant) -> Ejection {
    let duration = now.saturating_duration_since(ejection.since);
    Ejection {
        service: name.to_string(),
        endpoint: endpoint.to_string(),
        reason: ejection.reason.name().to_owned(),
        duration_ms: u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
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
        affinity_seconds: u32,
    }

    fn endpoint(host: u8) -> SocketAddr {
        ([10, 0, 0, host], 80).into()
    }

    impl Node {
        fn new() -> Self {
            Self { state: State::default(), now: Instant::now(), affinity_seconds: 0 }
        }

        fn plan(&mut self, hosts: &[u8]) {
            let ports = vec![ServicePort { port: 80, protocol: "TCP".into(), ..ServicePort::default() }];
            let item = ServiceItem {
                cluster_ips: vec!["10.96.0.1".into()],
                ports,
                affinity_seconds: self.affinity_seconds,
                ..ServiceItem::default()
            };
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

    /// Returns a node whose Service has affinity, and whose endpoint 1 has just fallen silent.
    fn awaiting() -> Node {
        let mut node = Node { affinity_seconds: 60, ..Node::new() };
        node.program(&[1, 2]);
        node.state.prober.detector.record_failure(endpoint(1), Reason::Timeout, node.now);
        assert!(node.program(&[1, 2]).is_empty());
        node
    }

    #[test]
    fn silent_endpoint_with_sessions_is_ejected_once_it_is_dead_or_refuses() {
        for (seconds, reason, is_ejected) in
            [(4, Reason::Timeout, false), (5, Reason::Timeout, true), (1, Reason::Refused, true)]
        {
            let mut node = awaiting();
            node.now += Duration::from_secs(seconds);
            node.state.prober.detector.record_failed_probe(endpoint(1), reason, node.now);
            node.state.end_waits(node.now);
            assert_eq!(node.state.outdated.len(), usize::from(is_ejected), "{reason:?} after {seconds} s");
            assert_eq!(node.program(&[1, 2]).len(), usize::from(is_ejected), "{reason:?} after {seconds} s");
        }
    }

    #[test]
    fn clients_of_an_awaited_endpoint_are_rescued_when_it_leaves() {
        let mut node = awaiting();
        assert!(node.state.rescues.take_due(node.now, |_, _| true).is_empty());
        node.program(&[2]);
        assert_eq!(node.state.rescues.take_due(node.now, |_, _| false), [endpoint(1)].into());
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
