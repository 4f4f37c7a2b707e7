//! Evaluates dumps of a host's firewall: which foreign rule stops a packet, and where foreign DNAT sends it.
//!
//! Evaluation is three-valued. A match that is not understood, or that depends on something unknown (named sets,
//! rate limits, packet marks, owners, the source port), may go either way. An answer is given only if it holds on
//! every possible path, so `None` means "not certain", never "the packet passes".
//!
//! Packets are unicast, unfragmented and without IPv6 extension headers. Postrouting chains and the `bridge`,
//! `netdev` and `arp` families are not evaluated.

pub(crate) mod advice;
pub(crate) mod audience;
mod copies;
mod expression;
mod facts;
mod fix;
mod iptables;
mod model;
mod nftables;
mod passage;
#[cfg(test)]
mod tests;
mod walk;

use ipnet::{IpNet, IpSubnets, Ipv4Subnets, Ipv6Subnets};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

pub(crate) use self::iptables::next_line as next_iptables_line;
pub(crate) use self::nftables::uses_sets as uses_nftables_sets;

pub(crate) use self::copies::Copies;
use self::facts::Facts;
use self::fix::{Blocked, Fix, Scope};
use self::model::{Base, Family, Origin, Stage, Step, Table};
pub(crate) use self::passage::{Obstacles, Passage};
use self::walk::{Outcome, Walk};

/// Maximum size of a dump that is parsed, in bytes.
const MAX_DUMP: usize = 32 << 20;
/// Maximum number of rules and matches that one query evaluates. Beyond that, the result is uncertain.
const MAX_STEPS: usize = 1_000_000;
/// Maximum number of base chains that one [`Blocker`] names.
const MAX_CULPRITS: usize = 3;

/// The netfilter hook at which a packet is filtered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hook {
    /// Prerouting, then input.
    Input,
    /// Prerouting, then forward.
    Forward,
    /// Output.
    Output,
}

impl Hook {
    fn stages(self) -> &'static [Stage] {
        match self {
            Self::Input => &[Stage::Prerouting, Stage::Input],
            Self::Forward => &[Stage::Prerouting, Stage::Forward],
            Self::Output => &[Stage::Output],
        }
    }
}

/// What is known about a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet {
    /// "tcp", "udp" or "sctp".
    pub protocol: &'static str,
    /// The source address, if known.
    pub source: Option<IpAddr>,
    /// The destination after Fairlead's DNAT, if any.
    pub destination: SocketAddr,
    /// Whether `destination` is an address of this host.
    pub destination_is_local: bool,
    /// The input interface, if known. Most firewalls accept all input from `lo`, so [`Hook::Input`] needs it.
    pub in_interface: Option<String>,
    /// The output interface, if known.
    pub out_interface: Option<String>,
    /// False for the first packet of a connection (state NEW, SYN), true for a later one.
    pub established: bool,
    /// Whether the conntrack status DNAT and Fairlead's conntrack mark are both set. Otherwise both are clear,
    /// except that the pod network's connections always have the mark.
    pub translated: bool,
}

/// A foreign rule that certainly stops a packet.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Blocker {
    /// One line that names the rule or policy. If several base chains stop the packet, it names up to three.
    pub rule: String,
    /// A shell command line that lets the packet through everything that `rule` names. It admits only the packet's source,
    /// if that is known. Where it would otherwise open too much, the word `ADDRESS` stands for the source.
    pub fix: String,
}

/// Where a port can be opened with a plain rule that allows it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PortOpening {
    /// In ufw.
    Ufw,
    /// In firewalld.
    Firewalld {
        /// The zone of the interface that the packet arrives on.
        zone: String,
    },
}

/// One base chain's part of a [`Blocker`].
struct Culprit {
    rule: String,
    fix: Fix,
}

/// The foreign firewall rules of a host.
#[derive(Debug, Default)]
pub struct Ruleset {
    tables: Vec<Table>,
    /// Custom prefixes of Fairlead's chains, each with its hyphen.
    prefixes: Vec<String>,
}

/// A base chain and its table.
#[derive(Clone, Copy)]
struct Entry<'a> {
    table: &'a Table,
    chain: &'a str,
    base: Base,
}

impl Ruleset {
    /// Treats chains named `PREFIX-*` as Fairlead's own, like `KUBE-*` and `FAIRLEAD-*`.
    ///
    /// Jumps to such chains are skipped, except for the jump to `FAIRLEAD-ACCEPT`.
    pub fn skip_prefix(&mut self, prefix: &str) {
        self.prefixes.push(format!("{}-", prefix.trim_end_matches('-')));
    }

    /// Adds the output of `iptables-save` or `ip6tables-save`. `program`, such as "iptables" or "ip6tables-legacy",
    /// appears in messages and fix commands.
    ///
    /// Ignores a dump of more than 32 MiB, and a table that is cut off before its `COMMIT`.
    pub fn add_iptables(&mut self, program: &str, ipv6: bool, dump: &str) {
        if dump.len() <= MAX_DUMP {
            let family = if ipv6 { Family::Ip6 } else { Family::Ip };
            self.tables.extend(iptables::parse(program, family, dump, &self.prefixes));
        }
    }

    /// Adds the output of `nft --json --terse list ruleset`. Call it after [`Self::add_iptables`].
    ///
    /// Skips dormant tables, tables named `fairlead`, and base chains that an iptables-nft dump already has.
    /// Native chains that share a table such as `ip filter` with iptables-nft are evaluated.
    ///
    /// # Errors
    /// If `json` is larger than 32 MiB or is not a ruleset. Nothing is added then.
    pub fn add_nftables(&mut self, json: &str) -> Result<(), String> {
        if json.len() > MAX_DUMP {
            return Err(format!("the nftables ruleset is larger than {} MiB", MAX_DUMP >> 20));
        }
        let mut listing = nftables::parse(json)?;
        // iptables-save also prints dormant tables.
        self.tables.retain(|dumped| !listing.dormant.iter().any(|table| is_dump_of(dumped, table)));
        for table in &mut listing.active {
            if let Some(dumped) = self.tables.iter_mut().find(|dumped| is_dump_of(dumped, table)) {
                merge(dumped, table);
            }
        }
        self.tables.append(&mut listing.active);
        Ok(())
    }

    /// Returns the foreign rule that certainly stops `packet` at `hook`.
    ///
    /// Chains after a foreign DNAT rule that may apply are not considered, because they would see another packet.
    #[must_use]
    pub fn blocker(&self, hook: Hook, packet: &Packet) -> Option<Blocker> {
        self.examine(hook, packet, &Scope::Packet).map(|(blocker, _)| blocker)
    }

    /// Returns where to open the port of an incoming `packet`, if that is the whole [`Blocker::fix`].
    ///
    /// Returns `None` if the packet is not blocked, a rule denies it explicitly, or several firewalls stop it.
    #[must_use]
    pub fn port_opening(&self, packet: &Packet) -> Option<PortOpening> {
        self.examine(Hook::Input, packet, &Scope::Packet)?.1
    }

    /// Returns the rule that stops `packet` with a fix for `scope`, and where a plain rule is that whole fix.
    fn examine(&self, hook: Hook, packet: &Packet, scope: &Scope) -> Option<(Blocker, Option<PortOpening>)> {
        let culprits = self.culprits(hook, packet, scope);
        let first_opening = culprits.first()?.fix.opening.clone();
        let opening = first_opening.filter(|first| culprits.iter().all(|it| it.fix.opening.as_ref() == Some(first)));
        let mut rules = Vec::new();
        let mut commands = Vec::new();
        for Culprit { rule, fix } in culprits {
            rules.push(rule);
            if !commands.contains(&fix.command) {
                commands.push(fix.command);
            }
        }
        Some((Blocker { rule: rules.join(" and "), fix: commands.join(" && ") }, opening))
    }

    /// Returns the networks that any rule names as a source.
    pub(crate) fn source_networks(&self) -> BTreeSet<IpNet> {
        self.source_networks_of(|_, _| true)
    }

    /// Does the same for those steps of a rule that `counts` selects.
    fn source_networks_of(&self, counts: impl Fn(&[Step], &Step) -> bool) -> BTreeSet<IpNet> {
        let mut ranges = Vec::new();
        let chains = self.tables.iter().flat_map(|table| table.chains.values());
        let rules = chains.flat_map(|chain| &chain.rules);
        for step in rules.flat_map(|rule| rule.iter().filter(|step| counts(rule, step))) {
            if let Step::Require(condition) | Step::ActIf(condition, _) = step {
                condition.add_source_ranges(&mut ranges);
            }
        }
        let networks = |(low, high): (u128, u128)| match (u32::try_from(low), u32::try_from(high)) {
            (Ok(low), Ok(high)) => IpSubnets::from(Ipv4Subnets::new(low.into(), high.into(), 0)),
            _ => IpSubnets::from(Ipv6Subnets::new(low.into(), high.into(), 0)),
        };
        ranges.into_iter().flat_map(networks).collect()
    }

    /// Names a rule of a forward chain that may stop `packet`. Returns `None` only if it certainly passes those chains.
    pub(crate) fn possible_forward_blocker(&self, packet: &Packet) -> Option<String> {
        let mut budget = MAX_STEPS;
        let chains = self.base_chains(&[Stage::Forward], packet).into_iter();
        // Fairlead's own tables have sets too, and confine nothing.
        chains.filter(|entry| !entry.table.name.starts_with("fairlead-")).find_map(
            |entry @ Entry { table, chain, base }| {
                let facts = Facts { packet, base, maybe_untracked: false, is_untracked: false, from_host: false };
                let mut outcome = self.walk(entry, facts, &mut budget);
                outcome.last_drop = outcome.first_risk;
                if outcome.may_drop || outcome.first_risk.is_some() {
                    let blocked = Blocked { table, chain, base, outcome: &outcome, packet, scope: &Scope::Packet };
                    return Some(blocked.description());
                }
                outcome.is_incomplete.then(|| "a forward chain that is too long or too deep".to_owned())
            },
        )
    }

    /// Returns whether `packet` certainly passes `hook` if it is not tracked.
    pub(crate) fn passes_untracked(&self, hook: Hook, packet: &Packet) -> bool {
        let mut budget = MAX_STEPS;
        // NAT chains do not see such a packet.
        let filters = self.base_chains(hook.stages(), packet).into_iter().filter(|entry| !entry.base.nat);
        // The pod network's own table admits the tunnel by a set of addresses, which this evaluation does not know.
        let mut filters = filters.filter(|entry| entry.table.name != crate::kernel::catalog::PODS_TABLE);
        filters.all(|entry| {
            let from_host = matches!(hook, Hook::Output);
            let facts = Facts { packet, base: entry.base, maybe_untracked: true, is_untracked: true, from_host };
            let outcome = self.walk(entry, facts, &mut budget);
            !outcome.may_drop && !outcome.is_incomplete
        })
    }

    /// Returns the first [`MAX_CULPRITS`] base chains that certainly stop `packet` at `hook`.
    fn culprits(&self, hook: Hook, packet: &Packet, scope: &Scope) -> Vec<Culprit> {
        let (mut budget, mut maybe_untracked) = (MAX_STEPS, false);
        let mut culprits = Vec::new();
        for entry @ Entry { table, chain, base } in self.base_chains(hook.stages(), packet) {
            // A connection is translated only once, and NAT chains on the input hook only change the source.
            if base.nat && (packet.translated || base.stage == Stage::Input) {
                continue;
            }
            let outcome = self.walk(
                entry,
                Facts { packet, base, maybe_untracked, is_untracked: false, from_host: false },
                &mut budget,
            );
            if !outcome.rewrites.is_empty() || culprits.len() == MAX_CULPRITS {
                break;
            }
            // The pod network untracks only its tunnel's packets, and those are not forwarded.
            let is_for_tunnel = hook == Hook::Forward && table.name == crate::kernel::catalog::PODS_TABLE;
            maybe_untracked |= outcome.may_untrack && !is_for_tunnel;
            if outcome.is_blocked() && !base.nat {
                let blocked = Blocked { table, chain, base, outcome: &outcome, packet, scope };
                culprits.push(Culprit { rule: blocked.description(), fix: blocked.fix() });
            }
        }
        culprits
    }

    /// Returns the certain target of a DNAT for a new connection that the host itself opens to `packet.destination`.
    ///
    /// Unless given, the source is an unknown address of the host that is neither loopback nor link-local.
    #[must_use]
    pub fn translation(&self, packet: &Packet) -> Option<SocketAddr> {
        let packet = &Packet { established: false, translated: false, ..packet.clone() };
        let (mut budget, mut targets, mut decided_at) = (MAX_STEPS, BTreeSet::new(), None);
        for entry @ Entry { base, .. } in self.base_chains(&[Stage::Output], packet) {
            // The first chain that translates wins, but the order of chains with equal priority is unknown.
            if !base.may_precede_dnat() || decided_at.is_some_and(|order| order < base.order()) {
                break;
            }
            let facts = Facts { packet, base, maybe_untracked: false, is_untracked: false, from_host: true };
            let mut outcome = self.walk(entry, facts, &mut budget);
            if outcome.may_untrack {
                return None;
            }
            if !outcome.may_accept && !outcome.may_drop {
                decided_at = Some(base.order());
            }
            targets.append(&mut outcome.rewrites);
        }
        targets.first().copied().flatten().filter(|_| targets.len() == 1 && decided_at.is_some())
    }

    /// The base chains that see `packet` at `stages`, in the kernel's order.
    fn base_chains(&self, stages: &[Stage], packet: &Packet) -> Vec<Entry<'_>> {
        let families = [Family::Inet, Family::of(packet.destination.ip())];
        let mut entries = Vec::new();
        for table in self.tables.iter().filter(|table| families.contains(&table.family)) {
            for (name, chain) in &table.chains {
                let base = chain.base.filter(|base| stages.contains(&base.stage));
                entries.extend(base.map(|base| Entry { table, chain: name, base }));
            }
        }
        entries.sort_by_key(|entry| entry.base.order());
        entries
    }

    fn walk<'a>(&self, entry: Entry<'a>, facts: Facts<'_>, budget: &mut usize) -> Outcome<'a> {
        Walk { table: entry.table, facts, prefixes: &self.prefixes, budget, outcome: Outcome::default() }
            .run(entry.chain)
    }
}

/// Whether `dumped` is what iptables-nft printed for the nftables table `table`.
fn is_dump_of(dumped: &Table, table: &Table) -> bool {
    matches!(dumped.origin, Origin::Iptables { legacy: false, .. })
        && (dumped.family, &dumped.name) == (table.family, &table.name)
}

/// Makes sure that each base chain of a table that both programs printed is evaluated once, with its true rules.
fn merge(dumped: &mut Table, listed: &mut Table) {
    for (name, chain) in &mut listed.chains {
        if let Some(same) = dumped.chains.get_mut(name) {
            // iptables-save prints native rules without their sets and maps, which changes their meaning.
            if chain.native {
                same.rules.clone_from(&chain.rules);
                same.base = same.base.and(chain.base);
            }
            chain.base = None;
        }
    }
}
