//! Renders the metrics that have a series for each Service, LoadBalancer address or node. Pure.
//!
//! They are derived from the state at each scrape.

use crate::api::pod_network_faults::conditions_of;
use crate::machine::State;
use crate::metrics::METRICS;
use fairlead_proto::metric::Samples;
use fairlead_proto::model::Key;
use fairlead_proto::model::host::stored_report;
use fairlead_proto::model::workload::internal::is_failure;
use fairlead_proto::v1::{AddressAssignment, Endpoint, HostConditionState, Kind, Service};
use std::collections::BTreeMap;

/// What one scrape remembers for the next.
#[derive(Default)]
pub(crate) struct ObjectMetrics {
    /// By address.
    moves: BTreeMap<String, Moves>,
}

/// How often an address has changed its owner since this server first saw it.
#[derive(Clone, Copy)]
struct Moves {
    count: usize,
    /// The generation of the assignment that was seen last.
    generation: u64,
}

impl Moves {
    fn new(assignment: &AddressAssignment) -> Self {
        Self { count: 0, generation: assignment.generation }
    }

    /// An assignment lists each former owner once, so moves back and forth between two scrapes can be missed.
    fn advance(self, assignment: &AddressAssignment) -> Self {
        if assignment.generation == self.generation {
            return self;
        }
        let in_between = assignment.former_owners.iter().filter(|owner| owner.generation > self.generation).count();
        Self { count: self.count + in_between + 1, generation: assignment.generation }
    }
}

impl ObjectMetrics {
    pub(crate) fn render(&mut self, state: &State) -> String {
        let mut endpoints = Samples::new("fairlead_service_endpoints");
        // Services can share an address.
        let mut assignments = BTreeMap::new();
        for object in state.list(Kind::Service, "") {
            let Some(service) = object.as_service() else { continue };
            count_endpoints(state, service, &mut endpoints);
            assignments
                .extend(service.assignments.iter().map(|assignment| (assignment.ip.clone(), assignment.clone())));
        }
        let of_nodes = render_conditions(state) + &render_failed_workloads(state);
        endpoints.render(METRICS) + &self.render_addresses(&assignments) + &of_nodes
    }

    fn render_addresses(&mut self, assignments: &BTreeMap<String, AddressAssignment>) -> String {
        let mut owners = Samples::new("fairlead_address_owner");
        let mut conflicts = Samples::new("fairlead_address_conflict");
        let mut moves = Samples::new("fairlead_address_moves_total");
        self.moves.retain(|address, _| assignments.contains_key(address));
        for (address, assignment) in assignments {
            let label = ("address", address.as_str());
            for owner in &assignment.nodes {
                owners.add(&[label, ("owner", owner)], 1);
            }
            if assignment.nodes.is_empty() {
                owners.add(&[label], 0);
            }
            conflicts.add(&[label], usize::from(!assignment.conflict.is_empty()));
            let known = self.moves.entry(address.clone()).or_insert_with(|| Moves::new(assignment));
            *known = known.advance(assignment);
            moves.add(&[label], known.count);
        }
        owners.render(METRICS) + &conflicts.render(METRICS) + &moves.render(METRICS)
    }
}

fn count_endpoints(state: &State, service: &Service, samples: &mut Samples) {
    let (Some(metadata), Some(spec)) = (&service.metadata, &service.spec) else { return };
    if spec.is_external_name() {
        return;
    }
    let (namespace, name) = (metadata.namespace.as_str(), metadata.name.as_str());
    let object = state.get(&Key::new(Kind::Endpoints, namespace, name));
    let record = object.as_ref().and_then(|object| object.as_endpoints());
    let endpoints: &[Endpoint] = record.map_or(&[], |record| record.endpoints.as_slice());
    let ready = endpoints.iter().filter(|endpoint| endpoint.ready).count();
    let unready =
        endpoints.iter().filter(|endpoint| !endpoint.ready && !endpoint.terminating && !endpoint.is_backup()).count();
    for (condition, count) in [("ready", ready), ("unready", unready)] {
        samples.add(&[("namespace", namespace), ("service", name), ("state", condition)], count);
    }
}

/// The last report of a node without a live lease is stale, and is left out.
fn render_conditions(state: &State) -> String {
    let mut samples = Samples::new("fairlead_node_condition_failing");
    for lease in state.leases().filter(|lease| !lease.expired) {
        // A scrape must not have a series twice, whatever an agent has reported.
        let mut failing = BTreeMap::new();
        for condition in conditions_of(state, &lease.node) {
            let is_failing = condition.state() == HostConditionState::Failing;
            *failing.entry(condition.r#type).or_insert(false) |= is_failing;
        }
        for (condition, _) in failing.iter().filter(|(_, is_failing)| **is_failing) {
            // Prometheus' own label `node` names the server that was scraped.
            samples.add(&[("node_name", &lease.node), ("condition", condition)], 1);
        }
    }
    samples.render(METRICS)
}

/// Leaves out the nodes without a live lease too.
fn render_failed_workloads(state: &State) -> String {
    let mut samples = Samples::new("fairlead_workloads_failed");
    for lease in state.leases().filter(|lease| !lease.expired) {
        let report = state.node(&lease.node).and_then(|node| stored_report(node).inactive_workloads);
        // The replicas of a container have the same name.
        let mut counts = BTreeMap::<(String, String), usize>::new();
        for workload in report.unwrap_or_default().workloads.into_iter().filter(is_failure) {
            *counts.entry((workload.namespace, workload.name)).or_default() += 1;
        }
        for ((namespace, name), count) in &counts {
            samples.add(&[("namespace", namespace), ("workload", name), ("node_name", &lease.node)], *count);
        }
    }
    samples.render(METRICS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, report, service};
    use fairlead_proto::v1::{FormerOwner, HostReport, InactiveState, InactiveWorkload, InactiveWorkloads};

    fn samples(text: &str) -> Vec<&str> {
        text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect()
    }

    #[test]
    fn series_of_a_service_end_with_it() {
        let (mut world, mut metrics) = (World::new(), ObjectMetrics::default());
        world.create(service("web"));
        let series = r#"fairlead_service_endpoints{namespace="default",service="web",state="ready"} 0"#;
        assert!(samples(&metrics.render(world.state())).contains(&series));
        world.delete(Kind::Service, "web");
        assert!(!metrics.render(world.state()).contains("web"));
    }

    #[test]
    fn only_failures_on_live_nodes_are_counted() {
        let workload = |state: InactiveState| InactiveWorkload {
            namespace: "default".into(),
            name: "shop".into(),
            source: "docker".into(),
            manager: "docker".into(),
            state: state.into(),
            ..InactiveWorkload::default()
        };
        let states =
            [InactiveState::Failed, InactiveState::Restarting, InactiveState::Stopped, InactiveState::Completed];
        let inactive_workloads = Some(InactiveWorkloads { workloads: states.map(workload).into(), omitted: 0 });
        let mut world = World::newest();
        world.node_up("n1", "192.168.0.1");
        world.run(report("n1", HostReport { inactive_workloads, ..HostReport::default() }));
        let series = r#"fairlead_workloads_failed{namespace="default",workload="shop",node_name="n1"} 2"#;
        assert_eq!(samples(&render_failed_workloads(world.state())), [series]);
        world.expire("n1");
        assert!(samples(&render_failed_workloads(world.state())).is_empty());
    }

    #[test]
    fn address_has_an_owner_a_conflict_and_the_moves_between_scrapes() {
        let mut metrics = ObjectMetrics::default();
        let mut render = |assignment| metrics.render_addresses(&[("192.0.2.1".to_owned(), assignment)].into());
        let owned = AddressAssignment { nodes: vec!["n1".into()], generation: 10, ..AddressAssignment::default() };
        let expected = [
            r#"fairlead_address_owner{address="192.0.2.1",owner="n1"} 1"#,
            r#"fairlead_address_conflict{address="192.0.2.1"} 0"#,
            r#"fairlead_address_moves_total{address="192.0.2.1"} 0"#,
        ];
        assert_eq!(samples(&render(owned)), expected);

        let former = |node: &str, generation| FormerOwner { node: node.into(), generation };
        let lost = AddressAssignment {
            generation: 30,
            former_owners: vec![former("n2", 20), former("n1", 10)],
            conflict: "02:00:00:00:00:01".into(),
            ..AddressAssignment::default()
        };
        let expected = [
            r#"fairlead_address_owner{address="192.0.2.1"} 0"#,
            r#"fairlead_address_conflict{address="192.0.2.1"} 1"#,
            r#"fairlead_address_moves_total{address="192.0.2.1"} 2"#,
        ];
        assert_eq!(samples(&render(lost.clone())), expected);
        assert_eq!(samples(&render(lost)), expected);
    }
}
