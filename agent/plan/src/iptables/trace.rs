//! Traces packets through the observed iptables rules and reports the effect of each rule. Pure.
//!
//! Evaluation follows the kernel's order: nat PREROUTING or OUTPUT, routing, filter INPUT, FORWARD or OUTPUT, and nat
//! POSTROUTING. Rules of other programs are visible only in the built-in chains. An unrecognized rule there is reported
//! and skipped; in one of Fairlead's chains it yields [`TraceOutcome::Unknown`].
//!
//! Long chains are indexed by address and port, so a trace costs O(candidate rules) rather than O(Services).

use crate::iptables::observed::{Line, Observed};
use crate::iptables::rule::{Net, Recent, Rule, Target};
use crate::iptables::{Space, Table};
use crate::trace::{At, End, Journal, MARKS_SERVICE_FLOW, Packet, Traced, is_local};
use crate::{Family, NodeFacts};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// The maximum number of rules evaluated in one table, summed over all branches.
const RULES: usize = 100_000;
/// Chains with more rules than this are indexed.
const SHORT: usize = 32;

/// Traces each of `packets` through the `observed` rules.
#[must_use]
pub fn trace(observed: &Observed, facts: &NodeFacts, packets: &[Packet]) -> Vec<Traced> {
    let index = Index::of(observed);
    let follow = |packet: &Packet| {
        let mut tracer = Tracer { observed, index: &index, facts, packet, journal: Journal::default() };
        tracer.run();
        tracer.journal.done()
    };
    packets.iter().map(follow).collect()
}

/// The indexes of all long chains.
struct Index<'a>(BTreeMap<(Space, &'a str), Places>);

/// The positions of a chain's rules, grouped by the destination that they match.
#[derive(Default)]
struct Places {
    by_address: BTreeMap<IpAddr, Vec<usize>>,
    /// Rules that match a port but no single address.
    by_port: BTreeMap<u16, Vec<usize>>,
    others: Vec<usize>,
}

impl<'a> Index<'a> {
    fn of(observed: &'a Observed) -> Self {
        let mut index = BTreeMap::new();
        for (space, chains) in &observed.chains {
            for (chain, lines) in chains.iter().filter(|(_, lines)| lines.len() > SHORT) {
                index.insert((*space, chain.as_str()), Places::of(lines));
            }
        }
        Self(index)
    }
}

impl Places {
    fn of(lines: &[Line]) -> Self {
        let mut places = Self::default();
        for (at, line) in lines.iter().enumerate() {
            let rule = line.rule.as_ref();
            let host = |net: &&Net| !net.negated && net.net.prefix_len() == net.net.max_prefix_len();
            let address = rule.and_then(|rule| rule.destination.as_ref()).filter(host).map(|net| net.net.addr());
            let port = rule.and_then(|rule| rule.destination_port);
            match (address, port) {
                (Some(address), _) => places.by_address.entry(address).or_default().push(at),
                (None, Some(port)) => places.by_port.entry(port).or_default().push(at),
                (None, None) => places.others.push(at),
            }
        }
        places
    }

    /// Returns the first position at or after `from` whose rule may match `destination`.
    fn next(&self, from: usize, destination: SocketAddr) -> Option<usize> {
        let first = |places: &Vec<usize>| places.get(places.partition_point(|place| *place < from)).copied();
        let address = self.by_address.get(&destination.ip()).and_then(first);
        let port = self.by_port.get(&destination.port()).and_then(first);
        [address, port, first(&self.others)].into_iter().flatten().min()
    }
}

/// The state of the packet on one branch of the trace.
#[derive(Clone)]
struct Walk {
    destination: SocketAddr,
    masqueraded: bool,
    mark: u32,
    is_service_flow: bool,
    likely: f64,
}

/// One branch of the trace: the packet's state, and a call stack of (chain, next position) with the innermost last.
type Way = (Walk, Vec<(String, usize)>);

struct Tracer<'a> {
    observed: &'a Observed,
    index: &'a Index<'a>,
    facts: &'a NodeFacts,
    packet: &'a Packet,
    journal: Journal,
}

impl Tracer<'_> {
    fn is_local(&self, address: IpAddr) -> bool {
        is_local(self.facts, address)
    }

    fn run(&mut self) {
        let start = Walk {
            destination: self.packet.destination,
            masqueraded: false,
            mark: 0,
            is_service_flow: false,
            likely: 1.0,
        };
        let from_here = self.is_local(self.packet.source);
        let first = if from_here { "OUTPUT" } else { "PREROUTING" };
        let walks = self.pass(vec![start], (Table::Nat, first));
        for arrives in [false, true] {
            let mut part: Vec<_> =
                walks.iter().filter(|walk| self.is_local(walk.destination.ip()) == arrives).cloned().collect();
            let hooks: &[&str] = match (from_here, arrives) {
                (true, true) => &["OUTPUT", "INPUT"],
                (true, false) => &["OUTPUT"],
                (false, true) => &["INPUT"],
                (false, false) => &["FORWARD"],
            };
            for hook in hooks {
                part = self.pass(part, (Table::Filter, hook));
            }
            if from_here || !arrives {
                part = self.pass(part, (Table::Nat, "POSTROUTING"));
            }
            for walk in part {
                let end = End::Reaches { destination: walk.destination, masqueraded: walk.masqueraded };
                self.journal.end(end, walk.likely);
            }
        }
    }

    /// Evaluates a built-in chain and returns the packet states that pass it.
    fn pass(&mut self, walks: Vec<Walk>, (table, hook): (Table, &str)) -> Vec<Walk> {
        let mut passed = Vec::new();
        for walk in walks {
            let space = Space::new(Family::of(walk.destination.ip()), table);
            let mut ways: Vec<Way> = vec![(walk, vec![(hook.to_owned(), 0)])];
            let mut rules = 0;
            while let Some((walk, mut stack)) = ways.pop() {
                rules += 1;
                match self.next(space, &mut stack, &walk) {
                    _ if rules > RULES => self.journal.end(End::Unknown, walk.likely),
                    None => passed.push(walk),
                    Some((chain, line)) => {
                        let name = format!("{} {hook}", table.name());
                        let at = At { hook: &name, chain: &chain, rule: &line.text };
                        match &line.rule {
                            Some(rule) => passed.extend(self.take((space, at, rule), (walk, stack), &mut ways)),
                            None if self.facts.names.owns(&chain) => {
                                self.journal.step(at, "unknown rule: cannot determine its effect", walk.likely);
                                self.journal.end(End::Unknown, walk.likely);
                            }
                            None => {
                                self.journal.step(at, "skipped: not a Fairlead rule", walk.likely);
                                ways.push((walk, stack));
                            }
                        }
                    }
                }
            }
        }
        passed
    }

    /// Advances to the next rule that matches or is unrecognized, popping exhausted chains off `stack`.
    fn next(&self, space: Space, stack: &mut Vec<(String, usize)>, walk: &Walk) -> Option<(String, Line)> {
        while let Some((chain, at)) = stack.last_mut() {
            let lines = self.observed.chain(space, chain);
            let place = match self.index.0.get(&(space, chain.as_str())) {
                Some(places) => places.next(*at, walk.destination),
                None => Some(*at),
            };
            let Some(line) = place.and_then(|place| lines.get(place)) else {
                stack.pop();
                continue;
            };
            *at = place.unwrap_or(*at) + 1;
            if line.rule.as_ref().is_none_or(|rule| self.matches((space, rule), walk)) {
                return Some((chain.clone(), line.clone()));
            }
        }
        None
    }

    /// Applies a matching rule. Returns the packet's state if it leaves the table; continuing branches go to
    /// `branches`.
    fn take(
        &mut self,
        (space, at, rule): (Space, At<'_>, &Rule),
        (mut walk, mut stack): Way,
        ways: &mut Vec<Way>,
    ) -> Option<Walk> {
        let mut chance = String::new();
        if let Some(probability) = rule.probability {
            let share = f64::from(probability) / f64::from(1_u32 << 31);
            let mut passed = walk.clone();
            passed.likely *= 1.0 - share;
            ways.push((passed, stack.clone()));
            walk.likely *= share;
            chance = format!("selected with probability {share:.4}, ");
        }
        let effect = self.effect(space, &rule.target);
        if rule.target != Target::None || rule.recent.is_some() {
            self.journal.step(at, &format!("{chance}{effect}"), walk.likely);
        }
        match &rule.target {
            Target::None => ways.push((walk, stack)),
            Target::Mark { value, mask } => {
                walk.mark = (walk.mark & !mask) ^ value;
                ways.push((walk, stack));
            }
            Target::MarkServiceFlow => ways.push((Walk { is_service_flow: true, ..walk }, stack)),
            // The kernel rejects chain loops, so this is not a valid ruleset.
            Target::Jump(next) if stack.iter().any(|(chain, _)| chain == next) => {
                self.journal.end(End::Unknown, walk.likely);
            }
            Target::Jump(next) => {
                stack.push((next.clone(), 0));
                ways.push((walk, stack));
            }
            Target::Return => {
                stack.pop();
                ways.push((walk, stack));
            }
            Target::Accept => return Some(walk),
            Target::Drop => self.journal.end(End::Dropped, walk.likely),
            Target::Reject | Target::Reset => self.journal.end(End::Rejected, walk.likely),
            Target::Masquerade => return Some(Walk { masqueraded: true, ..walk }),
            Target::Dnat(endpoint) => return Some(Walk { destination: *endpoint, ..walk }),
        }
        None
    }

    fn effect(&self, space: Space, target: &Target) -> String {
        match target {
            Target::None => "records the client for session affinity".to_owned(),
            Target::Mark { mask: 0, .. } => "clears the masquerade mark".to_owned(),
            Target::Mark { value, .. } => format!("marks the packet for masquerading ({value:#x})"),
            Target::MarkServiceFlow => MARKS_SERVICE_FLOW.to_owned(),
            Target::Jump(next) if self.observed.has(space, next) => format!("jumps to {next}"),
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

    fn matches(&self, (space, rule): (Space, &Rule), walk: &Walk) -> bool {
        let net = |net: &Option<Net>, ip: IpAddr| net.is_none_or(|net| net.net.contains(&ip) != net.negated);
        let port = rule.destination_port.is_none_or(|port| port == walk.destination.port());
        let mark = rule.mark.is_none_or(|(value, mask, negated)| (walk.mark & mask == value) != negated);
        let remembered = match (&rule.recent, &rule.target) {
            (Some(Recent::Check(..)), Target::Jump(chain)) => {
                self.packet.remembered.is_some() && self.endpoint(space, chain) == self.packet.remembered
            }
            (Some(Recent::Check(..)), _) => false,
            (Some(Recent::Set(_)) | None, _) => true,
        };
        net(&rule.source, self.packet.source)
            && net(&rule.destination, walk.destination.ip())
            && rule.protocol.is_none_or(|protocol| protocol == self.packet.protocol)
            && port
            && mark
            && remembered
            && rule
                .states
                .is_none_or(|states| states.new || (states.dnat && walk.destination != self.packet.destination))
            && (!rule.service_flow || walk.is_service_flow)
            && !rule.same_interface
            && (!rule.source_local || self.is_local(self.packet.source))
            && (!rule.destination_local || self.is_local(walk.destination.ip()))
    }

    /// Returns the endpoint of the first DNAT rule in `chain`.
    fn endpoint(&self, space: Space, chain: &str) -> Option<SocketAddr> {
        self.observed.chain(space, chain).iter().find_map(|line| match line.rule.as_ref()?.target {
            Target::Dnat(endpoint) => Some(endpoint),
            _ => None,
        })
    }
}
