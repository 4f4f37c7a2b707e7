//! The mutants (deliberate bugs) in a build with the `mutants` feature, and the scenario that must detect each.

/// Pairs of mutant name and scenario name.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mutant_has_a_scenario() {
        let source = include_str!("../../proto/src/mutant.rs");
        let body = source.split("pub enum Mutant {").nth(1).unwrap().split('}').next().unwrap();
        let names = body.lines().map(str::trim).filter(|line| line.ends_with(',') && !line.starts_with("//"));
        let mut defined: Vec<&str> = names.map(|line| line.trim_end_matches(',')).collect();
        let mut covered: Vec<&str> = ALL.iter().map(|(name, _)| *name).collect();
        defined.sort_unstable();
        covered.sort_unstable();
        assert_eq!(covered, defined);
        for (name, scenario) in ALL {
            assert!(crate::scenario::find_scenario(scenario).is_some(), "{name} in {scenario}");
        }
    }
}
