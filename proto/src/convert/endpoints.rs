//! Validation of client-written Endpoints.

use crate::model::Invalid;
use crate::model::{ip, names};
use crate::v1::{Endpoint, EndpointPort, Endpoints};
use std::collections::BTreeMap;

/// Maximum number of endpoints in one record, as for Kubernetes' Endpoints.
const MAX_ENDPOINTS: usize = 1_000;

/// Validates addresses and ports. Skips derived records, which are valid by construction, and endpoints from slices,
/// which were validated with their slice.
pub fn validate(record: &Endpoints, problems: &mut Vec<Invalid>) {
    if record.derived {
        return;
    }
    let count = direct_endpoints(record).count();
    if count > MAX_ENDPOINTS {
        problems.push(Invalid::too_many("subsets", count, MAX_ENDPOINTS));
    }
    let subsets = Subsets::new(record);
    for (field, endpoint) in &subsets.addresses {
        ip::check_endpoint(&format!("{field}.ip"), &endpoint.address, problems);
        if !endpoint.hostname.is_empty() {
            let details = names::label_problems(&endpoint.hostname);
            problems.extend(
                details
                    .into_iter()
                    .map(|detail| Invalid::invalid(format!("{field}.hostname"), &endpoint.hostname, &detail)),
            );
        }
    }
    for (subset, ports) in subsets.ports.iter().enumerate() {
        validate_ports(subset, ports, problems);
    }
}

/// Returns warnings about input that Kubernetes rejects or warns about. Each is given for the first field that it
/// applies to.
pub fn warnings(record: &Endpoints) -> Vec<String> {
    let subsets = Subsets::new(record);
    let address = subsets.addresses.iter().find_map(|(field, endpoint)| {
        let canonical = ip::parse_ip(&endpoint.address)?.to_string();
        (canonical != endpoint.address).then(|| format!("{field}.ip: should be in canonical form ({canonical:?})"))
    });
    let node = subsets.addresses.iter().find_map(|(field, endpoint)| {
        let is_valid = endpoint.node_name.is_empty() || names::subdomain_problems(&endpoint.node_name).is_empty();
        (!is_valid).then(|| format!("{field}.nodeName: is not a valid node name; Kubernetes rejects this"))
    });
    let protocol = subsets.ports.iter().enumerate().find_map(|(subset, ports)| {
        let is_invalid = |name: &str| !names::qualified_name_problems(name).is_empty();
        let index = ports.iter().position(|port| port.app_protocol.as_deref().is_some_and(is_invalid))?;
        Some(format!("subsets[{subset}].ports[{index}].appProtocol: is not a qualified name; Kubernetes rejects this"))
    });
    address.into_iter().chain(node).chain(protocol).collect()
}

fn direct_endpoints(record: &Endpoints) -> impl Iterator<Item = &Endpoint> {
    record.endpoints.iter().filter(|endpoint| endpoint.slice.is_empty())
}

/// A record's endpoints grouped by their ports, for the field paths in messages. The record does not keep the order of
/// the manifest, so the indexes match it only if its addresses were sorted.
struct Subsets<'a> {
    /// Each endpoint with its field path.
    addresses: Vec<(String, &'a Endpoint)>,
    /// The ports of each subset.
    ports: Vec<&'a [EndpointPort]>,
}

impl<'a> Subsets<'a> {
    /// Groups at most [`MAX_ENDPOINTS`] endpoints, because a record with more is rejected anyway.
    fn new(record: &'a Endpoints) -> Self {
        let mut subsets = Self { addresses: Vec::new(), ports: Vec::new() };
        let mut counts: BTreeMap<(usize, &str), usize> = BTreeMap::new();
        for endpoint in direct_endpoints(record).take(MAX_ENDPOINTS) {
            let known = subsets.ports.iter().position(|ports| **ports == *endpoint.ports);
            let subset = known.unwrap_or(subsets.ports.len());
            subsets.ports.extend(known.is_none().then_some(endpoint.ports.as_slice()));
            let list = if endpoint.ready { "addresses" } else { "notReadyAddresses" };
            let count = counts.entry((subset, list)).or_default();
            subsets.addresses.push((format!("subsets[{subset}].{list}[{count}]"), endpoint));
            *count += 1;
        }
        subsets
    }
}

fn validate_ports(subset: usize, ports: &[EndpointPort], problems: &mut Vec<Invalid>) {
    for (index, port) in ports.iter().enumerate() {
        let field = format!("subsets[{subset}].ports[{index}]");
        if !(1..=65_535).contains(&port.port) {
            problems.push(Invalid::invalid(
                format!("{field}.port"),
                port.port,
                "must be between 1 and 65535, inclusive",
            ));
        }
        if !["TCP", "UDP", "SCTP"].contains(&port.protocol.as_str()) {
            problems.push(Invalid::not_supported(format!("{field}.protocol"), &port.protocol, &["SCTP", "TCP", "UDP"]));
        }
        if ports.len() > 1 && port.name.is_empty() {
            problems.push(Invalid::required(format!("{field}.name"), ""));
        } else if !port.name.is_empty() {
            let details = names::label_problems(&port.name);
            problems.extend(
                details.into_iter().map(|detail| Invalid::invalid(format!("{field}.name"), &port.name, &detail)),
            );
        }
    }
}
