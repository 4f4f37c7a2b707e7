//! The summary of `status` on a node: its own faults, the Services that it has rules for, and how the other nodes are.

use super::{LocalNode, objects};
use crate::client::diagnosis::check::{nodes, topic, versions};
use crate::client::overview::{
    Host, Level, Overview, Problem, ServiceLine, State, describe_address, describe_failure, display_name,
};
use fairlead_agent::plan::internal::EndpointState;
use fairlead_proto::model::DEFAULT_NAMESPACE;
use fairlead_proto::model::workload::internal::is_failure;
use fairlead_proto::v1::{DataplaneQuery, ListPeersResponse, NodeProgress, StatusResponse, TrafficReport};
use std::time::Duration;

/// How long the servers have to say how the nodes are.
const SERVERS_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Judges what this node can see.
pub async fn fetch(local: &LocalNode) -> Overview {
    let from_servers = async {
        let connection = local.connect(Some(SERVERS_TIMEOUT)).ok()?;
        let (peers, traffic) = tokio::join!(connection.peers(), connection.traffic(Default::default()));
        Some((peers.ok()?, traffic.ok()))
    };
    let own = local.ask(DataplaneQuery { only_ejections: true, ..DataplaneQuery::default() });
    let (own, inactive, from_servers) = tokio::join!(own, local.inactive_workloads(), from_servers);

    let scope = format!("as {} sees it", local.name);
    let mut overview = Overview { scope, is_complete: from_servers.is_some(), ..Overview::default() };
    match own {
        Ok(response) => judge_agent(&response.node.unwrap_or_default(), &mut overview),
        Err(error) => overview.add(Problem::new("agent", Level::Wrong, error, "systemctl status fairlead-agent")),
    }
    for workload in inactive.unwrap_or_default().workloads.iter().filter(|workload| is_failure(workload)) {
        overview.add(describe_failure(workload));
    }
    let (peers, traffic) = from_servers.unwrap_or_default();
    judge_hosts(&local.name, &peers, &mut overview);
    judge_services(local, traffic.as_ref(), &mut overview);
    let limit = "a node does not see the copies that have failed on other hosts";
    overview.add(Problem::new("scope", Level::Note, limit, "on a server: fairlead status"));
    overview.sort();
    overview
}

fn judge_agent(node: &NodeProgress, overview: &mut Overview) {
    if node.server.is_empty() {
        let text = "this host's agent reaches no server, so its rules may be out of date";
        return overview.add(Problem::new("agent", Level::Wrong, text, "fairlead check"));
    }
    let node = NodeProgress { live: true, ..node.clone() };
    let findings = nodes::evaluate_progress(&node, node.acknowledged);
    for failure in findings.into_iter().filter(|finding| finding.level == Level::Wrong) {
        overview.add(Problem::new(failure.topic, Level::Wrong, failure.text, "fairlead check"));
    }
    let only_this_node = StatusResponse { nodes: vec![node], ..StatusResponse::default() };
    if let Some(outdated) = versions::evaluate(&only_this_node, Some(env!("CARGO_PKG_VERSION"))) {
        overview.add(Problem::new(topic::VERSIONS, Level::Note, outdated.text, "fairlead check"));
    }
}

fn judge_hosts(own_name: &str, peers: &ListPeersResponse, overview: &mut Overview) {
    for progress in &peers.progress {
        let name = &progress.name;
        let node = peers.nodes.iter().find(|node| node.metadata.as_ref().is_some_and(|it| it.name == *name));
        let is_drained = node.and_then(|node| node.spec.as_ref()).is_some_and(|spec| spec.unschedulable);
        let state = match (progress.live, is_drained) {
            (true, false) => State::new(Level::Ok, "ready"),
            (true, true) => State::new(Level::Note, "drained"),
            (false, true) => State::new(Level::Note, "drained, silent"),
            (false, false) => State::new(Level::Wrong, "silent"),
        };
        if state.level == Level::Wrong && name != own_name {
            let text = format!("{name} or its agent stopped responding");
            overview.add(Problem::new(name, Level::Wrong, text, "on a server: fairlead status"));
        }
        if is_drained && name == own_name {
            overview.add(Problem::new(
                "drain",
                Level::Note,
                "this host is drained",
                format!("fairlead uncordon {name}"),
            ));
        }
        let address = node.and_then(|node| node.status.as_ref()?.addresses.first()).map(|it| it.address.clone());
        let is_server = peers.servers.contains(name);
        let role = if is_server { "server" } else { "node" };
        overview.hosts.push(Host { name: name.clone(), address: address.unwrap_or_default(), role, is_server, state });
    }
}

fn judge_services(local: &LocalNode, traffic: Option<&TrafficReport>, overview: &mut Overview) {
    for view in local.saved.view.services.values() {
        let item = view.item();
        if (item.namespace.as_str(), item.name.as_str()) == (DEFAULT_NAMESPACE, "kubernetes") {
            continue;
        }
        let name = display_name(&item.namespace, &item.name);
        let states: Vec<EndpointState> = view.endpoints.values().map(|endpoint| EndpointState::of(&endpoint)).collect();
        let ready = states.iter().filter(|state| state.is_healthy()).count();
        // A node does not know which copies are meant to be ready, so it calls no Service degraded.
        let state = if ready > 0 { State::new(Level::Ok, "up") } else { State::new(Level::Wrong, "down") };
        if ready == 0 {
            let text = format!("{name} is down: it has no ready copy");
            overview.add(Problem::new(format!("service/{name}"), Level::Wrong, text, format!("fairlead why {name}")));
        }
        let connections_per_second = traffic.map(|report| {
            let ports = report.ports.iter().filter(|it| it.namespace == item.namespace && it.service == item.name);
            ports.fold(0.0, |sum, port| sum + port.figures.unwrap_or_default().connections_per_second)
        });
        let (address, copies) = (describe_address(&objects::service(&item)), Some((ready, states.len())));
        overview.services.push(ServiceLine { name, address, copies, connections_per_second, state });
    }
}
