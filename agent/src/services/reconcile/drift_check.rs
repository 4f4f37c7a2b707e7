//! Drift checks: read the kernel back and compare it with the desired rules.
//!
//! Both steps run concurrently with the reconcile loop, which records the operations that it executes in the meantime.

use crate::kernel::{Kernel, KernelError};
use crate::plan::{Desired, Plane};
use crate::services::reconcile::drift_reports::MAX_NAMES;
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::v1::DriftReport;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Reading a large rule set is slow, so drift checks use at most `1 / CHECK_TIME_DIVISOR` of the time, unless that
/// would exceed [`MAX_DETECTION_TIME`].
pub(crate) const CHECK_TIME_DIVISOR: u32 = 10;
/// Target for the longest time between drift and its detection.
const MAX_DETECTION_TIME: Duration = Duration::from_secs(22);

/// A drift check in progress.
pub(crate) struct DriftCheck<P: Plane> {
    /// When the read started.
    pub(crate) started: Instant,
    /// The current step.
    task: JoinHandle<Result<CheckOutcome<P>, KernelError>>,
    /// Operations executed since the current step (reading or comparing) started.
    pub(crate) executed_ops: Vec<P::Op>,
}

/// The result of one step of a [`DriftCheck`].
pub(crate) enum CheckOutcome<P: Plane> {
    /// The kernel was read, but not compared yet.
    Observed(P::Observed),
    /// The kernel matches the desired rules.
    InSync,
    /// The kernel differs from the desired rules.
    Drifted(P::Observed),
}

impl<P: Plane> DriftCheck<P> {
    /// Starts reading the kernel in the background.
    pub(crate) fn start(kernel: Arc<dyn Kernel<P>>) -> Self {
        let task = spawn_blocking(move || kernel.audit().map(CheckOutcome::Observed));
        Self { started: Instant::now(), task, executed_ops: Vec::new() }
    }

    /// Starts comparing `observed` with `desired` in the background, after replaying the operations that were executed
    /// during the read.
    pub(crate) fn compare(self, kernel: Arc<dyn Kernel<P>>, mut observed: P::Observed, desired: Desired<P>) -> Self {
        let executed_ops = self.executed_ops;
        let compare = move || {
            P::replay(&mut observed, &executed_ops);
            let in_sync = kernel.find_drift(&mut observed, &desired).is_empty();
            Ok(if in_sync { CheckOutcome::InSync } else { CheckOutcome::Drifted(observed) })
        };
        Self { started: self.started, task: spawn_blocking(compare), executed_ops: Vec::new() }
    }
}

/// Waits for the current step of the check to finish. Never completes if no check is running.
pub(crate) async fn next_outcome<P: Plane>(check: &mut Option<DriftCheck<P>>) -> Result<CheckOutcome<P>, KernelError> {
    let Some(check) = check else {
        return std::future::pending().await;
    };
    match (&mut check.task).await {
        Ok(outcome) => outcome,
        // The task panicked or was cancelled.
        Err(error) => Err(KernelError::Refused(error.to_string())),
    }
}

/// Returns the pause after a check that took `cost`. It allows for two checks within [`MAX_DETECTION_TIME`], because
/// drift that one check just missed is found only at the end of the next.
pub(crate) fn cooldown(cost: Duration) -> Duration {
    let preferred = cost * CHECK_TIME_DIVISOR;
    let longest_for_detection = MAX_DETECTION_TIME.saturating_sub(cost * 2);
    // However slow checks are, they take at most half of the time.
    preferred.min(longest_for_detection).max(cost)
}

/// Logs and counts the repairs among `ops`. Returns descriptions of the first few, and the total number.
pub(crate) fn log_drift<P: Plane>(ops: &[P::Op]) -> DriftReport {
    let repairs = || ops.iter().filter(|op| P::is_repair(op));
    let count = repairs().count() as u64;
    let names: Vec<String> = repairs().take(MAX_NAMES).map(ToString::to_string).collect();
    metrics::counter!("fairlead_agent_drift_total").increment(count);
    for name in &names {
        tracing::warn!("repairing drift: {name}");
    }
    let more = count.saturating_sub(MAX_NAMES as u64);
    if more > 0 {
        tracing::warn!(more, "further drift repairs not logged");
    }
    DriftReport { names, count }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cooldown_scales_with_cost_within_detection_limit() {
        for (cost, expected) in [(10, 100), (1_000, 10_000), (3_300, 15_400), (20_000, 20_000)] {
            assert_eq!(cooldown(Duration::from_millis(cost)), Duration::from_millis(expected), "{cost} ms");
        }
    }
}
