//! Rule planning for iptables, using kube-proxy's chain layout, names and comments.
//!
//! A Service's rules consist of its own chains in the `nat` table and of entries in chains that all Services share.
//! Entries of different Services never match the same packet, so their order is irrelevant and a single Service can be
//! updated cheaply. A shared chain with many entries is split by address or port (`dispatch`).

pub mod bindings;
mod destination_range;
pub mod diff;
mod dispatch;
pub(crate) mod extra_match;
pub mod observed;
pub mod parse;
mod port;
pub mod restore;
pub mod rule;
mod service;
pub mod trace;

pub use crate::chain_names as names;
pub use diff::Op;
pub use names::{ChainNames, InvalidPrefix};
pub use observed::Observed;
pub use rule::Rule;
pub use service::{FamilyRules, ServiceRules, SharedChain};

use crate::compile::{Changes, Desired};
use crate::host::TransitGuard;
use crate::iptables::dispatch::Dispatch;
use crate::iptables::rule::{ConntrackStates, MASQUERADE_MARK, NetMatch, Target};
use crate::plane::{DiffStyle, Plane};
use crate::service::Protocol;
use crate::trace::{Packet, PacketTrace};
use crate::{Family, NodeFacts};
use fairlead_proto::view::ServiceView;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::fmt;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::iptables::*;

/// The iptables data plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IptablesPlane;

/// State shared between Services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharedResources {
    /// The number of Services that have IPv6 rules.
    v6_services: usize,
    /// The layout of the shared chains, or `None` if they are never split.
    dispatch: Option<Dispatch>,
}

impl SharedResources {
    /// Returns `true` if rules are installed for `family`: always for IPv4, and for IPv6 only while a Service needs
    /// them.
    #[must_use]
    pub fn uses(&self, family: Family) -> bool {
        family == Family::V4 || self.v6_services > 0
    }

    /// Updates the count of IPv6 Services. Returns `false` if the IPv6 tables came into or went out of use, which
    /// requires a full diff.
    fn record_changes(&mut self, changes: &Changes<IptablesPlane>) -> bool {
        let before = self.uses(Family::V6);
        for change in changes.values() {
            let has_v6 = |rules: &ServiceRules| usize::from(!rules.v6.is_empty());
            self.v6_services += change.new.as_deref().map_or(0, has_v6);
            self.v6_services = self.v6_services.saturating_sub(change.old.as_deref().map_or(0, has_v6));
        }
        before == self.uses(Family::V6)
    }
}

impl Plane for IptablesPlane {
    type Rules = ServiceRules;
    type Book = SharedResources;
    type Observed = Observed;
    type Op = Op;

    fn optimized_resources() -> SharedResources {
        SharedResources { v6_services: 0, dispatch: Some(Dispatch::default()) }
    }

    fn service(
        view: &ServiceView,
        (facts, zone): (&NodeFacts, &str),
        _: (Option<&ServiceRules>, &mut SharedResources),
    ) -> Option<ServiceRules> {
        Some(service::compile(view, facts, zone)).filter(|rules| !rules.v4.is_empty() || !rules.v6.is_empty())
    }

    fn step(changes: &Changes<Self>, facts: &NodeFacts, resources: &mut SharedResources) -> (Vec<Op>, bool) {
        let complete = resources.record_changes(changes);
        let mut ops = diff::incremental_ops(changes, facts);
        if let Some(dispatch) = &mut resources.dispatch {
            ops = dispatch.redirect(ops, &facts.names);
        }
        (ops, complete)
    }

    fn adopt(desired: &mut Desired<Self>, _: &Observed) {
        desired.book.v6_services = desired.services.values().filter(|rules| !rules.v6.is_empty()).count();
        let Some(dispatch) = &mut desired.book.dispatch else { return };
        *dispatch = Dispatch::default();
        let names = &desired.facts.names;
        for family in Family::ALL {
            for (shared_chain, entry) in desired.services.values().flat_map(|rules| &rules.family(family).entries) {
                let space = FamilyTable::new(family, shared_chain.table());
                dispatch.insert(space, &shared_chain.chain(names), entry);
            }
        }
        dispatch.lay_out(names);
    }

    fn diff(observed: &Observed, desired: &Desired<Self>, style: DiffStyle) -> Vec<Op> {
        diff::diff(observed, desired, style)
    }

    fn strays(desired: &Desired<Self>) -> Vec<Op> {
        diff::stray_flow_ops(desired)
    }

    fn uses(desired: &Desired<Self>, family: Family) -> bool {
        desired.book.uses(family)
    }

    fn replay(observed: &mut Observed, ops: &[Op]) {
        observed.replay(ops);
    }

    fn render(observed: &Observed, facts: &NodeFacts) -> String {
        observed.render(&facts.names)
    }

    fn is_repair(op: &Op) -> bool {
        !matches!(op, Op::Forget(_))
    }

    fn trace(observed: &Observed, facts: &NodeFacts, packets: &[Packet]) -> Vec<PacketTrace> {
        trace::trace(observed, facts, packets)
    }
}

/// An iptables table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    /// The `nat` table, which rewrites destinations and sources.
    Nat,
    /// The `filter` table, which accepts, rejects and drops packets.
    Filter,
}

impl Table {
    /// Returns the table's name in iptables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Nat => "nat",
            Self::Filter => "filter",
        }
    }
}

/// An iptables table in one address family. Chain names are unique within it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FamilyTable {
    /// The address family.
    pub family: Family,
    /// The table.
    pub table: Table,
}

impl FamilyTable {
    /// All tables, in the order in which their rules are written.
    pub const ALL: [Self; 4] = [
        Self::new(Family::V4, Table::Filter),
        Self::new(Family::V4, Table::Nat),
        Self::new(Family::V6, Table::Filter),
        Self::new(Family::V6, Table::Nat),
    ];

    /// Identifies `table` in `family`.
    #[must_use]
    pub const fn new(family: Family, table: Table) -> Self {
        Self { family, table }
    }
}

impl fmt::Display for FamilyTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.family {
            Family::V4 => f.write_str(self.table.name()),
            Family::V6 => write!(f, "{} (IPv6)", self.table.name()),
        }
    }
}

/// The built-in chains of the `filter` table.
const FILTER_CHAINS: [&str; 3] = ["INPUT", "FORWARD", "OUTPUT"];
/// The comment of every jump to `KUBE-SERVICES`.
const PORTALS: &str = "kubernetes service portals";

/// Returns the chains whose rules do not depend on any Service.
#[must_use]
pub fn fixed_chains(family_table: FamilyTable, facts: &NodeFacts) -> BTreeMap<String, Vec<Rule>> {
    let names = &facts.names;
    match family_table.table {
        Table::Nat => {
            let mut chains = BTreeMap::from([
                (names.marker(), vec![Rule::commented("fairlead keeps the chains of this prefix")]),
                (names.mark_masq(), vec![mark_rule()]),
                (names.postrouting(), postrouting_rules(family_table.family, facts)),
            ]);
            if let Some(behind) = facts.networks_behind(family_table.family) {
                chains.insert(names.mark_routed(), routed_client_rules(behind));
            }
            chains
        }
        Table::Filter => {
            let tcp = Rule { protocol: Some(Protocol::Tcp), ..Rule::default() };
            let reject = vec![tcp.with_target(Target::Reset), Rule::default().with_target(Target::Reject)];
            let forward = facts.host.transit_guard(family_table.family).map(transit_guard_rules).unwrap_or_default();
            let mut chains = BTreeMap::from([(names.forward(), forward), (names.reject(), reject)]);
            for built_in in FILTER_CHAINS {
                let rules = new_connection_rules(built_in, family_table.family, facts);
                chains.insert(names.new_connections(built_in), rules);
            }
            chains
        }
    }
}

fn mark_rule() -> Rule {
    Rule::default().with_target(Target::Mark { value: MASQUERADE_MARK, mask: MASQUERADE_MARK })
}

/// Marks every client for masquerading, except the node and those `behind` it. An endpoint's chain may clear the mark.
fn routed_client_rules(behind: &[IpNet]) -> Vec<Rule> {
    let own = Rule { source_local: true, ..Rule::commented("client on this node") };
    let mut rules = vec![own.with_target(Target::Return)];
    for net in behind {
        let source = Some(NetMatch { negated: false, net: *net });
        rules.push(Rule { source, ..Rule::commented("client behind this node") }.with_target(Target::Return));
    }
    rules.push(mark_rule());
    rules
}

fn postrouting_rules(family: Family, facts: &NodeFacts) -> Vec<Rule> {
    let masquerade = |rule: Rule| Rule { service_flow: true, ..rule }.jump(&facts.names.mark_masq());
    let within = |net| {
        let net = Some(NetMatch { negated: false, net });
        Rule { source: net, destination: net, ..Rule::commented("Service traffic within a container network") }
    };
    let mut rules: Vec<Rule> = facts.host.container_networks(family).map(within).map(masquerade).collect();
    if facts.host.multihomed.contains(&family) && facts.local_cidr(family).is_none() {
        rules.push(masquerade(Rule { source_local: true, ..Rule::commented("Service traffic from this node") }));
    }
    // Other programs use this bit of the packet mark too; WireGuard's default mark has it.
    let translated =
        |rule: Rule| Rule { states: Some(ConntrackStates { dnat: true, ..ConntrackStates::default() }), ..rule };
    rules.extend([
        Rule { mark: Some((MASQUERADE_MARK, MASQUERADE_MARK, true)), ..Rule::default() }.with_target(Target::Return),
        // Cleared, so that the packet is not masqueraded again if it traverses the stack once more.
        translated(Rule::default()).with_target(Target::Mark { value: MASQUERADE_MARK, mask: 0 }),
        translated(Rule::commented("kubernetes service traffic requiring SNAT")).with_target(Target::Masquerade),
    ]);
    rules
}

fn transit_guard_rules(guard: &TransitGuard) -> Vec<Rule> {
    let established = Rule {
        states: Some(ConntrackStates { related: true, established: true, ..ConntrackStates::default() }),
        ..Rule::default()
    };
    let bridged =
        |name: &String| Rule { in_interface: Some(name.as_str().into()), same_interface: true, ..Rule::default() };
    let allowed = [established, Rule { service_flow: true, ..Rule::default() }]
        .into_iter()
        .chain(guard.bridges.iter().map(bridged));
    let drop_rule = |name: Option<&str>| Rule {
        in_interface: name.map(Into::into),
        ..Rule::commented("forwarding is enabled for Services only")
    };
    let drop_rules = guard.dropped_interfaces().into_iter().map(|name| drop_rule(name).with_target(Target::Drop));
    allowed.map(|rule| rule.with_target(Target::Return)).chain(drop_rules).collect()
}

/// Returns the jumps that kube-proxy has in a built-in chain of the `filter` table. Each of those tests whether the
/// connection is new, and every packet of the host would pay for that in turn.
fn new_connection_rules(built_in: &str, family: Family, facts: &NodeFacts) -> Vec<Rule> {
    let names = &facts.names;
    let sees_cluster_ips = built_in != "INPUT";
    let mut rules = vec![Rule::commented("kubernetes load balancer firewall").jump(&names.firewall())];
    if sees_cluster_ips {
        rules.push(Rule::commented(PORTALS).jump(&names.services()));
    }
    rules.push(Rule::commented("kubernetes externally-visible service portals").jump(&names.external_services()));
    if sees_cluster_ips {
        // These catch whatever the Services' own rules have left, so they come last.
        for net in facts.service_cidrs.iter().filter(|net| Family::from_ip(net.addr()) == family) {
            let destination = Some(NetMatch { negated: false, net: *net });
            rules.push(Rule { destination, ..Rule::commented("kubernetes cluster IPs") }.jump(&names.cluster_ips()));
        }
    }
    rules
}

/// Returns the jumps from built-in chains to Fairlead's, in insertion order. Each is inserted at the head of its chain,
/// so the last one is evaluated first.
#[must_use]
pub fn builtin_jumps(family_table: FamilyTable, facts: &NodeFacts) -> Vec<(&'static str, Rule)> {
    let names = &facts.names;
    let jump = |text: &str, chain: String| Rule::commented(text).jump(&chain);
    match family_table.table {
        Table::Filter => {
            let mut jumps = vec![
                ("INPUT", jump("kubernetes health check service ports", names.node_ports())),
                ("FORWARD", jump("kubernetes forwarding rules", names.forward())),
            ];
            let states = Some(ConntrackStates { new: true, ..ConntrackStates::default() });
            for built_in in FILTER_CHAINS {
                jumps.push((built_in, Rule { states, ..Rule::default() }.jump(&names.new_connections(built_in))));
            }
            jumps
        }
        Table::Nat => vec![
            ("OUTPUT", jump(PORTALS, names.services())),
            ("PREROUTING", jump(PORTALS, names.services())),
            ("POSTROUTING", jump("kubernetes postrouting rules", names.postrouting())),
        ],
    }
}
