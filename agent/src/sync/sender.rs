//! The sending half of the sync stream, which tracks the pending acknowledgement.

use crate::reconcile::status::Progress;
use crate::sync::StreamEnd;
use fairlead_proto::trace;
use fairlead_proto::v1::{AgentMessage, Applied, Failed, NodeDelta, agent_message};
use tokio::sync::mpsc;
use tracing::Span;

/// Sends messages to the server on one stream.
pub(super) struct StreamSender {
    outbound: mpsc::Sender<AgentMessage>,
    /// Version of the shared view whose acknowledgement the server is waiting for.
    pub(super) pending_ack: Option<u64>,
    /// The last failure reported to the server, as a revision and an error.
    pub(super) reported_failure: Option<(u64, String)>,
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

    pub(super) async fn send(&mut self, kind: agent_message::Kind) -> Result<(), StreamEnd> {
        self.outbound.send(AgentMessage { kind: Some(kind) }).await.map_err(|_| StreamEnd::Closed)
    }

    /// Sends `Failed` once for each new failure, or `Applied` once the awaited version is programmed.
    pub(super) async fn acknowledge(&mut self, progress: &Progress) -> Result<(), StreamEnd> {
        if let Some((revision, error)) = &progress.failed {
            if self.reported_failure != progress.failed {
                self.reported_failure.clone_from(&progress.failed);
                self.pending_ack = Some(self.pending_ack.unwrap_or(progress.version));
                let failed = Failed { revision: *revision, error: error.clone() };
                return self.send(agent_message::Kind::Failed(failed)).await;
            }
            return Ok(());
        }
        if self.pending_ack.is_none_or(|pending_ack| progress.version < pending_ack) {
            return Ok(());
        }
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
