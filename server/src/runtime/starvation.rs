//! Tells whether a request may have timed out only because this server lacked CPU time.

use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The length of the waits whose lateness is measured. Most requests end before the first one does.
const SLICE: Duration = Duration::from_millis(50);
/// The server is starved if it runs late for more than one part in this many.
const LATE_PARTS: u32 = 3;

/// Returns the output of `request`, and whether this server was starved while it waited.
pub(crate) async fn watch<T>(request: impl Future<Output = T>) -> (T, bool) {
    let started = Instant::now();
    // The time that would have passed at most if every slice had ended on time.
    let mut expected = Duration::ZERO;
    let mut request = std::pin::pin!(request);
    let output = loop {
        expected += SLICE;
        tokio::select! {
            biased;
            output = &mut request => break output,
            () = sleep(SLICE) => {}
        }
    };
    let elapsed = started.elapsed();
    (output, elapsed.saturating_sub(expected) > elapsed / LATE_PARTS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_peer_is_told_from_a_starved_server() {
        let timeout = Duration::from_secs(3);
        assert_eq!(watch(async {}).await, ((), false));
        assert_eq!(watch(sleep(timeout)).await, ((), false));
        let (starved, ()) = tokio::join!(watch(sleep(timeout)), tokio::time::advance(timeout / 2));
        assert_eq!(starved, ((), true));
    }
}
