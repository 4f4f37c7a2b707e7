//! Explains why a node is not live, and what that means for its endpoints. Pure.

use super::ServiceFacts;
use fairlead_proto::v1::NodeProgress;

/// Describes the outage of a node that is not live.
pub(super) fn describe_outage(facts: &ServiceFacts, node: &NodeProgress) -> String {
    let NodeProgress { name, acknowledged, .. } = node;
    match facts.outages.get(name).map(String::as_str) {
        Some("AgentNotResponding") => format!(
            "node {name}: its agent is not responding but its host is, so its endpoints stay in service; it may still \
             be using the rules of revision {acknowledged}"
        ),
        Some("HostUnreachable") => format!("node {name}: its host is unreachable, so its endpoints were removed"),
        Some("NodeShutdown") => format!("node {name}: its host has shut down, so its endpoints were drained"),
        _ => format!(
            "node {name} has stopped sending heartbeats and may still be using the rules of revision {acknowledged}"
        ),
    }
}
