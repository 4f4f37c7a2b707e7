//! Validates what an agent says about its node in `Hello`, so that the Node stays valid and small. Pure.

use crate::machine::version::APPLICATIONS_VERSION;
use fairlead_proto::convert::{is_dns1123_subdomain, label_value_problem, qualified_name_problems};
use fairlead_proto::internal::v1::NodeUp;
use fairlead_proto::model::host::MAX_ADDRESSES;
use fairlead_proto::v1::{Hello, Node};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// An agent adds no label to a Node that has this many.
const MAX_LABELS: usize = 256;
/// Maximum length of the agent's mode, version and metrics address, in bytes.
const MAX_TEXT_BYTES: usize = 320;
/// Only administrators set labels in this domain, so that selectors can rely on them.
const RESTRICTED_DOMAIN: &str = "node-restriction.kubernetes.io";

/// Checks everything but the labels.
///
/// # Errors
/// Returns the first problem.
pub(super) fn validate(hello: &Hello) -> Result<(), String> {
    let texts = [&hello.node_name, &hello.mode, &hello.version, &hello.commit, &hello.metrics_address, &hello.pod_cidr];
    let mut texts = texts.into_iter().chain([&hello.other_pod_cidr]).chain(&hello.node_ips);
    if texts.any(|text| text.len() > MAX_TEXT_BYTES || text.contains(char::is_control)) {
        return Err(format!("a field of Hello has control characters or more than {MAX_TEXT_BYTES} bytes"));
    }
    let node = &hello.node_name;
    if !is_dns1123_subdomain(node) {
        return Err(format!("node name {node:?} is not a DNS-1123 subdomain"));
    }
    if hello.node_ips.len() > MAX_ADDRESSES {
        return Err(format!("node {node:?} has more than {MAX_ADDRESSES} node IPs"));
    }
    let is_usable = |address: IpAddr| !address.is_unspecified() && !address.is_multicast();
    if let Some(text) = hello.node_ips.iter().find(|text| !text.parse().is_ok_and(is_usable)) {
        return Err(format!("node IP {text:?} is not a unicast IP address"));
    }
    match [&hello.pod_cidr, &hello.other_pod_cidr].map(|text| text.parse::<IpNet>()) {
        [Ok(one), Ok(other)] if one.addr().is_ipv4() == other.addr().is_ipv4() => {
            Err(format!("pod CIDRs {one} and {other} are of the same IP family"))
        }
        _ => Ok(()),
    }
}

/// Returns the command that registers the node for the stream with this ID.
pub(super) fn node_up(hello: &Hello, stream: &str, machine_version: u32) -> NodeUp {
    NodeUp {
        node: hello.node_name.clone(),
        addresses: hello.node_ips.clone(),
        labels: hello.labels.clone(),
        pod_cidr: hello.pod_cidr.clone(),
        other_pod_cidr: if machine_version >= 7 { hello.other_pod_cidr.clone() } else { String::new() },
        uid: stream.to_owned(),
        grace_seconds: hello.grace_seconds,
        metrics_port: metrics_port(hello).filter(|_| machine_version >= APPLICATIONS_VERSION).unwrap_or(0).into(),
    }
}

/// Returns the port of the agent's metrics, if it serves them at the node's first address.
fn metrics_port(hello: &Hello) -> Option<u16> {
    let address: SocketAddr = hello.metrics_address.parse().ok()?;
    (hello.node_ips.first()?.parse() == Ok(address.ip())).then_some(address.port())
}

/// Removes the labels that the agent may not give its `node`, and returns the first one's problem.
pub(super) fn remove_refused_labels(labels: &mut BTreeMap<String, String>, node: Option<&Node>) -> Option<String> {
    let stored = node.and_then(|node| node.metadata.as_ref()).map(|metadata| &metadata.labels);
    let (mut count, mut first_problem) = (stored.map_or(0, BTreeMap::len), None);
    labels.retain(|label, value| {
        let old = stored.and_then(|stored| stored.get(label));
        let problem = label_problem(label, value, old).or_else(|| {
            count += usize::from(old.is_none());
            (old.is_none() && count > MAX_LABELS).then(|| format!("a node may have at most {MAX_LABELS} labels"))
        });
        let Some(problem) = problem else { return true };
        let label: String = label.chars().take(MAX_TEXT_BYTES).collect();
        first_problem.get_or_insert_with(|| format!("node label {label:?}: {problem}"));
        false
    });
    first_problem
}

fn label_problem(label: &str, value: &str, old: Option<&String>) -> Option<String> {
    let subdomain = label.split_once('/').and_then(|(domain, _)| domain.strip_suffix(RESTRICTED_DOMAIN));
    if subdomain.is_some_and(|start| start.is_empty() || start.ends_with('.')) && old.is_none_or(|old| old != value) {
        return Some("only an administrator may set it, with `fairlead label node`".to_owned());
    }
    qualified_name_problems(label).into_iter().next().or_else(|| label_value_problem(value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::labels;
    use fairlead_proto::v1::ObjectMeta;

    #[test]
    fn agent_sets_only_valid_unrestricted_labels() {
        let restricted = "node-restriction.kubernetes.io/zone";
        let metadata = Some(ObjectMeta { labels: labels(&[(restricted, "a")]), ..ObjectMeta::default() });
        let node = Node { metadata, ..Node::default() };
        for (label, value, is_kept) in [
            ("rack", "a", true),
            (restricted, "a", true),
            (restricted, "b", false),
            ("x.node-restriction.kubernetes.io/zone", "a", false),
            ("a b", "a", false),
            ("rack", "a b", false),
        ] {
            let mut sent = labels(&[(label, value)]);
            assert_eq!(remove_refused_labels(&mut sent, Some(&node)).is_none(), is_kept, "{label}={value}");
            assert_eq!(sent.len(), usize::from(is_kept));
        }
        let mut many = (0..1_000).map(|index| (format!("l{index}"), String::new())).collect();
        assert!(remove_refused_labels(&mut many, Some(&node)).unwrap().contains("at most 256 labels"));
        assert_eq!(many.len(), MAX_LABELS - 1);
    }

    #[test]
    fn hello_is_bounded_and_has_usable_addresses() {
        let hello = || Hello { node_name: "n1".into(), pod_cidr: "10.1.0.0/24".into(), ..Hello::default() };
        assert_eq!(validate(&hello()), Ok(()));
        for (bad, problem) in [
            (Hello { version: "1".repeat(321), ..hello() }, "more than 320 bytes"),
            (Hello { node_ips: vec!["0.0.0.0".into()], ..hello() }, "not a unicast"),
            (Hello { other_pod_cidr: "10.2.0.0/24".into(), ..hello() }, "same IP family"),
        ] {
            assert!(validate(&bad).unwrap_err().contains(problem), "{problem}");
        }
    }
}
