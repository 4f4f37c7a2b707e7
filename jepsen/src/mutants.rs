//! The mutants (deliberate bugs) in a build with the `mutants` feature, and the scenario that must detect each.

/// Pairs of mutant name and scenario name in release 0.1.0. The length is part of its API; see [`all`].
pub const ALL: [(&str, &str); 28] = [
    ("StaleRead", "pause"),
    ("StaleList", "pause"),
    ("StaleWatchStart", "partition"),
    ("ReadBeforeApply", "pause"),
    ("LateRound", "pause"),
    ("TornList", "members"),
    ("NoDedupe", "kill"),
    ("RetryAsNew", "kill"),
    ("UnknownAsRefused", "kill"),
    ("AckBeforeWrite", "kill"),
    ("NoSync", "power"),
    ("LeaderRestore", "behind"),
    ("BlindCas", "members"),
    ("SilentDelete", "members"),
    ("AddressTwice", "members"),
    ("PortsNotLoaded", "members"),
    ("ClockInApply", "members"),
    ("WatchResumesLate", "members"),
    ("WatchRepeats", "members"),
    ("EarlyBookmark", "members"),
    ("WatchForgetsDeletes", "members"),
    ("DnsFromMemory", "pause"),
    ("DnsUnmarked", "partition"),
    ("NoFreshGrace", "members"),
    ("DeadNodeServes", "members"),
    ("ProgrammedTooSoon", "agents"),
    ("FlushOnStart", "agents"),
    ("FlushOnDisconnect", "agents"),
];

/// The same for address pools and failover.
const FAILOVER: [(&str, &str); 3] =
    [("PoolAddressTwice", "pools"), ("OwnerNeverYields", "owners"), ("SilenceIsDeath", "silence")];

/// A released name whose bug cannot be injected: openraft has no way to let a restarted leader resume its term.
const RETIRED: &str = "LeaderRestore";

/// Returns the name of every mutant and of its scenario.
pub fn all() -> impl Iterator<Item = (&'static str, &'static str)> {
    ALL.into_iter().chain(FAILOVER).filter(|(name, _)| *name != RETIRED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mutant_has_a_scenario() {
        let source = include_str!("../../proto/src/mutant.rs");
        let bodies = source.split("pub enum ").skip(1).map(|rest| rest.split('}').next().unwrap());
        let names =
            bodies.flat_map(str::lines).map(str::trim).filter(|line| line.ends_with(',') && !line.starts_with("//"));
        let mut defined: Vec<&str> = names.map(|line| line.trim_end_matches(',')).collect();
        let mut covered: Vec<&str> = all().map(|(name, _)| name).chain([RETIRED]).collect();
        defined.sort_unstable();
        covered.sort_unstable();
        assert_eq!(covered, defined);
        for (name, scenario) in all() {
            assert!(crate::scenario::find_scenario(scenario).is_some(), "{name} in {scenario}");
        }
    }
}
