//! The iptables state read from the kernel: Fairlead's chains and the rules of the built-in chains.
//!
//! Invariant: user-defined chains of other programs are never recorded, so a diff can never modify them.

use crate::iptables::diff::Op;
use crate::iptables::rule::Rule;
use crate::iptables::{ChainNames, FamilyTable, Table};
use std::collections::BTreeMap;
use std::fmt::Write as _;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::iptables::observed::*;

/// A rule as listed by the kernel.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObservedRule {
    /// The parsed rule, or `None` if it uses syntax that Fairlead never writes.
    pub rule: Option<Rule>,
    /// The exact text after `-A CHAIN `. A deletion must repeat it.
    pub text: String,
}

impl From<Rule> for ObservedRule {
    fn from(rule: Rule) -> Self {
        Self { text: rule.to_string(), rule: Some(rule) }
    }
}

/// The iptables tables of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observed {
    /// Fairlead's chains and the built-in chains, by table.
    pub chains: BTreeMap<FamilyTable, BTreeMap<String, Vec<ObservedRule>>>,
    /// Whether kube-proxy's canary chain was found.
    pub canary: bool,
}

/// The owner of the chains that have the configured prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChainOwner {
    /// No such chains exist.
    Nobody,
    /// Fairlead: its marker chain is present.
    Us,
    /// Another program, or Fairlead with its marker chain missing.
    Unmarked,
    /// kube-proxy: its canary chain is present.
    KubeProxy,
}

impl Observed {
    /// Returns `true` if `chain` is a built-in chain.
    #[must_use]
    pub fn is_built_in(chain: &str) -> bool {
        matches!(chain, "PREROUTING" | "INPUT" | "FORWARD" | "OUTPUT" | "POSTROUTING")
    }

    /// Returns the rules of a chain, or an empty slice if it does not exist.
    #[must_use]
    pub fn chain(&self, family_table: FamilyTable, chain: &str) -> &[ObservedRule] {
        self.chains.get(&family_table).and_then(|chains| chains.get(chain)).map_or(&[], Vec::as_slice)
    }

    /// Returns `true` if the chain exists.
    #[must_use]
    pub fn has_chain(&self, family_table: FamilyTable, chain: &str) -> bool {
        self.chains.get(&family_table).is_some_and(|chains| chains.contains_key(chain))
    }

    /// Determines which program owns the chains that have the configured prefix.
    #[must_use]
    pub fn owner(&self, names: &ChainNames) -> ChainOwner {
        let nat = || {
            self.chains.iter().filter(|(family_table, _)| family_table.table == Table::Nat).map(|(_, chains)| chains)
        };
        if nat().any(|chains| chains.contains_key(&names.marker())) {
            ChainOwner::Us
        } else if !nat().any(|chains| chains.contains_key(&names.services())) {
            ChainOwner::Nobody
        } else if self.canary {
            ChainOwner::KubeProxy
        } else {
            ChainOwner::Unmarked
        }
    }

    /// Applies operations that were executed while the kernel was being read. Each of them may or may not be reflected
    /// in the observation already.
    pub fn replay(&mut self, ops: &[Op]) {
        for op in ops {
            match op {
                Op::Set { space, chain, rules } => {
                    let lines = rules.iter().cloned().map(ObservedRule::from).collect();
                    self.chains.entry(*space).or_default().insert(chain.clone(), lines);
                }
                Op::Insert { space, chain, rule } => {
                    let lines = self.chains.entry(*space).or_default().entry(chain.clone()).or_default();
                    if !lines.iter().any(|line| line.rule.as_ref() == Some(rule)) {
                        lines.insert(0, rule.clone().into());
                    }
                }
                Op::Delete { space, chain, line } => {
                    if let Some(lines) = self.chains.get_mut(space).and_then(|chains| chains.get_mut(chain))
                        && let Some(index) = lines.iter().position(|existing| existing.is_same_rule(line))
                    {
                        lines.remove(index);
                    }
                }
                Op::Drop { space, chain } => {
                    if let Some(chains) = self.chains.get_mut(space) {
                        chains.remove(chain);
                    }
                }
                Op::Forget(_) => {}
            }
        }
    }

    /// Renders Fairlead's chains, their rules and the jumps to them in `iptables-restore` format.
    #[must_use]
    pub fn render(&self, names: &ChainNames) -> String {
        let mut text = String::new();
        for (space, chains) in &self.chains {
            let jumps_to_owned = |line: &&ObservedRule| line.jumps_to().is_some_and(|chain| names.owns(chain));
            if !chains.keys().any(|chain| names.owns(chain)) {
                continue;
            }
            let _ = writeln!(
                text,
                "# {}\n*{}",
                if space.family == crate::Family::V4 { "IPv4" } else { "IPv6" },
                space.table.name()
            );
            for chain in chains.keys().filter(|chain| names.owns(chain)) {
                let _ = writeln!(text, ":{chain} - [0:0]");
            }
            for (chain, lines) in chains {
                let is_owned = names.owns(chain);
                for line in lines.iter().filter(|line| is_owned || jumps_to_owned(line)) {
                    let _ = writeln!(text, "-A {chain} {}", line.text);
                }
            }
            text.push_str("COMMIT\n");
        }
        text
    }
}

impl ObservedRule {
    /// Returns `true` if both are the same rule. The text is compared only if neither could be parsed.
    #[must_use]
    pub fn is_same_rule(&self, other: &Self) -> bool {
        match (&self.rule, &other.rule) {
            (Some(left), Some(right)) => left == right,
            (None, None) => self.text == other.text,
            _ => false,
        }
    }

    /// Returns the chain that the rule jumps to (`-j` or `-g`), even if the rule could not be parsed.
    #[must_use]
    pub fn jumps_to(&self) -> Option<&str> {
        if let Some(rule) = &self.rule {
            return rule.jumps_to();
        }
        let mut tokens = self.text.split_ascii_whitespace().rev();
        let last = tokens.next()?;
        matches!(tokens.next(), Some("-j" | "-g")).then_some(last)
    }
}
