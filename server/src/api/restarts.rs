//! The `Restarts` gRPC service, which lets one copy of a Service restart at a time.
//!
//! Invariants:
//! - A node gets turns only for the Services that select one of its pods.
//! - Every write requires the revision that it was decided from, so two workloads never get the same turn.
//! - A workload that cannot have all its turns keeps none, so two workloads never wait for each other.

mod record;

use crate::api::admission::{self, RandomValues};
use crate::api::guard::caller;
use crate::api::status::{self, admission_failed};
use crate::api::workloads::{WorkloadsService, check_node_identity, outcome_to_response};
use crate::machine::State;
use crate::machine::internal::services_of;
use crate::pki::Identity;
use crate::runtime::time::now_ms;
use fairlead_proto::internal::v1::{Delete, command, put, rejection};
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{
    Condition, Kind, Pod, TakeTurnRequest, TakeTurnResponse, TurnObstacle, TurnUpdate, UpdateTurnRequest,
    UpdateTurnResponse, WriteOptions, restarts_server,
};
use fairlead_proto::view::NamespacedName;
use jiff::Timestamp;
use record::{LEASE_PREFIX, Obstacle, Others, Record, Recovery, Workload};
use std::collections::BTreeMap;
use tonic::{Request, Response, Status};

const MAX_PODS: usize = 100;
const MAX_SERVICES: usize = 64;
const MAX_WORKLOAD_BYTES: usize = 300;
const MAX_REASON_BYTES: usize = 512;
/// How often a write is decided again after another one came first.
const WRITE_ATTEMPTS: usize = 5;
/// How long a failed copy must have been ready to count as repaired.
const PROVEN_AFTER_MS: i64 = 2_000;

/// A Service's record, and where it is stored.
struct StoredRecord {
    lease: Key,
    /// The Lease's UID and revision, if it exists.
    version: Option<(String, u64)>,
    record: Record,
}

impl StoredRecord {
    fn read(state: &State, service: &NamespacedName) -> Result<Self, Status> {
        let lease = Key::new(Kind::Lease, service.namespace.as_str(), format!("{LEASE_PREFIX}{}", service.name));
        let Some(object) = state.get(&lease) else {
            return Ok(Self { lease, version: None, record: Record::default() });
        };
        let record = Record::from_lease(&object)
            .ok_or_else(|| Status::failed_precondition(format!("{lease} is not Fairlead's; delete it")))?;
        Ok(Self { lease, version: Some((object.metadata().uid.clone(), object.metadata().revision)), record })
    }

    fn revision(&self) -> u64 {
        self.version.as_ref().map_or(0, |(_, revision)| *revision)
    }

    /// Returns the command that stores the record, unless the Lease has changed since it was read.
    fn to_command(&self) -> Result<command::Kind, Status> {
        if self.record.is_empty() {
            let key = Some(self.lease.to_wire());
            return Ok(command::Kind::Delete(Delete { key, expect_revision: self.revision(), ..Delete::default() }));
        }
        let now = Timestamp::from_millisecond(i64::try_from(now_ms()).unwrap_or_default()).unwrap_or_default();
        let manifest = self.record.to_lease(&self.lease.namespace, &self.lease.name, &now.to_string());
        let admitted = admission::decode_value(manifest, &WriteOptions::default()).map_err(admission_failed)?;
        let uid = self.version.as_ref().map_or_else(|| uuid::Uuid::new_v4().to_string(), |(uid, _)| uid.clone());
        let mut put =
            admission::create(&admitted, RandomValues { uid, suffix: String::new() }).map_err(admission_failed)?;
        if self.version.is_some() {
            put.precondition = Some(put::Precondition::ExpectRevision(self.revision()));
        }
        Ok(command::Kind::Put(put))
    }
}

/// Judges the workloads in one Service's record by the cluster's state.
struct ClusterFacts<'a> {
    state: &'a State,
    namespace: &'a str,
    /// Whether the caller has waited in vain for the holder to renew its turn.
    is_abandoned: bool,
}

impl Others for ClusterFacts<'_> {
    fn is_alive(&self, holder: &Workload) -> bool {
        !self.is_abandoned && self.state.is_live(&holder.node)
    }

    fn recovery(&self, workload: &Workload) -> Recovery {
        if self.state.node(&workload.node).is_none() {
            return Recovery::Over;
        }
        let names = workload.pods.iter().map(|name| NamespacedName::new(self.namespace, name));
        let objects: Vec<ObjectRef> = names.filter_map(|name| pod_on_node(self.state, &name, &workload.node)).collect();
        let ready_since: Option<Vec<i64>> = objects.iter().map(|object| ready_since_ms(object.as_pod()?)).collect();
        let Some(latest) = ready_since.and_then(|times| times.into_iter().max()) else { return Recovery::Broken };
        // Another server's clock may have stamped the condition, so it can lie in the future.
        let age_ms = i64::try_from(now_ms()).unwrap_or_default() - latest;
        if age_ms.abs() < PROVEN_AFTER_MS { Recovery::Unproven } else { Recovery::Over }
    }
}

fn pod_on_node(state: &State, name: &NamespacedName, node: &str) -> Option<ObjectRef> {
    let object = state.get(&Key::new(Kind::Pod, name.namespace.as_str(), name.name.as_str()))?;
    let is_on_node = object.as_pod()?.spec.as_ref()?.node_name == node;
    is_on_node.then_some(object)
}

fn readiness(pod: &Pod) -> Option<&Condition> {
    pod.status.as_ref()?.conditions.iter().find(|condition| condition.is_readiness())
}

/// Returns since when a pod has been ready, in milliseconds since the epoch.
fn ready_since_ms(pod: &Pod) -> Option<i64> {
    let condition = readiness(pod).filter(|_| pod.is_ready())?;
    Some(condition.last_transition_time.parse().map_or(0, Timestamp::as_millisecond))
}

/// Returns the Services that select the request's pods, each with the workload as it sees it.
fn served_services(state: &State, request: &TakeTurnRequest) -> BTreeMap<NamespacedName, Workload> {
    let mut services: BTreeMap<NamespacedName, Workload> = BTreeMap::new();
    let without_pods = Workload { node: request.node.clone(), name: request.workload.clone(), ..Workload::default() };
    for name in request.pods.iter().map(|path| NamespacedName::parse(path)) {
        let Some(object) = pod_on_node(state, &name, &request.node) else { continue };
        for key in object.as_pod().into_iter().flat_map(|pod| services_of(state, pod)) {
            let service = NamespacedName::new(key.namespace.as_str(), key.name.as_str());
            services.entry(service).or_insert_with(|| without_pods.clone()).pods.insert(name.name.clone());
        }
    }
    services
}

/// Returns the records in which the workload has its turns, or the first obstacle.
fn plan_turns(
    state: &State,
    services: &BTreeMap<NamespacedName, Workload>,
    request: &TakeTurnRequest,
) -> Result<Result<Vec<StoredRecord>, TurnObstacle>, Status> {
    let mut turns = Vec::new();
    for (service, workload) in services {
        let mut stored = StoredRecord::read(state, service)?;
        let is_abandoned = request.abandoned.contains(&stored.revision());
        let facts = ClusterFacts { state, namespace: &service.namespace, is_abandoned };
        stored.record.forget_repaired(&facts);
        turns.push((service, workload, stored, facts));
    }
    // Otherwise two failed copies would keep each other from being repaired.
    let is_repair = turns.iter().any(|(_, workload, stored, _)| stored.record.has_failure_of(workload));
    let mut records = Vec::new();
    for (service, workload, mut stored, facts) in turns {
        let (other, failure) = match stored.record.take(workload, request.ignore_failures || is_repair, &facts) {
            None => {
                records.push(stored);
                continue;
            }
            Some(Obstacle::Restarting(other)) => (other, String::new()),
            Some(Obstacle::Failed(failure)) => (failure.workload, failure.reason),
        };
        let (service, revision) = (service.to_string(), stored.revision());
        return Ok(Err(TurnObstacle { service, node: other.node, workload: other.name, revision, failure }));
    }
    Ok(Ok(records))
}

fn check_limits(workload: &str, pods: usize, services: usize) -> Result<(), Status> {
    if workload.is_empty() || workload.len() > MAX_WORKLOAD_BYTES {
        return Err(status::bad_request(format!("the workload's name must have 1 to {MAX_WORKLOAD_BYTES} bytes")));
    }
    if pods > MAX_PODS || services > MAX_SERVICES {
        return Err(status::bad_request(format!(
            "a restart may affect at most {MAX_PODS} pods and {MAX_SERVICES} Services"
        )));
    }
    Ok(())
}

fn contended() -> Status {
    Status::unavailable("other nodes keep changing the turn; try again")
}

impl WorkloadsService {
    async fn latest_state(&self) -> Result<State, Status> {
        let snapshot = self.consensus.read().await.map_err(|error| status::read_failed(&error))?;
        Ok(snapshot.state.clone())
    }

    /// Writes a record, and audits that as `rpc` if one is given. Returns `false` if another write came first.
    async fn store(&self, node: &str, stored: &StoredRecord, rpc: Option<&str>) -> Result<bool, Status> {
        use rejection::Code::{AlreadyExists, Conflict, NotFound};
        let outcome = self.propose(node, stored.to_command()?).await?;
        if outcome
            .rejection
            .as_ref()
            .is_some_and(|rejected| matches!(rejected.code(), AlreadyExists | Conflict | NotFound))
        {
            return Ok(false);
        }
        let result = outcome_to_response(outcome);
        if let Some(rpc) = rpc {
            self.record_audit(
                &Identity::Node(node.to_owned()),
                rpc,
                &format!("leases/{}", stored.lease.path()),
                &result,
            );
        }
        result.map(|_| true)
    }

    async fn take_turns(&self, request: &TakeTurnRequest) -> Result<TakeTurnResponse, Status> {
        check_limits(&request.workload, request.pods.len(), request.abandoned.len())?;
        for _ in 0..WRITE_ATTEMPTS {
            let state = self.latest_state().await?;
            let services = served_services(&state, request);
            check_limits(&request.workload, request.pods.len(), services.len())?;
            let records = match plan_turns(&state, &services, request)? {
                Ok(records) => records,
                Err(obstacle) => return Ok(TakeTurnResponse { obstacle: Some(obstacle), services: Vec::new() }),
            };
            let mut taken = Vec::new();
            for (service, stored) in services.keys().zip(&records) {
                if !self.store(&request.node, stored, Some("TakeTurn")).await? {
                    break;
                }
                taken.push(service.to_string());
            }
            if taken.len() == services.len() {
                return Ok(TakeTurnResponse { services: taken, obstacle: None });
            }
            let release = UpdateTurnRequest {
                node: request.node.clone(),
                workload: request.workload.clone(),
                services: taken,
                update: TurnUpdate::Release.into(),
                ..UpdateTurnRequest::default()
            };
            self.update_turns(&release).await?;
        }
        Err(contended())
    }

    async fn update_turns(&self, request: &UpdateTurnRequest) -> Result<UpdateTurnResponse, Status> {
        check_limits(&request.workload, request.pods.len(), request.services.len())?;
        for service in &request.services {
            self.update_turn_of(&NamespacedName::parse(service), request).await?;
        }
        let state = self.latest_state().await?;
        let unready_pod = |path: &String| {
            let object = pod_on_node(&state, &NamespacedName::parse(path), &request.node)?;
            let pod = object.as_pod().filter(|pod| !pod.is_ready())?;
            Some((path.clone(), readiness(pod)?.message.clone()))
        };
        Ok(UpdateTurnResponse { unready_pods: request.pods.iter().filter_map(unready_pod).collect() })
    }

    async fn update_turn_of(&self, service: &NamespacedName, request: &UpdateTurnRequest) -> Result<(), Status> {
        // An empty reason would read as a restart that is still going on.
        let reason = match request.failure.as_str() {
            "" => "it is not ready",
            failure => &failure[..failure.floor_char_boundary(MAX_REASON_BYTES)],
        };
        let audited_as = (request.update() != TurnUpdate::Renew).then_some("UpdateTurn");
        for _ in 0..WRITE_ATTEMPTS {
            let mut stored = StoredRecord::read(&self.latest_state().await?, service)?;
            let is_changed = stored.record.update(&request.node, &request.workload, request.update(), reason);
            if !is_changed || self.store(&request.node, &stored, audited_as).await? {
                return Ok(());
            }
        }
        Err(contended())
    }
}

#[tonic::async_trait]
impl restarts_server::Restarts for WorkloadsService {
    async fn take_turn(&self, request: Request<TakeTurnRequest>) -> Result<Response<TakeTurnResponse>, Status> {
        check_node_identity(&caller(&request), &request.get_ref().node)?;
        self.take_turns(request.get_ref()).await.map(Response::new)
    }

    async fn update_turn(&self, request: Request<UpdateTurnRequest>) -> Result<Response<UpdateTurnResponse>, Status> {
        check_node_identity(&caller(&request), &request.get_ref().node)?;
        self.update_turns(request.get_ref()).await.map(Response::new)
    }
}
