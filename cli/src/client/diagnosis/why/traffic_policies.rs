//! The nodes on which a Service's traffic policies drop its traffic.

use super::ServiceChecks;
use crate::client::diagnosis::findings::Finding;
use fairlead_proto::convert::needs::needs_node_ports;
use std::collections::BTreeSet;

impl ServiceChecks<'_> {
    /// Notes the nodes on which a `Local` traffic policy leaves the Service without an endpoint.
    pub(super) fn check_traffic_policies(&self, findings: &mut Vec<Finding>) {
        let with_endpoints: BTreeSet<&str> =
            self.ready_endpoints().map(|endpoint| endpoint.node_name.as_str()).collect();
        let without_endpoints: Vec<&str> = self
            .facts
            .nodes
            .iter()
            .map(|node| node.name.as_str())
            .filter(|node| !with_endpoints.contains(node))
            .collect();
        if without_endpoints.is_empty() || with_endpoints.is_empty() || self.facts.hidden_nodes.is_some() {
            return;
        }
        let nodes = without_endpoints.join(", ");
        if self.spec.is_internal_traffic_local() {
            findings.push(Finding::note(format!(
                "internalTrafficPolicy is Local: ClusterIP traffic is dropped on nodes without a ready \
                     endpoint ({nodes})"
            )));
        }
        let external = self.spec.is_external_traffic_local();
        if external && needs_node_ports(&self.spec) {
            findings.push(Finding::note(format!(
                "externalTrafficPolicy is Local: external traffic is dropped on nodes without a ready \
                     endpoint ({nodes})"
            )));
        }
    }
}
