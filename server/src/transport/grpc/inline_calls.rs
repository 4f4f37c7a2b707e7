//! Runs the calls of a busy connection inline, on the connection's own task.
//!
//! As separate tasks they would contend for the connection's lock from every core, wake it for each response, and queue
//! by the thousands ahead of Raft's tasks and other clients'.

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::task::Poll;
use tokio::sync::mpsc;
use tokio::task::coop::has_budget_remaining;

/// Runs the calls received from `incoming` concurrently until the channel closes. The sender must limit their number.
pub(super) async fn run(mut incoming: mpsc::UnboundedReceiver<impl Future + Unpin>) {
    let mut calls = FuturesUnordered::new();
    poll_fn(|cx| {
        while let Poll::Ready(call) = incoming.poll_recv(cx) {
            let Some(call) = call else { return Poll::Ready(()) };
            calls.push(isolate(call));
        }
        while let Poll::Ready(Some(())) = calls.poll_next_unpin(cx) {}
        Poll::Pending
    })
    .await;
}

/// Wraps a call so that a panic affects only that call, and so that it yields once the task's cooperative budget is
/// used up. Otherwise all remaining calls would be polled without being able to make progress.
fn isolate(call: impl Future + Unpin) -> impl Future<Output = ()> {
    let mut call = AssertUnwindSafe(call).catch_unwind();
    poll_fn(move |cx| {
        if has_budget_remaining() {
            return call.poll_unpin(cx).map(drop);
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}
