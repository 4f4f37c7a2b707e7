//! The sending half of the stream to a server, and the acknowledgements that are due on it.

use crate::reconcile::Progress;
use crate::sync::StreamEnd;
use fairlead_proto::trace;
use fairlead_proto::v1::{AgentMessage, Applied, Failed, NodeDelta, agent_message};
use tokio::sync::mpsc;
use tracing::Span;

/// The way up to the server.
pub(super) struct Line {
    outbound: mpsc::Sender<AgentMessage>,
    /// Version of the shared view that the server waits to see acknowledged.
    pub(super) owed: Option<u64>,
    /// What was last said to have failed.
    pub(super) failed: Option<(u64, String)>,
    /// Spans of what is being programmed.
    traced: Vec<Span>,
}

impl Line {
    pub(super) fn new(outbound: mpsc::Sender<AgentMessage>) -> Self {
        Self { outbound, owed: None, failed: None, traced: Vec::new() }
    }

    /// Begins a span for each traced change in a step, which ends with its acknowledgement. The view doesn't keep them.
    pub(super) fn trace(&mut self, parts: &mut [NodeDelta], node: &str) {
        let Some(last) = parts.last_mut() else { return };
        let contexts = std::mem::take(&mut last.traceparents);
        if !trace::is_on() {
            return;
        }
        let begin = |context: &String| {
            let span = tracing::info_span!(
                target: trace::TARGET, parent: None, "node.program", otel.kind = "consumer", node,
                revision = last.to, kernel_us = tracing::field::Empty
            );
            trace::child(span, context)
        };
        self.traced = contexts.iter().take(trace::MOST).map(begin).collect();
    }

    pub(super) async fn send(&mut self, kind: agent_message::Kind) -> Result<(), StreamEnd> {
        self.outbound.send(AgentMessage { kind: Some(kind) }).await.map_err(|_| StreamEnd::Closed)
    }

    /// Says what the kernel serves, or refuses, if the server waits for it or believes otherwise.
    pub(super) async fn acknowledge(&mut self, progress: &Progress) -> Result<(), StreamEnd> {
        if let Some((revision, error)) = &progress.failed {
            if self.failed != progress.failed {
                self.failed.clone_from(&progress.failed);
                self.owed = Some(self.owed.unwrap_or(progress.version));
                let failed = Failed { revision: *revision, error: error.clone() };
                return self.send(agent_message::Kind::Failed(failed)).await;
            }
            return Ok(());
        }
        if self.owed.is_none_or(|owed| progress.version < owed) {
            return Ok(());
        }
        self.owed = None;
        self.failed = None;
        let took_us = u64::try_from(progress.took.as_micros()).unwrap_or(u64::MAX);
        let acknowledging = |span: &Span| {
            span.record("kernel_us", took_us);
            let revision = progress.applied;
            tracing::info_span!(target: trace::TARGET, parent: span, "node.acknowledge", revision)
        };
        // Both end when the word is on its way.
        let traced = std::mem::take(&mut self.traced);
        let _acknowledging: Vec<Span> = traced.iter().map(acknowledging).collect();
        self.send(agent_message::Kind::Applied(Applied { revision: progress.applied, took_us })).await
    }
}
