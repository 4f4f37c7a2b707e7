//! Puts the figures of a traffic report into words, for `top`, `why` and the web UI. Pure.

use crate::client::plural::counted_as;
use fairlead_proto::v1::{CallerTraffic, EndpointTraffic, TrafficFigures, TrafficReport};
use std::collections::BTreeMap;

/// Maximum number of nodes that are named for one reason.
const MAX_NAMED_NODES: usize = 20;

/// Returns the sum of all ports.
pub fn total(report: &TrafficReport) -> TrafficFigures {
    let mut total = TrafficFigures::default();
    for figures in report.ports.iter().filter_map(|port| port.figures.as_ref()) {
        total.include(figures);
    }
    total
}

/// Returns the share of connections that failed, from 0 to 1.
pub fn failure_share(figures: &TrafficFigures) -> f64 {
    // An attempt counts as unanswered two seconds after it was made, so a window can have more failures than attempts.
    share(figures.failures(), figures.connections.max(figures.failures()))
}

/// Says that `count` attempts were retried.
pub fn describe_retries(count: u64) -> String {
    format!("{} refused by an endpoint and retried", counted_as(count, "attempt was", "attempts were"))
}

/// Returns an endpoint's share of the connections to its Service port, from 0 to 1.
pub fn endpoint_share(report: &TrafficReport, endpoint: &EndpointTraffic) -> f64 {
    let port = report.ports.iter().find(|it| it.port == endpoint.port && it.protocol == endpoint.protocol);
    let whole = port.and_then(|port| port.figures).unwrap_or_default();
    share(endpoint.figures.unwrap_or_default().connections, whole.connections)
}

/// Returns `part` divided by `whole`, or 0 if that is 0.
#[allow(clippy::cast_precision_loss, reason = "a share is shown with three digits")]
pub fn share(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}

/// Formats a share as a percentage that never looks like none or all unless it is.
pub fn format_share(share: f64) -> String {
    match share * 100.0 {
        percent if percent > 0.0 && percent < 1.0 => "<1%".to_owned(),
        percent if percent > 99.0 && percent < 100.0 => ">99%".to_owned(),
        percent => format!("{percent:.0}%"),
    }
}

/// Formats a rate with more decimals the smaller it is.
pub fn format_rate(per_second: f64) -> String {
    match per_second {
        ..=0.0 | 100.0.. => format!("{per_second:.0}"),
        1.0.. => format!("{per_second:.1}"),
        _ => format!("{per_second:.2}"),
    }
}

/// Returns a port as `80/TCP`.
pub fn format_port(port: u32, protocol: &str) -> String {
    format!("{port}/{protocol}")
}

/// Returns an endpoint's address, or what stands for the connections that had none.
pub fn endpoint_name(endpoint: &EndpointTraffic) -> &str {
    if endpoint.address.is_empty() { "no endpoint" } else { &endpoint.address }
}

/// Returns what a caller is: `pod`, `container`, `node` or `outside`.
pub fn caller_kind(caller: &CallerTraffic) -> &'static str {
    if !caller.pod.is_empty() {
        "pod"
    } else if !caller.address.is_empty() {
        "container"
    } else if !caller.node.is_empty() {
        "node"
    } else {
        "outside"
    }
}

/// Returns a caller's kind and name, such as `pod shop/api-1`.
pub fn caller_name(caller: &CallerTraffic) -> String {
    match caller_kind(caller) {
        "pod" => format!("pod {}/{}", caller.namespace, caller.pod),
        "container" => format!("container {}", caller.address),
        "node" => format!("node {}", caller.node),
        _ => "outside clients".to_owned(),
    }
}

/// Returns a line for each reason why the connections of some nodes are missing.
pub fn describe_uncounted(report: &TrafficReport) -> Vec<String> {
    let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for uncounted in &report.uncounted_nodes {
        by_reason.entry(&uncounted.reason).or_default().push(&uncounted.node);
    }
    let mut lines = Vec::new();
    for (reason, nodes) in by_reason {
        let (named, others) = nodes.split_at(nodes.len().min(MAX_NAMED_NODES));
        let rest = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        lines.push(format!("connections through {}{rest} are missing: {reason}", named.join(", ")));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::UncountedNode;

    #[test]
    fn small_figures_do_not_look_like_zero() {
        assert_eq!([0.0, 0.004, 0.5, 0.996, 1.0].map(format_share), ["0%", "<1%", "50%", ">99%", "100%"]);
        assert_eq!([0.0, 0.017, 2.26, 1234.4].map(format_rate), ["0", "0.02", "2.3", "1234"]);
    }

    #[test]
    fn failures_of_earlier_attempts_are_at_most_all() {
        let figures = TrafficFigures { connections: 2, unanswered: 5, ..TrafficFigures::default() };
        assert_eq!(format_share(failure_share(&figures)), "100%");
        assert_eq!(format_share(failure_share(&TrafficFigures::default())), "0%");
    }

    #[test]
    fn uncounted_nodes_are_grouped_by_their_reason() {
        let silent = |node: &str| UncountedNode { node: node.into(), reason: "the agent did not answer".into() };
        let report = TrafficReport { uncounted_nodes: vec![silent("a"), silent("b")], ..TrafficReport::default() };
        assert_eq!(describe_uncounted(&report), ["connections through a, b are missing: the agent did not answer"]);
    }
}
