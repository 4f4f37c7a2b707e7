//! Deliberately injected bugs, modelled on real mistakes, that the consistency tests must detect.
//!
//! They exist only with the `mutants` feature, which release builds reject. `FAIRLEAD_MUTANT` selects one by name.

#[cfg(all(feature = "mutants", not(debug_assertions)))]
compile_error!("the `mutants` feature injects bugs and must not be enabled in a release build");

/// A deliberately injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    not(feature = "mutants"),
    allow(dead_code, reason = "call sites name the variants even without the feature")
)]
pub enum Mutant {
    /// Reads skip ReadIndex.
    StaleRead,
    /// Lists skip ReadIndex.
    StaleList,
    /// A watch starts from its server's local state, without ReadIndex.
    StaleWatchStart,
    /// A read obtains a read index but does not wait until it is applied.
    ReadBeforeApply,
    /// A read joins a ReadIndex round that started before the read arrived.
    LateRound,
    /// A list combines objects from two revisions.
    TornList,
    /// Request IDs are ignored.
    NoDedupe,
    /// A write with an unknown outcome is proposed again without its request ID.
    RetryAsNew,
    /// An unknown outcome is reported as a rejection.
    UnknownAsRefused,
    /// Entries are acknowledged before they are written.
    AckBeforeWrite,
    /// Writes are not synced to disk.
    NoSync,
    /// A restarted leader resumes leadership in the same term. This has no effect, because openraft cannot do that.
    LeaderRestore,
    /// A write ignores its revision precondition.
    BlindCas,
    /// Some deletes are acknowledged but not executed.
    SilentDelete,
    /// Allocated addresses are not marked as used.
    AddressTwice,
    /// Allocated ports are not restored after a restart.
    PortsNotLoaded,
    /// Apply uses the member's clock instead of the entry's timestamp.
    ClockInApply,
    /// A resumed watch skips its first event.
    WatchResumesLate,
    /// A resumed watch repeats the last event.
    WatchRepeats,
    /// A bookmark is sent before the events that it covers.
    EarlyBookmark,
    /// Watches omit delete events.
    WatchForgetsDeletes,
    /// DNS answers from its server's local state, without ReadIndex.
    DnsFromMemory,
    /// DNS does not mark stale answers.
    DnsUnmarked,
    /// A new leader expires nodes without giving them a new grace period.
    NoFreshGrace,
    /// The pods of a dead node stay in the endpoints.
    DeadNodeServes,
    /// Nodes that lag count as programmed.
    ProgrammedTooSoon,
    /// An agent removes its rules at startup.
    FlushOnStart,
    /// An agent that loses its server removes its rules.
    FlushOnDisconnect,
}

/// Returns whether a mutant is enabled. Always false without the `mutants` feature.
#[cfg(not(feature = "mutants"))]
#[must_use]
#[inline]
pub const fn is_on(_: Mutant) -> bool {
    false
}

/// Returns whether `FAIRLEAD_MUTANT` selects `mutant`.
#[cfg(feature = "mutants")]
#[must_use]
pub fn is_on(mutant: Mutant) -> bool {
    chosen() == format!("{mutant:?}")
}

/// A deliberately injected bug in failover. These are not in [`Mutant`], which programs may match exhaustively.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FailoverMutant {
    /// A pool's addresses are not marked as used.
    PoolAddressTwice,
    /// A former owner of an address keeps answering for it.
    OwnerNeverYields,
    /// The leader takes a short silence for a dead host, without a check.
    SilenceIsDeath,
}

/// Returns whether `FAIRLEAD_MUTANT` selects `mutant`. Always false without the `mutants` feature.
#[must_use]
#[inline]
pub fn is_failover_on(mutant: FailoverMutant) -> bool {
    cfg!(feature = "mutants") && chosen() == format!("{mutant:?}")
}

fn chosen() -> &'static str {
    static CHOSEN: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    CHOSEN.get_or_init(|| std::env::var("FAIRLEAD_MUTANT").unwrap_or_default())
}

/// Returns the local clock in milliseconds since the epoch, for [`Mutant::ClockInApply`]. Correct code must not read
/// the clock in apply.
#[cfg(feature = "mutants")]
#[must_use]
pub fn clock_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(0)
}

/// Returns 0, because the `mutants` feature is disabled.
#[cfg(not(feature = "mutants"))]
#[must_use]
pub const fn clock_ms() -> u64 {
    0
}

/// Deletes this host's nftables table, for [`Mutant::FlushOnStart`] and [`Mutant::FlushOnDisconnect`].
#[cfg(feature = "mutants")]
pub fn flush() {
    let _ = std::process::Command::new("nft").args(["delete", "table", "ip", "fairlead"]).status();
}

/// Does nothing, because the `mutants` feature is disabled.
#[cfg(not(feature = "mutants"))]
pub const fn flush() {}
