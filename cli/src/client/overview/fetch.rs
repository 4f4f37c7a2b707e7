//! Collects the facts for an [`Overview`] in about a second, also while hosts are off.
//!
//! Everything is requested at once from one server. No test connection is sent: the agents report on their own.

use super::{Level, Overview, Problem, QUORUM_KEY, judge, judge_without_quorum};
use crate::client::connect::ServerPool;
use crate::client::diagnosis::check::Section;
use crate::client::diagnosis::check::cluster::{CertificateValidity, check_expiry, node_certificates};
use crate::client::diagnosis::check::cluster_facts::list_certificates;
use crate::client::diagnosis::why::nodes::outage;
use crate::client::failure::Failure;
use crate::client::installation::installed_version;
use crate::client::model::freshness::Connection;
use crate::client::model::objects::Objects;
use crate::client::model::restarts::Restarts;
use crate::client::model::{Model, ServerChecks};
use crate::client::quorum::describe_missing_quorum;
use crate::client::quorum_search::Quorum;
use fairlead_proto::model::traffic::MAX_WINDOW_SECONDS;
use fairlead_proto::v1::{DataplaneRequest, GetTrafficRequest, Kind, StatusResponse};
use futures::future::{join_all, try_join_all};
use jiff::Timestamp;
use std::time::Duration;
use tokio::time::timeout;

/// The kinds that Services are judged by.
const KINDS: [Kind; 3] = [Kind::Service, Kind::Endpoints, Kind::Pod];
/// The kinds that add to that, and that older servers do not have.
const OPTIONAL_KINDS: [Kind; 3] = [Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet];
/// How long the agents have for their ejections and counts. The overview does without them afterwards.
const AGENTS_TIMEOUT: Duration = Duration::from_millis(1_200);
/// How long a server that is known to run has for a request that needs no other server.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node that lacks the latest change gets to program it. Nodes that keep up cost no time.
const PROGRAMMED_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of results of [`find_degraded`].
const MAX_DEGRADED: usize = 10;

/// What the caller adds to the cluster's facts.
#[derive(Default)]
pub struct Scope {
    /// The namespace to show to a user who may not read the whole cluster.
    pub namespace: String,
    /// The certificate of the caller.
    pub certificate: Option<CertificateValidity>,
}

/// Like [`try_fetch`], but a failure is a problem, with the key of a lost quorum.
pub async fn fetch(servers: &ServerPool) -> Overview {
    try_fetch(servers, Scope::default()).await.unwrap_or_else(|failure| {
        let text = format!("the state of the cluster is unknown: {}", failure.text_without_prefix());
        let problem = Problem::new(QUORUM_KEY, Level::Wrong, text, "fairlead check");
        Overview { problems: vec![problem], ..Overview::default() }
    })
}

/// Fetches and judges the state of the cluster.
///
/// # Errors
/// Fails if the credentials are rejected or no server responds.
pub async fn try_fetch(servers: &ServerPool, scope: Scope) -> Result<Overview, Failure> {
    let confirmed = match servers.find_quorum().await? {
        Quorum::Found(confirmed) => confirmed,
        Quorum::Missing { address, status } => return Ok(fetch_without_quorum(servers, &address, *status).await),
    };
    let mut model = Model::default();
    model.freshness.connection = Connection::Live;
    // Servers write every denied request to their audit log, so ask first.
    if !servers.can_i("read", "").await?.allowed {
        load_objects(servers, &scope.namespace, &mut model).await?;
        model.laggards = confirmed;
        return Ok(Overview { scope: format!("in namespace {}", scope.namespace), ..judge_now(&model) });
    }

    let ejections = DataplaneRequest { only_ejections: true, is_urgent: true, ..DataplaneRequest::default() };
    let counts = GetTrafficRequest { window_seconds: MAX_WINDOW_SECONDS, ..GetTrafficRequest::default() };
    let status = async {
        if !confirmed.programmed {
            // A node that is still behind afterwards is a problem.
            let _ = servers.wait_programmed(confirmed.revision, PROGRAMMED_TIMEOUT).await;
        }
        let status = servers.status().await?;
        let certificates = collect_certificates(servers, &status).await;
        Ok::<_, Failure>((status, certificates))
    };
    let (objects, status, agents, traffic) = tokio::join!(
        load_objects(servers, "", &mut model),
        status,
        timeout(AGENTS_TIMEOUT, servers.dataplane(ejections)),
        timeout(AGENTS_TIMEOUT, servers.traffic(counts)),
    );
    let ((), (status, mut certificates)) = (objects?, status?);
    if describe_missing_quorum(&status).is_some() && !ServerPool::reaches_majority(&status) {
        model.status = Some(status);
        return Ok(judge_without_quorum(&model));
    }

    if has_missed_a_failure(&model, &status) {
        model.objects = Objects::default();
        load_objects(servers, "", &mut model).await?;
    }

    let now = Timestamp::now();
    certificates.extend(scope.certificate.into_iter().chain(node_certificates(&status)));
    let findings = certificates.iter().map(|certificate| check_expiry(certificate, now.as_second())).collect();
    let sections = vec![Section::new("certificates", findings)];
    model.details.server_checks = Some(ServerChecks { time: now.as_millisecond(), sections, warnings: Vec::new() });
    let is_complete = matches!((&agents, &traffic), (Ok(Ok(_)), Ok(Ok(_))));
    if let Ok(Ok(response)) = agents {
        let known = status.nodes.iter().map(|node| node.name.clone()).collect();
        model.set_agents(known, response.nodes);
        // An agent that is only slow is no problem. One that hangs loses its lease.
        let is_slow = |agent: &Option<_>| matches!(agent, Some(fairlead_proto::v1::NodeDataplane { answer: None, .. }));
        model.details.agents.iter_mut().for_each(|agents| agents.retain(|_, agent| !is_slow(agent)));
    }
    let has_counts = traffic.as_ref().is_ok_and(Result::is_ok);
    model.set_totals(traffic.ok().and_then(Result::ok).unwrap_or_default());
    model.installed_version = installed_version(&status);
    model.due_revision = confirmed.revision;
    model.set_status(status, confirmed.revision, now.as_millisecond());

    let mut overview = Overview { is_complete, ..judge_now(&model) };
    // The nodes leave out the Services without connections.
    for service in overview.services.iter_mut().filter(|service| has_counts && service.copies.is_some()) {
        service.connections_per_second.get_or_insert(0.0);
    }
    Ok(overview)
}

/// Returns the first few problems of Services that work with fewer copies than they should, and that no failed host or
/// program explains. `check` finds all other problems by itself, including that objects cannot be listed.
pub async fn find_degraded(servers: &ServerPool, status: &StatusResponse) -> Vec<Problem> {
    let mut model = Model::default();
    if load_objects(servers, "", &mut model).await.is_err() {
        return Vec::new();
    }
    model.status = Some(status.clone());
    let is_degraded = |problem: &Problem| problem.level == Level::Warn && problem.key.starts_with("service/");
    judge_now(&model).problems.into_iter().filter(is_degraded).take(MAX_DEGRADED).collect()
}

/// Returns whether a host failed after the objects were listed. Its server delays the status, so that is likely.
fn has_missed_a_failure(model: &Model, status: &StatusResponse) -> bool {
    let silent = status.nodes.iter().filter(|node| !node.live);
    silent.filter_map(|node| model.objects.nodes.get(&node.name)).any(|object| outage(object).is_none())
}

fn judge_now(model: &Model) -> Overview {
    judge(model, &model.node_reports(), &model.service_rows(), Timestamp::now().as_second())
}

async fn fetch_without_quorum(servers: &ServerPool, address: &str, status: StatusResponse) -> Overview {
    let server = servers.for_server(address, DIRECT_TIMEOUT).with_stale_reads();
    let mut model = Model::default();
    // The lost quorum is the answer. The tables only add to it, and may stay empty.
    let _ = load_objects(&server, "", &mut model).await;
    model.status = Some(status);
    judge_without_quorum(&model)
}

/// Loads the objects of `namespace`, or all objects including the Nodes if that is empty.
async fn load_objects(servers: &ServerPool, namespace: &str, model: &mut Model) -> Result<(), Failure> {
    let kinds = KINDS.into_iter().chain(namespace.is_empty().then_some(Kind::Node));
    let (required, optional, leases, inactive) = tokio::join!(
        try_join_all(kinds.map(|kind| servers.list_all(kind, namespace))),
        join_all(OPTIONAL_KINDS.map(|kind| servers.list_all(kind, namespace))),
        servers.list_all(Kind::Lease, namespace),
        servers.inactive_workloads(namespace),
    );
    for object in required?.into_iter().chain(optional.into_iter().flatten()).flatten() {
        model.objects.set(&object.key(), Some(object));
    }
    model.objects.set_inactive(inactive?.workloads);
    model.objects.refresh_summaries();
    model.restarts = Restarts::from_leases(&leases.unwrap_or_default(), Timestamp::now().as_second());
    Ok(())
}

/// Asks each server that runs for its certificates and the CAs. One that this host cannot reach is left out.
async fn collect_certificates(servers: &ServerPool, status: &StatusResponse) -> Vec<CertificateValidity> {
    let running = status.members.iter().filter(|member| member.error.is_empty() && !member.grpc_address.is_empty());
    let queries = running.map(|member| async move {
        let server = servers.for_server(&member.grpc_address, DIRECT_TIMEOUT);
        list_certificates(&server).await.unwrap_or_default()
    });
    join_all(queries).await.concat()
}
