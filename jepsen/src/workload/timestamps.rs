//! Checks that the cluster's time follows the wall clocks again after they have been corrected.

use super::Worker;
use crate::client::build_service;
use crate::history::{Anomaly, Verdict};
use anyhow::ensure;
use std::time::{Duration, Instant};

/// Time limit for timestamps to be correct after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Creates objects until one has a creation timestamp within a minute of the harness's wall clock.
pub(crate) async fn wait_for_correct_timestamp(mut worker: Worker) -> Verdict {
    let (started, mut last) = (Instant::now(), String::new());
    while started.elapsed() < RECOVERY_TIMEOUT {
        let service = build_service("default", &format!("time-{}", worker.stage.next_value()), "0", true);
        if let Some(object) = worker.client.create(service.into(), None).await.ok().and_then(|created| created.object) {
            last.clone_from(&object.metadata().creation_timestamp);
            match (timestamp("-1 minute"), timestamp("+1 minute")) {
                (Ok(earliest), Ok(latest)) if earliest <= last && last <= latest => return Verdict::Valid,
                (Err(error), _) | (_, Err(error)) => return Verdict::Unknown(format!("{error:#}")),
                _ => {}
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let message = format!("{RECOVERY_TIMEOUT:?} after the clocks were corrected, new objects are created at {last:?}");
    Verdict::Broken(vec![Anomaly { kind: "wrong-timestamp", what: message, operations: Vec::new() }])
}

/// Returns the current time plus `offset` in the API's format, which sorts chronologically.
fn timestamp(offset: &str) -> anyhow::Result<String> {
    let output = std::process::Command::new("date").args(["-u", "-d", offset, "+%FT%TZ"]).output()?;
    ensure!(output.status.success(), "date: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
