//! Traces packets through the observed iptables rules and reports the effect of each rule. Pure.
//!
//! Evaluation follows the kernel's order: nat PREROUTING or OUTPUT, routing, filter INPUT, FORWARD or OUTPUT, and nat
//! POSTROUTING. Rules of other programs are visible only in the built-in chains. An unrecognized rule there is reported
//! and skipped; in one of Fairlead's chains it yields [`TraceOutcome::Unknown`].
//!
//! Long chains are indexed by address and port, so a trace costs O(candidate rules) rather than O(Services).

use crate::iptables::observed::{Observed, ObservedRule};
use crate::iptables::rule::{NetMatch, Recent, Rule, Target};
use crate::iptables::{FamilyTable, Table};
use crate::trace::{MARKS_SERVICE_FLOW, Packet, PacketTrace, RuleLocation, TraceOutcome, TraceRecorder, is_local};
use crate::{Family, NodeFacts};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// The maximum number of rules evaluated in one table, summed over all branches.
const MAX_RULE_EVALUATIONS: usize = 100_000;
/// Chains with more rules than this are indexed.
const MAX_UNINDEXED_RULES: usize = 32;

/// Traces each of `packets` through the `observed` rules.
#[must_use]
pub fn trace(observed: &Observed, facts: &NodeFacts, packets: &[Packet]) -> Vec<PacketTrace> {
    let index = RuleIndex::new(observed);
    let trace_packet = |packet: &Packet| {
        let mut tracer = Tracer { observed, index: &index, facts, packet, recorder: TraceRecorder::default() };
        tracer.run();
        tracer.recorder.finish()
    };
    packets.iter().map(trace_packet).collect()
}

/// The indexes of all long chains.
struct RuleIndex<'a>(BTreeMap<(FamilyTable, &'a str), ChainIndex>);

/// The positions of a chain's rules, grouped by the destination that they match.
#[derive(Default)]
struct ChainIndex {
    by_address: BTreeMap<IpAddr, Vec<usize>>,
    /// Rules that match a port but no single address.
    by_port: BTreeMap<u16, Vec<usize>>,
    others: Vec<usize>,
}

impl<'a> RuleIndex<'a> {
    fn new(observed: &'a Observed) -> Self {
        let mut index = BTreeMap::new();
        for (family_table, chains) in &observed.chains {
            for (chain, lines) in chains.iter().filter(|(_, lines)| lines.len() > MAX_UNINDEXED_RULES) {
                index.insert((*family_table, chain.as_str()), ChainIndex::new(lines));
            }
        }
        Self(index)
    }
}

impl ChainIndex {
    fn new(lines: &[ObservedRule]) -> Self {
        let mut index = Self::default();
        for (position, line) in lines.iter().enumerate() {
            let rule = line.rule.as_ref();
            let is_single_address = |net: &&NetMatch| !net.negated && net.net.prefix_len() == net.net.max_prefix_len();
            let address =
                rule.and_then(|rule| rule.destination.as_ref()).filter(is_single_address).map(|net| net.net.addr());
            let port = rule.and_then(|rule| rule.destination_port);
            match (address, port) {
                (Some(address), _) => index.by_address.entry(address).or_default().push(position),
                (None, Some(port)) => index.by_port.entry(port).or_default().push(position),
                (None, None) => index.others.push(position),
            }
        }
        index
    }

    /// Returns the first position at or after `from` whose rule may match `destination`.
    fn next_candidate(&self, from: usize, destination: SocketAddr) -> Option<usize> {
        let first =
            |positions: &Vec<usize>| positions.get(positions.partition_point(|position| *position < from)).copied();
        let address = self.by_address.get(&destination.ip()).and_then(first);
        let port = self.by_port.get(&destination.port()).and_then(first);
        [address, port, first(&self.others)].into_iter().flatten().min()
    }
}

/// The state of the packet on one branch of the trace.
#[derive(Clone)]
struct PacketState {
    destination: SocketAddr,
    masqueraded: bool,
    mark: u32,
    is_service_flow: bool,
    probability: f64,
}

/// One branch of the trace: the packet's state, and a call stack of (chain, next position) with the innermost last.
type Branch = (PacketState, Vec<(String, usize)>);

struct Tracer<'a> {
    observed: &'a Observed,
    index: &'a RuleIndex<'a>,
    facts: &'a NodeFacts,
    packet: &'a Packet,
    recorder: TraceRecorder,
}

impl Tracer<'_> {
    fn is_local(&self, address: IpAddr) -> bool {
        is_local(self.facts, address)
    }

    fn run(&mut self) {
        let initial = PacketState {
            destination: self.packet.destination,
            masqueraded: false,
            mark: 0,
            is_service_flow: false,
            probability: 1.0,
        };
        let is_local_source = self.is_local(self.packet.source);
        let first_hook = if is_local_source { "OUTPUT" } else { "PREROUTING" };
        let states = self.run_hook(vec![initial], Table::Nat, first_hook);
        for is_local_destination in [false, true] {
            let mut group: Vec<_> = states
                .iter()
                .filter(|state| self.is_local(state.destination.ip()) == is_local_destination)
                .cloned()
                .collect();
            let hooks: &[&str] = match (is_local_source, is_local_destination) {
                (true, true) => &["OUTPUT", "INPUT"],
                (true, false) => &["OUTPUT"],
                (false, true) => &["INPUT"],
                (false, false) => &["FORWARD"],
            };
            for hook in hooks {
                group = self.run_hook(group, Table::Filter, hook);
            }
            if is_local_source || !is_local_destination {
                group = self.run_hook(group, Table::Nat, "POSTROUTING");
            }
            for state in group {
                let end = TraceOutcome::Reaches { destination: state.destination, masqueraded: state.masqueraded };
                self.recorder.record_outcome(end, state.probability);
            }
        }
    }

    /// Evaluates a built-in chain and returns the packet states that pass it.
    fn run_hook(&mut self, states: Vec<PacketState>, table: Table, hook: &str) -> Vec<PacketState> {
        let mut passed = Vec::new();
        for state in states {
            let family_table = FamilyTable::new(Family::from_ip(state.destination.ip()), table);
            let mut branches: Vec<Branch> = vec![(state, vec![(hook.to_owned(), 0)])];
            let mut evaluations = 0;
            while let Some((state, mut stack)) = branches.pop() {
                evaluations += 1;
                match self.next_matching_rule(family_table, &mut stack, &state) {
                    _ if evaluations > MAX_RULE_EVALUATIONS => {
                        self.recorder.record_outcome(TraceOutcome::Unknown, state.probability)
                    }
                    None => passed.push(state),
                    Some((chain, line)) => {
                        let name = format!("{} {hook}", table.name());
                        let location = RuleLocation { hook: &name, chain: &chain, rule: &line.text };
                        match &line.rule {
                            Some(rule) => passed.extend(self.apply_rule(
                                family_table,
                                location,
                                rule,
                                (state, stack),
                                &mut branches,
                            )),
                            None if self.facts.names.owns(&chain) => {
                                self.recorder.record_step(
                                    location,
                                    "unknown rule: cannot determine its effect",
                                    state.probability,
                                );
                                self.recorder.record_outcome(TraceOutcome::Unknown, state.probability);
                            }
                            None => {
                                self.recorder.record_step(location, "skipped: not a Fairlead rule", state.probability);
                                branches.push((state, stack));
                            }
                        }
                    }
                }
            }
        }
        passed
    }

    /// Advances to the next rule that matches or is unrecognized, popping exhausted chains off `stack`.
    fn next_matching_rule(
        &self,
        family_table: FamilyTable,
        stack: &mut Vec<(String, usize)>,
        state: &PacketState,
    ) -> Option<(String, ObservedRule)> {
        while let Some((chain, cursor)) = stack.last_mut() {
            let lines = self.observed.chain(family_table, chain);
            let position = match self.index.0.get(&(family_table, chain.as_str())) {
                Some(chain_index) => chain_index.next_candidate(*cursor, state.destination),
                None => Some(*cursor),
            };
            let Some(line) = position.and_then(|position| lines.get(position)) else {
                stack.pop();
                continue;
            };
            *cursor = position.unwrap_or(*cursor) + 1;
            if line.rule.as_ref().is_none_or(|rule| self.matches(family_table, rule, state)) {
                return Some((chain.clone(), line.clone()));
            }
        }
        None
    }

    /// Applies a matching rule. Returns the packet's state if it leaves the table; continuing branches go to
    /// `branches`.
    fn apply_rule(
        &mut self,
        family_table: FamilyTable,
        location: RuleLocation<'_>,
        rule: &Rule,
        (mut state, mut stack): Branch,
        branches: &mut Vec<Branch>,
    ) -> Option<PacketState> {
        let mut prefix = String::new();
        if let Some(probability) = rule.probability {
            let share = f64::from(probability) / f64::from(1_u32 << 31);
            let mut unmatched = state.clone();
            unmatched.probability *= 1.0 - share;
            branches.push((unmatched, stack.clone()));
            state.probability *= share;
            prefix = format!("selected with probability {share:.4}, ");
        }
        let effect = self.describe_target(family_table, &rule.target);
        if rule.target != Target::None || rule.recent.is_some() {
            self.recorder.record_step(location, &format!("{prefix}{effect}"), state.probability);
        }
        match &rule.target {
            Target::None => branches.push((state, stack)),
            Target::Mark { value, mask } => {
                state.mark = (state.mark & !mask) ^ value;
                branches.push((state, stack));
            }
            Target::MarkServiceFlow => branches.push((PacketState { is_service_flow: true, ..state }, stack)),
            // The kernel rejects chain loops, so this is not a valid ruleset.
            Target::Jump(next) if stack.iter().any(|(chain, _)| chain == next) => {
                self.recorder.record_outcome(TraceOutcome::Unknown, state.probability);
            }
            Target::Jump(next) => {
                stack.push((next.clone(), 0));
                branches.push((state, stack));
            }
            Target::Return => {
                stack.pop();
                branches.push((state, stack));
            }
            Target::Accept => return Some(state),
            Target::Drop => self.recorder.record_outcome(TraceOutcome::Dropped, state.probability),
            Target::Reject | Target::Reset => self.recorder.record_outcome(TraceOutcome::Rejected, state.probability),
            Target::Masquerade => return Some(PacketState { masqueraded: true, ..state }),
            Target::Dnat(endpoint) => return Some(PacketState { destination: *endpoint, ..state }),
        }
        None
    }

    fn describe_target(&self, family_table: FamilyTable, target: &Target) -> String {
        match target {
            Target::None => "records the client for session affinity".to_owned(),
            Target::Mark { mask: 0, .. } | Target::Mark { value: 0, .. } => "clears the masquerade mark".to_owned(),
            Target::Mark { value, .. } => format!("marks the packet for masquerading ({value:#x})"),
            Target::MarkServiceFlow => MARKS_SERVICE_FLOW.to_owned(),
            Target::Jump(next) if self.observed.has_chain(family_table, next) => format!("jumps to {next}"),
            Target::Jump(next) => format!("skipped: {next} is not a Fairlead chain"),
            Target::Return => "returns to the calling chain".to_owned(),
            Target::Accept => "accepts the packet".to_owned(),
            Target::Drop => "drops the packet".to_owned(),
            Target::Reject => "rejects the packet with an ICMP error".to_owned(),
            Target::Reset => "rejects the packet with a TCP reset".to_owned(),
            Target::Masquerade => "masquerades the source as the node's address".to_owned(),
            Target::Dnat(endpoint) => format!("translates the destination to {endpoint}"),
        }
    }

    fn matches(&self, family_table: FamilyTable, rule: &Rule, state: &PacketState) -> bool {
        let net = |net: &Option<NetMatch>, ip: IpAddr| net.is_none_or(|net| net.net.contains(&ip) != net.negated);
        let port = rule.destination_port.is_none_or(|port| port == state.destination.port());
        let extra = rule.extra_match().is_none_or(|extra| extra.admits(self.packet.source, state.destination));
        let mark = rule.mark.is_none_or(|(value, mask, negated)| (state.mark & mask == value) != negated);
        let remembered = match (&rule.recent, &rule.target) {
            (Some(Recent::Check(..)), Target::Jump(chain)) => {
                self.packet.remembered.is_some() && self.dnat_endpoint(family_table, chain) == self.packet.remembered
            }
            (Some(Recent::Check(..)), _) => false,
            (Some(Recent::Set(_)) | None, _) => true,
        };
        net(&rule.source, self.packet.source)
            && net(&rule.destination, state.destination.ip())
            && rule.protocol.is_none_or(|protocol| protocol == self.packet.protocol)
            && port
            && extra
            && mark
            && remembered
            && rule
                .states
                .is_none_or(|states| states.new || (states.dnat && state.destination != self.packet.destination))
            && (!rule.service_flow || state.is_service_flow)
            && !rule.same_interface
            && (!rule.source_local || self.is_local(self.packet.source))
            && (!rule.destination_local || self.is_local(state.destination.ip()))
    }

    /// Returns the endpoint of the first DNAT rule in `chain`.
    fn dnat_endpoint(&self, family_table: FamilyTable, chain: &str) -> Option<SocketAddr> {
        self.observed.chain(family_table, chain).iter().find_map(|line| match line.rule.as_ref()?.target {
            Target::Dnat(endpoint) => Some(endpoint),
            _ => None,
        })
    }
}
