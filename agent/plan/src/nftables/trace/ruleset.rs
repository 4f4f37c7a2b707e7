//! Parses the text of a table into the chains and rules that the tracer evaluates.

use super::HOOKS;
use crate::Family;
use crate::nftables::Table;
use crate::nftables::parse::{Statement, parse_rule};
use crate::nftables::set::{Bytes, Set};
use std::collections::BTreeMap;

/// An observed table with its rules parsed.
pub(super) struct ParsedTable<'a> {
    pub(super) family: Family,
    pub(super) observed: &'a Table,
    pub(super) chains: BTreeMap<&'a str, Vec<ParsedRule<'a>>>,
    pub(super) base_chains: Vec<BaseChain<'a>>,
    /// The name and first line of a base chain whose hook declaration could not be parsed, if there is one.
    pub(super) unknown_hook: Option<(&'a str, &'a str)>,
}

pub(super) struct ParsedRule<'a> {
    pub(super) text: &'a str,
    pub(super) statements: Option<Vec<Statement>>,
}

/// A chain that is attached to a netfilter hook.
pub(super) struct BaseChain<'a> {
    pub(super) kind: &'a str,
    pub(super) hook: &'a str,
    pub(super) priority: i32,
    pub(super) drops_by_default: bool,
    pub(super) chain: &'a str,
}

impl<'a> ParsedTable<'a> {
    pub(super) fn new(family: Family, observed: &'a Table) -> Self {
        let (mut chains, mut base_chains, mut unknown_hook) = (BTreeMap::new(), Vec::new(), None);
        for (chain, lines) in &observed.structure.chains {
            let is_base_chain = lines.first().is_some_and(|line| line.starts_with("type "));
            let line = |text: &'a String| ParsedRule { text, statements: parse_rule(family, text) };
            if let Some(first) = lines.first().filter(|_| is_base_chain) {
                match BaseChain::parse(chain, first) {
                    Some(base_chain) => base_chains.push(base_chain),
                    None => unknown_hook = Some((chain.as_str(), first.as_str())),
                }
            }
            chains.insert(chain.as_str(), lines.iter().skip(usize::from(is_base_chain)).map(line).collect());
        }
        base_chains.sort_by_key(|base_chain| base_chain.priority);
        Self { family, observed, chains, base_chains, unknown_hook }
    }

    pub(super) fn element(&self, set: &str, key: &Bytes) -> Option<&Bytes> {
        self.observed.elements.get(&(Set::from_name(set)?, key.clone()))
    }
}

impl<'a> BaseChain<'a> {
    /// Parses a hook declaration such as `type nat hook prerouting priority dstnat + 1; policy accept;`.
    pub(super) fn parse(chain: &'a str, line: &'a str) -> Option<Self> {
        let (first, policy) = line.strip_prefix("type ")?.split_once("; ")?;
        let (kind, rest) = first.split_once(" hook ")?;
        let (hook, priority) = rest.split_once(" priority ")?;
        HOOKS.contains(&hook).then_some(())?;
        let drops_by_default = match policy {
            "policy accept;" => false,
            "policy drop;" => true,
            _ => return None,
        };
        Some(Self { kind, hook, priority: parse_priority(priority)?, drops_by_default, chain })
    }
}

pub(super) fn parse_priority(text: &str) -> Option<i32> {
    let named = [("raw", -300), ("mangle", -150), ("dstnat", -100), ("filter", 0), ("security", 50), ("srcnat", 100)];
    let (name, offset) = match text.split_once(' ') {
        Some((name, offset)) => (name, offset.replace(' ', "").parse::<i32>().ok()?),
        None => (text, 0),
    };
    let base = named.iter().find(|(known, _)| *known == name).map(|(_, value)| *value);
    Some(base.or_else(|| name.parse().ok())? + offset)
}
