//! Writes pods and Events to the servers, over the connection that the node's stream uses.
//!
//! A failed write is retried with exponential backoff. An unknown outcome is not reported as a problem: the next view
//! shows whether the write happened, and a retry is safe because every write to an existing pod carries its UID.

use crate::pods::workload::reconcile::PodOp;
use crate::pods::workload::report::WorkloadReporter;
use fairlead_proto::v1::workloads_client::WorkloadsClient;
use fairlead_proto::v1::{DeletePodRequest, Pod, Problem, TellRequest, WorkloadResponse, WritePodRequest};
use fairlead_proto::view::NamespacedName;
use prost::Message as _;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// Maximum number of writes in flight.
const MAX_CONCURRENT_WRITES: usize = 16;
/// Timeout of one write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial and maximum delay before a failed write is retried.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(30));
/// Maximum number of Events sent per minute.
const MAX_EVENTS_PER_MINUTE: u32 = 20;

/// The connection of the sync stream; `None` while there is none.
type Connection = watch::Receiver<Option<Channel>>;

/// Executes pod writes, tracks their retries and rate-limits Events.
#[derive(Default)]
pub struct PodWriter {
    failed: BTreeMap<NamespacedName, FailedWrite>,
    /// The start of the current rate-limit window and the number of Events sent in it.
    event_window: Option<(Instant, u32)>,
    /// The idempotency key of the Event being sent, which its retries share.
    event_key: Option<u128>,
}

struct FailedWrite {
    op: PodOp,
    backoff: Duration,
    retry_at: Instant,
    problem: Option<String>,
}

/// The outcome of a batch of writes.
#[derive(Default)]
pub struct WriteOutcome {
    /// The highest revision written; 0 if nothing was written.
    pub revision: u64,
    /// The UIDs of the pods that were marked for deletion.
    pub marked: Vec<String>,
    /// The time until the next retry is due, if any write failed.
    pub again: Option<Duration>,
}

impl PodWriter {
    /// Executes `ops`, except those that are backing off after a failure. A new `connection` ends that backoff.
    pub async fn write(
        &mut self,
        connection: &mut Connection,
        node: &str,
        ops: Vec<(NamespacedName, PodOp)>,
    ) -> WriteOutcome {
        let now = Instant::now();
        if connection.borrow_and_update().has_changed() {
            self.failed.values_mut().for_each(|failed| failed.retry_at = now);
        }
        // Drop the failures of writes that are no longer planned.
        self.failed.retain(|name, failed| ops.iter().any(|(other, op)| other == name && *op == failed.op));
        let due = ops.into_iter().filter(|(name, _)| self.failed.get(name).is_none_or(|failed| failed.retry_at <= now));
        let semaphore = Arc::new(Semaphore::new(MAX_CONCURRENT_WRITES));
        let mut tasks = JoinSet::new();
        for (name, op) in due {
            let (semaphore, node) = (semaphore.clone(), node.to_owned());
            let connection = connection.clone();
            tasks.spawn(async move {
                let _permit = semaphore.acquire().await;
                let result = call(connection, |client| execute(client, &node, &name, &op)).await;
                (name, op, result)
            });
        }
        let mut outcome = WriteOutcome::default();
        while let Some(result) = tasks.join_next().await {
            match result {
                Ok((name, op, Ok(revision))) => {
                    outcome.revision = outcome.revision.max(revision);
                    if let PodOp::Mark { uid, .. } = op {
                        outcome.marked.push(uid);
                    }
                    self.failed.remove(&name);
                }
                Ok((name, op, Err(status))) => self.record_failure(node, name, op, &status),
                Err(error) => tracing::error!(%error, "pod write task failed"),
            }
        }
        let now = Instant::now();
        outcome.again = self.failed.values().map(|failed| failed.retry_at.saturating_duration_since(now)).min();
        outcome
    }

    /// Returns a message for each write that the servers rejected for a non-transient reason.
    pub fn rejections(&self) -> impl Iterator<Item = String> {
        self.failed.values().filter_map(|failed| failed.problem.clone())
    }

    fn record_failure(&mut self, node: &str, name: NamespacedName, op: PodOp, status: &Status) {
        let previous_backoff = self.failed.get(&name).map_or(Duration::ZERO, |failed| failed.backoff);
        let backoff = (previous_backoff * 2).clamp(BACKOFF.0, BACKOFF.1);
        let problem = describe_rejection(node, &name, &op, status);
        tracing::debug!(%name, code = ?status.code(), message = status.message(), "failed to write a workload's pod; will retry");
        self.failed.insert(name, FailedWrite { op, backoff, retry_at: Instant::now() + backoff, problem });
    }

    /// Sends queued problems as Events, up to the per-minute limit.
    pub async fn send_events(&mut self, connection: &Connection, node: &str, reporter: &WorkloadReporter) {
        let now = Instant::now();
        if self.event_window.is_none_or(|(since, _)| now.saturating_duration_since(since) > Duration::from_secs(60)) {
            self.event_window = Some((now, 0));
        }
        while let Some((_, count)) = self.event_window.as_mut().filter(|(_, count)| *count < MAX_EVENTS_PER_MINUTE) {
            let Some(message) = reporter.pop_event() else { return };
            *count += 1;
            let mut request = tonic::Request::new(TellRequest {
                node: node.to_owned(),
                reason: "InvalidWorkload".to_owned(),
                message: message.clone(),
                warning: true,
            });
            let key = *self.event_key.get_or_insert_with(rand::random);
            if let Ok(key) = format!("{key:032x}").parse() {
                request.metadata_mut().insert("idempotency-key", key);
            }
            let result = call(connection.clone(), |mut client| async move { client.tell(request).await }).await;
            if let Err(status) = result {
                tracing::debug!(message = status.message(), "failed to send a workload event");
                // Retry only transient failures; a rejected Event would be rejected again.
                if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) {
                    reporter.requeue_event(message);
                }
                return;
            }
            self.event_key = None;
        }
    }
}

/// Returns what a user must do about a write that `node` failed to make, or `None` if the failure will pass.
fn describe_rejection(node: &str, name: &NamespacedName, op: &PodOp, status: &Status) -> Option<String> {
    let as_reported = || Some(format!("pod {name}: {}", status.message()));
    match status.code() {
        Code::AlreadyExists => match workload_owner(status).as_deref() {
            // An earlier write has committed, and the view does not show that yet.
            Some(owner) if owner == node => None,
            Some("") => {
                Some(format!("pod {name} already exists and is no workload: delete it, or rename the workload"))
            }
            Some(owner) => Some(format!("pod {name} already exists on the node {owner}: rename the workload")),
            // Servers up to 0.5.0 name no owner.
            None => as_reported(),
        },
        // The pod is gone, and the view does not show that yet. For any other write, it is the namespace that is missing.
        Code::NotFound if matches!(op, PodOp::Update { .. }) => None,
        Code::InvalidArgument | Code::PermissionDenied | Code::NotFound | Code::ResourceExhausted => as_reported(),
        // No server was reachable, or the outcome is unknown.
        _ => None,
    }
}

/// Returns the node whose workload has the name that a write wanted. It is empty for a pod that a user has created.
fn workload_owner(status: &Status) -> Option<String> {
    let problem = Problem::decode(status.details()).ok()?;
    problem.causes.into_iter().find(|cause| cause.reason == "WorkloadOwner").map(|cause| cause.message)
}

/// Makes a request over the current connection. If the sync stream leaves that, no response is awaited any longer.
async fn call<T, F: Future<Output = Result<T, Status>>>(
    mut connection: Connection,
    request: impl FnOnce(WorkloadsClient<Channel>) -> F,
) -> Result<T, Status> {
    let channel = connection.borrow_and_update().clone();
    let channel = channel.ok_or_else(|| Status::unavailable("not connected to a server"))?;
    tokio::select! {
        biased;
        result = request(WorkloadsClient::new(channel)) => result,
        Ok(()) = connection.changed() => Err(Status::unavailable("the connection to the server has ended")),
        () = tokio::time::sleep(WRITE_TIMEOUT) => Err(Status::deadline_exceeded("request timed out")),
    }
}

/// Executes one write and returns its revision.
async fn execute(
    mut client: WorkloadsClient<Channel>,
    node: &str,
    name: &NamespacedName,
    op: &PodOp,
) -> Result<u64, Status> {
    let write =
        |uid: &str, pod: &Pod| WritePodRequest { node: node.to_owned(), pod: Some(pod.clone()), uid: uid.to_owned() };
    let delete = |uid: &str, grace_period_seconds: i64| DeletePodRequest {
        node: node.to_owned(),
        namespace: name.namespace.clone(),
        name: name.name.clone(),
        uid: uid.to_owned(),
        grace_period_seconds,
    };
    let response = match op {
        PodOp::Create(pod) => client.write_pod(write("", pod)).await?,
        PodOp::Update { uid, pod } | PodOp::Replace { uid, pod } => {
            if matches!(op, PodOp::Update { .. }) {
                match client.write_pod(write(uid, pod)).await {
                    // Replace the pod instead.
                    Err(status) if is_spec_immutable(&status) => {}
                    response => return Ok(response?.into_inner().revision),
                }
            }
            ignore_not_found(client.delete_pod(delete(uid, 0)).await)?;
            client.write_pod(write("", pod)).await?
        }
        PodOp::Mark { uid, grace } => return ignore_not_found(client.delete_pod(delete(uid, *grace)).await),
        PodOp::Remove { uid } => return ignore_not_found(client.delete_pod(delete(uid, 0)).await),
    };
    Ok(response.into_inner().revision)
}

/// Returns whether a write was rejected because it changes a pod's spec, as happens before machine version 16.
/// Servers of every release name that field among the causes.
fn is_spec_immutable(status: &Status) -> bool {
    if status.code() != Code::InvalidArgument {
        return false;
    }
    // Details of another type, such as a proxy's, name no cause.
    let problem = Problem::decode(status.details()).unwrap_or_default();
    problem.causes.iter().any(|cause| cause.field == "spec" && cause.reason == "FieldValueForbidden")
}

/// Returns the revision of a delete, treating `NotFound` as success with revision 0.
fn ignore_not_found(deleted: Result<Response<WorkloadResponse>, Status>) -> Result<u64, Status> {
    match deleted {
        Err(status) if status.code() == Code::NotFound => Ok(0),
        response => response.map(|response| response.into_inner().revision),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::model::Invalid;
    use fairlead_proto::v1::FieldProblem;

    #[tokio::test(start_paused = true)]
    async fn request_is_given_up_when_its_connection_is_replaced() {
        let channel = || Some(Channel::from_static("http://[::1]:1").connect_lazy());
        let (connections, connection) = watch::channel(channel());
        let unanswered = call(connection, |_| std::future::pending::<Result<(), Status>>());
        let replace = async {
            tokio::time::sleep(WRITE_TIMEOUT / 2).await;
            connections.send_replace(channel());
        };
        let (result, ()) = tokio::join!(unanswered, replace);
        assert_eq!(result.unwrap_err().code(), Code::Unavailable);
    }

    fn describe(op: &PodOp, status: &Status) -> Option<String> {
        describe_rejection("n1", &NamespacedName::new("default", "web-n1"), op, status)
    }

    #[test]
    fn owner_of_the_existing_pod_decides_whether_a_name_conflicts() {
        let create = PodOp::Create(Pod::default());
        let owned_by = |owner: &str| {
            let cause =
                FieldProblem { reason: "WorkloadOwner".into(), message: owner.into(), ..FieldProblem::default() };
            let problem = Problem { causes: vec![cause], ..Problem::default() };
            describe(&create, &Status::with_details(Code::AlreadyExists, "", problem.encode_to_vec().into()))
        };
        assert_eq!(owned_by("n1"), None);
        assert_eq!(
            owned_by("b-n1").unwrap(),
            "pod default/web-n1 already exists on the node b-n1: rename the workload"
        );
        assert!(owned_by("").unwrap().contains("is no workload"));
        let from_old_server = describe(&create, &Status::already_exists("it exists"));
        assert_eq!(from_old_server.unwrap(), "pod default/web-n1: it exists");
    }

    #[test]
    fn missing_namespace_is_a_problem_but_a_deleted_pod_is_not() {
        let missing = Status::not_found("not found");
        assert!(describe(&PodOp::Create(Pod::default()), &missing).is_some());
        assert_eq!(describe(&PodOp::Update { uid: "1".into(), pod: Pod::default() }, &missing), None);
    }

    fn rejection(cause: &Invalid) -> Status {
        let problem = Problem { reason: "Invalid".into(), causes: vec![cause.to_wire()], ..Problem::default() };
        Status::with_details(Code::InvalidArgument, cause.to_string(), problem.encode_to_vec().into())
    }

    #[test]
    fn immutable_spec_is_recognized_by_its_cause() {
        let released_words = "pod updates may not change fields other than `spec.containers[*].image`";
        assert!(is_spec_immutable(&rejection(&Invalid::forbidden("spec", released_words))));
        assert!(is_spec_immutable(&rejection(&Invalid::forbidden("spec", "other words"))));
        assert!(!is_spec_immutable(&rejection(&Invalid::invalid("metadata.labels", released_words, "too long"))));
        assert!(!is_spec_immutable(&Status::invalid_argument("no details")));
    }
}
