//! Drift checks: read the kernel back and compare it with the desired rules.
//!
//! Both steps run concurrently with the reconcile loop, which records the operations that it executes in the meantime.

use crate::kernel::{Kernel, KernelError};
use crate::plan::{Desired, Plane, Style};
use crate::reconcile::drift_reports::NAMES;
use fairlead_proto::simulation::aside;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Reading a large rule set is slow, so drift checks use at most `1 / CHECK_TIME_DIVISOR` of the time, unless that
/// would exceed [`MAX_DETECTION_TIME`].
pub(crate) const AUDIT_SHARE: u32 = 10;
/// Target for the longest time between drift and its detection.
const FOUND_WITHIN: Duration = Duration::from_secs(22);

/// A drift check in progress.
pub(crate) struct Audit<P: Plane> {
    pub(crate) begun: Instant,
    work: JoinHandle<Result<Read<P>, KernelError>>,
    /// Operations executed since the current step (reading or comparing) started.
    pub(crate) since: Vec<P::Op>,
}

/// The result of one step of a [`DriftCheck`].
pub(crate) enum Read<P: Plane> {
    /// The kernel was read, but not compared yet.
    Whole(P::Observed),
    /// The kernel matches the desired rules.
    Same,
    /// The kernel differs from the desired rules.
    Differs(P::Observed),
}

impl<P: Plane> Audit<P> {
    /// Starts reading the kernel in the background.
    pub(crate) fn begin(kernel: Arc<dyn Kernel<P>>) -> Self {
        let work = aside(move || kernel.audit().map(Read::Whole));
        Self { begun: Instant::now(), work, since: Vec::new() }
    }

    /// Starts comparing `observed` with `desired` in the background, after replaying the operations that were executed
    /// during the read.
    pub(crate) fn compare(self, mut observed: P::Observed, desired: Desired<P>) -> Self {
        let since = self.since;
        let compare = move || {
            P::replay(&mut observed, &since);
            let same = P::diff(&observed, &desired, Style::Edit).is_empty();
            Ok(if same { Read::Same } else { Read::Differs(observed) })
        };
        Self { begun: self.begun, work: aside(compare), since: Vec::new() }
    }
}

/// Waits for the current step of the check to finish. Never completes if no check is running.
pub(crate) async fn read<P: Plane>(audit: &mut Option<Audit<P>>) -> Result<Read<P>, KernelError> {
    match audit {
        Some(audit) => match (&mut audit.work).await {
            Ok(read) => read,
            Err(error) => Err(KernelError::Refused(error.to_string())),
        },
        None => std::future::pending().await,
    }
}

/// Returns the pause after a check that took `cost`. It allows for two checks within [`MAX_DETECTION_TIME`], because
/// drift that one check just missed is found only at the end of the next.
pub(crate) fn rest(cost: Duration) -> Duration {
    (cost * AUDIT_SHARE).min(FOUND_WITHIN.saturating_sub(cost * 2)).max(cost)
}

/// Logs and counts the repairs among `ops`. Returns descriptions of the first few, and the total number.
pub(crate) fn name_drift<P: Plane>(ops: &[P::Op]) -> (Vec<String>, u64) {
    let count = ops.iter().filter(|op| P::is_repair(op)).count() as u64;
    let names: Vec<String> = ops.iter().filter(|op| P::is_repair(op)).take(NAMES).map(ToString::to_string).collect();
    metrics::counter!("fairlead_agent_drift_total").increment(count);
    for name in &names {
        tracing::warn!("repairing drift: {name}");
    }
    if let Some(more) = count.checked_sub(NAMES as u64).filter(|more| *more > 0) {
        tracing::warn!(more, "further drift repairs not logged");
    }
    (names, count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cooldown_scales_with_cost_within_detection_limit() {
        for (cost, expect) in [(10, 100), (1_000, 10_000), (3_300, 15_400), (20_000, 20_000)] {
            assert_eq!(rest(Duration::from_millis(cost)), Duration::from_millis(expect), "{cost} ms");
        }
    }
}
