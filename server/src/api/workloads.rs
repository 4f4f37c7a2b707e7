//! The `Workloads` gRPC service, through which an agent writes objects for its own node.
//!
//! A node has no role. It may only write Pods that are bound to it and carry its workload [`Mark`], and record Events
//! about itself.

use crate::api::admit::{self, Admitted, Draw};
use crate::api::audit_log::Audit;
use crate::api::guard::caller;
use crate::api::objects::ObjectsService;
use crate::api::status::{self, refused};
use crate::machine::State;
use crate::maintenance::quota::Space;
use crate::pki::Identity;
use crate::raft::Consensus;
use crate::raft::proposer::Writer;
use crate::runtime::time::{now_ms, rfc3339};
use fairlead_proto::internal::v1::{Delete, Outcome, Put, command, put, rejection};
use fairlead_proto::model::workload::{self, Mark};
use fairlead_proto::model::{DEFAULT_NAMESPACE, Key, ObjectRef};
use fairlead_proto::v1::{
    DeletePodRequest, Event, Input, Kind, Object, ObjectMeta, ObjectReference, Pod, Problem, TellRequest,
    WorkloadResponse, WriteOptions, WritePodRequest, input, object, workloads_server,
};
use sha2::{Digest as _, Sha256};
use std::sync::Arc;
use tonic::{Code, Request, Response, Status};

/// Maximum number of workload Pods per node.
const MOST_PODS: usize = 1_000;
/// Maximum length of an Event's message in bytes, as in Kubernetes.
const MESSAGE: usize = 1_024;
/// Maximum length of an Event's reason, in bytes.
const REASON: usize = 128;

/// Implements the `Workloads` gRPC service.
#[derive(Clone)]
pub struct WorkloadsService {
    consensus: Consensus,
    writer: Writer,
    audit: Option<Arc<Audit>>,
    space: Space,
}

impl WorkloadsService {
    /// Creates a service that shares the Raft handle, audit log and storage limits of `objects`.
    #[must_use]
    pub fn of(objects: &ObjectsService) -> Self {
        let (consensus, writer) = (objects.consensus.clone(), objects.writer.clone());
        Self { consensus, writer, audit: objects.audit.clone(), space: objects.space.clone() }
    }

    /// Returns the object from the local state, which may be stale. A write's preconditions prove that it was current.
    fn live(&self, key: &Key) -> Option<ObjectRef> {
        self.consensus.local().state.get(key)
    }

    /// Returns the object after a linearizable read.
    async fn newest(&self, key: &Key) -> Result<ObjectRef, Status> {
        let snapshot = self.consensus.read().await.map_err(|error| status::unreadable(&error))?;
        snapshot.state.get(key).ok_or_else(|| status::not_found(key, snapshot.state.revision()))
    }

    async fn propose(&self, node: &str, command: command::Kind) -> Result<Outcome, Status> {
        if let (command::Kind::Put(_), Some(why)) = (&command, self.space.refuses()) {
            return Err(status::no_room(&why));
        }
        self.writer
            .propose_for(&Identity::Node(node.to_owned()), None, command)
            .await
            .map_err(|error| status::not_decided(&error))
    }

    async fn write(&self, request: WritePodRequest) -> Result<WorkloadResponse, Status> {
        let WritePodRequest { node, pod, uid } = request;
        let pod = pod.ok_or_else(|| status::bad_request("the pod field is required"))?;
        if let Some(why) = workload::refusal(&pod, &node) {
            return Err(forbidden(why));
        }
        let admitted = admitted(pod)?;
        if uid.is_empty() {
            if written_by(&self.consensus.local().state, &node) >= MOST_PODS {
                return Err(status::no_room(&format!(
                    "node {node:?} already has the maximum of {MOST_PODS} workloads; remove one before adding another"
                )));
            }
            let draw = Draw { uid: uuid::Uuid::new_v4().to_string(), suffix: String::new() };
            let put = admit::create(&admitted, draw).map_err(refused)?;
            return decided(self.propose(&node, command::Kind::Put(put)).await?);
        }
        let key = admitted.object.key();
        if let Some(live) = self.live(&key).filter(|live| is_of(live, (&node, &uid)).is_ok()) {
            let outcome = self.propose(&node, update(&admitted, &live)?).await?;
            let is_newer = outcome.rejection.as_ref().is_some_and(|rejected| {
                matches!(rejected.code(), rejection::Code::Conflict | rejection::Code::NotFound)
            });
            if !is_newer {
                return decided(outcome);
            }
        }
        let live = self.newest(&key).await?;
        is_of(&live, (&node, &uid))?;
        decided(self.propose(&node, update(&admitted, &live)?).await?)
    }

    async fn delete(&self, request: DeletePodRequest) -> Result<WorkloadResponse, Status> {
        let key = Key::new(Kind::Pod, request.namespace, request.name);
        if request.uid.is_empty() {
            return Err(status::bad_request("the pod's UID is required to delete it"));
        }
        let of = (request.node.as_str(), request.uid.as_str());
        // The local copy proves ownership only if it has the UID that the delete command requires. Otherwise check the
        // latest state.
        if self.live(&key).is_none_or(|live| is_of(&live, of).is_err()) {
            is_of(&*self.newest(&key).await?, of)?;
        }
        let delete = Delete {
            key: Some(key.to_wire()),
            expect_uid: request.uid,
            expect_revision: 0,
            grace_period_seconds: Some(request.grace_period_seconds.max(0)),
        };
        decided(self.propose(&request.node, command::Kind::Delete(delete)).await?)
    }

    async fn tell(&self, request: TellRequest) -> Result<WorkloadResponse, Status> {
        if request.reason.len() > REASON || !request.reason.chars().all(|letter| letter.is_ascii_alphanumeric()) {
            return Err(status::bad_request(
                "an event's reason must be a CamelCase word of at most 128 ASCII letters and digits",
            ));
        }
        let node = request.node.clone();
        let fresh = event(request, now_ms());
        let key = Object::from(object::Kind::Event(fresh.clone())).key();
        let (event, precondition) = match self.live(&key).as_ref().and_then(|live| live.as_event()) {
            None => (fresh, put::Precondition::Create(true)),
            Some(old) => {
                let metadata = old.metadata.clone().unwrap_or_default();
                let expected = put::Precondition::ExpectRevision(metadata.revision);
                let last_timestamp = fresh.last_timestamp;
                (Event { count: old.count.saturating_add(1), last_timestamp, ..old.clone() }, expected)
            }
        };
        let object = Some(Box::new(object::Kind::Event(event).into()));
        let put = Put { object, precondition: Some(precondition), status_only: false };
        decided(self.propose(&node, command::Kind::Put(put)).await?)
    }

    fn note(&self, (who, rpc): (&Identity, &str), about: &str, done: &Result<WorkloadResponse, Status>) {
        if let Some(audit) = &self.audit {
            audit.write_outcome((who, rpc), about, done.as_ref().map(|answer| answer.revision));
        }
    }
}

#[tonic::async_trait]
impl workloads_server::Workloads for WorkloadsService {
    async fn write_pod(&self, request: Request<WritePodRequest>) -> Result<Response<WorkloadResponse>, Status> {
        let who = caller(&request);
        let request = request.into_inner();
        let metadata = request.pod.as_ref().and_then(|pod| pod.metadata.clone()).unwrap_or_default();
        let about = format!("pods/{}/{}", metadata.namespace, metadata.name);
        let done = match itself(&who, &request.node) {
            Ok(()) => self.write(request).await,
            Err(denied) => Err(denied),
        };
        self.note((&who, "WritePod"), &about, &done);
        done.map(Response::new)
    }

    async fn delete_pod(&self, request: Request<DeletePodRequest>) -> Result<Response<WorkloadResponse>, Status> {
        let who = caller(&request);
        let request = request.into_inner();
        let about = format!("pods/{}/{}", request.namespace, request.name);
        let done = match itself(&who, &request.node) {
            Ok(()) => self.delete(request).await,
            Err(denied) => Err(denied),
        };
        self.note((&who, "DeletePod"), &about, &done);
        done.map(Response::new)
    }

    async fn tell(&self, request: Request<TellRequest>) -> Result<Response<WorkloadResponse>, Status> {
        let who = caller(&request);
        let request = request.into_inner();
        itself(&who, &request.node)?;
        self.tell(request).await.map(Response::new)
    }
}

/// Checks that `node` is a valid name and that a calling node acts only for itself.
fn itself(who: &Identity, node: &str) -> Result<(), Status> {
    match who {
        Identity::Node(name) if name != node => {
            Err(forbidden(format!("{who} is not allowed to write for node {node:?}")))
        }
        _ if !fairlead_proto::convert::is_dns1123_subdomain(node) => {
            Err(status::bad_request(format!("node name {node:?} is not a DNS-1123 subdomain")))
        }
        _ => Ok(()),
    }
}

/// Checks that the Pod is one of the node's workloads and has the expected UID.
fn is_of(live: &Object, (node, uid): (&str, &str)) -> Result<(), Status> {
    let key = live.key();
    if live.as_pod().and_then(|pod| Mark::of(pod, node)).is_none() {
        return Err(forbidden(format!("{key} is not a workload of node {node:?}")));
    }
    if live.metadata().uid != uid {
        let why = format!("{key} was recreated: its UID is {}, not {uid}", live.metadata().uid);
        return Err(refusal((Code::Aborted, "Conflict"), why));
    }
    Ok(())
}

fn written_by(state: &State, node: &str) -> usize {
    state.pods_on_node(node).filter(|object| object.as_pod().is_some_and(|pod| Mark::of(pod, node).is_some())).count()
}

fn admitted(pod: Pod) -> Result<Admitted, Status> {
    let input = Input { form: Some(input::Form::Object(object::Kind::Pod(pod).into())) };
    admit::decode(Some(input), &WriteOptions::default()).map_err(refused)
}

fn update(admitted: &Admitted, live: &Object) -> Result<command::Kind, Status> {
    let mut put = admit::update(admitted, live, false).map_err(refused)?;
    put.precondition = Some(put::Precondition::ExpectRevision(live.metadata().revision));
    Ok(command::Kind::Put(put))
}

/// Builds an Event about a node. The name is derived from the reason and message, so a repeated event has the same
/// name.
fn event(request: TellRequest, at_ms: u64) -> Event {
    let end = (0..=MESSAGE.min(request.message.len())).rev().find(|end| request.message.is_char_boundary(*end));
    let message = request.message[..end.unwrap_or(0)].to_owned();
    let digest = Sha256::digest(format!("{}\n{message}", request.reason));
    let name = format!("{}.{}", request.node, data_encoding::HEXLOWER.encode(&digest[..8]));
    let metadata = ObjectMeta {
        name,
        namespace: DEFAULT_NAMESPACE.to_owned(),
        uid: uuid::Uuid::new_v4().to_string(),
        ..ObjectMeta::default()
    };
    let about = ObjectReference {
        kind: "Node".to_owned(),
        name: request.node.clone(),
        uid: request.node.clone(),
        ..ObjectReference::default()
    };
    let source = serde_json::json!({"source": {"component": "fairlead-agent", "host": request.node}});
    Event {
        metadata: Some(metadata),
        involved_object: Some(about),
        reason: request.reason,
        message,
        r#type: if request.warning { "Warning" } else { "Normal" }.to_owned(),
        count: 1,
        first_timestamp: rfc3339(at_ms),
        last_timestamp: rfc3339(at_ms),
        extra_json: source.to_string(),
    }
}

fn decided(outcome: Outcome) -> Result<WorkloadResponse, Status> {
    match outcome.rejection {
        Some(rejection) => Err(status::rejected(rejection, outcome.revision)),
        None => Ok(WorkloadResponse { revision: outcome.revision }),
    }
}

fn forbidden(why: String) -> Status {
    refusal((Code::PermissionDenied, "Forbidden"), why)
}

fn refusal((code, reason): (Code, &str), message: String) -> Status {
    status::status(code, Problem { reason: reason.to_owned(), message, ..Problem::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_name_depends_on_content_and_message_is_truncated() {
        let told = |message: &str, at| {
            let request = TellRequest { node: "n1".into(), reason: "X".into(), message: message.into(), warning: true };
            event(request, at)
        };
        let name = |event: Event| event.metadata.unwrap_or_default().name;
        assert_eq!(name(told("a", 1)), name(told("a", 2)));
        assert_ne!(name(told("a", 1)), name(told("b", 1)));
        assert_eq!(told(&"é".repeat(1_000), 1).message.len(), MESSAGE);
    }
}
