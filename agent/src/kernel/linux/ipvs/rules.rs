//! Reads and writes the fixed iptables rules of IPVS mode, with the host's default `iptables-save` and
//! `iptables-restore --noflush`. They change only at the first start and during a repair.
//!
//! Reading starts two programs. If that is slow, drift checks use the cached result while it is refreshed in the
//! background.
//!
//! Invariant: a result that was read before a write is never used after it.

use crate::kernel::KernelError;
use crate::kernel::catalog;
use crate::kernel::linux::program;
use crate::kernel::linux::save::save;
use crate::plan::Family;
use crate::plan::ipvs::Op;
use crate::plan::ipvs::chain::{JUMPS, Table};
use crate::plan::ipvs::set::PREFIX;
use fairlead_proto::lock::MutexExt as _;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// If reading takes longer than this, drift checks use the cache and refresh it in the background.
const SLOW_READ_THRESHOLD: Duration = Duration::from_millis(100);
/// The cache is refreshed once its age exceeds this many times the duration of the last read.
const REFRESH_FACTOR: u32 = 10;

/// Rules by table and chain.
pub(super) type Lines = BTreeMap<(Table, String), Vec<String>>;

/// Fairlead's chains, and the jumps to them, for each family.
pub(super) type RulesByFamily = BTreeMap<Family, (Lines, Lines)>;

/// The fixed rules in one network namespace.
pub(super) struct FixedRules {
    namespace: Option<PathBuf>,
    state: Mutex<State>,
}

/// A chain's rules as Fairlead wrote them and as iptables prints them.
struct ChainText {
    written: Vec<String>,
    printed: Vec<String>,
}

#[derive(Default)]
struct State {
    /// The chains that this process wrote. Maps the text that this host's iptables prints back to the written text.
    chain_texts: BTreeMap<(Family, Table, String), ChainText>,
    /// The last result, when it was read and how long that took. Cleared by a write.
    cached: Option<(RulesByFamily, Instant, Duration)>,
    /// Incremented before and after each write, to detect reads that overlap one.
    write_generation: u64,
    /// Whether a background refresh is in progress.
    is_refreshing: bool,
}

impl State {
    fn has_written(&self, family: Family) -> bool {
        self.chain_texts.keys().any(|(written_family, ..)| *written_family == family)
    }

    fn record_printed(&mut self, family: Family, written: &[Op], printed: &Lines) {
        for op in written {
            if let Op::Chain { family: op_family, table, name, lines } = op
                && *op_family == family
                && let Some(printed) = printed.get(&(*table, name.clone()))
                // With another number of rules, the chain has been changed again and must not pass as intact.
                && printed.len() == lines.len()
            {
                let chain_text = ChainText { written: lines.clone(), printed: printed.clone() };
                self.chain_texts.insert((family, *table, name.clone()), chain_text);
            }
        }
    }
}

impl FixedRules {
    /// Creates a handle for the given network namespace, or for the process's own if `None`.
    pub(super) fn new(namespace: Option<PathBuf>) -> Self {
        Self { namespace, state: Mutex::default() }
    }

    /// Reads the current rules.
    pub(super) fn read_fresh(&self) -> Result<RulesByFamily, KernelError> {
        self.read(&[])
    }

    /// Reads the rules, and records how iptables prints the chains in `written`, which were just written.
    fn read(&self, written: &[Op]) -> Result<RulesByFamily, KernelError> {
        let (started, generation) = (Instant::now(), self.state.locked().write_generation);
        let mut rules = RulesByFamily::new();
        for family in Family::ALL {
            let text = match self.save(family) {
                Err(error @ KernelError::Unreadable { .. }) => return Err(error),
                // A host without IPv6 has no IPv6 rules. If it needs them, writing them fails later.
                Err(_) if family == Family::V6 && !self.state.locked().has_written(family) => continue,
                saved => saved?,
            };
            let (mut chains, jumps) = parse_save_output(&text);
            let mut state = self.state.locked();
            state.record_printed(family, written, &chains);
            for ((table, name), lines) in &mut chains {
                let known = state.chain_texts.get(&(family, *table, name.clone()));
                if let Some(known) = known.filter(|text_pair| text_pair.printed == *lines) {
                    lines.clone_from(&known.written);
                }
            }
            if !chains.is_empty() || !jumps.is_empty() {
                rules.insert(family, (chains, jumps));
            }
        }
        let mut state = self.state.locked();
        if state.write_generation == generation {
            state.cached = Some((rules.clone(), Instant::now(), started.elapsed()));
        }
        Ok(rules)
    }

    /// Returns the cached rules if reading is slow, and otherwise reads the current rules.
    pub(super) fn read_cached(self: &Arc<Self>) -> Result<RulesByFamily, KernelError> {
        let mut state = self.state.locked();
        let (rules, needs_refresh) = match &state.cached {
            Some((rules, read_at, cost)) if *cost > SLOW_READ_THRESHOLD => {
                (rules.clone(), read_at.elapsed() > *cost * REFRESH_FACTOR)
            }
            _ => {
                drop(state);
                return self.read_fresh();
            }
        };
        if needs_refresh && !state.is_refreshing {
            state.is_refreshing = true;
            let this = self.clone();
            std::thread::spawn(move || {
                if let Err(error) = this.read_fresh() {
                    tracing::error!(%error, "failed to read the iptables rules of IPVS mode");
                }
                this.state.locked().is_refreshing = false;
            });
        }
        Ok(rules)
    }

    /// Executes the chain and jump operations in `ops`, and reads the result back.
    pub(super) fn write(&self, ops: &[Op]) -> Result<(), KernelError> {
        for family in Family::ALL {
            let input = render_restore_input(&self.still_needed(ops, family)?, family);
            if input.is_empty() {
                continue;
            }
            self.invalidate_cache();
            let result = program::run(
                self.namespace.as_deref(),
                &program_name(family, "restore"),
                &["--noflush", "-w", "5"],
                &input,
            );
            self.invalidate_cache();
            result?;
        }
        self.read(ops).map(|_| ())
    }

    /// Returns `ops` without the jumps of `family` that exist by now, because inserting one again would duplicate it.
    /// The read that `ops` were planned from may have failed for IPv6, or a firewall may have restored its rules since.
    fn still_needed(&self, ops: &[Op], family: Family) -> Result<Vec<Op>, KernelError> {
        let inserts_jump = |op: &Op| matches!(op, Op::Jump { family: op_family, .. } if *op_family == family);
        if !ops.iter().any(inserts_jump) {
            return Ok(ops.to_vec());
        }
        let (_, jumps) = parse_save_output(&self.save(family)?);
        Ok(without_jumps(ops, family, &jumps))
    }

    fn invalidate_cache(&self) {
        let mut state = self.state.locked();
        state.write_generation += 1;
        state.cached = None;
    }

    /// Returns the output of `iptables-save` for one family. Fails with [`KernelError::Unreadable`] if that omits a
    /// table with our chains, because the table has rules that only `nft` can read.
    fn save(&self, family: Family) -> Result<String, KernelError> {
        // An omitted table matters only if we have written to it, which the existence of one of these chains shows.
        let marker_chains = JUMPS.map(|(table, _, chain)| (table.name(), chain.to_owned()));
        let read = |arguments: &[&str]| {
            save(self.namespace.as_deref(), |verb| program_name(family, verb), arguments, &marker_chains)
        };
        match read(&[]) {
            // iptables-legacy lets only root list the tables, so request each by name. That would not make an
            // unreadable table readable.
            Err(error) if !matches!(error, KernelError::Unreadable { .. }) => {
                Table::ALL.iter().map(|table| read(&["-t", table.name()])).collect()
            }
            read => read,
        }
    }
}

/// Returns the name of the iptables program for `family` and `verb`, such as `ip6tables-save`.
fn program_name(family: Family, verb: &str) -> String {
    match family {
        Family::V4 => format!("iptables-{verb}"),
        Family::V6 => format!("ip6tables-{verb}"),
    }
}

/// Extracts Fairlead's chains, and the rules in built-in chains that jump to them, from a dump of all tables.
fn parse_save_output(text: &str) -> (Lines, Lines) {
    let (mut chains, mut jumps) = (Lines::new(), Lines::new());
    let mut table = None;
    for line in text.lines() {
        if let Some(name) = line.strip_prefix('*') {
            table = Table::ALL.into_iter().find(|table| table.name() == name);
        }
        let Some(table) = table else {
            continue;
        };
        if let Some(name) = line.strip_prefix(':').and_then(|rest| rest.split(' ').next())
            && is_ours(name)
        {
            chains.entry((table, name.to_owned())).or_default();
        }
        let Some((name, rule)) = line.strip_prefix("-A ").and_then(|rest| rest.split_once(' ')) else {
            continue;
        };
        let key = (table, name.to_owned());
        if is_ours(name) {
            chains.entry(key).or_default().push(rule.to_owned());
        } else if is_built_in(name) && jumps_to_our_chain(rule) {
            jumps.entry(key).or_default().push(rule.to_owned());
        }
    }
    (chains, jumps)
}

/// Returns whether `chain` belongs to IPVS mode. The chains of other features have the same prefix.
fn is_ours(chain: &str) -> bool {
    chain.starts_with(PREFIX) && !catalog::has_chain(chain)
}

fn is_built_in(chain: &str) -> bool {
    matches!(chain, "PREROUTING" | "INPUT" | "FORWARD" | "OUTPUT" | "POSTROUTING")
}

fn jumps_to_our_chain(rule: &str) -> bool {
    let mut words = rule.split_ascii_whitespace().rev();
    let last = words.next().unwrap_or_default();
    is_ours(last) && matches!(words.next(), Some("-j" | "-g"))
}

/// Returns `ops` without those that insert one of `jumps` in `target_family`.
fn without_jumps(ops: &[Op], target_family: Family, jumps: &Lines) -> Vec<Op> {
    let is_listed = |op: &Op| match op {
        Op::Jump { family, table, chain, line } if *family == target_family => {
            jumps.get(&(*table, chain.clone())).is_some_and(|lines| lines.contains(line))
        }
        _ => false,
    };
    ops.iter().filter(|op| !is_listed(op)).cloned().collect()
}

/// Renders the input for one family's `iptables-restore`; empty if there is nothing to do.
///
/// Chains are declared before any rule refers to them, and deleted last. Each table is one transaction.
fn render_restore_input(ops: &[Op], target_family: Family) -> String {
    let mut text = String::new();
    for table in Table::ALL {
        let (mut declare, mut body, mut remove) = (String::new(), String::new(), String::new());
        for op in ops {
            // Writing to a String can't fail.
            let _ = match op {
                Op::Chain { family, table: op_table, name, lines }
                    if (*family, *op_table) == (target_family, table) =>
                {
                    lines.iter().for_each(|line| body.extend(["-A ", name, " ", line, "\n"]));
                    writeln!(declare, ":{name} - [0:0]")
                }
                Op::Jump { family, table: op_table, chain, line } if (*family, *op_table) == (target_family, table) => {
                    writeln!(body, "-I {chain} {line}")
                }
                Op::Unjump { family, table: op_table, chain, line }
                    if (*family, *op_table) == (target_family, table) =>
                {
                    writeln!(body, "-D {chain} {line}")
                }
                Op::DropChain { family, table: op_table, name } if (*family, *op_table) == (target_family, table) => {
                    // Declaring a chain flushes it, which is required before deleting it.
                    let _ = writeln!(declare, ":{name} - [0:0]");
                    writeln!(remove, "-X {name}")
                }
                _ => Ok(()),
            };
        }
        if !(declare.is_empty() && body.is_empty()) {
            let _ = write!(text, "*{}\n{declare}{body}{remove}COMMIT\n", table.name());
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Output of iptables-legacy-save 1.8.9.
    const SAVED: &str = "*filter
:INPUT ACCEPT [63:3622]
:DOCKER - [0:0]
:FAIRLEAD-INPUT - [0:0]
:FAIRLEAD-EMPTY - [0:0]
-A INPUT -j FAIRLEAD-INPUT
-A INPUT -j DOCKER
-A DOCKER -j FAIRLEAD-INPUT
-A FAIRLEAD-INPUT -m set --match-set FAIRLEAD-SERVED dst,dst -j ACCEPT
COMMIT
*raw
:PREROUTING ACCEPT [0:0]
-A PREROUTING -j FAIRLEAD-X
COMMIT
";

    #[test]
    fn parses_only_our_chains_and_jumps() {
        let (chains, jumps) = parse_save_output(SAVED);
        let key = |name: &str| (Table::Filter, name.to_owned());
        let served = "-m set --match-set FAIRLEAD-SERVED dst,dst -j ACCEPT".to_owned();
        assert_eq!(chains, Lines::from([(key("FAIRLEAD-INPUT"), vec![served]), (key("FAIRLEAD-EMPTY"), vec![])]));
        assert_eq!(jumps, Lines::from([(key("INPUT"), vec!["-j FAIRLEAD-INPUT".to_owned()])]));
    }

    #[test]
    fn jump_that_exists_is_not_inserted_again() {
        let (_, jumps) = parse_save_output(SAVED);
        let jump = |family, chain: &str| Op::Jump {
            family,
            table: Table::Filter,
            chain: chain.to_owned(),
            line: "-j FAIRLEAD-INPUT".to_owned(),
        };
        let ops = [jump(Family::V4, "INPUT"), jump(Family::V6, "INPUT"), jump(Family::V6, "FORWARD")];
        assert_eq!(without_jumps(&ops, Family::V6, &jumps), [jump(Family::V4, "INPUT"), jump(Family::V6, "FORWARD")]);
    }

    #[test]
    fn chain_that_is_flushed_right_after_a_write_is_not_its_spelling() {
        let (printed, _) = parse_save_output(SAVED);
        let write = |name: &str| Op::Chain {
            family: Family::V4,
            table: Table::Filter,
            name: name.to_owned(),
            lines: vec!["-j ACCEPT".to_owned()],
        };
        let mut state = State::default();
        state.record_printed(Family::V4, &[write("FAIRLEAD-INPUT"), write("FAIRLEAD-EMPTY")], &printed);
        let known: Vec<&str> = state.chain_texts.keys().map(|(.., name)| name.as_str()).collect();
        assert_eq!(known, ["FAIRLEAD-INPUT"]);
    }
}
