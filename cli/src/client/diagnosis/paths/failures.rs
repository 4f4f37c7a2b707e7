//! Describes the test connections that failed, and the addresses that no node answers for.

use super::{MAX_LISTED, PathTests, Probe, bounded, group, list_names, service_path};
use crate::client::diagnosis::check::topic;
use crate::client::diagnosis::findings::Finding;
use crate::client::plural::{counted, counted_as};
use fairlead_proto::v1::{AddressAssignment, NodeProgress, PathOutcome, Service};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Returns the command that shows the endpoints of a Service.
pub(super) fn list_endpoints(namespace: &str, name: &str) -> String {
    format!("fairlead describe endpoints {name} -n {namespace}")
}

/// Returns the command that diagnoses a Service.
pub(super) fn diagnose_service(namespace: &str, name: &str) -> String {
    format!("fairlead why {name} -n {namespace}")
}

/// Returns a failure for each node through which connections fail, and for each Service whose endpoints fail.
/// `service_command` is the hint of the latter.
pub(super) fn of_connections<'a>(
    probes: impl Iterator<Item = &'a Probe>,
    service_command: fn(&str, &str) -> String,
) -> Vec<Finding> {
    let (mut by_node, mut by_service) = (BTreeMap::<&str, Vec<&Probe>>::new(), BTreeMap::<&str, Vec<&Probe>>::new());
    for probe in probes {
        match probe.result.outcome() {
            PathOutcome::PathFailed => by_node.entry(&probe.result.node).or_default().push(probe),
            PathOutcome::EndpointsFailed => by_service.entry(&probe.result.service).or_default().push(probe),
            PathOutcome::Passed | PathOutcome::NotTested => {}
        }
    }
    let of_endpoints = |(service, probes): (&&str, &Vec<&Probe>)| {
        let (namespace, name) = service.split_once('/').unwrap_or_default();
        let text = format!("test connections to {service} fail because of its endpoints");
        Finding::wrong(text, service_command(namespace, name)).with_details(lines(probes)).with_topic(topic::ENDPOINTS)
    };
    let more = |count: usize, noun: &str, topic| {
        let text = format!("test connections fail for {}", counted(count.saturating_sub(MAX_LISTED), noun));
        (count > MAX_LISTED).then(|| Finding::wrong(text, "fix those above, then run this again").with_topic(topic))
    };
    let mut findings: Vec<Finding> =
        by_node.iter().take(MAX_LISTED).filter_map(|(node, probes)| through_node(node, probes)).collect();
    findings.extend(more(by_node.len(), "more node", topic::TRAFFIC));
    findings.extend(by_service.iter().take(MAX_LISTED).map(of_endpoints));
    findings.extend(more(by_service.len(), "more Service", topic::ENDPOINTS));
    findings
}

/// Returns the failure of `probes`, which went through `node`, or `None` if there are none.
pub(super) fn through_node(node: &str, probes: &[&Probe]) -> Option<Finding> {
    let Probe { sender, result } = probes.first()?;
    let text = format!("test connections through node {node} fail");
    let mut details = lines(probes);
    details.push(format!("if a trace reaches an endpoint, look at the firewalls, routes and links of {node}"));
    details.push("a NetworkPolicy that the trace names is not the cause: test connections are exempt".to_owned());
    let hint = format!("fairlead trace {sender} {}/tcp --node {node}", result.address);
    Some(Finding::wrong(text, hint).with_details(details).with_topic(topic::TRAFFIC))
}

/// Returns a warning if a node saw connections fail, and had no time to confirm a fault.
pub(super) fn unconfirmed<'a>(probes: impl Iterator<Item = &'a Probe>) -> Option<Finding> {
    let unconfirmed: Vec<&Probe> = probes.filter(|probe| probe.is_unconfirmed()).collect();
    if unconfirmed.is_empty() {
        return None;
    }
    let text = "connections have failed, and some paths are still being tested";
    let warning = Finding::warn(text, "run this again in a few seconds");
    Some(warning.with_details(lines(&unconfirmed)).with_topic(topic::TRAFFIC))
}

/// Returns a line for each destination and kind of failure, with the nodes that saw it.
fn lines(probes: &[&Probe]) -> Vec<String> {
    let key = |probe: &Probe| {
        let result = &probe.result;
        let through = if result.node == probe.sender { String::new() } else { format!(" through {}", result.node) };
        format!("{through} to {} of {}: {}", probe.destination(), result.service, result.message)
    };
    let groups = group(probes.iter().map(|probe| (key(probe), probe.sender.as_str())));
    bounded(groups.into_iter().map(|(rest, senders)| format!("from {senders}{rest}")).collect(), MAX_LISTED)
}

/// Returns a failure if most of at least three live nodes do not respond. The mass failure guard then keeps them live
/// and their endpoints in service even if their hosts are dead, and no node may be left to notice.
pub(super) fn of_silent_majority(tests: &PathTests, nodes: &[NodeProgress]) -> Option<Finding> {
    let live = || nodes.iter().filter(|node| node.live).map(|node| node.name.as_str());
    let (silent, total) = (live().filter(|name| tests.is_silent(name)).collect::<BTreeSet<_>>(), live().count());
    let text = format!("{} of {total} live nodes do not respond, so their hosts may be down", silent.len());
    (total >= 3 && silent.len() * 2 > total).then(|| {
        Finding::wrong(text, "fairlead check").with_details(vec![list_names(&silent)]).with_topic(topic::TRAFFIC)
    })
}

/// Returns a failure if an address of `services` is assigned only to nodes that are gone, and no connection to it
/// passed. A node counts as live for a while after its host has died, and for as long as the mass failure guard holds.
pub(super) fn of_addresses<'a>(
    tests: &PathTests,
    services: impl IntoIterator<Item = &'a Service>,
    nodes: &[NodeProgress],
) -> Option<Finding> {
    let outage = |name: &String| match nodes.iter().find(|node| node.name == *name)? {
        node if !node.live => Some("is not live"),
        _ => tests.is_silent(name).then_some("does not respond"),
    };
    let (mut lines, mut first_owner) = (Vec::new(), None);
    for service in services {
        for AddressAssignment { ip, nodes: owners, .. } in &service.assignments {
            let Some(outages) = owners.iter().map(outage).collect::<Option<Vec<_>>>() else { continue };
            let (Some(owner), Some(outage)) = (owners.first(), outages.first()) else { continue };
            let path = service_path(service);
            let is_at_address =
                |probe: &Probe| probe.result.address.parse::<SocketAddr>().is_ok_and(|to| ip.parse() == Ok(to.ip()));
            if !tests.of(&path).iter().any(|probe| probe.passed() && is_at_address(probe)) {
                lines.push(format!("{ip} of {path} is assigned to node {owner}, which {outage}"));
                first_owner.get_or_insert_with(|| owner.clone());
            }
        }
    }
    let hint = format!("fairlead describe node {}", first_owner?);
    let text = format!(
        "no node is known to answer for {}",
        counted_as(lines.len(), "LoadBalancer address", "LoadBalancer addresses")
    );
    Some(Finding::wrong(text, hint).with_details(bounded(lines, MAX_LISTED)).with_topic(topic::TRAFFIC))
}
