//! Waits for a condition by trying again.

use anyhow::Context as _;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_millis(200);

/// Repeats `attempt` until it succeeds. Returns its last error once `timeout` has passed.
pub(crate) async fn retry<T>(
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        match attempt().await {
            Err(_) if started.elapsed() < timeout => tokio::time::sleep(INTERVAL).await,
            result => return result.with_context(|| format!("after {timeout:?}")),
        }
    }
}
