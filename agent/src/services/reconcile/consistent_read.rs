//! Consistent kernel reads that run concurrently with the reconcile loop.
//!
//! A reader first registers with the loop, which then records every operation that it executes. When the read finishes,
//! the loop returns the desired rules and the recorded operations. Replaying those on the result makes it comparable
//! with the desired rules.
//!
//! Invariant: a failed kernel update or too many operations invalidate a read, and the reader gets an error.

use crate::kernel::{Kernel, KernelError};
use crate::plan::{Desired, Plane};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};

/// Maximum number of concurrent reads. A new read evicts the oldest.
const MAX_READS: usize = 8;
/// Maximum number of operations recorded for one read.
const MAX_RECORDED_OPS: usize = 100_000;

/// A request from a [`KernelReader`] to the reconcile loop.
pub enum ReadRequest<P: Plane> {
    /// Registers a read. The reply is its ID.
    Begin(oneshot::Sender<u64>),
    /// Finishes the read with this ID. The reply channel is dropped if the read was invalidated.
    End(u64, oneshot::Sender<DesiredSnapshot<P>>),
}

/// The desired rules at the end of a read.
pub struct DesiredSnapshot<P: Plane> {
    /// The desired rules.
    pub desired: Desired<P>,
    /// The revision that they were compiled from.
    pub revision: u64,
    /// Operations executed since the read started.
    executed_ops: Vec<P::Op>,
}

/// The reconcile loop's record of the reads in progress.
pub struct ActiveReads<P: Plane> {
    /// `None` if there are no readers.
    requests: Option<mpsc::Receiver<ReadRequest<P>>>,
    /// The ID of the newest read. IDs increase, so the lowest belongs to the oldest read.
    last_id: u64,
    /// The operations executed since each read started, by its ID. Removing an entry invalidates the read.
    executed_ops: BTreeMap<u64, Vec<P::Op>>,
}

impl<P: Plane> Default for ActiveReads<P> {
    fn default() -> Self {
        Self { requests: None, last_id: 0, executed_ops: BTreeMap::new() }
    }
}

impl<P: Plane> ActiveReads<P> {
    /// Creates an empty record that serves `requests`.
    #[must_use]
    pub fn new(requests: mpsc::Receiver<ReadRequest<P>>) -> Self {
        Self { requests: Some(requests), ..Self::default() }
    }

    /// Waits for the next request. Never completes once all senders are dropped.
    pub async fn next_request(&mut self) -> ReadRequest<P> {
        if let Some(requests) = &mut self.requests
            && let Some(request) = requests.recv().await
        {
            return request;
        }
        self.requests = None;
        std::future::pending().await
    }

    /// Records operations that the kernel accepted, and invalidates reads that exceed the limit.
    pub fn record_executed(&mut self, ops: &[P::Op]) {
        self.executed_ops.retain(|_, executed_ops| executed_ops.len() + ops.len() <= MAX_RECORDED_OPS);
        for executed_ops in self.executed_ops.values_mut() {
            executed_ops.extend_from_slice(ops);
        }
    }

    /// Invalidates all reads in progress. Call this after a failed batch, which may be partly applied.
    pub fn invalidate_all(&mut self) {
        self.executed_ops.clear();
    }

    /// Responds to a request, given the current desired rules and their revision.
    pub fn respond(&mut self, request: ReadRequest<P>, desired: Option<&Desired<P>>, revision: u64) {
        match request {
            ReadRequest::Begin(reply) => {
                // A reader that fails never ends its read, so old entries have to be evicted.
                if self.executed_ops.len() >= MAX_READS {
                    self.executed_ops.pop_first();
                }
                self.last_id += 1;
                if reply.send(self.last_id).is_ok() {
                    self.executed_ops.insert(self.last_id, Vec::new());
                }
            }
            ReadRequest::End(read_id, reply) => {
                // Returning drops `reply`, which tells the reader that its read has failed.
                let Some(executed_ops) = self.executed_ops.remove(&read_id) else { return };
                let Some(desired) = desired else { return };
                // A reader that has gone away needs no answer.
                let _ = reply.send(DesiredSnapshot { desired: desired.clone(), revision, executed_ops });
            }
        }
    }
}

/// Why a consistent read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The kernel could not be read.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// There are no desired rules yet, or the read was invalidated.
    #[error("the node has no desired rules yet, or they changed too much while the kernel was being read; try again")]
    Spoilt,
}

/// Reads the kernel concurrently with the reconcile loop.
pub struct KernelReader<P: Plane> {
    /// The kernel to read.
    pub kernel: Arc<dyn Kernel<P>>,
    /// Sends requests to the reconcile loop.
    pub asks: mpsc::Sender<ReadRequest<P>>,
}

impl<P: Plane> KernelReader<P> {
    /// Returns the kernel's rules and the desired rules as of the same moment. Blocks.
    ///
    /// # Errors
    /// Returns [`ReadError`] if the kernel cannot be read or the read is invalidated.
    pub fn read(&self) -> Result<(P::Observed, DesiredSnapshot<P>), ReadError> {
        let (reply, id_rx) = oneshot::channel();
        self.asks.blocking_send(ReadRequest::Begin(reply)).map_err(|_| ReadError::Spoilt)?;
        let read_id = id_rx.blocking_recv().map_err(|_| ReadError::Spoilt)?;

        let mut observed = self.kernel.observe()?;

        let (reply, snapshot_rx) = oneshot::channel();
        self.asks.blocking_send(ReadRequest::End(read_id, reply)).map_err(|_| ReadError::Spoilt)?;
        let snapshot = snapshot_rx.blocking_recv().map_err(|_| ReadError::Spoilt)?;

        P::replay(&mut observed, &snapshot.executed_ops);
        // The kernel can skip entries in a read that overlaps an update. This call looks them up and adds them to
        // `observed`. The drift that it returns is not needed.
        self.kernel.find_drift(&mut observed, &snapshot.desired);
        Ok((observed, snapshot))
    }
}
