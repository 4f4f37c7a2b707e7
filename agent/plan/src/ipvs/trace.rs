//! Traces packets through the observed virtual servers, ipsets and iptables rules of IPVS mode. Pure.
//!
//! Evaluation follows the kernel's order. Packets from other hosts traverse mangle and nat PREROUTING, filter INPUT,
//! IPVS and nat POSTROUTING. Locally generated packets traverse mangle and nat OUTPUT, IPVS, and then filter OUTPUT if
//! IPVS did not take them. In the built-in chains, only the jumps to Fairlead's chains are visible.
//!
//! Invariant: an unrecognized rule in one of Fairlead's chains yields [`TraceOutcome::Unknown`].

use crate::iptables::rule::MASQUERADE_MARK;
use crate::ipvs::chain::{self, InstalledRule, JUMPS, Match, Table, Target};
use crate::ipvs::{Element, IpvsState, Set, VirtualServer, VirtualServerId, server};
use crate::service::Protocol;
use crate::trace::{MARKS_SERVICE_FLOW, Packet, PacketTrace, RuleLocation, TraceOutcome, TraceRecorder, is_local};
use crate::{Family, NodeFacts};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The maximum depth of nested jumps. It ends chain loops, which a real kernel would have rejected.
const MAX_JUMP_DEPTH: usize = 16;

/// Traces each of `packets` through the `observed` state.
#[must_use]
pub fn trace(observed: &IpvsState, facts: &NodeFacts, packets: &[Packet]) -> Vec<PacketTrace> {
    let known_rules = Family::ALL.map(|family| {
        let rules = chain::installed_chains(family, facts).into_values().flatten();
        (family, rules.map(|rule| (rule.render(family), rule)).collect())
    });
    let known_rules = BTreeMap::from(known_rules);
    let trace_packet = |packet: &Packet| {
        let family = Family::from_ip(packet.destination.ip());
        let mut tracer =
            Tracer { observed, facts, packet, family, known_rules: &known_rules, recorder: TraceRecorder::default() };
        tracer.run();
        tracer.recorder.finish()
    };
    packets.iter().map(trace_packet).collect()
}

/// The state of the packet on one branch of the trace.
#[derive(Clone, Copy)]
struct PacketState {
    destination: SocketAddr,
    mark: u32,
    is_service_flow: bool,
    probability: f64,
}

enum Verdict {
    Pass,
    /// The packet is accepted, which skips the rest of the table.
    Accept,
    Masquerade,
    End(TraceOutcome),
}

struct Tracer<'a> {
    observed: &'a IpvsState,
    facts: &'a NodeFacts,
    packet: &'a Packet,
    family: Family,
    /// The rules that Fairlead writes, keyed by their text.
    known_rules: &'a BTreeMap<Family, BTreeMap<String, InstalledRule>>,
    recorder: TraceRecorder,
}

impl Tracer<'_> {
    fn run(&mut self) {
        let destination = self.packet.destination;
        let is_local_source = is_local(self.facts, self.packet.source);
        let has_local_route = self.observed.routes.keys().any(|net| net.contains(&destination.ip()));
        let is_local_destination = is_local(self.facts, destination.ip()) || has_local_route;
        let mut state = PacketState { destination, mark: 0, is_service_flow: false, probability: 1.0 };
        let first_hook = if is_local_source { "OUTPUT" } else { "PREROUTING" };
        let mut hooks = vec![(Table::Mangle, first_hook), (Table::Nat, first_hook)];
        if !is_local_source {
            hooks.push((Table::Filter, if is_local_destination { "INPUT" } else { "FORWARD" }));
        }
        for (table, hook) in hooks {
            if let Verdict::End(end) = self.run_hook(table, hook, &mut state) {
                return self.recorder.record_outcome(end, state.probability);
            }
        }
        let by_mark = VirtualServerId::Mark(self.family, state.mark);
        let by_address = VirtualServerId::Address(self.packet.protocol, destination);
        let found =
            [by_mark, by_address].into_iter().find(|id| is_local_destination && self.observed.servers.contains_key(id));
        if let Some((id, server)) = found.and_then(|id| Some((id, self.observed.servers.get(&id)?))) {
            return self.select_real_server(id, server, state);
        }
        // IPVS sees locally generated packets before the filter table does.
        if is_local_source && let Verdict::End(end) = self.run_hook(Table::Filter, "OUTPUT", &mut state) {
            return self.recorder.record_outcome(end, state.probability);
        }
        self.run_postrouting(state);
    }

    fn select_real_server(&mut self, id: VirtualServerId, server: &VirtualServer, state: PacketState) {
        let has_affinity = server.balance.persistence > 0 || matches!(&*server.balance.scheduler, "mh" | "sh");
        let is_active = |address: &SocketAddr| server.reals.get(address).is_some_and(|weight| *weight > 0);
        let remembered = self.packet.remembered.filter(|address| has_affinity && is_active(address));
        let chosen: BTreeMap<SocketAddr, u32> = match remembered {
            Some(address) => BTreeMap::from([(address, 1)]),
            None => {
                server.reals.iter().filter(|(_, weight)| **weight > 0).map(|(real, weight)| (*real, *weight)).collect()
            }
        };
        let total_weight: f64 = chosen.values().copied().map(f64::from).sum();
        let rule = format!("{id} {}", server.balance.scheduler);
        let location = RuleLocation { hook: "ipvs", chain: "virtual servers", rule: &rule };
        if chosen.is_empty() {
            self.recorder.record_step(
                location,
                "rejects the packet: no real server accepts new connections",
                state.probability,
            );
            return self.recorder.record_outcome(TraceOutcome::Rejected, state.probability);
        }
        for (address, weight) in chosen {
            let probability = state.probability * f64::from(weight) / total_weight;
            self.recorder.record_step(location, &format!("translates the destination to {address}"), probability);
            self.run_postrouting(PacketState { destination: address, probability, ..state });
        }
    }

    fn run_postrouting(&mut self, mut state: PacketState) {
        let end = match self.run_hook(Table::Nat, "POSTROUTING", &mut state) {
            Verdict::End(end) => end,
            verdict => TraceOutcome::Reaches {
                destination: state.destination,
                masqueraded: matches!(verdict, Verdict::Masquerade),
            },
        };
        self.recorder.record_outcome(end, state.probability);
    }

    /// Evaluates the Fairlead chains that `hook` jumps to in `table`, skipping those whose jump is not installed.
    fn run_hook(&mut self, table: Table, hook: &'static str, state: &mut PacketState) -> Verdict {
        let observed = self.observed;
        let installed_jumps = observed
            .families
            .get(&self.family)
            .and_then(|family_state| family_state.jumps.get(&(table, hook.to_owned())));
        for (_, _, name) in JUMPS.iter().filter(|(jump_table, from, _)| (*jump_table, *from) == (table, hook)) {
            if installed_jumps.is_some_and(|lines| lines.contains(&chain::render_jump(name))) {
                match self.run_chain(table, hook, name, state, MAX_JUMP_DEPTH) {
                    Verdict::Pass => {}
                    verdict => return verdict,
                }
            }
        }
        Verdict::Pass
    }

    fn run_chain(
        &mut self,
        table: Table,
        hook: &'static str,
        name: &str,
        state: &mut PacketState,
        depth: usize,
    ) -> Verdict {
        let (observed, known_rules) = (self.observed, self.known_rules);
        let lines = observed
            .families
            .get(&self.family)
            .and_then(|family_state| family_state.chains.get(&(table, name.to_owned())));
        let hook_label = format!("{} {hook}", table.name());
        for line in lines.into_iter().flatten() {
            let location = RuleLocation { hook: &hook_label, chain: name, rule: line };
            let Some(installed) = known_rules.get(&self.family).and_then(|rules| rules.get(line)).filter(|_| depth > 0)
            else {
                self.recorder.record_step(location, "unknown rule: cannot determine its effect", state.probability);
                return Verdict::End(TraceOutcome::Unknown);
            };
            let rule = &installed.rule;
            let is_in_scope = installed.forwarded_from.is_none_or(|range| self.is_forwarded_from(range, state));
            if !is_in_scope || !rule.matches.iter().all(|condition| self.matches(condition, state)) {
                continue;
            }
            let set_mark = if let Target::TakeMark(set) = rule.target { self.lookup_mark(set, state) } else { None };
            if let Some(effect) = describe_target(rule.target, set_mark) {
                self.recorder.record_step(location, &effect, state.probability);
            }
            match rule.target {
                Target::Accept => return Verdict::Accept,
                Target::Return => return Verdict::Pass,
                Target::Drop => return Verdict::End(TraceOutcome::Dropped),
                Target::Reset | Target::Reject => return Verdict::End(TraceOutcome::Rejected),
                Target::Masquerade => return Verdict::Masquerade,
                Target::Mark => state.mark |= MASQUERADE_MARK,
                Target::MarkServiceFlow => state.is_service_flow = true,
                Target::Unmark => state.mark ^= MASQUERADE_MARK,
                Target::TakeMark(_) => state.mark = set_mark.unwrap_or(state.mark),
                Target::Jump(next) => match self.run_chain(table, hook, next, state, depth - 1) {
                    Verdict::Pass => {}
                    verdict => return verdict,
                },
            }
        }
        Verdict::Pass
    }

    fn elements(&self, set: Set) -> Option<&BTreeMap<Element, u32>> {
        self.observed.families.get(&self.family)?.sets.get(&set)
    }

    fn lookup_mark(&self, set: Set, state: &PacketState) -> Option<u32> {
        let element = Element::Port(state.destination.ip(), self.packet.protocol, state.destination.port());
        self.elements(set)?.get(&element).copied()
    }

    /// See [`InstalledRule::forwarded_from`].
    fn is_forwarded_from(&self, range: IpNet, state: &PacketState) -> bool {
        range.contains(&self.packet.destination.ip())
            && !is_local(self.facts, self.packet.source)
            && !is_local(self.facts, state.destination.ip())
    }

    fn matches(&self, condition: &Match, state: &PacketState) -> bool {
        match condition {
            Match::From(net) => net.contains(&self.packet.source),
            Match::ServiceFlow => state.is_service_flow,
            Match::NotIpvs => state.destination == self.packet.destination,
            Match::NotFrom(net) => !net.contains(&self.packet.source),
            Match::To(net) => net.contains(&state.destination.ip()),
            Match::Tcp => self.packet.protocol == Protocol::Tcp,
            Match::New | Match::InInterface(_) => true,
            Match::Known | Match::Bridged(_) => false,
            Match::In(set, _) => self.set_contains(*set, state),
            Match::NotIn(set, _) => !self.set_contains(*set, state),
            Match::Unmarked => state.mark & MASQUERADE_MARK == 0,
        }
    }

    fn set_contains(&self, set: Set, state: &PacketState) -> bool {
        let (ip, protocol, port) = (state.destination.ip(), self.packet.protocol, state.destination.port());
        let source = self.packet.source;
        let Some(elements) = self.elements(set) else {
            return false;
        };
        match set.kind() {
            "hash:ip" => elements.contains_key(&Element::Ip(ip)),
            "hash:ip,port,ip" => elements.contains_key(&Element::PortIp(ip, protocol, port, source)),
            "hash:ip,port,net" => elements.keys().any(|element| match element {
                Element::PortNet(element_ip, element_protocol, element_port, net) => {
                    (*element_ip, *element_protocol, *element_port) == (ip, protocol, port) && net.contains(&source)
                }
                _ => false,
            }),
            _ => elements.contains_key(&Element::Port(ip, protocol, port)),
        }
    }
}

/// Describes the effect of `target` for the trace, or returns `None` if there is nothing to report.
fn describe_target(target: Target, set_mark: Option<u32>) -> Option<String> {
    Some(match target {
        Target::Accept => "accepts the packet".to_owned(),
        Target::Drop => "drops the packet".to_owned(),
        Target::Return => return None,
        Target::Reset => "rejects the packet with a TCP reset".to_owned(),
        Target::Reject => "rejects the packet with an ICMP error".to_owned(),
        Target::Mark => "marks the packet for masquerading".to_owned(),
        Target::MarkServiceFlow => MARKS_SERVICE_FLOW.to_owned(),
        Target::Unmark => "clears the masquerade mark".to_owned(),
        Target::Masquerade => "masquerades the source as the node's address".to_owned(),
        Target::TakeMark(_) => {
            format!(
                "marks the packet as external traffic ({:#x})",
                set_mark.filter(|mark| server::decode_mark(*mark).is_some())?
            )
        }
        Target::Jump(next) => format!("jumps to {next}"),
    })
}
