//! The calls of a busy connection, run by its own task. As tasks of their own they would meet at its lock from every core, wake it
//! for each answer, and stand by the thousands before Raft's tasks and other clients'.

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::task::Poll;
use tokio::sync::mpsc;
use tokio::task::coop::has_budget_remaining;

/// Runs calls as they come, for as long as some may. Who sends them bounds them.
pub(super) async fn run(mut coming: mpsc::UnboundedReceiver<impl Future + Unpin>) {
    let mut calls = FuturesUnordered::new();
    poll_fn(|cx| {
        while let Poll::Ready(call) = coming.poll_recv(cx) {
            let Some(call) = call else { return Poll::Ready(()) };
            calls.push(in_turn(call));
        }
        while let Poll::Ready(Some(())) = calls.poll_next_unpin(cx) {}
        Poll::Pending
    })
    .await;
}

/// A call whose panic is its own, and that ends the task's turn when that is over: else every other one would be polled in vain.
fn in_turn(call: impl Future + Unpin) -> impl Future<Output = ()> {
    let mut call = AssertUnwindSafe(call).catch_unwind();
    poll_fn(move |cx| {
        if has_budget_remaining() {
            return call.poll_unpin(cx).map(drop);
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}
