//! Says at which addresses and ports a Service is reachable from outside, and who gets in at each. Pure.
//!
//! Each node judges its own frontends by its host's firewall. This module merges the answers for `why`, `check` and
//! `describe`. A node that gave no answer is named, because its ports may be open.

mod findings;
mod listing;
#[cfg(test)]
mod tests;

use fairlead_proto::v1::{DataplaneRequest, ExposedFrontend, ExposureQuery, NodeDataplane, NodeProgress, Service};
pub use findings::{has_only_private_addresses, private_services_query};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of addresses, nodes or networks in one sentence.
const MAX_NAMED: usize = 4;
const SILENT: &str = "the node does not answer";
const TOO_OLD: &str = "the agent or its server is too old to tell";

/// Returns the request that puts `query` to every node.
pub fn request(query: ExposureQuery) -> DataplaneRequest {
    // An older agent ignores the query, and would otherwise list all its frontends.
    DataplaneRequest { exposure: Some(query), only_ejections: true, ..DataplaneRequest::default() }
}

/// Returns whether the Service has a NodePort, or an address besides its ClusterIPs.
pub fn is_exposed(service: &Service) -> bool {
    let mut ports = service.spec.iter().flat_map(|spec| &spec.ports);
    ports.any(|port| port.node_port != 0) || !own_addresses(service).is_empty()
}

/// Returns the Service's LoadBalancer and external addresses. That of a foreign load balancer may be a DNS name.
fn own_addresses(service: &Service) -> Vec<&str> {
    let balancers = service.status.iter().flat_map(|status| &status.load_balancer);
    let entries = balancers.flat_map(|balancer| &balancer.ingress);
    let ingress = entries.map(|entry| if entry.ip.is_empty() { &entry.hostname } else { &entry.ip });
    let external = service.spec.iter().flat_map(|spec| &spec.external_ips);
    ingress.chain(external).map(String::as_str).collect()
}

/// A frontend and the node that has judged it.
#[derive(Clone, Debug)]
struct Judged {
    node: String,
    frontend: ExposedFrontend,
}

/// The nodes' answers to one [`request`].
#[derive(Clone, Debug, Default)]
pub struct Exposure {
    /// Why the request failed, if it did.
    error: Option<String>,
    /// The frontends by `namespace/name`.
    frontends: BTreeMap<String, Vec<Judged>>,
    /// The nodes that have answered, each with the Services that it left out.
    answered: BTreeMap<String, BTreeSet<String>>,
    /// The other nodes, each with the reason.
    unanswered: BTreeMap<String, String>,
    /// Whether a node knows the query's client as a part of the cluster.
    is_client_inside: bool,
}

impl Exposure {
    /// Indexes the responses, or keeps the error from requesting them. Each of `nodes` should have responded.
    pub fn new<'a>(
        responses: Result<Vec<NodeDataplane>, String>,
        nodes: impl IntoIterator<Item = &'a NodeProgress>,
    ) -> Self {
        let responses = match responses {
            Ok(responses) => responses,
            Err(error) => return Self { error: Some(error), ..Self::default() },
        };
        let unanswered = nodes.into_iter().map(|node| (node.name.clone(), SILENT.to_owned())).collect();
        let mut exposure = Self { unanswered, ..Self::default() };
        for NodeDataplane { node, answer } in responses {
            let Some(answer) = answer else { continue };
            let Some(judged) = answer.exposure else {
                let reason = if answer.error.is_empty() { TOO_OLD.to_owned() } else { answer.error };
                exposure.unanswered.insert(node, reason);
                continue;
            };
            for frontend in judged.frontends {
                let of_service = exposure.frontends.entry(frontend.service.clone()).or_default();
                of_service.push(Judged { node: node.clone(), frontend });
            }
            exposure.is_client_inside |= judged.is_client_inside;
            exposure.unanswered.remove(&node);
            exposure.answered.insert(node, judged.left_out.into_iter().collect());
        }
        exposure
    }

    fn frontends_of(&self, service: &str) -> &[Judged] {
        self.frontends.get(service).map_or(&[], Vec::as_slice)
    }

    /// Returns a line for each reason why nodes have not judged all of `services`.
    fn gaps(&self, services: &[String]) -> Vec<String> {
        let mut nodes_by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (node, reason) in &self.unanswered {
            nodes_by_reason.entry(reason).or_default().push(node);
        }
        for (node, left_out) in &self.answered {
            if services.iter().any(|service| left_out.contains(service)) {
                nodes_by_reason.entry("there are too many ports or rules to judge").or_default().push(node);
            }
        }
        let describe = |(reason, nodes): (&str, Vec<&str>)| format!("on {}: unknown ({reason})", name_some(&nodes));
        let failure = self.error.iter().map(|error| format!("on every node: unknown ({error})"));
        failure.chain(nodes_by_reason.into_iter().map(describe)).collect()
    }
}

/// Joins the first few names, and counts the rest.
fn name_some(names: &[impl AsRef<str>]) -> String {
    let named: Vec<&str> = names.iter().take(MAX_NAMED).map(AsRef::as_ref).collect();
    match names.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}
