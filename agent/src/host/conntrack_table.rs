//! Warns, through a node condition, while the kernel's conntrack table is nearly full.

use crate::host::conditions::{CONNTRACK_TABLE_AVAILABLE, Reporter, without_fix};
use crate::kernel::linux::{spawn_in_namespace, sysctl};
use crate::runtime::timer::next_beat;
use fairlead_proto::v1::{HostCondition, HostConditionState};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The warning starts at this usage, at which `fairlead check --pre` fails too.
const WARN_PERCENT: i64 = 80;
/// The warning ends below this usage. The gap keeps it from flapping, because each change is a write to the cluster.
const CLEAR_PERCENT: i64 = 70;

#[derive(Clone, Copy)]
struct TableUsage {
    entries: i64,
    /// 0 means that there is no limit.
    capacity: i64,
}

/// Returns the warning, if one is due. It never fails the node, because the kernel may still find entries to evict.
fn condition(usage: TableUsage, is_warning: bool) -> Option<HostCondition> {
    let TableUsage { entries, capacity } = usage;
    let threshold = if is_warning { CLEAR_PERCENT } else { WARN_PERCENT };
    if capacity == 0 || entries * 100 < capacity * threshold {
        return None;
    }
    // The number of entries would change the condition at every check.
    let message =
        format!("the conntrack table is near its limit of {capacity} entries, at which new connections are dropped");
    let fix = format!("sysctl -w net.netfilter.nf_conntrack_max={}", capacity * 2);
    let warning = without_fix(CONNTRACK_TABLE_AVAILABLE, HostConditionState::Warning, "NearlyFull", &message);
    Some(HostCondition { fix, ..warning })
}

/// Returns `None` until the kernel has loaded conntrack.
fn read_usage() -> Option<TableUsage> {
    let entries = sysctl::read("netfilter/nf_conntrack_count")?;
    let capacity = sysctl::read("netfilter/nf_conntrack_max")?;
    Some(TableUsage { entries, capacity })
}

/// Keeps the condition up to date until cancelled. It is present only while the table is nearly full.
pub(super) async fn report(namespace: Option<PathBuf>, reporter: Reporter, cancel: CancellationToken) {
    let mut is_warning = false;
    loop {
        match spawn_in_namespace(namespace.clone(), read_usage).await {
            Ok(usage) => {
                let warning = usage.and_then(|usage| condition(usage, is_warning));
                is_warning = warning.is_some();
                reporter.set_or_remove(CONNTRACK_TABLE_AVAILABLE, warning);
            }
            Err(error) => tracing::warn!(%error, "cannot read the size of the conntrack table"),
        }
        // Overload does not stretch this interval, because a flood that fills the table overloads the host too.
        let next_check = next_beat(Instant::now(), CHECK_INTERVAL);
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tokio::time::sleep_until(next_check.into()) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::conditions::is_examined;
    use fairlead_proto::v1::HostReport;

    fn usage(entries: i64) -> TableUsage {
        TableUsage { entries, capacity: 1_000 }
    }

    #[test]
    fn warning_stays_unchanged_until_the_table_has_room() {
        assert_eq!(condition(usage(799), false), None);
        let warning = condition(usage(800), false).unwrap();
        assert_eq!(warning.state(), HostConditionState::Warning);
        assert_eq!(warning.fix, "sysctl -w net.netfilter.nf_conntrack_max=2000");
        for entries in [1_000, 700] {
            assert_eq!(condition(usage(entries), true).as_ref(), Some(&warning));
        }
        assert_eq!(condition(usage(699), true), None);
    }

    #[test]
    fn table_without_a_limit_is_never_full() {
        assert_eq!(condition(TableUsage { entries: 1_000, capacity: 0 }, false), None);
    }

    #[test]
    fn warning_alone_does_not_replace_the_stored_report() {
        let conditions = vec![condition(usage(1_000), false).unwrap()];
        assert!(!is_examined(&HostReport { conditions, ..HostReport::default() }));
    }
}
