//! Ties a read of the log to its replication stream: sizes the batch, and ends a stream whose next entry is gone.
//!
//! A stream can outlive its range: openraft purges or truncates the log without stopping the streams that it has given
//! up on. No result of the read would do then. An empty one is forbidden and repeats forever, later entries would leave
//! a gap in the follower's log, and an error stops this member. The read therefore cancels its stream instead of
//! returning, and openraft starts another from the follower's position or sends a snapshot.

use futures::{Stream, StreamExt as _};
use std::io;
use tokio_util::sync::CancellationToken;

tokio::task_local! {
    /// The replication stream that is being polled.
    static STREAM: Polled;
}

struct Polled {
    cancel: CancellationToken,
    batch_bytes: usize,
}

/// Returns `requests`, which read the log, as a stream that ends when `cancel` is cancelled. A read of a missing entry
/// cancels it.
pub(crate) fn for_stream<S: Stream>(
    requests: S,
    cancel: CancellationToken,
    batch_bytes: impl Fn() -> usize,
) -> impl Stream<Item = S::Item> {
    let (mut requests, cancelled) = (Box::pin(requests), cancel.clone().cancelled_owned());
    let polled = move || Polled { cancel: cancel.clone(), batch_bytes: batch_bytes() };
    futures::stream::poll_fn(move |cx| STREAM.sync_scope(polled(), || requests.poll_next_unpin(cx)))
        .take_until(cancelled)
}

/// Returns the size of a batch for the stream that is being polled, if any.
pub(super) fn batch_bytes() -> Option<usize> {
    STREAM.try_with(|stream| stream.batch_bytes).ok()
}

/// Cancels the stream that asked for the missing entry `index`, and never returns. Any other caller gets an error.
pub(super) async fn abandon(index: u64) -> io::Error {
    if STREAM.try_with(|stream| stream.cancel.cancel()).is_ok() {
        tracing::info!(index, "the next entry to replicate is no longer in the log; restarting the stream");
        std::future::pending::<()>().await;
    }
    io::Error::other(format!("log entry {index} is not in the log"))
}
