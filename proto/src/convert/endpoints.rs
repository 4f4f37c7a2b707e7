//! Validation of client-written Endpoints.

use crate::model::Invalid;
use crate::model::{ip, names};
use crate::v1::Endpoints;

/// Maximum number of endpoints in one record, as for Kubernetes' Endpoints.
const MAX_ENDPOINTS: usize = 1_000;

/// Validates addresses and ports. Skips derived records, which are valid by construction, and endpoints from slices,
/// which were validated with their slice.
pub fn validate(record: &Endpoints, problems: &mut Vec<Invalid>) {
    if record.derived {
        return;
    }
    let direct_endpoints = || record.endpoints.iter().filter(|endpoint| endpoint.slice.is_empty());
    if direct_endpoints().count() > MAX_ENDPOINTS {
        problems.push(Invalid::too_many("subsets", direct_endpoints().count(), MAX_ENDPOINTS));
    }
    for (index, endpoint) in direct_endpoints().enumerate() {
        let field = format!("subsets[0].addresses[{index}]");
        ip::check_endpoint(&format!("{field}.ip"), &endpoint.address, problems);
        if !endpoint.hostname.is_empty() {
            let details = names::label_problems(&endpoint.hostname);
            problems.extend(
                details
                    .into_iter()
                    .map(|detail| Invalid::invalid(format!("{field}.hostname"), &endpoint.hostname, &detail)),
            );
        }
        validate_ports(endpoint, problems);
    }
}

fn validate_ports(endpoint: &crate::v1::Endpoint, problems: &mut Vec<Invalid>) {
    for (index, port) in endpoint.ports.iter().enumerate() {
        let field = format!("subsets[0].ports[{index}]");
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
        if endpoint.ports.len() > 1 && port.name.is_empty() {
            problems.push(Invalid::required(format!("{field}.name"), ""));
        } else if !port.name.is_empty() {
            let details = names::label_problems(&port.name);
            problems.extend(
                details.into_iter().map(|detail| Invalid::invalid(format!("{field}.name"), &port.name, &detail)),
            );
        }
    }
}
