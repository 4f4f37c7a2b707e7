//! Describes iptables chains, and plans the input for `iptables-restore` that installs them. Pure.

use crate::kernel::catalog::ChainGroup;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// A chain of Fairlead's, and the rules of built-in chains that lead to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Chain {
    pub name: Cow<'static, str>,
    /// Each as it follows `-A NAME`.
    pub rules: Vec<String>,
    /// At most one for each built-in chain.
    pub jumps: Vec<Jump>,
}

/// A rule of a built-in chain that jumps to a [`Chain`]. It is inserted at the top, unless its position is another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Jump {
    /// The built-in chain.
    pub from: &'static str,
    /// Selects the packets, spelled as iptables prints it. Empty for all packets.
    pub matches: String,
    pub position: Position,
}

/// Where a [`Jump`] may be once other programs have inserted rules too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Position {
    Anywhere,
    /// No rule may precede it. At most one jump of a built-in chain may ask for this.
    First,
    /// Only Fairlead's other jumps may precede it. Two of them that both had to be first would displace each other for
    /// ever.
    BeforeForeignRules {
        /// The prefix of the chains of iptables mode, or `None` if the caller does not know it.
        chain_prefix: Option<String>,
    },
    /// Directly before this foreign rule, or else after the last one.
    Before(Option<String>),
}

impl Position {
    /// Returns whether `rule` may come before the jump.
    pub fn may_follow(&self, rule: &str) -> bool {
        let chain_prefix = match self {
            Self::Anywhere | Self::Before(_) => return true,
            Self::First => return false,
            Self::BeforeForeignRules { chain_prefix } => chain_prefix,
        };
        let target = target_of(rule);
        let Some((prefix, _)) = target.split_once('-') else { return false };
        let is_iptables_mode = match chain_prefix {
            Some(chain_prefix) => prefix == chain_prefix,
            None => target.ends_with("-SERVICES"),
        };
        is_iptables_mode || prefix == "FAIRLEAD"
    }
}

impl Jump {
    /// Adds the jump to the `rules` of its built-in chain, and returns the command that does the same.
    fn insert(&self, target: &str, rules: &mut Vec<String>) -> String {
        let (from, rule) = (self.from, self.rule(target));
        let index = match &self.position {
            Position::Before(next) => rules.iter().position(|other| Some(other) == next.as_ref()),
            _ => Some(0),
        };
        rules.insert(index.unwrap_or(rules.len()), rule.clone());
        match index {
            Some(0) => format!("-I {from} {rule}\n"),
            Some(index) => format!("-I {from} {} {rule}\n", index + 1),
            None => format!("-A {from} {rule}\n"),
        }
    }

    fn rule(&self, target: &str) -> String {
        format!("{} -j {target}", self.matches).trim_start().to_owned()
    }
}

/// The output of `iptables -S`, for at least the chains of one [`ChainGroup`] and its built-in chains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing(pub String);

impl Listing {
    /// Returns whether a chain that is not built in exists.
    pub fn has_chain(&self, chain: &str) -> bool {
        self.has_line(&format!("-N {chain}"))
    }

    pub fn has_drop_policy(&self, built_in: &str) -> bool {
        self.has_line(&format!("-P {built_in} DROP"))
    }

    fn has_line(&self, wanted: &str) -> bool {
        self.0.lines().any(|line| line == wanted)
    }

    /// Returns the rules of a chain in their order, each without its `-A NAME`.
    pub fn rules(&self, chain: &str) -> Vec<&str> {
        let start = format!("-A {chain} ");
        self.0.lines().filter_map(|line| line.strip_prefix(start.as_str())).collect()
    }

    /// Returns the rules of `from` that jump to `target`.
    pub fn jumps(&self, from: &str, target: &str) -> Vec<&str> {
        self.rules(from).into_iter().filter(|rule| target_of(rule) == target).collect()
    }

    /// Returns whether `jump` exists exactly once, in a position that it allows.
    fn has_jump(&self, jump: &Jump, target: &str) -> bool {
        let wanted = jump.rule(target);
        if self.jumps(jump.from, target) != [wanted.as_str()] {
            return false;
        }
        if let Position::Before(next) = &jump.position {
            let mut later_rules = self.rules(jump.from).into_iter().skip_while(|rule| *rule != wanted);
            return later_rules.find(|rule| !target_of(rule).starts_with("FAIRLEAD-")) == next.as_deref();
        }
        let mut earlier_rules = self.rules(jump.from).into_iter().take_while(|rule| *rule != wanted);
        earlier_rules.all(|rule| jump.position.may_follow(rule))
    }
}

/// Returns what follows `-j` in a rule.
pub(crate) fn target_of(rule: &str) -> &str {
    rule.rsplit_once("-j ").map_or("", |(_, target)| target)
}

/// One step towards the wanted chains.
enum Change<'a> {
    /// Creates the chain or replaces its rules.
    Write(&'a Chain),
    /// Deletes the jumps from a built-in chain to `target`, and inserts `wanted` instead.
    ReplaceJumps {
        from: &'static str,
        target: &'a str,
        wanted: Option<&'a Jump>,
    },
    Delete(&'a str),
}

/// Returns the changes in an order that iptables accepts: a chain must exist while anything jumps to it.
fn changes<'a>(group: &ChainGroup, listing: &'a Listing, wanted: &'a [Chain]) -> Vec<Change<'a>> {
    let mut names = group.names.to_vec();
    let listed = listing.0.lines().filter_map(|line| line.strip_prefix("-N "));
    for generated in wanted.iter().map(|chain| &*chain.name).chain(listed) {
        if group.has_chain(generated) && !names.contains(&generated) {
            names.push(generated);
        }
    }
    let mut changes = Vec::new();
    for name in names {
        let chain = wanted.iter().find(|chain| chain.name == name);
        if let Some(chain) = chain
            && (!listing.has_chain(name) || listing.rules(name) != chain.rules)
        {
            changes.push(Change::Write(chain));
        }
        for &from in group.built_in {
            let jump = chain.and_then(|chain| chain.jumps.iter().find(|jump| jump.from == from));
            let is_as_wanted = match jump {
                Some(jump) => listing.has_jump(jump, name),
                None => listing.jumps(from, name).is_empty(),
            };
            if !is_as_wanted {
                changes.push(Change::ReplaceJumps { from, target: name, wanted: jump });
            }
        }
        if chain.is_none() && listing.has_chain(name) {
            changes.push(Change::Delete(name));
        }
    }
    changes
}

/// Returns the input for `iptables-restore --noflush` that leaves exactly the `wanted` chains of `group`; empty if
/// nothing has to change. It touches no other rule.
pub(crate) fn restore_input(group: &ChainGroup, listing: &Listing, wanted: &[Chain]) -> String {
    // Declaring a chain creates it or empties it.
    let declare = |name: &str| format!(":{name} - [0:0]\n");
    let mut declarations = String::new();
    let mut commands = String::new();
    // The built-in chains as the commands so far leave them, because a rule is inserted by its number.
    let mut built_in: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for change in changes(group, listing, wanted) {
        match change {
            Change::Write(chain) => {
                declarations += &declare(&chain.name);
                commands.extend(chain.rules.iter().map(|rule| format!("-A {} {rule}\n", chain.name)));
            }
            Change::ReplaceJumps { from, target, wanted } => {
                commands.extend(listing.jumps(from, target).iter().map(|rule| format!("-D {from} {rule}\n")));
                let listed = || listing.rules(from).into_iter().map(str::to_owned).collect();
                let rules = built_in.entry(from).or_insert_with(listed);
                rules.retain(|rule| target_of(rule) != target);
                commands.extend(wanted.map(|jump| jump.insert(target, rules)));
            }
            Change::Delete(name) => {
                // Only an empty chain can be deleted.
                declarations += &declare(name);
                commands += &format!("-X {name}\n");
            }
        }
    }
    if declarations.is_empty() && commands.is_empty() {
        return String::new();
    }
    format!("*{}\n{declarations}{commands}COMMIT\n", group.table)
}

/// Describes each change that another program has made to the `installed` chains.
///
/// A jump that has only been displaced does not count. Docker and fail2ban insert rules of their own every day.
pub(super) fn differences(group: &ChainGroup, listing: &Listing, installed: &[Chain]) -> Vec<String> {
    let mut installed = installed.to_vec();
    for jump in installed.iter_mut().flat_map(|chain| &mut chain.jumps) {
        jump.position = Position::Anywhere;
    }
    let describe = |change| match change {
        Change::Write(chain) if listing.has_chain(&chain.name) => format!("chain {} has other rules", chain.name),
        Change::Write(chain) => format!("chain {} is missing", chain.name),
        Change::ReplaceJumps { from, target, .. } => {
            let problem = if listing.jumps(from, target).is_empty() { "is missing" } else { "has changed" };
            format!("the jump from {from} to {target} {problem}")
        }
        Change::Delete(name) => format!("chain {name} should not exist"),
    };
    changes(group, listing, &installed).into_iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::catalog::{BRIDGE_CHAINS, HANDOFF_CHAIN, HANDOFF_CHAINS};

    const CHAIN: &str = "-N FAIRLEAD-HANDOFF\n-A FAIRLEAD-HANDOFF -j RETURN\n";
    const JUMP: &str = "-A PREROUTING -j FAIRLEAD-HANDOFF\n";
    const FOREIGN: &str = "-A PREROUTING -j LIBVIRT_PRT\n";

    fn plan(listed: &[&str], position: Position) -> String {
        let jump = Jump { from: "PREROUTING", matches: String::new(), position };
        let chain = Chain { name: HANDOFF_CHAIN.into(), rules: vec!["-j RETURN".to_owned()], jumps: vec![jump] };
        restore_input(&HANDOFF_CHAINS, &Listing(listed.concat()), &[chain])
    }

    #[test]
    fn writes_only_what_differs() {
        let chain = ":FAIRLEAD-HANDOFF - [0:0]\n-A FAIRLEAD-HANDOFF -j RETURN\n";
        let jump = "-I PREROUTING -j FAIRLEAD-HANDOFF\n";
        assert_eq!(plan(&[CHAIN, FOREIGN, JUMP], Position::Anywhere), "");
        assert_eq!(plan(&[], Position::Anywhere), format!("*mangle\n{chain}{jump}COMMIT\n"));
        assert_eq!(plan(&[CHAIN], Position::Anywhere), format!("*mangle\n{jump}COMMIT\n"));
        assert_eq!(plan(&["-N FAIRLEAD-HANDOFF\n", JUMP], Position::Anywhere), format!("*mangle\n{chain}COMMIT\n"));
    }

    #[test]
    fn only_fairleads_jumps_may_precede_one_that_must_be_first() {
        let is_kept = |target: &str, chain_prefix: Option<&str>| {
            let position = Position::BeforeForeignRules { chain_prefix: chain_prefix.map(str::to_owned) };
            plan(&[CHAIN, &format!("-A PREROUTING -j {target}\n"), JUMP], position).is_empty()
        };
        assert!(is_kept("FAIRLEAD-MARK", None) && is_kept("FAIRLEAD-MARK", Some("KUBE")));
        assert!(is_kept("KUBE-FORWARD", Some("KUBE")) && is_kept("OTHER-SERVICES", None));
        assert!(!is_kept("KUBE-FORWARD", Some("OTHER")) && !is_kept("DOCKER-USER", None) && !is_kept("DROP", None));
    }

    #[test]
    fn removal_preserves_foreign_rules() {
        assert_eq!(restore_input(&BRIDGE_CHAINS, &Listing([CHAIN, JUMP, FOREIGN].concat()), &[]), "");
        assert_eq!(
            restore_input(&HANDOFF_CHAINS, &Listing([CHAIN, JUMP, FOREIGN].concat()), &[]),
            "*mangle\n:FAIRLEAD-HANDOFF - [0:0]\n-D PREROUTING -j FAIRLEAD-HANDOFF\n-X FAIRLEAD-HANDOFF\nCOMMIT\n"
        );
    }
}
