//! A future adapter that skips polls unless the inner future itself was woken.
//!
//! A task polls every future in a `select!` whenever any of them wakes it. With thousands of streams waiting on one
//! cancellation token, each change would otherwise take that token's lock thousands of times.

use futures::task::AtomicWaker;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// Wraps `future` so that after the first poll it is polled only when its own waker has fired.
pub fn poll_on_wake<F: Future>(future: F) -> impl Future<Output = F::Output> + Unpin {
    let mut future = Box::pin(future);
    let woken = Arc::new(WakeFlag { is_set: AtomicBool::new(true), task: AtomicWaker::new() });
    let waker = Waker::from(woken.clone());
    poll_fn(move |cx| {
        woken.task.register(cx.waker());
        if !woken.is_set.swap(false, Ordering::AcqRel) {
            return Poll::Pending;
        }
        future.as_mut().poll(&mut Context::from_waker(&waker))
    })
}

struct WakeFlag {
    is_set: AtomicBool,
    task: AtomicWaker,
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Ordering::Release);
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[tokio::test]
    async fn polls_only_initially_and_after_wake() {
        let (sender, mut receiver) = tokio::sync::oneshot::channel();
        let mut polls = 0;
        let mut wrapped = poll_on_wake(poll_fn(|cx| {
            polls += 1;
            receiver.poll_unpin(cx)
        }));
        for _ in 0..10 {
            assert_eq!((&mut wrapped).now_or_never(), None);
        }
        tokio::spawn(async move { sender.send(7) });
        assert_eq!(wrapped.await, Ok(7));
        assert_eq!(polls, 2);
    }
}
