//! The fixed iptables rules of IPVS mode, which accept, masquerade and reject Service traffic. They match on ipsets, so
//! adding or removing a Service changes no rule.
//!
//! Rule placement follows netfilter's hook order. Packets from other hosts traverse PREROUTING, INPUT, IPVS, OUTPUT and
//! POSTROUTING. Locally generated packets traverse mangle and nat OUTPUT, then IPVS, and reach filter OUTPUT only if
//! IPVS did not take them.

use crate::host::ADMITTED_FLOW_MARK;
use crate::iptables::rule::{MASQUERADE_MARK, service_flow_target};
use crate::ipvs::set::Set;
use crate::{Family, NodeFacts};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::fmt::Write as _;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::ipvs::chain::*;

/// An iptables table. The variants are in the order in which the tables are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    /// The `mangle` table: packet marks and early drops.
    Mangle,
    /// The `nat` table: masquerading.
    Nat,
    /// The `filter` table: accepting, rejecting and dropping.
    Filter,
}

impl Table {
    /// All tables, in write order.
    pub const ALL: [Self; 3] = [Self::Mangle, Self::Nat, Self::Filter];

    /// Returns the table's name in iptables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Mangle => "mangle",
            Self::Nat => "nat",
            Self::Filter => "filter",
        }
    }
}

/// A condition that a rule tests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Match {
    /// The source is in this network.
    From(IpNet),
    /// The packet enters through this interface.
    InInterface(String),
    /// The packet enters and leaves through this bridge.
    Bridged(String),
    /// The packet belongs to a Service connection.
    ServiceFlow,
    /// IPVS did not translate the packet.
    NotIpvs,
    /// The source is outside this network.
    NotFrom(IpNet),
    /// The destination is in this network.
    To(IpNet),
    /// The protocol is TCP.
    Tcp,
    /// The conntrack state is `NEW`.
    New,
    /// The conntrack state is `RELATED` or `ESTABLISHED`.
    Known,
    /// The ipset contains the packet fields that the direction flags select, such as `dst,dst`.
    In(Set, &'static str),
    /// The negation of [`Match::In`].
    NotIn(Set, &'static str),
    /// The packet is not marked for masquerading.
    Unmarked,
}

/// The action that a rule applies to matching packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// Accepts the packet.
    Accept,
    /// Drops the packet silently.
    Drop,
    /// Returns to the calling chain.
    Return,
    /// Rejects the packet with a TCP reset.
    Reset,
    /// Rejects the packet with ICMP port unreachable.
    Reject,
    /// Marks the packet for masquerading.
    Mark,
    /// Clears the masquerade mark of a marked packet.
    Unmark,
    /// Marks the connection as Service traffic.
    MarkServiceFlow,
    /// Replaces the source with this node's address.
    Masquerade,
    /// Sets the packet mark to the one that the ipset stores for the packet's destination.
    TakeMark(Set),
    /// Jumps to another chain.
    Jump(&'static str),
}

/// An iptables rule. The target applies if all of the conditions hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The conditions to test.
    pub matches: Vec<Match>,
    /// The action to apply.
    pub target: Target,
}

impl Rule {
    /// Renders the text that follows `-A CHAIN `, as `iptables-save` prints it.
    #[must_use]
    pub fn render(&self, family: Family) -> String {
        let mut text = String::new();
        // Writing to a String can't fail.
        for condition in &self.matches {
            let _ = match condition {
                Match::From(net) => write!(text, "-s {net} "),
                Match::InInterface(name) => write!(text, "-i {name} "),
                Match::Bridged(name) => write!(text, "-i {name} -o {name} "),
                Match::ServiceFlow => {
                    write!(text, "-m connmark --mark {ADMITTED_FLOW_MARK:#x}/{ADMITTED_FLOW_MARK:#x} ")
                }
                Match::NotIpvs => write!(text, "-m ipvs ! --ipvs "),
                Match::NotFrom(net) => write!(text, "! -s {net} "),
                Match::To(net) => write!(text, "-d {net} "),
                Match::Tcp => write!(text, "-p tcp "),
                Match::New => write!(text, "-m conntrack --ctstate NEW "),
                Match::Known => write!(text, "-m conntrack --ctstate RELATED,ESTABLISHED "),
                Match::In(set, directions) => write!(text, "-m set --match-set {} {directions} ", set.name(family)),
                Match::NotIn(set, directions) => {
                    write!(text, "-m set ! --match-set {} {directions} ", set.name(family))
                }
                Match::Unmarked => write!(text, "-m mark ! --mark {MASQUERADE_MARK:#x}/{MASQUERADE_MARK:#x} "),
            };
        }
        let _ = match self.target {
            Target::Accept => write!(text, "-j ACCEPT"),
            Target::Drop => write!(text, "-j DROP"),
            Target::Return => write!(text, "-j RETURN"),
            Target::Reset => write!(text, "-j REJECT --reject-with tcp-reset"),
            Target::Reject if family == Family::V4 => write!(text, "-j REJECT --reject-with icmp-port-unreachable"),
            Target::Reject => write!(text, "-j REJECT --reject-with icmp6-port-unreachable"),
            Target::Mark => write!(text, "-j MARK --set-xmark {MASQUERADE_MARK:#x}/{MASQUERADE_MARK:#x}"),
            Target::Unmark => write!(text, "-j MARK --set-xmark {MASQUERADE_MARK:#x}/0x0"),
            Target::MarkServiceFlow => write!(text, "{}", service_flow_target()),
            Target::Masquerade => write!(text, "-j MASQUERADE --random-fully"),
            Target::TakeMark(set) => write!(text, "-j SET --map-set {} dst,dst --map-mark", set.name(family)),
            Target::Jump(chain) => write!(text, "-j {chain}"),
        };
        text
    }
}

const OUTSIDE: &str = "FAIRLEAD-OUTSIDE";
const GUARD: &str = "FAIRLEAD-GUARD";
const MARK: &str = "FAIRLEAD-MARK";
const MARK_NODE: &str = "FAIRLEAD-MARK-NODE";
const POSTROUTING: &str = "FAIRLEAD-POSTROUTING";
const ROUTED: &str = "FAIRLEAD-ROUTED";
const INPUT: &str = "FAIRLEAD-INPUT";
const OUTPUT: &str = "FAIRLEAD-OUTPUT";
const FORWARD: &str = "FAIRLEAD-FORWARD";
const REJECT: &str = "FAIRLEAD-REJECT";

/// Ipset direction flags that select the destination address.
const MATCH_DST: &str = "dst";
/// Ipset direction flags that select the destination address and port.
const MATCH_DST_PORT: &str = "dst,dst";
/// Ipset direction flags that select the destination address and port, and the source address.
const MATCH_DST_PORT_SRC: &str = "dst,dst,src";

fn rule(matches: &[Match], target: Target) -> Rule {
    Rule { matches: matches.to_vec(), target }
}

/// The rules of each chain, keyed by table and chain name.
pub type Chains = BTreeMap<(Table, String), Vec<Rule>>;

/// A rule as it is installed. It may have a condition that [`Match`], which is released, cannot express.
pub(super) struct InstalledRule {
    pub(super) rule: Rule,
    /// Matches only connections between two other hosts whose destination was in this range before IPVS translated it.
    pub(super) forwarded_from: Option<IpNet>,
}

impl InstalledRule {
    /// See [`Rule::render`].
    pub(super) fn render(&self, family: Family) -> String {
        let rest = self.rule.render(family);
        let Some(range) = self.forwarded_from else { return rest };
        format!("-m conntrack --ctorigdst {range} -m addrtype ! --src-type LOCAL ! --dst-type LOCAL {rest}")
    }
}

/// Returns [`chains`], and the rules that masquerade clients that route a Service range to this node.
pub(super) fn installed_chains(family: Family, facts: &NodeFacts) -> BTreeMap<(Table, String), Vec<InstalledRule>> {
    let plain = |rules: Vec<Rule>| -> Vec<InstalledRule> {
        rules.into_iter().map(|rule| InstalledRule { rule, forwarded_from: None }).collect()
    };
    let mut all: BTreeMap<_, _> = chains(family, facts).into_iter().map(|(name, rules)| (name, plain(rules))).collect();
    let Some(behind) = facts.networks_behind(family) else { return all };

    let mut routed = Vec::new();
    for net in behind {
        routed.push(rule(&[Match::From(*net)], Target::Return));
        routed.push(rule(&[Match::To(*net)], Target::Return));
    }
    routed.push(rule(&[], Target::Mark));
    all.insert((Table::Nat, ROUTED.to_owned()), plain(routed));

    let postrouting = all.entry((Table::Nat, POSTROUTING.to_owned())).or_default();
    for range in facts.service_cidrs.iter().filter(|range| Family::from_ip(range.addr()) == family) {
        let jump = InstalledRule { rule: rule(&[], Target::Jump(ROUTED)), forwarded_from: Some(range.trunc()) };
        // The first rule returns for the packets that IPVS did not translate.
        postrouting.insert(1, jump);
    }
    all
}

/// Returns Fairlead's chains for `family`, as far as a [`Rule`] can express them.
#[must_use]
pub fn chains(family: Family, facts: &NodeFacts) -> Chains {
    use Match::{In, New, NotIn, Tcp};
    let external_sources: Vec<Match> = facts.local_cidr(family).map(Match::NotFrom).into_iter().collect();
    let drop_if = |condition: Match| rule(&[New, condition], Target::Drop);
    let source_range_drop =
        rule(&[New, In(Set::Guarded, MATCH_DST_PORT), NotIn(Set::Admitted, MATCH_DST_PORT_SRC)], Target::Drop);
    let reject_if_in = |set, directions| rule(&[New, In(set, directions)], Target::Jump(REJECT));
    let unserved = || {
        let mut rules = vec![reject_if_in(Set::ClusterIps, MATCH_DST), reject_if_in(Set::Addresses, MATCH_DST)];
        rules.extend(unallocated_rules(family, facts));
        rules
    };
    let mut input = vec![
        source_range_drop.clone(),
        reject_if_in(Set::Refused, MATCH_DST_PORT),
        drop_if(In(Set::Dropped, MATCH_DST_PORT)),
    ];
    let allow = if facts.host.leave_firewall_closed { Target::Return } else { Target::Accept };
    input.extend(guest_rules(family, facts, allow));
    let from_outside = [&external_sources[..], &[New, In(Set::OutsideDropped, MATCH_DST_PORT)]].concat();
    input.push(rule(&from_outside, Target::Drop));
    // On hosts that deny input by default, let served frontends through to IPVS and health checks through to the agent.
    input.extend([Set::Served, Set::Health].map(|set| rule(&[In(set, MATCH_DST_PORT)], allow)));
    // The node-local resolver and the pod network's tunnel. In the other modes the accept chain covers them.
    input.push(rule(&[Match::ServiceFlow], allow));
    input.extend(unserved());
    let mut output = vec![reject_if_in(Set::Refused, MATCH_DST_PORT)];
    output.extend(unserved());

    let mut mark = vec![rule(&[In(Set::Served, MATCH_DST_PORT)], Target::MarkServiceFlow)];
    if facts.masquerade_all || !external_sources.is_empty() {
        // ClusterIP traffic from outside may be forwarded to another node, and the reply must return through this one.
        let sources = if facts.masquerade_all { &[][..] } else { &external_sources[..] };
        mark.push(rule(&[sources, &[In(Set::ClusterIps, MATCH_DST)]].concat(), Target::Mark));
    }
    mark.push(rule(&[In(Set::Masquerade, MATCH_DST_PORT)], Target::Mark));
    mark.extend(guest_rules(family, facts, Target::Mark));
    // The node's own traffic counts as internal, but without masquerading the reply might not return by the same path.
    let mut node_mark =
        [Set::Local, Set::OutsideDropped].map(|set| rule(&[In(set, MATCH_DST_PORT)], Target::Mark)).to_vec();
    if facts.host.multihomed.contains(&family) && external_sources.is_empty() {
        node_mark.push(rule(&[In(Set::ClusterIps, MATCH_DST)], Target::Mark));
    }
    // The virtual server for external clients outlives the last local endpoint while that drains.
    let mut outside = guest_rules(family, facts, Target::Return);
    outside.push(rule(&[&external_sources[..], &[New]].concat(), Target::TakeMark(Set::Local)));
    let all = [
        ((Table::Mangle, OUTSIDE), outside),
        ((Table::Mangle, GUARD), vec![source_range_drop, drop_if(In(Set::Dropped, MATCH_DST_PORT))]),
        ((Table::Nat, MARK), mark),
        ((Table::Nat, MARK_NODE), node_mark),
        ((Table::Nat, POSTROUTING), postrouting_rules(family, facts)),
        ((Table::Filter, INPUT), input),
        ((Table::Filter, OUTPUT), output),
        ((Table::Filter, FORWARD), forward_rules(family, facts)),
        ((Table::Filter, REJECT), vec![rule(&[Tcp], Target::Reset), rule(&[], Target::Reject)]),
    ];
    all.into_iter().map(|((table, name), rules)| ((table, name.to_owned()), rules)).collect()
}

/// Applies `target` to the host's guests at the frontends that drop external clients. They are served like the node.
fn guest_rules(family: Family, facts: &NodeFacts, target: Target) -> Vec<Rule> {
    let from_guest = |net| rule(&[Match::From(net), Match::In(Set::OutsideDropped, MATCH_DST_PORT)], target);
    facts.guest_networks(family).map(from_guest).collect()
}

fn unallocated_rules(family: Family, facts: &NodeFacts) -> impl Iterator<Item = Rule> {
    facts.exclusive_ranges(family).map(|net| rule(&[Match::To(net), Match::New], Target::Drop))
}

fn postrouting_rules(family: Family, facts: &NodeFacts) -> Vec<Rule> {
    let mut rules = vec![
        // Other programs use the masquerade bit of the packet mark too, and a host may connect to its own endpoint
        // directly.
        rule(&[Match::NotIpvs], Target::Return),
        // Hairpin traffic: a pod that reaches itself through a Service must not see its own address as the source.
        rule(&[Match::In(Set::Hairpin, MATCH_DST_PORT_SRC)], Target::Masquerade),
    ];
    let within = |net| rule(&[Match::From(net), Match::To(net)], Target::Mark);
    rules.extend(facts.host.container_networks(family).map(within));
    rules.extend([
        rule(&[Match::Unmarked], Target::Return),
        // Cleared, so that the packet is not masqueraded again if it traverses the stack once more.
        rule(&[], Target::Unmark),
        rule(&[], Target::Masquerade),
    ]);
    rules
}

fn forward_rules(family: Family, facts: &NodeFacts) -> Vec<Rule> {
    let mut rules: Vec<Rule> = unallocated_rules(family, facts).collect();
    if let Some(guard) = facts.host.transit_guard(family) {
        let allowed =
            [Match::Known, Match::ServiceFlow].into_iter().chain(guard.bridges.iter().cloned().map(Match::Bridged));
        rules.extend(allowed.map(|condition| rule(&[condition], Target::Return)));
        for name in guard.dropped_interfaces() {
            rules.push(rule(name.map(|name| Match::InInterface(name.to_owned())).as_slice(), Target::Drop));
        }
    }
    rules
}

/// The jumps from built-in chains to Fairlead's, as (table, built-in chain, target). Each is inserted at the head of
/// its chain.
pub const JUMPS: [(Table, &str, &str); 9] = [
    (Table::Mangle, "PREROUTING", OUTSIDE),
    (Table::Mangle, "OUTPUT", GUARD),
    (Table::Nat, "PREROUTING", MARK),
    (Table::Nat, "OUTPUT", MARK),
    (Table::Nat, "OUTPUT", MARK_NODE),
    (Table::Nat, "POSTROUTING", POSTROUTING),
    (Table::Filter, "INPUT", INPUT),
    (Table::Filter, "OUTPUT", OUTPUT),
    (Table::Filter, "FORWARD", FORWARD),
];

/// Renders a rule that jumps to `chain`.
#[must_use]
pub fn render_jump(chain: &str) -> String {
    format!("-j {chain}")
}
