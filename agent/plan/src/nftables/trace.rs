//! Traces packets through the observed nftables rules and reports the effect of each rule. Pure.
//!
//! Evaluation follows the kernel's order: hook by hook, and the base chains of a hook by priority. A packet from the
//! node to itself re-enters through prerouting, but conntrack has already translated it, so that pass is skipped. The
//! session affinity maps are not read; [`Packet::remembered`] supplies the client's entry instead.
//!
//! Invariant: a rule that cannot be parsed yields [`TraceOutcome::Unknown`].

mod ruleset;

use crate::nftables::jhash::{jhash, reciprocal_scale};
use crate::nftables::op::render_element;
use crate::nftables::parse::{AddressSide, KeyField, Statement, Verdict};
use crate::nftables::set::{Bytes, CLASS_SHIFT, POOL_MASK, Set, protocol_number};
use crate::nftables::{Observed, Table};
use crate::trace::{MARKS_SERVICE_FLOW, Packet, PacketTrace, RuleLocation, TraceOutcome, TraceRecorder, is_local};
use crate::{Family, NodeFacts};
use ruleset::{BaseChain, ParsedRule, ParsedTable};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// The netfilter hooks that the tracer models.
const HOOKS: [&str; 5] = ["prerouting", "input", "forward", "output", "postrouting"];
/// The maximum number of rules evaluated from one base chain. It ends chain loops, which a real kernel would have
/// rejected.
const MAX_RULE_EVALUATIONS: usize = 100_000;
/// The maximum number of endpoints that the description of a pick names.
const MAX_NAMED_ENDPOINTS: usize = 128;

/// Traces each of `packets` through the `observed` tables.
#[must_use]
pub fn trace(observed: &Observed, facts: &NodeFacts, packets: &[Packet]) -> Vec<PacketTrace> {
    let empty = Table::default();
    let tables = Family::ALL.map(|family| ParsedTable::new(family, observed.tables.get(&family).unwrap_or(&empty)));
    let trace_packet = |packet: &Packet| {
        let table = &tables[usize::from(packet.destination.is_ipv6())];
        let mut tracer = Tracer { table, facts, packet, recorder: TraceRecorder::default() };
        tracer.run();
        tracer.recorder.finish()
    };
    packets.iter().map(trace_packet).collect()
}

/// The state of the packet on one branch of the trace.
#[derive(Clone)]
struct PacketState {
    destination: SocketAddr,
    translated: bool,
    masqueraded: bool,
    /// The conntrack mark identifies it as a Service connection.
    is_service_flow: bool,
    /// The value of `meta priority`, which carries the pool ID and class number.
    pool_tag: u32,
    probability: f64,
}

/// One branch of the trace: the packet's state, and a call stack of (chain, next position) with the innermost last.
type Branch<'a> = (PacketState, Vec<(&'a str, usize)>);

/// The result of evaluating one rule.
enum RuleResult {
    /// The rule did not match or has no verdict, so evaluation continues with the next rule.
    Next,
    Verdict(Verdict),
    /// DNAT to these endpoints with these probabilities. With any remaining probability, evaluation continues with the
    /// next rule.
    Dnat(BTreeMap<SocketAddr, f64>),
}

struct Tracer<'a> {
    table: &'a ParsedTable<'a>,
    facts: &'a NodeFacts,
    packet: &'a Packet,
    recorder: TraceRecorder,
}

impl<'a> Tracer<'a> {
    fn is_local(&self, address: IpAddr) -> bool {
        is_local(self.facts, address)
    }

    fn run(&mut self) {
        if let Some((chain, rule)) = self.table.unknown_hook {
            self.recorder.record_step(
                RuleLocation { hook: "unknown", chain, rule },
                "unknown hook: cannot determine the chain's effect",
                1.0,
            );
            self.recorder.record_outcome(TraceOutcome::Unknown, 1.0);
            return;
        }
        let initial = PacketState {
            destination: self.packet.destination,
            translated: false,
            masqueraded: false,
            is_service_flow: false,
            pool_tag: 0,
            probability: 1.0,
        };
        let is_local_source = self.is_local(self.packet.source);
        let states = self.run_hook(vec![initial], if is_local_source { "output" } else { "prerouting" });
        for is_local_destination in [false, true] {
            let mut group: Vec<_> = states
                .iter()
                .filter(|state| self.is_local(state.destination.ip()) == is_local_destination)
                .cloned()
                .collect();
            let hooks: &[&str] = match (is_local_source, is_local_destination) {
                (true, true) => &["postrouting", "input"],
                (true, false) => &["postrouting"],
                (false, true) => &["input"],
                (false, false) => &["forward", "postrouting"],
            };
            for hook in hooks {
                group = self.run_hook(group, hook);
            }
            for state in group {
                let end = TraceOutcome::Reaches { destination: state.destination, masqueraded: state.masqueraded };
                self.recorder.record_outcome(end, state.probability);
            }
        }
    }

    /// Evaluates the base chains of a hook and returns the packet states that pass them all.
    fn run_hook(&mut self, mut states: Vec<PacketState>, name: &str) -> Vec<PacketState> {
        let table = self.table;
        for base_chain in table.base_chains.iter().filter(|base_chain| base_chain.hook == name) {
            let mut passed = Vec::new();
            for state in states {
                let is_translated =
                    if ["prerouting", "output"].contains(&name) { state.translated } else { state.masqueraded };
                if base_chain.kind == "nat" && is_translated {
                    passed.push(state);
                } else {
                    self.run_base_chain(state, base_chain, &mut passed);
                }
            }
            states = merge_equal_states(passed);
        }
        states
    }

    /// Follows every branch through one base chain and appends the accepted packet states to `passed`.
    fn run_base_chain(&mut self, state: PacketState, base_chain: &BaseChain<'a>, passed: &mut Vec<PacketState>) {
        let label = format!("{} {}", base_chain.kind, base_chain.hook);
        let mut branches: Vec<Branch<'a>> = vec![(state, vec![(base_chain.chain, 0)])];
        let mut evaluations = 0;
        while let Some((state, mut stack)) = branches.pop() {
            evaluations += 1;
            let Some((chain, position)) = stack.last_mut().map(|(chain, position)| {
                *position += 1;
                (*chain, *position - 1)
            }) else {
                if base_chain.drops_by_default {
                    self.recorder.record_outcome(TraceOutcome::Dropped, state.probability);
                } else {
                    passed.push(state);
                }
                continue;
            };
            let line = self.table.chains.get(chain).map(|lines| lines.get(position));
            match line {
                _ if evaluations > MAX_RULE_EVALUATIONS => {
                    self.recorder.record_outcome(TraceOutcome::Unknown, state.probability)
                }
                Some(Some(line)) => {
                    let location = RuleLocation { hook: &label, chain, rule: line.text };
                    self.apply_rule(location, line, (state, stack), &mut branches, passed);
                }
                Some(None) => {
                    stack.pop();
                    branches.push((state, stack));
                }
                None => self.recorder.record_outcome(TraceOutcome::Unknown, state.probability),
            }
        }
    }

    fn apply_rule(
        &mut self,
        location: RuleLocation<'_>,
        line: &'a ParsedRule<'a>,
        (mut state, mut stack): Branch<'a>,
        branches: &mut Vec<Branch<'a>>,
        passed: &mut Vec<PacketState>,
    ) {
        let Some(statements) = &line.statements else {
            self.recorder.record_step(location, "unknown rule: cannot determine its effect", state.probability);
            self.recorder.record_outcome(TraceOutcome::Unknown, state.probability);
            return;
        };
        let mut effects = Vec::new();
        let result = self.eval_statements(statements, &mut state, &mut effects);
        if !effects.is_empty() {
            self.recorder.record_step(location, &effects.join("; "), state.probability);
        }
        match result {
            RuleResult::Next => branches.push((state, stack)),
            RuleResult::Dnat(shares) => {
                // A large pool's chain repeats its pick. Each repetition gets what the previous one missed.
                let (hit, attempts) = (shares.values().sum::<f64>(), 1 + self.skip_repetitions(line, &mut stack));
                let passes: f64 = (0..attempts).map(|earlier| (1.0 - hit).powi(earlier)).sum();
                let missing = 1.0 - hit * passes;
                if missing > 1e-9 {
                    branches.push((PacketState { probability: state.probability * missing, ..state.clone() }, stack));
                }
                for (destination, share) in shares {
                    let probability = state.probability * share * passes;
                    passed.push(PacketState { destination, translated: true, probability, ..state.clone() });
                }
            }
            RuleResult::Verdict(Verdict::Jump(chain)) => {
                stack.extend(self.resolve_chain(&chain).map(|chain| (chain, 0)));
                branches.push((state, stack));
            }
            RuleResult::Verdict(Verdict::Goto(chain)) => {
                stack.pop();
                stack.extend(self.resolve_chain(&chain).map(|chain| (chain, 0)));
                branches.push((state, stack));
            }
            RuleResult::Verdict(Verdict::Return) => {
                stack.pop();
                branches.push((state, stack));
            }
            RuleResult::Verdict(Verdict::Accept) => passed.push(state),
            RuleResult::Verdict(Verdict::Masquerade) => passed.push(PacketState { masqueraded: true, ..state }),
            RuleResult::Verdict(Verdict::Drop) => {
                self.recorder.record_outcome(TraceOutcome::Dropped, state.probability)
            }
            RuleResult::Verdict(Verdict::Reject) => {
                self.recorder.record_outcome(TraceOutcome::Rejected, state.probability)
            }
        }
    }

    /// Moves past the rules that directly follow `rule` and equal it, and returns their number.
    fn skip_repetitions(&self, rule: &ParsedRule<'_>, stack: &mut [(&str, usize)]) -> i32 {
        let Some((chain, position)) = stack.last_mut() else { return 0 };
        let following = self.table.chains.get(*chain).and_then(|rules| rules.get(*position..)).unwrap_or_default();
        let count = following.iter().take_while(|next| next.text == rule.text).count();
        *position += count;
        i32::try_from(count).unwrap_or_default()
    }

    /// Returns the chain's name with the table's lifetime, or `None` if the chain does not exist.
    fn resolve_chain(&self, chain: &str) -> Option<&'a str> {
        self.table.chains.get_key_value(chain).map(|(name, _)| *name)
    }

    /// Evaluates a rule's statements in order, until one fails to match or ends the rule.
    fn eval_statements(
        &self,
        statements: &[Statement],
        state: &mut PacketState,
        effects: &mut Vec<String>,
    ) -> RuleResult {
        for statement in statements {
            let matched = match statement {
                Statement::LoadPoolTag(key, map) => {
                    let key = self.build_key(state, key, 0);
                    let found = self.table.element(map, &key).and_then(|data| data.number_at(0));
                    effects.push(self.describe_lookup(map, &key, found.is_some()));
                    state.pool_tag = found.unwrap_or(state.pool_tag);
                    found.is_some()
                }
                Statement::InSet(key, set) => {
                    let key = self.build_key(state, key, 0);
                    let matched = self.table.element(set, &key).is_some();
                    if matched {
                        effects.push(self.describe_lookup(set, &key, true));
                    }
                    matched
                }
                Statement::ClearPoolTag => {
                    state.pool_tag = 0;
                    effects.push("clears the pool tag in meta priority".to_owned());
                    true
                }
                Statement::MarkServiceFlow => {
                    state.is_service_flow = true;
                    effects.push(MARKS_SERVICE_FLOW.to_owned());
                    true
                }
                Statement::RecordAffinity(_) => {
                    effects.push("records the client for session affinity".to_owned());
                    true
                }
                Statement::VerdictMap(key, map) => return self.eval_verdict_map(state, key, map, effects),
                Statement::Dnat(key, map) => return self.eval_dnat(state, key, map, effects),
                Statement::Verdict(verdict) => {
                    effects.push(describe_verdict(verdict));
                    return RuleResult::Verdict(verdict.clone());
                }
                other => self.matches(other, state),
            };
            if !matched {
                return RuleResult::Next;
            }
        }
        RuleResult::Next
    }

    fn matches(&self, statement: &Statement, state: &PacketState) -> bool {
        let address = |side: &AddressSide| match side {
            AddressSide::Source => self.packet.source,
            AddressSide::Destination => state.destination.ip(),
        };
        match statement {
            Statement::State(name, negated) => (name == "new") != *negated,
            Statement::IsDnat => state.translated,
            Statement::FirstAttempt(matches) => *matches,
            Statement::ServiceFlow(negated) => state.is_service_flow != *negated,
            Statement::Interface(bridged) => !bridged,
            Statement::HasClass => state.pool_tag >> CLASS_SHIFT != 0,
            Statement::Local(side, negated) => self.is_local(address(side)) != *negated,
            Statement::Net(side, net, negated) => net.contains(&address(side)) != *negated,
            Statement::Protocol(protocol) => self.packet.protocol == *protocol,
            _ => false,
        }
    }

    fn eval_verdict_map(
        &self,
        state: &PacketState,
        key: &[KeyField],
        map: &str,
        effects: &mut Vec<String>,
    ) -> RuleResult {
        let class = self.build_key(state, key, 0).number_at(0).unwrap_or_default() >> CLASS_SHIFT;
        let chain = u16::try_from(class).ok().and_then(|class| self.table.observed.structure.picks.get(&class));
        match chain {
            Some(chain) => {
                effects.push(format!("class {class} of pool {} selects chain {chain}", state.pool_tag & POOL_MASK));
                RuleResult::Verdict(Verdict::Goto(chain.clone()))
            }
            None => {
                effects.push(format!("class {class} is not in {map}"));
                RuleResult::Next
            }
        }
    }

    fn eval_dnat(&self, state: &PacketState, key: &[KeyField], map: &str, effects: &mut Vec<String>) -> RuleResult {
        let Some(Set::Endpoints(_)) = Set::from_name(map) else {
            return match self.packet.remembered {
                Some(endpoint) => {
                    effects.push(format!("assuming that the client has session affinity to {endpoint}"));
                    RuleResult::Dnat(BTreeMap::from([(endpoint, 1.0)]))
                }
                None => {
                    effects.push(format!("assuming that the client has no entry in {map}"));
                    RuleResult::Next
                }
            };
        };
        let pool = state.pool_tag & POOL_MASK;
        let (slots, mut text) = self.candidate_slots(key);
        text.push_str(&format!(" of pool {pool}"));
        let slot_count = f64::from(u32::try_from(slots.len()).unwrap_or(u32::MAX));
        let mut counts: BTreeMap<SocketAddr, u32> = BTreeMap::new();
        let mut missing = 0_u32;
        for slot in slots {
            let data = self.table.element(map, &self.build_key(state, key, slot));
            match data.and_then(|data| data.to_endpoint(self.table.family)) {
                Some(endpoint) => *counts.entry(endpoint).or_default() += 1,
                None => missing += 1,
            }
        }
        let named = counts.iter().take(MAX_NAMED_ENDPOINTS).map(|(endpoint, count)| format!("{count} for {endpoint}"));
        let unnamed = counts.len().saturating_sub(MAX_NAMED_ENDPOINTS);
        let endpoints = named.chain((unnamed > 0).then(|| format!("others for {unnamed} more endpoints")));
        for entry in endpoints.chain((missing > 0).then(|| format!("{missing} empty"))) {
            text.push_str(", ");
            text.push_str(&entry);
        }
        effects.push(text);
        RuleResult::Dnat(
            counts.into_iter().map(|(endpoint, count)| (endpoint, f64::from(count) / slot_count)).collect(),
        )
    }

    /// Returns the equally likely slots that `key` may select, and a description of the selection.
    fn candidate_slots(&self, key: &[KeyField]) -> (Vec<u32>, String) {
        for field in key {
            match field {
                KeyField::Random(count) => {
                    return ((0..*count).collect(), format!("randomly selects one of {count} slots"));
                }
                KeyField::Hash(count, seed) => {
                    let slot = reciprocal_scale(jhash(Bytes::address(self.packet.source).as_slice(), *seed), *count);
                    return (vec![slot], format!("the source address hash selects slot {slot} of {count}"));
                }
                _ => {}
            }
        }
        (vec![0], "selects slot 0".to_owned())
    }

    fn describe_lookup(&self, set: &str, key: &Bytes, found: bool) -> String {
        let family = self.table.family;
        let Some(known_set) = Set::from_name(set) else {
            return format!("unknown set {set}");
        };
        let number = |bytes: &Bytes| bytes.number_at(0).unwrap_or_default();
        let data = number(self.table.element(set, key).unwrap_or(&Bytes::NONE));
        let rendered = render_element(family, known_set, key, &Bytes::NONE);
        let rendered = match known_set {
            Set::Pools | Set::Sticky(_) => format!("pool {}", number(key) & POOL_MASK),
            _ => rendered.split(" : ").next().unwrap_or_default().to_owned(),
        };
        match (found, known_set) {
            (true, Set::Pools) => format!("{rendered} has class {}", data >> CLASS_SHIFT),
            (true, known_set) if known_set.is_map() => format!("{rendered} in {set} maps to pool {data}"),
            (true, _) => format!("{rendered} is in {set}"),
            (false, _) => format!("{rendered} is not in {set}"),
        }
    }

    /// Encodes a lookup key, using `slot` as the value of a random or hashed field.
    fn build_key(&self, state: &PacketState, fields: &[KeyField], slot: u32) -> Bytes {
        let mut bytes = Vec::new();
        let port = |port: u16| [port.to_be_bytes().as_slice(), &[0, 0]].concat();
        let address = |address: IpAddr| Bytes::address(address).as_slice().to_vec();
        for field in fields {
            bytes.extend(match field {
                KeyField::Source => address(self.packet.source),
                KeyField::MaskedSource(mask) => {
                    let pairs = address(self.packet.source).into_iter().zip(address(*mask));
                    pairs.map(|(source, mask)| source & mask).collect()
                }
                KeyField::SourceTail => address(self.packet.source).split_off(4),
                KeyField::Destination => address(state.destination.ip()),
                KeyField::OriginalDestination => address(self.packet.destination.ip()),
                KeyField::Protocol => vec![protocol_number(self.packet.protocol), 0, 0, 0],
                KeyField::Port => port(state.destination.port()),
                KeyField::OriginalPort => port(self.packet.destination.port()),
                KeyField::PoolTag(mask) => (state.pool_tag & mask).to_ne_bytes().to_vec(),
                KeyField::Random(_) | KeyField::Hash(..) => slot.to_ne_bytes().to_vec(),
            });
        }
        Bytes::from_kernel(&bytes)
    }
}

/// Merges the states that differ only in probability, as those of the two picks in a large pool's chain do.
fn merge_equal_states(states: Vec<PacketState>) -> Vec<PacketState> {
    let (mut merged, mut positions) = (Vec::<PacketState>::new(), BTreeMap::<_, usize>::new());
    for state in states {
        let key = (state.destination, state.translated, state.masqueraded, state.is_service_flow, state.pool_tag);
        match positions.get(&key).copied() {
            Some(position) => merged[position].probability += state.probability,
            None => {
                positions.insert(key, merged.len());
                merged.push(state);
            }
        }
    }
    merged
}

fn describe_verdict(verdict: &Verdict) -> String {
    match verdict {
        Verdict::Jump(chain) | Verdict::Goto(chain) => format!("jumps to {chain}"),
        Verdict::Return => "returns to the calling chain".to_owned(),
        Verdict::Accept => "accepts the packet".to_owned(),
        Verdict::Drop => "drops the packet".to_owned(),
        Verdict::Reject => "rejects the packet".to_owned(),
        Verdict::Masquerade => "masquerades the source as the node's address".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::ruleset::parse_priority;
    use super::*;

    #[test]
    fn parses_named_and_numeric_priorities() {
        for (text, number) in [
            ("dstnat", Some(-100)),
            ("dstnat - 10", Some(-110)),
            ("dstnat + 1", Some(-99)),
            ("-90", Some(-90)),
            ("srcnat", Some(100)),
            ("nowhere", None),
            ("dstnat - x", None),
        ] {
            assert_eq!(parse_priority(text), number, "{text}");
        }
        assert!(BaseChain::parse("x", "type filter hook input priority filter; policy accept;").is_some());
        assert!(BaseChain::parse("x", "type filter hook input device eth0 priority 0; policy queue;").is_none());
    }
}
