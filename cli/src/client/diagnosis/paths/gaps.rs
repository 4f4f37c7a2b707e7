//! Finds the paths of a Service that no test connection took. They are derived from the Service, so that a path which
//! the nodes do not mention is reported too.

use super::{PathTests, Probe, carries_traffic, group, service_path};
use fairlead_proto::v1::{
    NodeProgress, PathKind, PathOutcome, PathResult, Service, ServicePort, ServiceSpec, UntestedReason,
};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// Returns true if a Service has a ClusterIP and a TCP port, which the nodes need to test it.
pub fn is_testable(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| cluster_ips(spec).next().is_some() && spec.ports.iter().any(is_tcp))
}

fn is_tcp(port: &ServicePort) -> bool {
    matches!(port.protocol.as_str(), "" | "TCP")
}

fn cluster_ips(spec: &ServiceSpec) -> impl Iterator<Item = IpAddr> {
    spec.cluster_ips.iter().filter_map(|text| text.parse().ok())
}

/// Returns a line for each reason why live nodes took no part in the test of a Service.
pub(super) fn of_nodes(tests: &PathTests, service: &Service, nodes: &[NodeProgress]) -> Vec<String> {
    let live = nodes.iter().filter(|node| node.live && is_testable(service));
    let absent = live.filter_map(|node| Some((tests.absence(node)?, node.name.as_str())));
    group(absent).into_iter().map(|(reason, names)| format!("from {names}: {reason}")).collect()
}

/// Returns a line for each path that was not tested, apart from the ClusterIPs of the nodes in [`of_nodes`].
pub(super) fn of_service(tests: &PathTests, service: &Service, nodes: &[NodeProgress]) -> Vec<String> {
    let Some(spec) = service.spec.as_ref().filter(|spec| !spec.is_external_name()) else { return Vec::new() };
    if spec.is_headless() {
        return vec!["the Service is headless, so clients connect straight to its endpoints".to_owned()];
    }
    let probes = tests.of(&service_path(service));
    let mut lines = Vec::new();
    if is_testable(service) {
        lines.extend(declined(probes, spec));
        // Without any result, a list of every path would only hide the reason.
        if !probes.is_empty() {
            lines.extend(missing_on_nodes(tests, probes, spec, nodes));
            lines.extend(missing_addresses(probes, service, spec));
        } else if tests.responders.values().any(Option::is_none) {
            lines.push("no node returned a result for the Service".to_owned());
        }
    }
    let others = spec.ports.iter().filter(|port| !is_tcp(port));
    let others: Vec<String> = others.map(|port| format!("{}/{}", port.port, port.protocol)).collect();
    if !others.is_empty() {
        let ports = super::list_names(&others.iter().map(String::as_str).collect());
        lines.push(format!("port {ports}: only TCP is tested"));
    }
    lines
}

/// Describes the TCP paths that nodes say they did not test, or not completely.
fn declined(probes: &[Probe], spec: &ServiceSpec) -> Vec<String> {
    let tested: BTreeSet<_> = probes
        .iter()
        .filter(|probe| probe.result.outcome() != PathOutcome::NotTested)
        .map(|probe| (&probe.result.address, &probe.result.node))
        .collect();
    // Other protocols get one line for all their addresses.
    let has_other_protocol = !spec.ports.iter().all(is_tcp);
    let is_other_protocol = |probe: &Probe| has_other_protocol && is_declined_for_protocol(&probe.result);
    let is_partial = |probe: &Probe| probe.passed() && !probe.result.message.is_empty();
    // An unconfirmed failure has a finding of its own.
    let untested = probes.iter().filter(|probe| !probe.is_unconfirmed()).filter(|probe| {
        is_partial(probe)
            || (!tested.contains(&(&probe.result.address, &probe.result.node)) && !is_other_protocol(probe))
    });
    let key = |probe: &Probe| match probe.result.address.parse::<SocketAddr>() {
        Ok(address) if probe.result.kind() == PathKind::NodePort => format!("NodePort {}", address.port()),
        Ok(_) => probe.destination(),
        Err(_) => "the Service".to_owned(),
    };
    let groups = group(untested.map(|probe| ((key(probe), &probe.result.message), probe.result.node.as_str())));
    groups.into_iter().map(|((destination, reason), names)| format!("{destination} on {names}: {reason}")).collect()
}

/// Returns whether a node did not test a path because its port is not TCP.
fn is_declined_for_protocol(result: &PathResult) -> bool {
    // The number is compared, because the getter also returns `Unspecified` for a reason of a later release.
    if result.untested_reason == i32::from(UntestedReason::Unspecified) {
        return old_result_names_protocol(&result.message);
    }
    result.untested_reason() == UntestedReason::Protocol
}

/// A result has no reason if its agent, or any server on its way, is of 0.3.0 or older.
fn old_result_names_protocol(message: &str) -> bool {
    message.contains("only TCP")
}

/// Describes the ClusterIPs and NodePorts that have no result on some node.
fn missing_on_nodes(tests: &PathTests, probes: &[Probe], spec: &ServiceSpec, nodes: &[NodeProgress]) -> Vec<String> {
    let key = |probe: &Probe| {
        let address = probe.result.address.parse::<SocketAddr>().ok()?;
        Some((probe.result.kind(), address.is_ipv6(), i32::from(address.port())))
    };
    let covered: BTreeSet<_> = probes.iter().filter_map(|it| Some((key(it)?, it.result.node.as_str()))).collect();
    let mut missing = Vec::new();
    for (ip, port) in cluster_ips(spec).flat_map(|ip| spec.ports.iter().filter(|it| is_tcp(it)).map(move |it| (ip, it)))
    {
        let family = if ip.is_ipv6() { "IPv6" } else { "IPv4" };
        for node in nodes.iter().filter(|node| carries_traffic(node)) {
            let name = node.name.as_str();
            let lacks = |kind, number| !covered.contains(&((kind, ip.is_ipv6(), number), name));
            if tests.absence(node).is_none() && lacks(PathKind::ClusterIp, port.port) {
                missing.push(((format!("port {} of ClusterIP {ip}", port.port), "the node returned no result"), name));
            }
            if port.node_port != 0 && lacks(PathKind::NodePort, port.node_port) {
                missing.push(((format!("NodePort {} ({family})", port.node_port), "no other node tested it"), name));
            }
        }
    }
    group(missing.into_iter())
        .into_iter()
        .map(|((path, reason), names)| format!("{path} on {names}: {reason}"))
        .collect()
}

/// Describes the LoadBalancer addresses and external IPs that lack a result for some TCP port.
fn missing_addresses(probes: &[Probe], service: &Service, spec: &ServiceSpec) -> Vec<String> {
    let covered: BTreeSet<(IpAddr, i32)> = probes
        .iter()
        .filter_map(|probe| probe.result.address.parse::<SocketAddr>().ok())
        .map(|address| (address.ip(), address.port().into()))
        .collect();
    let is_covered = |text: &str| {
        let mut ports = spec.ports.iter().filter(|port| is_tcp(port));
        text.parse().is_ok_and(|ip| ports.all(|port| covered.contains(&(ip, port.port))))
    };
    let balancer = service.status.iter().flat_map(|status| &status.load_balancer);
    let ingress = balancer.flat_map(|it| &it.ingress).map(|it| if it.ip.is_empty() { &it.hostname } else { &it.ip });
    let describe = |address: &String| match service.assignments.iter().find(|it| it.ip == *address) {
        Some(assignment) if assignment.routed => {
            format!("LoadBalancer address {address}: only a client behind the router can test a routed address")
        }
        Some(_) => format!("LoadBalancer address {address}: no other node on its network segment tested it"),
        None => format!("external address {address}: only a client outside the cluster can test it"),
    };
    ingress.chain(&spec.external_ips).filter(|address| !is_covered(address)).map(describe).collect()
}
