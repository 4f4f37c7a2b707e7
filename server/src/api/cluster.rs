//! The `Cluster` gRPC service: member and node status, data plane queries and recent events.

use crate::api::authz::{self, Verb};
use crate::api::guard::caller;
use crate::api::history;
use crate::api::list_limit::ListLimiter;
use crate::api::watch::events;
use crate::cluster;
use crate::cluster::Nodes;
use crate::machine::{Snapshot, State};
use crate::raft::Consensus;
use crate::raft::membership::describe_member_outside_raft;
use crate::sync::session::Sessions;
use fairlead_proto::internal::v1::DriftRequest;
use fairlead_proto::model::{Key, path};
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::v1::{
    DataplaneRequest, DataplaneResponse, Endpoint, HeadlessService, HistoryEvent, HistoryRequest, HistoryResponse,
    Kind, MemberStatus, NodeProgress, PathQuery, ResolveQuery, StatusRequest, StatusResponse, WaitProgrammedRequest,
    WaitProgrammedResponse, cluster_server,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::api::cluster::*;

/// Timeout for a request to another member, besides the time that it may wait for its nodes.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a query to the nodes waits for a member that has no node, such as one whose host is off.
const IDLE_MEMBER_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum duration of a `WaitProgrammed` call.
const MAX_WAIT: Duration = Duration::from_secs(3_600);
/// How often `WaitProgrammed` polls node progress, which may be tracked on another server.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of events in one response.
const MAX_EVENTS: usize = 1_000;

/// Implements the `Cluster` gRPC service.
#[derive(Clone)]
pub struct ClusterService {
    pub(super) consensus: Consensus,
    nodes: Arc<Nodes>,
    sessions: Arc<Sessions>,
    history_limiter: ListLimiter,
}

impl ClusterService {
    /// Creates the service.
    #[must_use]
    pub fn new(consensus: Consensus, nodes: Arc<Nodes>, sessions: Arc<Sessions>) -> Self {
        Self { consensus, nodes, sessions, history_limiter: ListLimiter::default() }
    }

    /// Returns the error message for a node that is not connected to any server.
    fn missing_node_message(&self, node: &str) -> String {
        if self.consensus.local_snapshot().state.has(&Key::new(Kind::Node, "", node)) {
            format!(
                "node {node:?} is not connected to any server; check that its agent is running and can reach the \
                 servers"
            )
        } else {
            format!("node {node:?} does not exist")
        }
    }

    /// Sends a data plane query to the requested nodes through whichever members they are connected to, and merges the
    /// responses.
    pub(super) async fn query_nodes(&self, request: DataplaneRequest) -> Result<Response<DataplaneResponse>, Status> {
        let own_id = self.consensus.status().id;
        let others = self.consensus.members().into_iter().filter(|member| member.id != own_id);
        let timeout = cluster::node_timeout(&request) + MEMBER_TIMEOUT;
        let requests = others.map(|member| {
            let request = request.clone();
            async move {
                let call = async {
                    let mut peer = self.consensus.peer_client(member.id).await.ok()?;
                    peer.dataplane(request).await.ok().map(|response| response.into_inner().nodes)
                };
                tokio::select! {
                    biased;
                    nodes = tokio::time::timeout(timeout, call) => nodes.ok().flatten(),
                    () = self.wait_until_idle(&member.name) => None,
                }
            }
        });
        let local = cluster::local_dataplane(&self.sessions, &request);
        let (mut nodes, responses) = tokio::join!(local, futures::future::join_all(requests));
        nodes.extend(responses.into_iter().flatten().flatten());
        // After a node changes address, a member may still hold its dead stream. Prefer the entry that has a response.
        nodes.sort_by(|a, b| (&a.node, a.answer.is_none()).cmp(&(&b.node, b.answer.is_none())));
        nodes.dedup_by(|later, first| later.node == first.node);
        if nodes.is_empty() && !request.node.is_empty() {
            return Err(Status::not_found(self.missing_node_message(&request.node)));
        }
        Ok(Response::new(DataplaneResponse { nodes }))
    }

    /// Returns after [`IDLE_MEMBER_TIMEOUT`] if the leader knows that no live node is connected to `member`, and
    /// otherwise never.
    async fn wait_until_idle(&self, member: &str) {
        tokio::time::sleep(IDLE_MEMBER_TIMEOUT + self.consensus.round_trip()).await;
        let overview = self.nodes.overview().await;
        let has_nodes = overview.nodes.iter().any(|node| node.live && node.server == member);
        if has_nodes || !overview.known {
            std::future::pending::<()>().await;
        }
    }

    /// Restricts a query to the name of an existing Service, so that callers cannot make nodes resolve other names.
    /// Callers of `Dataplane` may read every Service.
    async fn restrict_to_service(&self, query: ResolveQuery) -> Result<ResolveQuery, Status> {
        let key = Key::new(Kind::Service, query.namespace.as_str(), query.name.as_str());
        // The local state needs no quorum, but may lack a Service that was just created.
        let exists = self.consensus.local_snapshot().state.has(&key);
        if exists || self.consensus.read().await.is_ok_and(|snapshot| snapshot.state.has(&key)) {
            return Ok(ResolveQuery { domain: self.sessions.cluster_domain.clone(), ..query });
        }
        Err(Status::not_found(format!("service {:?} does not exist in namespace {:?}", query.name, query.namespace)))
    }

    /// Collects the events that servers keep in memory, such as drift repairs and ejections, from every member that
    /// responds.
    async fn drift_events(&self) -> Vec<HistoryEvent> {
        let own_id = self.consensus.status().id;
        let others = self.consensus.members().into_iter().filter(|member| member.id != own_id);
        let requests = others.map(|member| async move {
            let call = async {
                let mut peer = self.consensus.peer_client(member.id).await.ok()?;
                let request = DriftRequest { header: Some(self.consensus.peer_header(member.id)) };
                peer.drift(request).await.ok().map(|response| response.into_inner().events)
            };
            tokio::time::timeout(MEMBER_TIMEOUT, call).await.ok().flatten()
        });
        let responses = futures::future::join_all(requests).await;
        let mut events = self.sessions.drifts.events();
        events.extend(responses.into_iter().flatten().flatten());
        events
    }
}

#[tonic::async_trait]
impl cluster_server::Cluster for ClusterService {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let snapshot = self.consensus.local_snapshot();
        let mut members = self.nodes.members().await;
        // This member's view of the nodes has stopped, or has not begun. Without a leader, it is as good as any other.
        let health = self.consensus.health();
        if (health.storage_fault().is_some() || !health.has_complete_data())
            && members.iter().any(|member| member.leader && member.id != self.consensus.status().id)
        {
            return Err(crate::api::status::read_failed(&self.consensus.refusal()));
        }
        members.extend(self.consensus.members_outside_raft().into_iter().map(|member| MemberStatus {
            id: member.id,
            error: describe_member_outside_raft(&member.name),
            name: member.name,
            peer_address: member.peer_address,
            ..MemberStatus::default()
        }));
        members.sort_by(|left, right| left.name.cmp(&right.name));
        for notifier in members.iter_mut().filter_map(|member| member.notifier.as_mut()) {
            notifier.shared_state.clear();
        }
        let mut progress = self.nodes.overview().await;
        for node in &mut progress.nodes {
            node.host_conditions = super::pod_network_faults::conditions_of(&snapshot.state, &node.name);
        }
        // Several members can raise the same alarm; report it once.
        let alarms = members.iter().flat_map(|member| &member.alarms).chain(&progress.alarms).cloned();
        let alarms: BTreeSet<String> = alarms.collect();
        Ok(Response::new(StatusResponse {
            cluster_id: snapshot.state.settings().cluster_id.clone(),
            revision: snapshot.state.revision(),
            members,
            nodes: progress.nodes,
            alarms: alarms.into_iter().collect(),
            server: self.consensus.status().name,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            commit: fairlead_proto::build_info::commit().to_owned(),
            cluster_domain: self.sessions.cluster_domain.clone(),
            machine_version: snapshot.state.machine_version(),
            service_cidr: snapshot.state.settings().service_cidr.clone(),
            cluster_time_ms: snapshot.state.at_ms(),
            history_id: snapshot.state.history_id().to_owned(),
        }))
    }

    async fn wait_programmed(
        &self,
        request: Request<WaitProgrammedRequest>,
    ) -> Result<Response<WaitProgrammedResponse>, Status> {
        let request = request.into_inner();
        let revision = match request.revision {
            0 => self.consensus.read().await.map_err(|error| crate::api::status::read_failed(&error))?.state.revision(),
            requested => requested,
        };
        let deadline = tokio::time::Instant::now() + Duration::from_millis(request.timeout_ms).min(MAX_WAIT);
        loop {
            let progress = self.nodes.overview().await;
            let expired = progress.nodes.iter().filter(|node| !node.live).cloned();
            let is_behind = |node: &&NodeProgress| {
                node.live && node.acknowledged < revision && !mutant::is_on(Mutant::ProgrammedTooSoon)
            };
            let behind: Vec<_> = progress.nodes.iter().filter(is_behind).cloned().collect();
            let nodes = u32::try_from(progress.nodes.iter().filter(|node| node.live).count()).unwrap_or(u32::MAX);
            let programmed = behind.is_empty() && progress.known;
            if programmed || tokio::time::Instant::now() >= deadline {
                let laggards = behind.into_iter().chain(expired).collect();
                return Ok(Response::new(WaitProgrammedResponse { programmed, revision, nodes, laggards }));
            }
            let until = deadline.min(tokio::time::Instant::now() + PROGRESS_POLL_INTERVAL);
            let _ = tokio::time::timeout_at(until, self.nodes.changed()).await;
        }
    }

    async fn dataplane(&self, request: Request<DataplaneRequest>) -> Result<Response<DataplaneResponse>, Status> {
        // This RPC needs only read access, so it must not make nodes open connections to Services or probe hosts. That
        // access is cluster-wide, so the caller may see the ejected endpoints of every Service. Path probes are
        // allowed, because they reach no application and each node limits them.
        let mut request = DataplaneRequest {
            reach: None,
            host_check: None,
            path_report: None,
            traffic: None,
            denials: None,
            ..request.into_inner()
        };
        if let Some(query) = request.resolve.take() {
            request.resolve = Some(self.restrict_to_service(query).await?);
        }
        let mut left_out = 0;
        if let Some(query) = &mut request.paths {
            left_out = u32::try_from(query.services.len().saturating_sub(path::MAX_SERVICES)).unwrap_or(u32::MAX);
            *query = PathQuery { services: path::normalize_services(&query.services), peers: Vec::new() };
        }
        let mut response = self.query_nodes(request).await?;
        for answer in response.get_mut().nodes.iter_mut().filter_map(|node| node.answer.as_mut()?.paths.as_mut()) {
            answer.left_out = answer.left_out.saturating_add(left_out);
        }
        Ok(response)
    }

    async fn reach(&self, request: Request<DataplaneRequest>) -> Result<Response<DataplaneResponse>, Status> {
        let DataplaneRequest { node, reach, .. } = request.into_inner();
        let mut reach = reach.ok_or_else(|| Status::invalid_argument("the reach field is required"))?;
        // Without a quorum, fall back to the local state.
        let snapshot = match self.consensus.read().await {
            Ok(confirmed) => confirmed,
            Err(_) => self.consensus.read_stale().await.map_err(|error| crate::api::status::read_failed(&error))?,
        };
        reach.headless = headless_services(&snapshot.state, &reach.services);
        self.query_nodes(DataplaneRequest { node, reach: Some(reach), ..DataplaneRequest::default() }).await
    }

    async fn history(&self, request: Request<HistoryRequest>) -> Result<Response<HistoryResponse>, Status> {
        let identity = caller(&request);
        let request = request.into_inner();
        authz::authorize(&self.consensus.local_snapshot().state, &identity, Verb::Read, &request.namespace)?;
        let snapshot = self.consensus.read().await.map_err(|error| crate::api::status::read_failed(&error))?;
        let drift = self.drift_events().await;
        let since = history::hidden_through(&snapshot, &identity, &request.namespace);
        let build = move || build_history(&snapshot, drift, since, &request);
        self.history_limiter.run(&identity, build).await.map(Response::new)
    }
}

/// Returns the endpoint addresses of the headless Services among `services`. Nodes do not program headless Services, so
/// they do not have this information.
fn headless_services(state: &State, services: &[String]) -> Vec<HeadlessService> {
    let describe = |path: &String| {
        let (namespace, name) = path.split_once('/')?;
        let service = state.get(&Key::new(Kind::Service, namespace, name))?;
        let is_headless =
            service.as_service().and_then(|service| service.spec.as_ref()).is_some_and(|spec| spec.is_headless());
        let record = state.get(&Key::new(Kind::Endpoints, namespace, name));
        let record = record.as_ref().and_then(|object| object.as_endpoints());
        let endpoints = record.map(|record| record.endpoints.as_slice()).unwrap_or_default();
        let (ready, not_ready): (Vec<_>, Vec<_>) = endpoints.iter().partition(|endpoint| endpoint.ready);
        let addresses = |group: Vec<&Endpoint>| group.into_iter().map(|endpoint| endpoint.address.clone()).collect();
        is_headless.then(|| HeadlessService {
            service: path.clone(),
            ready: addresses(ready),
            others: addresses(not_ready),
        })
    };
    services.iter().filter_map(describe).collect()
}

/// Builds a response from the object changes and the `drift` events after `since`, oldest first.
fn build_history(
    snapshot: &Snapshot,
    drift: Vec<HistoryEvent>,
    since: u64,
    request: &HistoryRequest,
) -> HistoryResponse {
    let limit = match request.limit {
        0 => MAX_EVENTS,
        requested => MAX_EVENTS.min(requested as usize),
    };
    let key = request.key.as_ref().map(Key::from_wire);
    let is_selected = |event_key: &Key| {
        // Events for cluster-scoped objects appear in the "default" namespace, as in Kubernetes.
        let in_namespace = event_key.namespace == request.namespace
            || (event_key.namespace.is_empty() && request.namespace == "default");
        (request.namespace.is_empty() || in_namespace) && key.as_ref().is_none_or(|key| event_key == key)
    };
    let oldest = snapshot.history.compacted().max(since);
    let mut events: Vec<HistoryEvent> = drift
        .into_iter()
        .filter(|event| since == 0 || event.revision > since)
        .filter(|event| event.key.as_ref().is_some_and(|key| is_selected(&Key::from_wire(key))))
        .collect();
    // A client's Event is reported under the key of the object that it is about.
    if let Ok(changes) =
        snapshot.history.partial_newest_first(oldest, |key| key.kind == Kind::Event || is_selected(key))
    {
        let described = changes.filter_map(|change| events::describe_change(&change));
        let selected =
            described.filter(|event| event.key.as_ref().is_some_and(|key| is_selected(&Key::from_wire(key))));
        events.extend(selected.take(limit));
    }
    events.sort_by(|a, b| (a.revision, &a.time).cmp(&(b.revision, &b.time)));
    let surplus = events.len().saturating_sub(limit);
    events.drain(..surplus);
    HistoryResponse { events, revision: snapshot.state.revision() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::World;

    #[test]
    fn events_in_memory_are_limited_to_the_namespace_and_its_lifetime() {
        let world = World::new();
        let ejection = |namespace: &str, revision| HistoryEvent {
            revision,
            reason: "EndpointEjected".into(),
            key: Some(Key::new(Kind::Service, namespace, "web").to_wire()),
            ..HistoryEvent::default()
        };
        let visible = |namespace: &str, since| {
            let in_memory = vec![ejection("team", 50), ejection("other", 60), ejection("team", 70)];
            let request = HistoryRequest { namespace: namespace.into(), ..HistoryRequest::default() };
            let events = build_history(&world.snapshot, in_memory, since, &request).events.into_iter();
            events.filter(|event| event.reason == "EndpointEjected").map(|event| event.revision).collect::<Vec<_>>()
        };
        assert_eq!(visible("", 0), [50, 60, 70]);
        assert_eq!(visible("team", 0), [50, 70]);
        assert_eq!(visible("team", 55), [70], "an earlier namespace of the same name is hidden");
        assert_eq!(visible("default", 0), [0; 0]);
    }
}
