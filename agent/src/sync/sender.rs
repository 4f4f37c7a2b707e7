//! The sending half of the sync stream, and the acknowledgement of updates.
//!
//! A server sends one update and waits for its acknowledgement before it sends the next:
//!
//! 1. The agent applies the update to the shared view, saves it and publishes it. Publishing returns a *version*, which
//!    is a local counter, unlike the cluster's *revision*. [`StreamSender::expect_version`] records it.
//! 2. The reconcile loop programs the kernel, and reports the version that it worked on in its [`Progress`].
//! 3. [`StreamSender::acknowledge`] looks at each new `Progress`. It sends `Applied` once the expected version, or a
//!    later one, is in the kernel.
//!
//! If the kernel refuses an update, the agent sends `Failed`, which also lets the server send the next one. The
//! reconcile loop keeps retrying, and `Applied` follows when it succeeds.

use crate::services::reconcile::status::Progress;
use crate::sync::StreamEnd;
use fairlead_proto::trace;
use fairlead_proto::v1::{AgentMessage, Applied, Failed, NodeDelta, agent_message};
use tokio::sync::mpsc;
use tracing::Span;

/// Sends messages to the server on one stream.
pub(super) struct StreamSender {
    outbound: mpsc::Sender<AgentMessage>,
    /// Version of the shared view whose acknowledgement the server is waiting for.
    pending_ack: Option<u64>,
    /// The last failure reported to the server, as a revision and an error.
    reported_failure: Option<(u64, String)>,
    /// Spans of the traced changes that are being programmed.
    spans: Vec<Span>,
}

impl StreamSender {
    pub(super) fn new(outbound: mpsc::Sender<AgentMessage>) -> Self {
        Self { outbound, pending_ack: None, reported_failure: None, spans: Vec::new() }
    }

    /// Starts a span for each traced change in an update. The spans end when the update is acknowledged. The trace
    /// contexts are removed from `parts`, so that they are not stored with the view.
    pub(super) fn start_spans(&mut self, parts: &mut [NodeDelta], node: &str) {
        // The last part carries the trace contexts of the whole update.
        let Some(last) = parts.last_mut() else { return };
        let contexts = std::mem::take(&mut last.traceparents);
        if !trace::is_enabled() {
            return;
        }
        let start_span = |context: &String| {
            let span = tracing::info_span!(
                target: trace::TARGET, parent: None, "node.program", otel.kind = "consumer", node,
                revision = last.to, kernel_us = tracing::field::Empty
            );
            trace::with_remote_parent(span, context)
        };
        self.spans = contexts.iter().take(trace::MAX_CONTEXTS_PER_DELTA).map(start_span).collect();
    }

    /// Queues a message, and waits if the queue is full. Fails if the stream has closed.
    pub(super) async fn send(&mut self, kind: agent_message::Kind) -> Result<(), StreamEnd> {
        self.outbound.send(AgentMessage { kind: Some(kind) }).await.map_err(|_| StreamEnd::Closed)
    }

    /// Records that an update from the server was published as `version`, and has to be acknowledged.
    pub(super) fn expect_version(&mut self, version: u64) {
        self.pending_ack = Some(version);
        // The server waits for an answer to this update, even if that is the same failure as before.
        self.reported_failure = None;
    }

    /// Sends `Failed` once for each new failure, or `Applied` once the expected version is programmed.
    pub(super) async fn acknowledge(&mut self, progress: &Progress) -> Result<(), StreamEnd> {
        if let Some((revision, error)) = &progress.failed {
            if self.reported_failure == progress.failed {
                // A retry has failed in the same way.
                return Ok(());
            }
            self.reported_failure.clone_from(&progress.failed);
            // A failure can occur without an update from the server, as in a drift repair. The server must still hear
            // of the recovery, so an acknowledgement becomes pending.
            if self.pending_ack.is_none() {
                self.pending_ack = Some(progress.version);
            }
            let failed = Failed { revision: *revision, error: error.clone() };
            return self.send(agent_message::Kind::Failed(failed)).await;
        }
        let Some(expected_version) = self.pending_ack else { return Ok(()) };
        if progress.version < expected_version {
            // The reconcile loop has not reached the update yet.
            return Ok(());
        }
        self.send_applied(progress).await
    }

    /// Sends the pending acknowledgement, and ends the spans of the changes that it covers.
    async fn send_applied(&mut self, progress: &Progress) -> Result<(), StreamEnd> {
        self.pending_ack = None;
        self.reported_failure = None;
        let took_us = u64::try_from(progress.took.as_micros()).unwrap_or(u64::MAX);
        let start_ack_span = |span: &Span| {
            span.record("kernel_us", took_us);
            let revision = progress.applied;
            tracing::info_span!(target: trace::TARGET, parent: span, "node.acknowledge", revision)
        };
        // Both spans end once the acknowledgement is queued.
        let spans = std::mem::take(&mut self.spans);
        let _ack_spans: Vec<Span> = spans.iter().map(start_ack_span).collect();
        self.send(agent_message::Kind::Applied(Applied { revision: progress.applied, took_us })).await
    }
}
