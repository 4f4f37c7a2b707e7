//! Writes pods and Events to the servers, over the connection that the node's stream uses.
//!
//! A failed write is retried with exponential backoff. An unknown outcome is not reported as a problem: the next view
//! shows whether the write happened, and a retry is safe because every write to an existing pod carries its UID.

use crate::workload::reconcile::Op;
use crate::workload::report::Report;
use fairlead_proto::v1::workloads_client::WorkloadsClient;
use fairlead_proto::v1::{DeletePodRequest, Pod, TellRequest, WorkloadResponse, WritePodRequest};
use fairlead_proto::view::NamespacedName;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// Maximum number of writes in flight.
const AT_ONCE: usize = 16;
/// Timeout of one write.
const LIMIT: Duration = Duration::from_secs(5);
/// Initial and maximum delay before a failed write is retried.
const WAIT: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(30));
/// Maximum number of Events sent per minute.
const EVENTS: u32 = 20;

/// Executes pod writes, tracks their retries and rate-limits Events.
#[derive(Default)]
pub struct Writes {
    failed: BTreeMap<NamespacedName, Failed>,
    /// The start of the current rate-limit window and the number of Events sent in it.
    told: Option<(Instant, u32)>,
}

struct Failed {
    op: Op,
    wait: Duration,
    next: Instant,
    problem: Option<String>,
}

/// The outcome of a batch of writes.
#[derive(Default)]
pub struct Written {
    /// The highest revision written; 0 if nothing was written.
    pub revision: u64,
    /// The UIDs of the pods that were marked for deletion.
    pub marked: Vec<String>,
    /// The time until the next retry is due, if any write failed.
    pub again: Option<Duration>,
}

impl Writes {
    /// Executes `ops`, except those that are backing off after a failure.
    pub async fn write(&mut self, channel: &Channel, node: &str, ops: Vec<(NamespacedName, Op)>) -> Written {
        let now = Instant::now();
        // Drop the failures of writes that are no longer planned.
        self.failed.retain(|name, failed| ops.iter().any(|(other, op)| other == name && *op == failed.op));
        let due = ops.into_iter().filter(|(name, _)| self.failed.get(name).is_none_or(|failed| failed.next <= now));
        let places = Arc::new(Semaphore::new(AT_ONCE));
        let mut set = JoinSet::new();
        for (name, op) in due {
            let (places, node) = (places.clone(), node.to_owned());
            let client = WorkloadsClient::new(channel.clone());
            set.spawn(async move {
                let _permit = places.acquire().await;
                let done = tokio::time::timeout(LIMIT, execute(client, &node, (&name, &op))).await;
                (name, op, done.unwrap_or_else(|_| Err(Status::deadline_exceeded("request timed out"))))
            });
        }
        let mut written = Written::default();
        while let Some(done) = set.join_next().await {
            match done {
                Ok((name, op, Ok(revision))) => {
                    written.revision = written.revision.max(revision);
                    if let Op::Mark { uid, .. } = op {
                        written.marked.push(uid);
                    }
                    self.failed.remove(&name);
                }
                Ok((name, op, Err(status))) => self.note(name, op, &status),
                Err(error) => tracing::error!(%error, "pod write task failed"),
            }
        }
        let now = Instant::now();
        written.again = self.failed.values().map(|failed| failed.next.saturating_duration_since(now)).min();
        written
    }

    /// Returns a message for each write that the servers rejected for a non-transient reason.
    pub fn refused(&self) -> impl Iterator<Item = String> {
        self.failed.values().filter_map(|failed| failed.problem.clone())
    }

    fn note(&mut self, name: NamespacedName, op: Op, status: &Status) {
        let before = self.failed.get(&name).map_or(Duration::ZERO, |failed| failed.wait);
        let wait = (before * 2).clamp(WAIT.0, WAIT.1);
        let problem = match status.code() {
            // On the first failure, the view may just be behind.
            Code::AlreadyExists | Code::NotFound if before.is_zero() => None,
            Code::AlreadyExists => Some(format!("pod {name} already exists on another node: rename the workload")),
            Code::InvalidArgument | Code::PermissionDenied | Code::NotFound | Code::ResourceExhausted => {
                Some(format!("pod {name}: {}", status.message()))
            }
            // A transient failure: no server was reachable, or the outcome is unknown.
            _ => None,
        };
        tracing::debug!(%name, code = ?status.code(), message = status.message(), "failed to write a workload's pod; will retry");
        self.failed.insert(name, Failed { op, wait, next: Instant::now() + wait, problem });
    }

    /// Sends queued problems as Events, up to the per-minute limit.
    pub async fn tell(&mut self, channel: &Channel, node: &str, report: &Report) {
        let now = Instant::now();
        if self.told.is_none_or(|(since, _)| now.saturating_duration_since(since) > Duration::from_secs(60)) {
            self.told = Some((now, 0));
        }
        while let Some((_, count)) = self.told.as_mut().filter(|(_, count)| *count < EVENTS) {
            let Some(message) = report.event() else { return };
            *count += 1;
            let request = TellRequest {
                node: node.to_owned(),
                reason: "InvalidWorkload".to_owned(),
                message: message.clone(),
                warning: true,
            };
            let mut client = WorkloadsClient::new(channel.clone());
            let told = tokio::time::timeout(LIMIT, client.tell(request)).await;
            let told = told.unwrap_or_else(|_| Err(Status::deadline_exceeded("request timed out")));
            if let Err(status) = told {
                tracing::debug!(message = status.message(), "failed to send a workload event");
                // Retry only transient failures; a rejected Event would be rejected again.
                if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) {
                    report.put_back(message);
                }
                return;
            }
        }
    }
}

/// Executes one write and returns its revision.
async fn execute(
    mut client: WorkloadsClient<Channel>,
    node: &str,
    (name, op): (&NamespacedName, &Op),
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
    let done = match op {
        Op::Create(pod) => client.write_pod(write("", pod)).await?,
        Op::Update { uid, pod } => client.write_pod(write(uid, pod)).await?,
        Op::Replace { uid, pod } => {
            gone(client.delete_pod(delete(uid, 0)).await)?;
            client.write_pod(write("", pod)).await?
        }
        Op::Mark { uid, grace } => return gone(client.delete_pod(delete(uid, *grace)).await),
        Op::Remove { uid } => return gone(client.delete_pod(delete(uid, 0)).await),
    };
    Ok(done.into_inner().revision)
}

/// Returns the revision of a delete, treating `NotFound` as success with revision 0.
fn gone(deleted: Result<Response<WorkloadResponse>, Status>) -> Result<u64, Status> {
    match deleted {
        Err(status) if status.code() == Code::NotFound => Ok(0),
        done => done.map(|done| done.into_inner().revision),
    }
}
