//! The `Workloads` gRPC service, through which an agent writes objects for its own node.
//!
//! A node has no role. It may only write Pods that are bound to it and carry its [`WorkloadAnnotations`], and record
//! Events about itself.

mod merge;

use crate::api::admission::{self, Admitted, RandomValues};
use crate::api::audit_log::Audit;
use crate::api::guard::{IDEMPOTENCY_KEY_HEADER, caller};
use crate::api::idempotency::IdempotencyKey;
use crate::api::objects::ObjectsService;
use crate::api::status::{self, admission_failed};
use crate::machine::State;
use crate::machine::version::APPLICATIONS_VERSION;
use crate::maintenance::quota::QuotaGate;
use crate::pki::Identity;
use crate::raft::Consensus;
use crate::raft::proposer::Proposer;
use crate::runtime::time::{now_ms, rfc3339};
use fairlead_proto::internal::v1::{Delete, Outcome, Put, command, put, rejection};
use fairlead_proto::model::workload::{self, WorkloadAnnotations};
use fairlead_proto::model::{DEFAULT_NAMESPACE, Key, ObjectRef};
use fairlead_proto::v1::{
    DeletePodRequest, Event, FieldProblem, Input, Kind, Object, ObjectMeta, ObjectReference, Pod, Problem, RequestId,
    TellRequest, WorkloadResponse, WriteOptions, WritePodRequest, input, object, workloads_server,
};
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use tonic::{Code, Request, Response, Status};

/// Maximum number of workload Pods per node.
const MAX_PODS_PER_NODE: usize = 1_000;
/// Maximum length of an Event's message in bytes, as in Kubernetes.
const MAX_MESSAGE_BYTES: usize = 1_024;
/// Maximum length of an Event's reason, in bytes.
const MAX_REASON_BYTES: usize = 128;

/// Implements the `Workloads` gRPC service.
#[derive(Clone)]
pub struct WorkloadsService {
    pub(super) consensus: Consensus,
    writer: Proposer,
    audit: Option<Arc<Audit>>,
    quota: QuotaGate,
}

impl WorkloadsService {
    /// Creates a service that shares the Raft handle, audit log and storage limits of `objects`.
    #[must_use]
    pub fn from_objects(objects: &ObjectsService) -> Self {
        let (consensus, writer) = (objects.consensus.clone(), objects.writer.clone());
        Self { consensus, writer, audit: objects.audit.clone(), quota: objects.quota.clone() }
    }

    /// Returns the object from the local state, which may be stale. A write's preconditions prove that it was current.
    fn get_local(&self, key: &Key) -> Option<ObjectRef> {
        self.consensus.local_snapshot().state.get(key)
    }

    /// Returns the object after a linearizable read.
    async fn get_latest(&self, key: &Key) -> Result<ObjectRef, Status> {
        let snapshot = self.consensus.read().await.map_err(|error| status::read_failed(&error))?;
        snapshot.state.get(key).ok_or_else(|| status::not_found(key, snapshot.state.revision()))
    }

    pub(super) async fn propose(&self, node: &str, command: command::Kind) -> Result<Outcome, Status> {
        self.propose_once(node, None, command).await
    }

    async fn propose_once(&self, node: &str, id: Option<RequestId>, command: command::Kind) -> Result<Outcome, Status> {
        if let (command::Kind::Put(_), Some(message)) = (&command, self.quota.node_rejection_reason())
            && !crate::maintenance::quota::shrinks(&self.consensus.local_snapshot().state, &command)
        {
            return Err(status::storage_full(&message));
        }
        self.writer
            .propose_for(&Identity::Node(node.to_owned()), id, command)
            .await
            .map_err(|error| status::proposal_failed(&error))
    }

    async fn write(&self, request: WritePodRequest) -> Result<WorkloadResponse, Status> {
        let WritePodRequest { node, pod, uid } = request;
        let mut pod = pod.ok_or_else(|| status::bad_request("the pod field is required"))?;
        if let Some(message) = workload::rejection_reason(&pod, &node) {
            return Err(forbidden(message));
        }
        merge::record(pod.metadata.get_or_insert_default());
        let admitted = decode_pod(pod)?;
        if uid.is_empty() {
            if count_workloads(&self.consensus.local_snapshot().state, &node) >= MAX_PODS_PER_NODE {
                return Err(status::storage_full(&format!(
                    "node {node:?} already has the maximum of {MAX_PODS_PER_NODE} workloads; remove one before adding another"
                )));
            }
            let random = RandomValues { uid: uuid::Uuid::new_v4().to_string(), suffix: String::new() };
            let put = admission::create(&admitted, random).map_err(admission_failed)?;
            let mut outcome = self.propose(&node, command::Kind::Put(put)).await?;
            if let Some(rejection) = &mut outcome.rejection
                && rejection.code() == rejection::Code::AlreadyExists
            {
                rejection.causes.push(self.name_owner(&admitted.object.key()).await?);
            }
            return outcome_to_response(outcome);
        }
        let key = admitted.object.key();
        let version = self.consensus.local_snapshot().state.machine_version();
        if let Some(live) = self.get_local(&key).filter(|live| check_ownership(live, &node, &uid).is_ok()) {
            let outcome = self.propose(&node, update_command(&admitted, &live, version)?).await?;
            let was_stale = outcome.rejection.as_ref().is_some_and(|rejected| {
                matches!(rejected.code(), rejection::Code::Conflict | rejection::Code::NotFound)
            });
            if !was_stale {
                return outcome_to_response(outcome);
            }
        }
        let live = self.get_latest(&key).await?;
        check_ownership(&live, &node, &uid)?;
        outcome_to_response(self.propose(&node, update_command(&admitted, &live, version)?).await?)
    }

    /// Returns the cause that tells a node whose workload the pod `key` is. The node cannot know that if its view is
    /// behind, and an earlier write of its own has timed out and then committed.
    async fn name_owner(&self, key: &Key) -> Result<FieldProblem, Status> {
        let snapshot = self.consensus.read().await.map_err(|error| status::read_failed(&error))?;
        let Some(existing) = snapshot.state.get(key) else {
            return Err(error_status(Code::Aborted, "Conflict", format!("{key} has just been deleted; try again")));
        };
        let owner = existing.as_pod().and_then(|pod| {
            let node = &pod.spec.as_ref()?.node_name;
            WorkloadAnnotations::from_pod(pod, node).map(|_| node.clone())
        });
        Ok(FieldProblem {
            field: "spec.nodeName".into(),
            reason: "WorkloadOwner".into(),
            message: owner.unwrap_or_default(),
        })
    }

    async fn delete(&self, request: DeletePodRequest) -> Result<WorkloadResponse, Status> {
        let key = Key::new(Kind::Pod, request.namespace, request.name);
        if request.uid.is_empty() {
            return Err(status::bad_request("the pod's UID is required to delete it"));
        }
        // The local copy proves ownership only if it has the UID that the delete command requires. Otherwise check the
        // latest state.
        if self.get_local(&key).is_none_or(|live| check_ownership(&live, &request.node, &request.uid).is_err()) {
            check_ownership(&*self.get_latest(&key).await?, &request.node, &request.uid)?;
        }
        let delete = Delete {
            key: Some(key.to_wire()),
            expect_uid: request.uid,
            expect_revision: 0,
            grace_period_seconds: Some(request.grace_period_seconds.max(0)),
        };
        outcome_to_response(self.propose(&request.node, command::Kind::Delete(delete)).await?)
    }

    async fn record_event(&self, request: TellRequest, id: Option<RequestId>) -> Result<WorkloadResponse, Status> {
        if request.reason.len() > MAX_REASON_BYTES
            || !request.reason.chars().all(|letter| letter.is_ascii_alphanumeric())
        {
            return Err(status::bad_request(
                "an event's reason must be a CamelCase word of at most 128 ASCII letters and digits",
            ));
        }
        let node = request.node.clone();
        let new_event = node_event(request, now_ms());
        let key = Object::from(object::Kind::Event(new_event.clone())).key();
        let (event, precondition) = match self.get_local(&key).as_ref().and_then(|live| live.as_event()) {
            None => (new_event, put::Precondition::Create(true)),
            Some(old) => {
                let metadata = old.metadata.clone().unwrap_or_default();
                let expected = put::Precondition::ExpectRevision(metadata.revision);
                let last_timestamp = new_event.last_timestamp;
                (Event { count: old.count.saturating_add(1), last_timestamp, ..old.clone() }, expected)
            }
        };
        let object = Some(Box::new(object::Kind::Event(event).into()));
        let put = Put { object, precondition: Some(precondition), status_only: false };
        outcome_to_response(self.propose_once(&node, id, command::Kind::Put(put)).await?)
    }

    pub(super) fn record_audit(
        &self,
        identity: &Identity,
        rpc: &str,
        target: &str,
        result: &Result<WorkloadResponse, Status>,
    ) {
        if let Some(audit) = &self.audit {
            audit.record_outcome(identity, rpc, target, result.as_ref().map(|response| response.revision));
        }
    }
}

#[tonic::async_trait]
impl workloads_server::Workloads for WorkloadsService {
    async fn write_pod(&self, request: Request<WritePodRequest>) -> Result<Response<WorkloadResponse>, Status> {
        let identity = caller(&request);
        let request = request.into_inner();
        let metadata = request.pod.as_ref().and_then(|pod| pod.metadata.clone()).unwrap_or_default();
        let target = format!("pods/{}/{}", metadata.namespace, metadata.name);
        let result = match check_node_identity(&identity, &request.node) {
            Ok(()) => self.write(request).await,
            Err(denied) => Err(denied),
        };
        self.record_audit(&identity, "WritePod", &target, &result);
        result.map(Response::new)
    }

    async fn delete_pod(&self, request: Request<DeletePodRequest>) -> Result<Response<WorkloadResponse>, Status> {
        let identity = caller(&request);
        let request = request.into_inner();
        let target = format!("pods/{}/{}", request.namespace, request.name);
        let result = match check_node_identity(&identity, &request.node) {
            Ok(()) => self.delete(request).await,
            Err(denied) => Err(denied),
        };
        self.record_audit(&identity, "DeletePod", &target, &result);
        result.map(Response::new)
    }

    async fn tell(&self, request: Request<TellRequest>) -> Result<Response<WorkloadResponse>, Status> {
        let identity = caller(&request);
        let key = IdempotencyKey::from_request(&request, "Tell")?;
        let id = request.metadata().contains_key(IDEMPOTENCY_KEY_HEADER).then(|| key.request_id());
        let request = request.into_inner();
        check_node_identity(&identity, &request.node)?;
        self.record_event(request, id).await.map(Response::new)
    }
}

/// Checks that `node` is a valid name and that a calling node acts only for itself.
pub(super) fn check_node_identity(identity: &Identity, node: &str) -> Result<(), Status> {
    match identity {
        Identity::Node(name) if name != node => {
            Err(forbidden(format!("{identity} is not allowed to write for node {node:?}")))
        }
        _ if !fairlead_proto::convert::is_dns1123_subdomain(node) => {
            Err(status::bad_request(format!("node name {node:?} is not a DNS-1123 subdomain")))
        }
        _ => Ok(()),
    }
}

/// Checks that the Pod is one of the node's workloads and has the expected UID.
fn check_ownership(live: &Object, node: &str, uid: &str) -> Result<(), Status> {
    let key = live.key();
    if live.as_pod().and_then(|pod| WorkloadAnnotations::from_pod(pod, node)).is_none() {
        return Err(forbidden(format!("{key} is not a workload of node {node:?}")));
    }
    if live.metadata().uid != uid {
        let message = format!("{key} was recreated: its UID is {}, not {uid}", live.metadata().uid);
        return Err(error_status(Code::Aborted, "Conflict", message));
    }
    Ok(())
}

fn count_workloads(state: &State, node: &str) -> usize {
    state
        .pods_on_node(node)
        .filter(|object| object.as_pod().is_some_and(|pod| WorkloadAnnotations::from_pod(pod, node).is_some()))
        .count()
}

fn decode_pod(pod: Pod) -> Result<Admitted, Status> {
    let input = Input { form: Some(input::Form::Object(object::Kind::Pod(pod).into())) };
    admission::decode(Some(input), &WriteOptions::default()).map_err(admission_failed)
}

fn update_command(declared: &Admitted, live: &Object, machine_version: u32) -> Result<command::Kind, Status> {
    let mut merged = Admitted { object: declared.object.clone(), manifest: None, warnings: Vec::new() };
    if let Some(metadata) = merged.object.metadata_mut() {
        merge::keep_client_changes(metadata, live.metadata());
    }
    // A node may change the spec too, so the pod only has to be valid as a new one.
    let put = if machine_version >= APPLICATIONS_VERSION {
        admission::create(&merged, RandomValues { uid: live.metadata().uid.clone(), suffix: String::new() })
    } else {
        admission::update(&merged, live, false)
    };
    let mut put = put.map_err(admission_failed)?;
    put.precondition = Some(put::Precondition::ExpectRevision(live.metadata().revision));
    Ok(command::Kind::Put(put))
}

/// Builds an Event about a node. The name is derived from the reason and message, so a repeated event has the same
/// name.
fn node_event(request: TellRequest, at_ms: u64) -> Event {
    let end =
        (0..=MAX_MESSAGE_BYTES.min(request.message.len())).rev().find(|end| request.message.is_char_boundary(*end));
    let message = request.message[..end.unwrap_or(0)].to_owned();
    let digest = Sha256::digest(format!("{}\n{message}", request.reason));
    let name = format!("{}.{}", request.node, data_encoding::HEXLOWER.encode(&digest[..8]));
    let metadata = ObjectMeta {
        name,
        namespace: DEFAULT_NAMESPACE.to_owned(),
        uid: uuid::Uuid::new_v4().to_string(),
        ..ObjectMeta::default()
    };
    let node_reference = ObjectReference {
        kind: "Node".to_owned(),
        name: request.node.clone(),
        uid: request.node.clone(),
        ..ObjectReference::default()
    };
    let source = serde_json::json!({"source": {"component": "fairlead-agent", "host": request.node}});
    Event {
        metadata: Some(metadata),
        involved_object: Some(node_reference),
        reason: request.reason,
        message,
        r#type: if request.warning { "Warning" } else { "Normal" }.to_owned(),
        count: 1,
        first_timestamp: rfc3339(at_ms),
        last_timestamp: rfc3339(at_ms),
        extra_json: source.to_string(),
    }
}

pub(super) fn outcome_to_response(outcome: Outcome) -> Result<WorkloadResponse, Status> {
    match outcome.rejection {
        Some(rejection) => Err(status::rejected(rejection, outcome.revision)),
        None => Ok(WorkloadResponse { revision: outcome.revision }),
    }
}

fn forbidden(message: String) -> Status {
    error_status(Code::PermissionDenied, "Forbidden", message)
}

fn error_status(code: Code, reason: &str, message: String) -> Status {
    status::status(code, Problem { reason: reason.to_owned(), message, ..Problem::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_name_depends_on_content_and_message_is_truncated() {
        let new_event = |message: &str, at| {
            let request = TellRequest { node: "n1".into(), reason: "X".into(), message: message.into(), warning: true };
            node_event(request, at)
        };
        let name = |event: Event| event.metadata.unwrap_or_default().name;
        assert_eq!(name(new_event("a", 1)), name(new_event("a", 2)));
        assert_ne!(name(new_event("a", 1)), name(new_event("b", 1)));
        assert_eq!(new_event(&"é".repeat(1_000), 1).message.len(), MAX_MESSAGE_BYTES);
    }
}
