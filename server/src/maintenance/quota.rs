//! Checks the size of the state against its quota, and the members' free disk space.
//!
//! At either limit, writes that need space are rejected before a full disk can stop a member. Those that shrink the
//! state still work, and the space that they free is reused automatically.
//!
//! The quota applies to the replicated state, so all members reject writes at the same point. Low disk space blocks
//! writes only if losing the affected voters would lose the quorum. [`evaluate_usage`] is pure.
//!
//! Nodes have a reserve beyond both limits, so that pods can still be replaced.

use crate::machine::{State, apply_partial};
use crate::raft::Consensus;
use crate::runtime::alarms::Alarms;
use crate::runtime::beat;
use crate::runtime::time::stamp;
use fairlead_proto::internal::v1::command;
use fairlead_proto::lock::MutexExt as _;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How often usage is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// While the log does not grow and there is enough space, up to this many checks in a row are left out.
const MAX_SKIPPED_CHECKS: u32 = 9;
const MIB: u64 = 1024 * 1024;
/// With fewer free inodes, the member raises an alarm.
const MIN_FREE_INODES: u64 = 1_000;
/// Size of the Raft log, in bytes, above which its older half is purged.
const MAX_LOG_BYTES: u64 = 128 * MIB;
/// Once the quota is reached, writes resume below this percentage of it, to avoid flapping.
const RESUME_PERCENT: u64 = 95;
/// The size of the nodes' reserve, as a percentage of the quota.
const RESERVE_PERCENT: u64 = 10;
/// The smallest reserve, in bytes.
const MIN_RESERVE_BYTES: u64 = 4 * MIB;
/// Nodes write until this percentage of the minimum free space is left.
const NODES_MIN_FREE_PERCENT: u64 = 25;
/// For this many checks after the quota is reached, users' writes that a member had already accepted may still arrive.
const SETTLING_CHECKS: u32 = 5;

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
pub struct StorageUsage {
    /// Total size of all objects, in bytes.
    pub state: u64,
    /// Free disk space of each voter in bytes, or `None` if unknown.
    pub voters: BTreeMap<String, Option<u64>>,
    /// This member's name and its free disk space in bytes.
    pub own: (String, Option<u64>),
}

/// The result of checking usage against the [`Limits`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageDecision {
    /// Why writes that need space are rejected, or `None` if they are accepted.
    pub refuse: Option<String>,
    /// The alarm message if this member's disk is low on space.
    pub alarm: Option<String>,
}

/// Checks `usage` against `limits`. `previous` is the last result: a limit that was reached clears only with a 5%
/// margin.
#[must_use]
pub fn evaluate_usage(limits: Limits, usage: &StorageUsage, previous: &UsageDecision) -> UsageDecision {
    let quota_threshold = |limit: u64, tripped: bool| if tripped { limit / 100 * RESUME_PERCENT } else { limit };
    let free_threshold = |limit: u64, tripped: bool| if tripped { limit.saturating_add(limit / 20) } else { limit };
    let was_blocked = previous.refuse.is_some();
    let is_low =
        |free: Option<u64>, tripped: bool| free.is_some_and(|free| free < free_threshold(limits.min_free, tripped));
    let low_voters: Vec<&str> =
        usage.voters.iter().filter(|(_, free)| is_low(**free, was_blocked)).map(|(name, _)| name.as_str()).collect();
    let block_reason = if limits.quota > 0 && usage.state >= quota_threshold(limits.quota, was_blocked) {
        Some(format!(
            "stored objects use {} of the {} allowed by --quota-mib; delete objects, or raise --quota-mib on \
                 every server",
            format_mib(usage.state),
            format_mib(limits.quota)
        ))
    } else if !usage.voters.is_empty() && (usage.voters.len() - low_voters.len()) * 2 <= usage.voters.len() {
        Some(format!(
            "free disk space on {} is below {} (--min-free-mib), and the cluster would lose its quorum if \
                 those disks filled up; free up space there",
            low_voters.join(", "),
            format_mib(limits.min_free)
        ))
    } else {
        None
    };
    let (name, free) = &usage.own;
    let alarm = free.filter(|_| is_low(*free, previous.alarm.is_some())).map(|free| {
        format!(
            "{name} has {} of free disk space, below the --min-free-mib minimum of {}; free up space, because \
                 the server stops when its disk is full",
            format_mib(free),
            format_mib(limits.min_free)
        )
    });
    UsageDecision { refuse: block_reason, alarm }
}

/// Decides when nodes' writes are rejected too. Pure.
///
/// Usage is only checked periodically, so users can exceed the quota by any amount. The reserve therefore starts at
/// the size at which their writes stopped.
#[derive(Default)]
struct NodeReserve {
    /// The number of consecutive checks at which users' writes were rejected.
    blocked_checks: u32,
    /// The size of the state at which the reserve starts, in bytes.
    start: u64,
    decision: UsageDecision,
}

impl NodeReserve {
    /// Returns whether nodes' writes must be rejected, given the decision for users.
    fn is_exhausted(&mut self, limits: Limits, usage: &StorageUsage, users: &UsageDecision) -> bool {
        let is_blocked = users.refuse.is_some();
        self.blocked_checks = if is_blocked { self.blocked_checks.saturating_add(1) } else { 0 };
        if self.blocked_checks <= SETTLING_CHECKS {
            self.start = usage.state.max(limits.quota);
        }
        let reserve = (limits.quota / 100 * RESERVE_PERCENT).max(MIN_RESERVE_BYTES);
        let quota = if limits.quota == 0 { 0 } else { self.start.saturating_add(reserve) };
        let min_free = limits.min_free / 100 * NODES_MIN_FREE_PERCENT;
        self.decision = evaluate_usage(Limits { quota, min_free }, usage, &self.decision);
        is_blocked && self.decision.refuse.is_some()
    }
}

/// Returns whether `command` would make `state` smaller.
pub(crate) fn shrinks(state: &State, command: &command::Kind) -> bool {
    let mut copy = state.clone();
    apply_partial(&mut copy, stamp(command.clone(), None));
    copy.bytes() < state.bytes()
}

/// Formats `bytes` as MiB. Values below 10 MiB get one decimal, because "1 MiB of the 1 MiB" is not informative.
fn format_mib(bytes: u64) -> String {
    let tenths = bytes.saturating_mul(10) / (1024 * 1024);
    match tenths % 10 {
        rest if rest > 0 && tenths < 100 => format!("{}.{rest} MiB", tenths / 10),
        _ => format!("{} MiB", tenths / 10),
    }
}

/// Shared flag that tells the API whether storage limits currently block writes. Cheap to clone.
#[derive(Clone, Default)]
pub struct QuotaGate(Arc<Mutex<Option<Block>>>);

/// Why writes are rejected, and whose.
#[derive(Clone)]
struct Block {
    reason: Arc<str>,
    includes_nodes: bool,
}

impl QuotaGate {
    /// Returns why writes that need space are currently rejected, or `None` if they are accepted.
    #[must_use]
    pub fn rejection_reason(&self) -> Option<Arc<str>> {
        self.block().map(|block| block.reason)
    }

    /// Like [`Self::rejection_reason`], for the pods and Events that nodes write.
    pub(crate) fn node_rejection_reason(&self) -> Option<Arc<str>> {
        self.block().filter(|block| block.includes_nodes).map(|block| block.reason)
    }

    fn block(&self) -> Option<Block> {
        self.0.locked().clone()
    }

    fn set(&self, reason: Option<&str>, includes_nodes: bool) {
        let block = reason.map(|reason| Block { reason: reason.into(), includes_nodes });
        *self.0.locked() = block;
    }
}

/// Monitors usage, updates the [`QuotaGate`] and alarms, and trims the Raft log. Runs on every member, because any
/// member accepts writes.
pub async fn monitor(
    consensus: Consensus,
    limits: Limits,
    gate: QuotaGate,
    alarms: Arc<Alarms>,
    cancel: CancellationToken,
) {
    let mut previous = UsageDecision::default();
    let mut checked_index = None;
    let mut skipped = 0;
    let mut reserve = NodeReserve::default();
    let mut tick = beat::Ticker::new(CHECK_INTERVAL);
    loop {
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tick.tick() => {}
        }
        consensus.trim_log(MAX_LOG_BYTES).await;
        // Each check asks every voter.
        let index = Some(consensus.status().applied_index);
        let has_room = consensus.free_bytes().is_none_or(|free| free / 2 >= limits.min_free);
        let is_idle = index == checked_index && has_room && previous == UsageDecision::default();
        if is_idle && skipped < MAX_SKIPPED_CHECKS {
            skipped += 1;
            continue;
        }
        checked_index = index;
        skipped = 0;
        let usage = measure_usage(&consensus, limits).await;
        let decision = evaluate_usage(limits, &usage, &previous);
        if decision.refuse.is_some() != previous.refuse.is_some() {
            tracing::warn!(
                why = decision.refuse,
                "storage limit status changed; writes that need space are {}",
                if decision.refuse.is_some() { "rejected" } else { "accepted again" }
            );
        }
        let includes_nodes = reserve.is_exhausted(limits, &usage, &decision);
        gate.set(decision.refuse.as_deref(), includes_nodes);
        let exceptions = if includes_nodes {
            "deletions, updates that shrink an object, and Node updates"
        } else {
            "deletions, updates that shrink an object, Node updates and agents' pods"
        };
        let alarm =
            decision.refuse.as_ref().map(|reason| format!("writes are blocked, except for {exceptions}: {reason}"));
        alarms.set("space", alarm);
        let few_inodes = consensus.free_inodes().filter(|free| *free < MIN_FREE_INODES).map(|free| {
            let name = &usage.own.0;
            format!(
                "the disk of {name} is running out of inodes ({free} free); delete files there, or the server will stop"
            )
        });
        alarms.set("disk", decision.alarm.clone().or(few_inodes));
        previous = decision;
    }
}

async fn measure_usage(consensus: &Consensus, limits: Limits) -> StorageUsage {
    let status = consensus.status();
    let own = (status.name.clone(), consensus.free_bytes());
    let mut voters = BTreeMap::new();
    if status.voters.contains(&status.id) {
        voters.insert(own.0.clone(), own.1);
    }
    let others = consensus
        .members()
        .into_iter()
        .filter(|candidate| candidate.id != status.id && status.voters.contains(&candidate.id));
    let requests = others.map(|member| async move {
        let response = if limits.min_free > 0 { consensus.fetch_member_status(member.id).await } else { None };
        (member.name, response.map(|status| status.free_bytes).filter(|bytes| *bytes > 0))
    });
    voters.extend(futures::future::join_all(requests).await);
    StorageUsage { state: consensus.local_snapshot().state.bytes(), voters, own }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits { quota: 100 * MIB, min_free: 200 * MIB };

    fn usage_of(state: u64, free: [Option<u64>; 3]) -> StorageUsage {
        let names = ["n1", "n2", "n3"].map(str::to_owned);
        let voters = names.iter().cloned().zip(free.map(|free| free.map(|mib| mib * MIB))).collect();
        StorageUsage { state: state * MIB, voters, own: ("n1".into(), free[0].map(|mib| mib * MIB)) }
    }

    #[test]
    fn quota_blocks_writes_until_usage_drops() {
        let healthy = UsageDecision::default();
        let plenty = [Some(900); 3];
        assert_eq!(evaluate_usage(LIMITS, &usage_of(99, plenty), &healthy), healthy);
        let full = evaluate_usage(LIMITS, &usage_of(100, plenty), &healthy);
        assert!(full.refuse.as_ref().unwrap().contains("100 MiB of the 100 MiB"), "{full:?}");
        assert!(
            evaluate_usage(LIMITS, &usage_of(96, plenty), &full).refuse.is_some(),
            "writes resume only below 95% of the quota"
        );
        assert_eq!(evaluate_usage(LIMITS, &usage_of(94, plenty), &full).refuse, None);
        assert_eq!(evaluate_usage(Limits { quota: 0, ..LIMITS }, &usage_of(1_000, plenty), &healthy), healthy);
    }

    #[test]
    fn nodes_keep_their_reserve_however_far_users_overshoot() {
        let (mut reserve, mut users) = (NodeReserve::default(), UsageDecision::default());
        let mut blocked = |state: u64, free: u64| {
            let usage = usage_of(state, [Some(free); 3]);
            users = evaluate_usage(LIMITS, &usage, &users);
            (users.refuse.is_some(), reserve.is_exhausted(LIMITS, &usage, &users))
        };
        assert_eq!(blocked(99, 900), (false, false));
        for state in [130, 150, 150, 150, 150, 155, 159] {
            assert_eq!(blocked(state, 900), (true, false), "{state}");
        }
        assert_eq!(blocked(160, 900), (true, true));
        assert_eq!(blocked(150, 900), (true, false));
        assert_eq!(blocked(90, 900), (false, false));
        assert_eq!(blocked(90, 190), (true, false), "pods are replaced just below the minimum");
        assert_eq!(blocked(90, 1), (true, true), "full disks leave no reserve");
    }

    #[test]
    fn low_disk_space_blocks_writes_only_if_quorum_is_at_risk() {
        let healthy = UsageDecision::default();
        let own_disk_low = evaluate_usage(LIMITS, &usage_of(1, [Some(199), Some(900), None]), &healthy);
        assert_eq!(own_disk_low.refuse, None, "the other voters still form a quorum");
        assert!(
            own_disk_low.alarm.as_ref().unwrap().starts_with("n1 has 199 MiB of free disk space"),
            "{own_disk_low:?}"
        );
        assert_eq!(
            evaluate_usage(LIMITS, &usage_of(1, [Some(900), Some(1), None]), &healthy),
            healthy,
            "an unreachable voter does not count as low on space"
        );
        let majority_low = evaluate_usage(LIMITS, &usage_of(1, [Some(900), Some(1), Some(2)]), &healthy);
        assert!(
            majority_low.refuse.as_ref().unwrap().starts_with("free disk space on n2, n3 is below 200 MiB"),
            "{majority_low:?}"
        );
        assert_eq!(majority_low.alarm, None);
        let still_low = evaluate_usage(LIMITS, &usage_of(1, [Some(900), Some(205), Some(205)]), &majority_low);
        assert!(still_low.refuse.is_some(), "writes resume only 5% above the minimum");
        assert_eq!(evaluate_usage(LIMITS, &usage_of(1, [Some(900), Some(205), Some(211)]), &majority_low).refuse, None);
        // Two of four voters are not a majority.
        let mut four_voters = usage_of(1, [Some(900), Some(1), Some(900)]);
        four_voters.voters.insert("n4".into(), Some(900 * MIB));
        assert_eq!(evaluate_usage(LIMITS, &four_voters, &healthy).refuse, None);
        four_voters.voters.insert("n4".into(), Some(1));
        assert!(evaluate_usage(LIMITS, &four_voters, &healthy).refuse.is_some());
        assert_eq!(evaluate_usage(LIMITS, &StorageUsage::default(), &healthy), healthy, "no voters are known yet");
    }
}
