//! Checks the size of the state against its quota, and the members' free disk space.
//!
//! At either limit, writes that need space are rejected before a full disk can stop a member. Deletions still work, and
//! the space that they free is reused automatically.
//!
//! The quota applies to the replicated state, so all members reject writes at the same point. Low disk space blocks
//! writes only if losing the affected voters would lose the quorum. [`evaluate_usage`] is pure.

use crate::raft::Consensus;
use crate::runtime::alarms::Alarms;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How often usage is checked.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const MIB: u64 = 1024 * 1024;
/// Size of the Raft log, in bytes, above which its older half is purged.
const MOST_LOG: u64 = 256 * MIB;
/// Once the quota is reached, writes resume below this percentage of it, to avoid flapping.
const AGAIN_PERCENT: u64 = 95;

/// The storage limits at which writes are rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum total size of all objects in bytes, or 0 for no limit.
    pub quota: u64,
    /// Minimum free space on a member's disk in bytes, or 0 for no minimum.
    pub min_free: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self { quota: 1024 * 1024 * 1024, min_free: 256 * 1024 * 1024 }
    }
}

/// A measurement of storage usage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// Total size of all objects, in bytes.
    pub state: u64,
    /// Free disk space of each voter in bytes, or `None` if unknown.
    pub voters: BTreeMap<String, Option<u64>>,
    /// This member's name and its free disk space in bytes.
    pub own: (String, Option<u64>),
}

/// The result of checking usage against the [`Limits`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// Why writes that need space are rejected, or `None` if they are accepted.
    pub refuse: Option<String>,
    /// The alarm message if this member's disk is low on space.
    pub alarm: Option<String>,
}

/// Checks `usage` against `limits`. `previous` is the last result: a limit that was reached clears only with a 5%
/// margin.
#[must_use]
pub fn judge(limits: Limits, seen: &Seen, was: &Verdict) -> Verdict {
    let lower = |limit: u64, tripped: bool| if tripped { limit / 100 * AGAIN_PERCENT } else { limit };
    let higher = |limit: u64, tripped: bool| if tripped { limit.saturating_add(limit / 20) } else { limit };
    let refused = was.refuse.is_some();
    let is_short = |free: Option<u64>, tripped: bool| free.is_some_and(|free| free < higher(limits.min_free, tripped));
    let short: Vec<&str> =
        seen.voters.iter().filter(|(_, free)| is_short(**free, refused)).map(|(name, _)| name.as_str()).collect();
    let refuse = if limits.quota > 0 && seen.state >= lower(limits.quota, refused) {
        Some(format!(
            "stored objects use {} of the {} allowed by --quota-mib; delete objects, or raise --quota-mib on \
                 every server",
            mib(seen.state),
            mib(limits.quota)
        ))
    } else if !seen.voters.is_empty() && (seen.voters.len() - short.len()) * 2 <= seen.voters.len() {
        Some(format!(
            "free disk space on {} is below {} (--min-free-mib), and the cluster would lose its quorum if \
                 those disks filled up; free up space there",
            short.join(", "),
            mib(limits.min_free)
        ))
    } else {
        None
    };
    let (name, free) = &seen.own;
    let alarm = free.filter(|_| is_short(*free, was.alarm.is_some())).map(|free| {
        format!(
            "{name} has {} of free disk space, below the --min-free-mib minimum of {}; free up space, because \
                 the server stops when its disk is full",
            mib(free),
            mib(limits.min_free)
        )
    });
    Verdict { refuse, alarm }
}

/// Formats `bytes` as MiB. Values below 10 MiB get one decimal, because "1 MiB of the 1 MiB" is not informative.
fn mib(bytes: u64) -> String {
    let tenths = bytes.saturating_mul(10) / (1024 * 1024);
    match tenths % 10 {
        rest if rest > 0 && tenths < 100 => format!("{}.{rest} MiB", tenths / 10),
        _ => format!("{} MiB", tenths / 10),
    }
}

/// Shared flag that tells the API whether storage limits currently block writes. Cheap to clone.
#[derive(Clone, Default)]
pub struct Space(Arc<Mutex<Option<Arc<str>>>>);

impl Space {
    /// Returns why writes that need space are currently rejected, or `None` if they are accepted.
    #[must_use]
    pub fn refuses(&self) -> Option<Arc<str>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set(&self, why: Option<&str>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = why.map(Arc::from);
    }
}

/// Monitors usage, updates the [`QuotaGate`] and alarms, and trims the Raft log. Runs on every member, because any
/// member accepts writes.
pub async fn run(
    consensus: Consensus,
    limits: Limits,
    (space, alarms): (Space, Arc<Alarms>),
    cancel: CancellationToken,
) {
    let mut was = Verdict::default();
    let mut tick = tokio::time::interval(LOOK_EVERY);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = cancel.cancelled() => return,
            _ = tick.tick() => {}
        }
        consensus.trim_log(MOST_LOG).await;
        let seen = look(&consensus, limits).await;
        let verdict = judge(limits, &seen, &was);
        if verdict.refuse.is_some() != was.refuse.is_some() {
            tracing::warn!(
                why = verdict.refuse,
                "storage limit status changed; writes that need space are {}",
                if verdict.refuse.is_some() { "rejected" } else { "accepted again" }
            );
        }
        space.set(verdict.refuse.as_deref());
        alarms.set(
            "space",
            verdict
                .refuse
                .clone()
                .map(|why| format!("writes are blocked, except for deletions and Node updates: {why}")),
        );
        alarms.set("disk", verdict.alarm.clone());
        was = verdict;
    }
}

async fn look(consensus: &Consensus, limits: Limits) -> Seen {
    let status = consensus.status();
    let own = (status.name.clone(), consensus.free_bytes());
    let mut voters = BTreeMap::new();
    if status.voters.contains(&status.id) {
        voters.insert(own.0.clone(), own.1);
    }
    let others = consensus.members().into_iter().filter(|one| one.id != status.id && status.voters.contains(&one.id));
    let asked = others.map(|member| async move {
        let response = if limits.min_free > 0 { consensus.status_of(member.id).await } else { None };
        (member.name, response.map(|status| status.free_bytes).filter(|bytes| *bytes > 0))
    });
    voters.extend(futures::future::join_all(asked).await);
    Seen { state: consensus.local().state.bytes(), voters, own }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits { quota: 100 * MIB, min_free: 200 * MIB };

    fn seen(state: u64, free: [Option<u64>; 3]) -> Seen {
        let names = ["n1", "n2", "n3"].map(str::to_owned);
        let voters = names.iter().cloned().zip(free.map(|free| free.map(|mib| mib * MIB))).collect();
        Seen { state: state * MIB, voters, own: ("n1".into(), free[0].map(|mib| mib * MIB)) }
    }

    #[test]
    fn quota_blocks_writes_until_usage_drops() {
        let none = Verdict::default();
        let room = [Some(900); 3];
        assert_eq!(judge(LIMITS, &seen(99, room), &none), none);
        let full = judge(LIMITS, &seen(100, room), &none);
        assert!(full.refuse.as_ref().unwrap().contains("100 MiB of the 100 MiB"), "{full:?}");
        assert!(judge(LIMITS, &seen(96, room), &full).refuse.is_some(), "writes resume only below 95% of the quota");
        assert_eq!(judge(LIMITS, &seen(94, room), &full).refuse, None);
        assert_eq!(judge(Limits { quota: 0, ..LIMITS }, &seen(1_000, room), &none), none);
    }

    #[test]
    fn low_disk_space_blocks_writes_only_if_quorum_is_at_risk() {
        let none = Verdict::default();
        let own = judge(LIMITS, &seen(1, [Some(199), Some(900), None]), &none);
        assert_eq!(own.refuse, None, "the other voters still form a quorum");
        assert!(own.alarm.as_ref().unwrap().starts_with("n1 has 199 MiB of free disk space"), "{own:?}");
        assert_eq!(
            judge(LIMITS, &seen(1, [Some(900), Some(1), None]), &none),
            none,
            "an unreachable voter does not count as low on space"
        );
        let most = judge(LIMITS, &seen(1, [Some(900), Some(1), Some(2)]), &none);
        assert!(most.refuse.as_ref().unwrap().starts_with("free disk space on n2, n3 is below 200 MiB"), "{most:?}");
        assert_eq!(most.alarm, None);
        let still = judge(LIMITS, &seen(1, [Some(900), Some(205), Some(205)]), &most);
        assert!(still.refuse.is_some(), "writes resume only 5% above the minimum");
        assert_eq!(judge(LIMITS, &seen(1, [Some(900), Some(205), Some(211)]), &most).refuse, None);
        // Two of four voters are not a majority.
        let mut four = seen(1, [Some(900), Some(1), Some(900)]);
        four.voters.insert("n4".into(), Some(900 * MIB));
        assert_eq!(judge(LIMITS, &four, &none).refuse, None);
        four.voters.insert("n4".into(), Some(1));
        assert!(judge(LIMITS, &four, &none).refuse.is_some());
        assert_eq!(judge(LIMITS, &Seen::default(), &none), none, "no voters are known yet");
    }
}
