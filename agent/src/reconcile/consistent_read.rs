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
const READERS: usize = 8;
/// Maximum number of operations recorded for one read.
const OPS: usize = 100_000;

/// A request from a [`KernelReader`] to the reconcile loop.
pub enum Ask<P: Plane> {
    /// Registers a read. The reply is its ID.
    Begin(oneshot::Sender<u64>),
    /// Finishes the read with this ID. The reply channel is dropped if the read was invalidated.
    End(u64, oneshot::Sender<Should<P>>),
}

/// The desired rules at the end of a read.
pub struct Should<P: Plane> {
    /// The desired rules.
    pub desired: Desired<P>,
    /// The revision that they were compiled from.
    pub revision: u64,
    /// Operations executed since the read started.
    since: Vec<P::Op>,
}

/// The reconcile loop's record of the reads in progress.
pub struct Witnesses<P: Plane> {
    asks: Option<mpsc::Receiver<Ask<P>>>,
    last: u64,
    since: BTreeMap<u64, Vec<P::Op>>,
}

impl<P: Plane> Default for Witnesses<P> {
    fn default() -> Self {
        Self { asks: None, last: 0, since: BTreeMap::new() }
    }
}

impl<P: Plane> Witnesses<P> {
    /// Creates an empty record that serves `requests`.
    #[must_use]
    pub fn new(asks: mpsc::Receiver<Ask<P>>) -> Self {
        Self { asks: Some(asks), ..Self::default() }
    }

    /// Waits for the next request. Never completes once all senders are dropped.
    pub async fn asked(&mut self) -> Ask<P> {
        if let Some(asks) = &mut self.asks
            && let Some(ask) = asks.recv().await
        {
            return ask;
        }
        self.asks = None;
        std::future::pending().await
    }

    /// Records operations that the kernel accepted, and invalidates reads that exceed the limit.
    pub fn executed(&mut self, ops: &[P::Op]) {
        self.since.retain(|_, since| since.len() + ops.len() <= OPS);
        for since in self.since.values_mut() {
            since.extend_from_slice(ops);
        }
    }

    /// Invalidates all reads in progress. Call this after a failed batch, which may be partly applied.
    pub fn refused(&mut self) {
        self.since.clear();
    }

    /// Responds to a request, given the current desired rules and their revision.
    pub fn answer(&mut self, ask: Ask<P>, desired: Option<&Desired<P>>, revision: u64) {
        match ask {
            Ask::Begin(reply) => {
                if self.since.len() >= READERS {
                    self.since.pop_first();
                }
                self.last += 1;
                if reply.send(self.last).is_ok() {
                    self.since.insert(self.last, Vec::new());
                }
            }
            Ask::End(reader, reply) => {
                if let (Some(since), Some(desired)) = (self.since.remove(&reader), desired) {
                    let _ = reply.send(Should { desired: desired.clone(), revision, since });
                }
            }
        }
    }
}

/// Why a consistent read failed.
#[derive(Debug, thiserror::Error)]
pub enum Unread {
    /// The kernel could not be read.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// There are no desired rules yet, or the read was invalidated.
    #[error("the node has no desired rules yet, or they changed too much while the kernel was being read; try again")]
    Spoilt,
}

/// Reads the kernel concurrently with the reconcile loop.
pub struct Reader<P: Plane> {
    /// The kernel to read.
    pub kernel: Arc<dyn Kernel<P>>,
    /// Sends requests to the reconcile loop.
    pub asks: mpsc::Sender<Ask<P>>,
}

impl<P: Plane> Reader<P> {
    /// Returns the kernel's rules and the desired rules as of the same moment. Blocks.
    ///
    /// # Errors
    /// Returns [`ReadError`] if the kernel cannot be read or the read is invalidated.
    pub fn read(&self) -> Result<(P::Observed, Should<P>), Unread> {
        let (reply, begun) = oneshot::channel();
        self.asks.blocking_send(Ask::Begin(reply)).map_err(|_| Unread::Spoilt)?;
        let reader = begun.blocking_recv().map_err(|_| Unread::Spoilt)?;
        let mut observed = self.kernel.observe()?;
        let (reply, done) = oneshot::channel();
        self.asks.blocking_send(Ask::End(reader, reply)).map_err(|_| Unread::Spoilt)?;
        let should = done.blocking_recv().map_err(|_| Unread::Spoilt)?;
        P::replay(&mut observed, &should.since);
        Ok((observed, should))
    }
}
