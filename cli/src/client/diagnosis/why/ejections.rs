//! Summarizes which nodes have ejected which endpoints of a Service. Pure.

use super::{MAX_LISTED, ServiceFacts};
use crate::client::diagnosis::findings::Finding;
use fairlead_proto::v1::{DataplaneAnswer, Ejection};
use std::collections::BTreeMap;

/// Maximum number of lines in a summary, besides the count of the rest.
const MAX_LINES: usize = 20;

/// Returns a warning if a node has ejected an endpoint of the Service.
pub(super) fn check_ejections(facts: &ServiceFacts) -> Option<Finding> {
    let ServiceFacts { namespace, name, responses, .. } = facts;
    let details = summarize(&format!("{namespace}/{name}"), responses);
    let text = "connections to some endpoints fail, so nodes have ejected them until they accept connections again";
    let next = format!("fairlead describe service {name} -n {namespace}");
    (!details.is_empty()).then(|| Finding::warn(text, next).with_details(details))
}

/// Returns a line for each ejected endpoint of `service` and reason, given the responses by node name.
#[must_use]
pub fn summarize(service: &str, responses: &BTreeMap<String, DataplaneAnswer>) -> Vec<String> {
    let mut groups: BTreeMap<(&str, &str), (Vec<&str>, u64)> = BTreeMap::new();
    for (node, response) in responses {
        let ejections = response.ejections.iter().filter(|ejection| ejection.service == service);
        for Ejection { endpoint, reason, duration_ms, .. } in ejections {
            let (nodes, longest_ms) = groups.entry((endpoint, reason)).or_default();
            nodes.push(node);
            *longest_ms = (*longest_ms).max(*duration_ms);
        }
    }
    let describe = |((endpoint, reason), (nodes, longest_ms)): (&(&str, &str), &(Vec<&str>, u64))| {
        let mut listed = nodes[..nodes.len().min(MAX_LISTED)].join(", ");
        if nodes.len() > MAX_LISTED {
            listed = format!("{listed} and {} more", nodes.len() - MAX_LISTED);
        }
        format!("{endpoint} is ejected on {listed} for {}s: {}", longest_ms / 1_000, describe_reason(reason))
    };
    let mut lines: Vec<String> = groups.iter().take(MAX_LINES).map(describe).collect();
    lines.extend((groups.len() > MAX_LINES).then(|| format!("and {} more", groups.len() - MAX_LINES)));
    lines
}

/// Returns the connection error that the reason of an ejection stands for.
#[must_use]
pub fn describe_reason(reason: &str) -> &str {
    match reason {
        "Timeout" => "connection timed out",
        "Refused" => "connection refused",
        "Unreachable" => "host unreachable",
        other => other,
    }
}
