//! The checks of one node, made on that node.

use super::{LocalNode, objects};
use crate::client::diagnosis::check::resolution::{self, Expected};
use crate::client::diagnosis::check::{Section, nodes, outside_dns, topic, versions};
use crate::client::diagnosis::exposure::{self, Exposure};
use crate::client::diagnosis::findings::{Finding, Impact};
use crate::client::diagnosis::paths::{self, PathTests};
use crate::client::diagnosis::workloads;
use fairlead_agent::plan::internal::EndpointState;
use fairlead_proto::internal::v1::LocalDiagnosis;
use fairlead_proto::v1::{
    DataplaneQuery, ExposureQuery, NodeDataplane, NodeProgress, OutsideDnsQuery, ResolveQuery, Service, ServiceItem,
    StatusResponse,
};
use fairlead_proto::view::ServiceView;
use jiff::Timestamp;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long an agent that has just started, or lost its server, gets to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The commands that hints name, and that need a user's credentials.
const USER_COMMANDS: [&str; 6] = ["describe", "events", "patch", "trace", "network status", "network enable"];

/// What the agent has said about itself, and about the name and the paths of a Service.
pub(super) struct Examination {
    pub node: NodeProgress,
    pub findings: Vec<Finding>,
    pub tests: PathTests,
}

/// Returns the sections of `check`.
pub async fn sections(local: &LocalNode) -> Vec<Section> {
    let items: Vec<ServiceItem> = local.saved.view.services.values().map(ServiceView::item).collect();
    let resolved = items.iter().find(|item| item.name == "kubernetes").or(items.first());
    let scope = Finding::note("only this node was examined; run `fairlead check` on a server for the whole cluster");
    let mut sections = vec![Section::new("scope", vec![scope])];
    let heading = format!("node {}", local.name);
    match examine(local, resolved, None).await {
        Err(finding) => sections.push(Section::new(heading, vec![*finding])),
        Ok(Examination { node, findings, tests }) => {
            let services: Vec<Service> = items.iter().map(objects::cluster_ip_service).collect();
            let traffic = tests.evaluate_cluster(&services.iter().collect::<Vec<_>>(), &[node]);
            sections.push(Section::new(heading, findings));
            // A node does not know the Services' selectors, so it blames no Service's outage on a workload.
            sections.extend(workloads::section(&local.inactive_workloads().await, std::iter::empty()));
            sections.extend((!traffic.is_empty()).then(|| Section::new("traffic", traffic)));
            sections.extend(check_exposure(local, &items).await);
        }
    }
    let is_unserved =
        |view: &&ServiceView| !view.endpoints.values().any(|endpoint| EndpointState::of(&endpoint).is_available());
    let unserved = local.saved.view.services.iter().filter(|(_, view)| is_unserved(view));
    let unserved: Vec<String> = unserved.map(|(name, _)| name.to_string()).collect();
    if let Some(first) = unserved.first() {
        let text = format!("Services without a ready endpoint: {}", resolution::format_addresses(unserved.iter()));
        let finding = Finding::warn(text, format!("fairlead why {first}")).with_topic(topic::ENDPOINTS);
        sections.push(Section::new("endpoints", vec![Finding { impact: Impact::Outage, ..finding }]));
    }
    sections.iter_mut().flat_map(|section| &mut section.findings).for_each(say_where);
    sections
}

/// Examines the node, has it resolve the name of `resolved`, and tests the paths of `tested` or of a sample.
///
/// # Errors
/// Returns the failure if the agent does not respond.
pub(super) async fn examine(
    local: &LocalNode,
    resolved: Option<&ServiceItem>,
    tested: Option<String>,
) -> Result<Examination, Box<Finding>> {
    let silent = |error| Box::new(Finding::wrong(error, "systemctl status fairlead-agent").with_topic(topic::NODES));
    wait_for_connection(local).await.map_err(silent)?;
    let resolve = resolved.map(|item| ResolveQuery {
        namespace: item.namespace.clone(),
        name: item.name.clone(),
        domain: local.saved.cluster.cluster_domain.clone(),
    });
    let is_check = tested.is_none();
    let outside_dns = is_check.then_some(OutsideDnsQuery { hidden_names: true });
    let inspection = local.ask(DataplaneQuery { diff: true, resolve, outside_dns, ..DataplaneQuery::default() });
    let test = local.ask(DataplaneQuery { paths: paths::request(tested).paths, ..DataplaneQuery::default() });
    let (inspection, test) = tokio::join!(inspection, test);
    let LocalDiagnosis { node, connection_error, answer, .. } = inspection.map_err(silent)?;
    let node = node.unwrap_or_default();

    let mut findings = Vec::from_iter(check_connection(&node, &connection_error));
    let only_this_node = StatusResponse { nodes: vec![node.clone()], ..StatusResponse::default() };
    findings.extend(versions::evaluate(&only_this_node, Some(env!("CARGO_PKG_VERSION"))).filter(|_| is_check));
    let dataplane = NodeDataplane { node: node.name.clone(), answer };
    findings.extend(nodes::evaluate_node(&node, local.saved.view.revision, Some(&dataplane)));
    if let Some(answer) = &dataplane.answer {
        let spec = resolved.and_then(|item| objects::cluster_ip_service(item).spec);
        findings.extend(spec.iter().flat_map(|spec| resolution::evaluate(&Expected::cluster_ips(spec), answer)));
        findings.extend(answer.outside_dns.iter().flat_map(|_| outside_dns::evaluate(answer)));
    }
    let tests = PathTests::new(test.map(|it| vec![NodeDataplane { node: node.name.clone(), answer: it.answer }]));
    Ok(Examination { node, findings, tests })
}

async fn check_exposure(local: &LocalNode, items: &[ServiceItem]) -> Option<Section> {
    let services: Vec<Service> = items.iter().map(objects::service).collect();
    let private: Vec<&Service> = services.iter().filter(|it| exposure::has_only_private_addresses(it)).collect();
    let query = exposure::private_services_query(&private)?;
    Some(judge_exposure(local, query).await.check_private_services(&private))
}

/// Asks the agent who reaches Services from outside at this node.
pub(super) async fn judge_exposure(local: &LocalNode, query: ExposureQuery) -> Exposure {
    let request = exposure::request(query);
    let query =
        DataplaneQuery { exposure: request.exposure, only_ejections: request.only_ejections, ..Default::default() };
    let response = local.ask(query).await;
    Exposure::new(response.map(|it| vec![NodeDataplane { node: local.name.clone(), answer: it.answer }]), [])
}

async fn wait_for_connection(local: &LocalNode) -> Result<(), String> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    loop {
        let node = local.ask(DataplaneQuery { only_ejections: true, ..DataplaneQuery::default() }).await?.node;
        let is_current = |node: NodeProgress| !node.server.is_empty() && node.acknowledged >= local.saved.view.revision;
        if node.is_some_and(is_current) || Instant::now() >= deadline {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn check_connection(node: &NodeProgress, error: &str) -> Option<Finding> {
    if !node.server.is_empty() {
        return None;
    }
    let has_expired = (1..Timestamp::now().as_second().unsigned_abs()).contains(&node.certificate_ends_s);
    let hint = if has_expired || error.to_lowercase().contains("certificate") {
        "replace the node's certificate: run `fairlead token create --print-join-command` on a server, and its output here"
    } else {
        "check that the servers run and that this host reaches their port 7400; if they have moved, run `fairlead join \
         --server HOST:7400`"
    };
    let finding = Finding::wrong("the agent is not connected to any server, so its rules may be out of date", hint);
    Some(
        finding
            .with_details(Vec::from_iter(Some(error.to_owned()).filter(|it| !it.is_empty())))
            .with_topic(topic::NODES),
    )
}

/// Adds to a hint that its command does not work on this host.
pub(super) fn say_where(finding: &mut Finding) {
    if USER_COMMANDS.iter().any(|command| finding.hint.contains(&format!("fairlead {command}"))) {
        finding.hint = format!("on a server: {}", finding.hint);
    }
}
