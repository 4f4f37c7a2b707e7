//! Judges the Services, and blames their faults on hosts and programs where those are the cause. Pure.

use super::hosts::{self, Troubles};
use super::{Level, Overview, Problem, ServiceLine, State};
use crate::client::diagnosis::findings::Finding;
use crate::client::diagnosis::health::{Health, first_problem};
use crate::client::diagnosis::why::{ServiceFacts, check_backends, check_dataplanes};
use crate::client::diagnosis::workloads::{self, describe_exit, describe_program, log_hint, selected_by};
use crate::client::model::Model;
use crate::client::model::services::{ServiceRow, has_rules};
use crate::client::plural::list_names;
use fairlead_proto::model::DEFAULT_NAMESPACE;
use fairlead_proto::model::workload::internal::is_failure;
use fairlead_proto::v1::{InactiveState, InactiveWorkload, Pod, Service};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of Services named in a sentence.
const MAX_NAMED: usize = 3;

pub(super) fn judge(model: &Model, rows: &[ServiceRow<'_>], troubles: &Troubles, overview: &mut Overview) {
    let rows: Vec<&ServiceRow> = rows.iter().filter(|row| !is_built_in(row)).collect();
    report_workloads(model, &rows, troubles, overview);
    let mut working_nodes = model.node_facts();
    working_nodes.nodes.retain(|node| !troubles.broken.contains(&node.name));
    // The Services that are down, by the key of the only cause.
    let mut victims: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for row in rows {
        let name = display_name(row.namespace, row.name);
        let restarting = model.restarts.node_of(row.namespace, row.name);
        if let Some(node) = restarting {
            overview.add(Problem::new(
                format!("restart/{name}"),
                Level::Note,
                format!("{name} is restarting on {node}"),
                "",
            ));
        }
        if row.has_own_problem && row.health < Health::Unchecked {
            let facts = model.objects.namespaces.get(row.namespace).map(|contents| {
                contents.backend_facts(row.namespace, row.name, &model.objects.inactive, ServiceFacts::default())
            });
            let facts = facts.unwrap_or_default();
            let causes = find_causes(&facts, troubles, overview);
            let problem = match causes.first() {
                _ if !is_down(row) => describe_rest(row, facts, restarting, troubles, &mut working_nodes),
                None if restarting.is_some() => None,
                Some(only) if causes.len() == 1 && !has_other_copies(&facts, troubles) => {
                    victims.entry(only.clone()).or_default().push(name.clone());
                    None
                }
                _ => Some((Level::Wrong, format!("{name} is down: {}", explain_outage(&facts)))),
            };
            if let Some((level, text)) = problem {
                let key = format!("service/{}/{}", row.namespace, row.name);
                overview.add(Problem::new(key, level, text, format!("fairlead why {name}")));
            }
        }
        overview.services.push(to_line(row, state_of(row, restarting.is_some())));
    }
    for problem in &mut overview.problems {
        let Some(names) = victims.remove(&problem.key) else { continue };
        let verb = if names.len() == 1 { "is" } else { "are" };
        problem.text = format!("{} {verb} down: {}", list_names(names, MAX_NAMED), problem.text);
        problem.level = Level::Wrong;
    }
}

/// Lists the Services as a server last knew them.
pub(super) fn list_without_quorum(model: &Model, overview: &mut Overview) {
    let rows = model.service_rows();
    let lines = rows.iter().filter(|row| !is_built_in(row)).map(|row| to_line(row, State::new(Level::Note, "unknown")));
    overview.services.extend(lines);
}

/// Returns a Service's name as commands take it.
pub fn display_name(namespace: &str, name: &str) -> String {
    if namespace == DEFAULT_NAMESPACE { name.to_owned() } else { format!("{namespace}/{name}") }
}

/// Returns the address that clients use, which is the LoadBalancer's if there is one, with the first port.
pub fn describe_address(service: &Service) -> String {
    let Some(spec) = &service.spec else { return String::new() };
    if spec.is_external_name() {
        return spec.external_name.clone();
    }
    if spec.is_headless() {
        return "headless".to_owned();
    }
    let ingress = service.status.iter().flat_map(|status| &status.load_balancer).flat_map(|it| &it.ingress);
    let mut addresses = ingress.map(|entry| &entry.ip).chain(&spec.cluster_ips).filter(|ip| !ip.is_empty());
    let Some(ip) = addresses.next() else { return String::new() };
    let more = if spec.ports.len() > 1 { format!(" +{}", spec.ports.len() - 1) } else { String::new() };
    match spec.ports.first() {
        Some(port) if ip.contains(':') => format!("[{ip}]:{}{more}", port.port),
        Some(port) => format!("{ip}:{}{more}", port.port),
        None => ip.clone(),
    }
}

/// Returns the problem that a unit or container has failed. Its next step is the log.
pub fn describe_failure(workload: &InactiveWorkload) -> Problem {
    let (program, node) = (describe_program(workload), &workload.node);
    let event = if workload.state() == InactiveState::Failed { "failed" } else { "began to crash repeatedly" };
    let exit = describe_exit(workload).map(|exit| format!(" ({exit})")).unwrap_or_default();
    let text = format!("{program} {event} on {node}{exit}");
    let problem = Problem::new(workload_key(workload), Level::Warn, text, log_hint(workload));
    Problem { age_seconds: Some(workload.age_seconds), ..problem }
}

/// The Service `kubernetes` stands for the servers, which are listed as hosts.
fn is_built_in(row: &ServiceRow<'_>) -> bool {
    (row.namespace, row.name) == (DEFAULT_NAMESPACE, "kubernetes")
}

fn is_down(row: &ServiceRow<'_>) -> bool {
    row.entry.summary.health == Health::Failing && row.entry.summary.ready == 0
}

fn workload_key(workload: &InactiveWorkload) -> String {
    format!("workload/{}/{}", workload.node, workload.program)
}

fn node_of(pod: &Pod) -> &str {
    pod.spec.as_ref().map_or("", |spec| spec.node_name.as_str())
}

/// Adds a problem for each unit or container that has failed, and a note for each that was stopped while its Service works.
fn report_workloads(model: &Model, rows: &[&ServiceRow<'_>], troubles: &Troubles, overview: &mut Overview) {
    for workload in model.objects.inactive.iter().map(Arc::as_ref) {
        let owner = rows.iter().find(|row| !selected_by(&row.entry.service, [workload]).is_empty());
        let is_restarting =
            owner.and_then(|row| model.restarts.node_of(row.namespace, row.name)) == Some(&workload.node);
        if is_restarting || troubles.silent.contains(&workload.node) {
            continue;
        }
        if is_failure(workload) {
            let mut problem = describe_failure(workload);
            if let Some(row) = owner {
                problem.next = Some(format!("fairlead why {}", display_name(row.namespace, row.name)));
            }
            overview.add(problem);
        } else if workload.state() == InactiveState::Stopped && !owner.is_some_and(|row| is_down(row)) {
            overview.add(Problem::new(workload_key(workload), Level::Note, workloads::describe(workload), ""));
        }
    }
}

/// Returns the keys of the problems that have cost a Service a copy.
fn find_causes(facts: &ServiceFacts, troubles: &Troubles, overview: &Overview) -> BTreeSet<String> {
    let copies = facts.service.iter().flat_map(|it| selected_by(it, facts.inactive.iter().map(Arc::as_ref)));
    let nodes = facts.pods.iter().map(|pod| node_of(pod)).chain(copies.clone().map(|copy| copy.node.as_str()));
    let keys = nodes.filter(|node| troubles.silent.contains(*node)).map(hosts::key).chain(copies.map(workload_key));
    keys.filter(|key| overview.problems.iter().any(|problem| problem.key == *key)).collect()
}

/// Returns whether a Service has a pod whose state neither a silent host nor a failed program explains.
fn has_other_copies(facts: &ServiceFacts, troubles: &Troubles) -> bool {
    facts.pods.iter().any(|pod| !troubles.silent.contains(node_of(pod)) && !has_inactive_copy(facts, node_of(pod)))
}

fn has_inactive_copy(facts: &ServiceFacts, node: &str) -> bool {
    let mut copies = facts.service.iter().flat_map(|it| selected_by(it, facts.inactive.iter().map(Arc::as_ref)));
    copies.any(|copy| copy.node == node)
}

/// Says why a Service is down that no single other problem explains.
fn explain_outage(facts: &ServiceFacts) -> String {
    let copies: Vec<_> =
        facts.service.iter().flat_map(|it| selected_by(it, facts.inactive.iter().map(Arc::as_ref))).collect();
    match (facts.pods.len(), copies.as_slice()) {
        (0, [only]) if only.state() == InactiveState::Stopped && !only.removed => {
            format!("{} is stopped on {}", describe_program(only), only.node)
        }
        (0, [only]) => workloads::describe(only),
        (0, [_, ..]) => "none of its copies runs".to_owned(),
        (2.., _) => "none of its copies is ready".to_owned(),
        _ => first_problem(&check_backends(facts)).map(describe_finding).unwrap_or_default(),
    }
}

/// Describes what is wrong with a Service that has a ready copy, apart from what has been reported as another problem.
fn describe_rest(
    row: &ServiceRow<'_>,
    mut facts: ServiceFacts,
    restarting: Option<&str>,
    troubles: &Troubles,
    working_nodes: &mut ServiceFacts,
) -> Option<(Level, String)> {
    let is_explained = |node: &str| troubles.silent.contains(node) || restarting == Some(node);
    let explained: BTreeSet<String> = facts
        .pods
        .iter()
        .filter(|pod| !pod.is_ready() || is_explained(node_of(pod)))
        .map(|pod| node_of(pod).to_owned())
        .filter(|node| is_explained(node) || has_inactive_copy(&facts, node))
        .collect();
    let has_explanation = !explained.is_empty() || restarting.is_some() || row.entry.summary.total > facts.pods.len();
    facts.pods.retain(|pod| !explained.contains(node_of(pod)));
    if let Some(record) = &mut facts.endpoints {
        record.endpoints.retain(|endpoint| !explained.contains(&endpoint.node_name));
    }
    facts.inactive.clear();
    if has_explanation {
        // Their count of replicas would show the same gap again.
        facts.apps.clear();
    }
    let has_copies_left = explained.is_empty() || !facts.pods.is_empty();
    let mut findings = if has_copies_left { check_backends(&facts) } else { Vec::new() };
    // Nodes eject the endpoint of a copy that has just gone, too.
    if explained.is_empty() && restarting.is_none() && has_rules(row.entry) && !working_nodes.nodes.is_empty() {
        (working_nodes.namespace, working_nodes.name) = (facts.namespace.clone(), facts.name.clone());
        findings.extend(check_dataplanes(working_nodes, row.entry.summary.revision));
        findings.extend(row.traffic_failure.clone().filter(|_| troubles.broken.is_empty()));
    }
    let finding = first_problem(&findings)?;
    let (level, state) =
        if row.health == Health::Failing { (Level::Wrong, "failing") } else { (Level::Warn, "degraded") };
    Some((level, format!("{} is {state}: {}", display_name(row.namespace, row.name), describe_finding(finding))))
}

/// Returns a finding's text, or its detail if that names the only pod or endpoint concerned.
fn describe_finding(finding: &Finding) -> String {
    match finding.details.as_slice() {
        // What stands between the pod and the probe's output is Kubernetes' wording for a container that is not ready.
        [only] if only.starts_with("pod ") => match (only.split_once(": "), only.split_once("probe failed: ")) {
            (Some((pod, _)), Some((_, output))) => format!("{pod} fails its probe: {output}"),
            _ => only.clone(),
        },
        [only] if only.contains(" is ejected on ") => only.clone(),
        _ => finding.text.clone(),
    }
}

fn state_of(row: &ServiceRow<'_>, is_restarting: bool) -> State {
    match row.health {
        _ if is_restarting => State::new(Level::Note, "restarting"),
        Health::Failing if is_down(row) => State::new(Level::Wrong, "down"),
        Health::Failing => State::new(Level::Wrong, "failing"),
        Health::Degraded => State::new(Level::Warn, "degraded"),
        _ if !has_rules(row.entry) => State::new(Level::Ok, "alias"),
        // Unchecked only means that this command sends no test connections. The agents do, and would report a failure.
        Health::Unchecked | Health::Healthy => State::new(Level::Ok, "healthy"),
    }
}

fn to_line(row: &ServiceRow<'_>, state: State) -> ServiceLine {
    let summary = &row.entry.summary;
    ServiceLine {
        name: display_name(row.namespace, row.name),
        address: describe_address(&row.entry.service),
        copies: has_rules(row.entry).then_some((summary.ready, summary.total)),
        connections_per_second: row.figures.map(|figures| figures.connections_per_second),
        state,
    }
}
