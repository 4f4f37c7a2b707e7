//! Traces packets through the observed nftables rules and reports the effect of each rule. Pure.
//!
//! Evaluation follows the kernel's order: hook by hook, and the base chains of a hook by priority. A packet from the
//! node to itself re-enters through prerouting, but conntrack has already translated it, so that pass is skipped. The
//! session affinity maps are not read; [`Packet::remembered`] supplies the client's entry instead.
//!
//! Invariant: a rule that cannot be parsed yields [`TraceOutcome::Unknown`].

use crate::nftables::jhash::{jhash, scaled};
use crate::nftables::op::element;
use crate::nftables::parse::{Field, Phrase, Side, Verdict, read};
use crate::nftables::set::{Bytes, CLASS_SHIFT, POOL_MASK, Set, protocol_number};
use crate::nftables::{Observed, Table};
use crate::trace::{At, End, Journal, MARKS_SERVICE_FLOW, Packet, Traced, is_local};
use crate::{Family, NodeFacts};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// The netfilter hooks that the tracer models.
const HOOKS: [&str; 5] = ["prerouting", "input", "forward", "output", "postrouting"];
/// The maximum number of rules evaluated from one base chain. It ends chain loops, which a real kernel would have
/// rejected.
const RULES: usize = 100_000;

/// Traces each of `packets` through the `observed` tables.
#[must_use]
pub fn trace(observed: &Observed, facts: &NodeFacts, packets: &[Packet]) -> Vec<Traced> {
    let empty = Table::default();
    let programs = Family::ALL.map(|family| Program::of(family, observed.tables.get(&family).unwrap_or(&empty)));
    let follow = |packet: &Packet| {
        let program = &programs[usize::from(packet.destination.is_ipv6())];
        let mut tracer = Tracer { program, facts, packet, journal: Journal::default() };
        tracer.run();
        tracer.journal.done()
    };
    packets.iter().map(follow).collect()
}

/// An observed table with its rules parsed.
struct Program<'a> {
    family: Family,
    table: &'a Table,
    chains: BTreeMap<&'a str, Vec<Line<'a>>>,
    hooks: Vec<Hook<'a>>,
    /// The name and first line of a base chain whose hook declaration could not be parsed, if there is one.
    astray: Option<(&'a str, &'a str)>,
}

struct Line<'a> {
    text: &'a str,
    phrases: Option<Vec<Phrase>>,
}

/// A chain that is attached to a netfilter hook.
struct Hook<'a> {
    kind: &'a str,
    hook: &'a str,
    priority: i32,
    drops: bool,
    chain: &'a str,
}

impl<'a> Program<'a> {
    fn of(family: Family, table: &'a Table) -> Self {
        let (mut chains, mut hooks, mut astray) = (BTreeMap::new(), Vec::new(), None);
        for (chain, lines) in &table.structure.chains {
            let begins = lines.first().is_some_and(|line| line.starts_with("type "));
            let line = |text: &'a String| Line { text, phrases: read(family, text) };
            if let Some(first) = lines.first().filter(|_| begins) {
                match Hook::read(chain, first) {
                    Some(hook) => hooks.push(hook),
                    None => astray = Some((chain.as_str(), first.as_str())),
                }
            }
            chains.insert(chain.as_str(), lines.iter().skip(usize::from(begins)).map(line).collect());
        }
        hooks.sort_by_key(|hook| hook.priority);
        Self { family, table, chains, hooks, astray }
    }

    fn element(&self, set: &str, key: &Bytes) -> Option<&Bytes> {
        self.table.elements.get(&(Set::named(set)?, key.clone()))
    }
}

impl<'a> Hook<'a> {
    /// Parses a hook declaration such as `type nat hook prerouting priority dstnat + 1; policy accept;`.
    fn read(chain: &'a str, line: &'a str) -> Option<Self> {
        let (first, policy) = line.strip_prefix("type ")?.split_once("; ")?;
        let (kind, rest) = first.split_once(" hook ")?;
        let (hook, priority) = rest.split_once(" priority ")?;
        HOOKS.contains(&hook).then_some(())?;
        let drops = match policy {
            "policy accept;" => false,
            "policy drop;" => true,
            _ => return None,
        };
        Some(Self { kind, hook, priority: self::priority(priority)?, drops, chain })
    }
}

fn priority(text: &str) -> Option<i32> {
    let named = [("raw", -300), ("mangle", -150), ("dstnat", -100), ("filter", 0), ("security", 50), ("srcnat", 100)];
    let (name, offset) = match text.split_once(' ') {
        Some((name, offset)) => (name, offset.replace(' ', "").parse::<i32>().ok()?),
        None => (text, 0),
    };
    let base = named.iter().find(|(known, _)| *known == name).map(|(_, value)| *value);
    Some(base.or_else(|| name.parse().ok())? + offset)
}

/// The state of the packet on one branch of the trace.
#[derive(Clone)]
struct Walk {
    destination: SocketAddr,
    rewritten: bool,
    masqueraded: bool,
    /// The conntrack mark identifies it as a Service connection.
    is_service_flow: bool,
    /// The value of `meta priority`, which carries the pool ID and class number.
    word: u32,
    likely: f64,
}

/// One branch of the trace: the packet's state, and a call stack of (chain, next position) with the innermost last.
type Way<'a> = (Walk, Vec<(&'a str, usize)>);

/// The result of evaluating one rule.
enum Turn {
    /// The rule did not match or has no verdict, so evaluation continues with the next rule.
    Next,
    Verdict(Verdict),
    /// DNAT to these endpoints with these probabilities. With any remaining probability, evaluation continues with the
    /// next rule.
    Rewrite(BTreeMap<SocketAddr, f64>),
}

struct Tracer<'a> {
    program: &'a Program<'a>,
    facts: &'a NodeFacts,
    packet: &'a Packet,
    journal: Journal,
}

impl<'a> Tracer<'a> {
    fn is_local(&self, address: IpAddr) -> bool {
        is_local(self.facts, address)
    }

    fn run(&mut self) {
        if let Some((chain, rule)) = self.program.astray {
            self.journal.step(
                At { hook: "unknown", chain, rule },
                "unknown hook: cannot determine the chain's effect",
                1.0,
            );
            self.journal.end(End::Unknown, 1.0);
            return;
        }
        let start = Walk {
            destination: self.packet.destination,
            rewritten: false,
            masqueraded: false,
            is_service_flow: false,
            word: 0,
            likely: 1.0,
        };
        let from_here = self.is_local(self.packet.source);
        let walks = self.hook(vec![start], if from_here { "output" } else { "prerouting" });
        for arrives in [false, true] {
            let mut part: Vec<_> =
                walks.iter().filter(|walk| self.is_local(walk.destination.ip()) == arrives).cloned().collect();
            let hooks: &[&str] = match (from_here, arrives) {
                (true, true) => &["postrouting", "input"],
                (true, false) => &["postrouting"],
                (false, true) => &["input"],
                (false, false) => &["forward", "postrouting"],
            };
            for hook in hooks {
                part = self.hook(part, hook);
            }
            for walk in part {
                let end = End::Reaches { destination: walk.destination, masqueraded: walk.masqueraded };
                self.journal.end(end, walk.likely);
            }
        }
    }

    /// Evaluates the base chains of a hook and returns the packet states that pass them all.
    fn hook(&mut self, mut walks: Vec<Walk>, name: &str) -> Vec<Walk> {
        let program = self.program;
        for hook in program.hooks.iter().filter(|hook| hook.hook == name) {
            let mut passed = Vec::new();
            for walk in walks {
                self.chain(walk, hook, &mut passed);
            }
            walks = passed;
        }
        walks
    }

    /// Follows every branch through one base chain and appends the accepted packet states to `passed`.
    fn chain(&mut self, walk: Walk, hook: &Hook<'a>, passed: &mut Vec<Walk>) {
        let label = format!("{} {}", hook.kind, hook.hook);
        let mut ways: Vec<Way<'a>> = vec![(walk, vec![(hook.chain, 0)])];
        let mut rules = 0;
        while let Some((walk, mut stack)) = ways.pop() {
            rules += 1;
            let Some((chain, at)) = stack.last_mut().map(|(chain, at)| {
                *at += 1;
                (*chain, *at - 1)
            }) else {
                if hook.drops {
                    self.journal.end(End::Dropped, walk.likely);
                } else {
                    passed.push(walk);
                }
                continue;
            };
            let line = self.program.chains.get(chain).map(|lines| lines.get(at));
            match line {
                _ if rules > RULES => self.journal.end(End::Unknown, walk.likely),
                Some(Some(line)) => {
                    let location = At { hook: &label, chain, rule: line.text };
                    self.rule((location, line), (walk, stack), (&mut ways, passed));
                }
                Some(None) => {
                    stack.pop();
                    ways.push((walk, stack));
                }
                None => self.journal.end(End::Unknown, walk.likely),
            }
        }
    }

    fn rule(
        &mut self,
        (at, line): (At<'_>, &'a Line<'a>),
        (mut walk, mut stack): Way<'a>,
        (ways, passed): (&mut Vec<Way<'a>>, &mut Vec<Walk>),
    ) {
        let Some(phrases) = &line.phrases else {
            self.journal.step(at, "unknown rule: cannot determine its effect", walk.likely);
            self.journal.end(End::Unknown, walk.likely);
            return;
        };
        let mut effects = Vec::new();
        let turn = self.phrases(phrases, &mut walk, &mut effects);
        if !effects.is_empty() {
            self.journal.step(at, &effects.join("; "), walk.likely);
        }
        match turn {
            Turn::Next => ways.push((walk, stack)),
            Turn::Rewrite(shares) => {
                let missing = 1.0 - shares.values().sum::<f64>();
                if missing > 1e-9 {
                    ways.push((Walk { likely: walk.likely * missing, ..walk.clone() }, stack));
                }
                for (destination, share) in shares {
                    let likely = walk.likely * share;
                    passed.push(Walk { destination, rewritten: true, likely, ..walk.clone() });
                }
            }
            Turn::Verdict(Verdict::Jump(chain)) => {
                stack.extend(self.named(&chain).map(|chain| (chain, 0)));
                ways.push((walk, stack));
            }
            Turn::Verdict(Verdict::Goto(chain)) => {
                stack.pop();
                stack.extend(self.named(&chain).map(|chain| (chain, 0)));
                ways.push((walk, stack));
            }
            Turn::Verdict(Verdict::Return) => {
                stack.pop();
                ways.push((walk, stack));
            }
            Turn::Verdict(Verdict::Accept) => passed.push(walk),
            Turn::Verdict(Verdict::Masquerade) => passed.push(Walk { masqueraded: true, ..walk }),
            Turn::Verdict(Verdict::Drop) => self.journal.end(End::Dropped, walk.likely),
            Turn::Verdict(Verdict::Reject) => self.journal.end(End::Rejected, walk.likely),
        }
    }

    /// Returns the chain's name with the table's lifetime, or `None` if the chain does not exist.
    fn named(&self, chain: &str) -> Option<&'a str> {
        self.program.chains.get_key_value(chain).map(|(name, _)| *name)
    }

    /// Evaluates a rule's statements in order, until one fails to match or ends the rule.
    fn phrases(&self, phrases: &[Phrase], walk: &mut Walk, effects: &mut Vec<String>) -> Turn {
        for phrase in phrases {
            let holds = match phrase {
                Phrase::Load(key, map) => {
                    let key = self.key(walk, key, 0);
                    let found = self.program.element(map, &key).and_then(|data| data.number_at(0));
                    effects.push(self.look_up(map, (&key, found.is_some())));
                    walk.word = found.unwrap_or(walk.word);
                    found.is_some()
                }
                Phrase::In(key, set) => {
                    let key = self.key(walk, key, 0);
                    let holds = self.program.element(set, &key).is_some();
                    if holds {
                        effects.push(self.look_up(set, (&key, true)));
                    }
                    holds
                }
                Phrase::Clear => {
                    walk.word = 0;
                    effects.push("clears the pool tag in meta priority".to_owned());
                    true
                }
                Phrase::MarkServiceFlow => {
                    walk.is_service_flow = true;
                    effects.push(MARKS_SERVICE_FLOW.to_owned());
                    true
                }
                Phrase::Remember(_) => {
                    effects.push("records the client for session affinity".to_owned());
                    true
                }
                Phrase::Pick(key, map) => return self.pick((walk, key), map, effects),
                Phrase::Rewrite(key, map) => return self.rewrite((walk, key), map, effects),
                Phrase::Verdict(verdict) => {
                    effects.push(said(verdict));
                    return Turn::Verdict(verdict.clone());
                }
                other => self.matches(other, walk),
            };
            if !holds {
                return Turn::Next;
            }
        }
        Turn::Next
    }

    fn matches(&self, phrase: &Phrase, walk: &Walk) -> bool {
        let address = |side: &Side| match side {
            Side::Source => self.packet.source,
            Side::Destination => walk.destination.ip(),
        };
        match phrase {
            Phrase::State(name, negated) => (name == "new") != *negated,
            Phrase::Rewritten => walk.rewritten,
            Phrase::ServiceFlow(negated) => walk.is_service_flow != *negated,
            Phrase::Interface(bridged) => !bridged,
            Phrase::HasClass => walk.word >> CLASS_SHIFT != 0,
            Phrase::Local(side, negated) => self.is_local(address(side)) != *negated,
            Phrase::Net(side, net, negated) => net.contains(&address(side)) != *negated,
            Phrase::Is(protocol) => self.packet.protocol == *protocol,
            _ => false,
        }
    }

    fn pick(&self, (walk, key): (&Walk, &[Field]), map: &str, effects: &mut Vec<String>) -> Turn {
        let class = self.key(walk, key, 0).number_at(0).unwrap_or_default() >> CLASS_SHIFT;
        let chain = u16::try_from(class).ok().and_then(|class| self.program.table.structure.picks.get(&class));
        match chain {
            Some(chain) => {
                effects.push(format!("class {class} of pool {} selects chain {chain}", walk.word & POOL_MASK));
                Turn::Verdict(Verdict::Goto(chain.clone()))
            }
            None => {
                effects.push(format!("class {class} is not in {map}"));
                Turn::Next
            }
        }
    }

    fn rewrite(&self, (walk, key): (&Walk, &[Field]), map: &str, effects: &mut Vec<String>) -> Turn {
        let Some(Set::Endpoints(_)) = Set::named(map) else {
            return match self.packet.remembered {
                Some(endpoint) => {
                    effects.push(format!("assuming that the client has session affinity to {endpoint}"));
                    Turn::Rewrite(BTreeMap::from([(endpoint, 1.0)]))
                }
                None => {
                    effects.push(format!("assuming that the client has no entry in {map}"));
                    Turn::Next
                }
            };
        };
        let pool = walk.word & POOL_MASK;
        let (slots, mut text) = self.slots(key);
        text.push_str(&format!(" of pool {pool}"));
        let all = f64::from(u32::try_from(slots.len()).unwrap_or(u32::MAX));
        let mut counts: BTreeMap<SocketAddr, u32> = BTreeMap::new();
        let mut missing = 0_u32;
        for slot in slots {
            let data = self.program.element(map, &self.key(walk, key, slot));
            match data.and_then(|data| data.to_endpoint(self.program.family)) {
                Some(endpoint) => *counts.entry(endpoint).or_default() += 1,
                None => missing += 1,
            }
        }
        let endpoints = counts.iter().map(|(endpoint, count)| format!("{count} for {endpoint}"));
        for part in endpoints.chain((missing > 0).then(|| format!("{missing} empty"))) {
            text.push_str(", ");
            text.push_str(&part);
        }
        effects.push(text);
        Turn::Rewrite(counts.into_iter().map(|(endpoint, count)| (endpoint, f64::from(count) / all)).collect())
    }

    /// Returns the equally likely slots that `key` may select, and a description of the selection.
    fn slots(&self, key: &[Field]) -> (Vec<u32>, String) {
        for field in key {
            match field {
                Field::Draw(count) => return ((0..*count).collect(), format!("randomly selects one of {count} slots")),
                Field::Hash(count, seed) => {
                    let slot = scaled(jhash(Bytes::address(self.packet.source).as_slice(), *seed), *count);
                    return (vec![slot], format!("the source address hash selects slot {slot} of {count}"));
                }
                _ => {}
            }
        }
        (vec![0], "selects slot 0".to_owned())
    }

    fn look_up(&self, set: &str, (key, found): (&Bytes, bool)) -> String {
        let family = self.program.family;
        let Some(known) = Set::named(set) else {
            return format!("unknown set {set}");
        };
        let number = |bytes: &Bytes| bytes.number_at(0).unwrap_or_default();
        let data = number(self.program.element(set, key).unwrap_or(&Bytes::NONE));
        let shown = element(family, (known, key, &Bytes::NONE));
        let shown = match known {
            Set::Pools | Set::Sticky(_) => format!("pool {}", number(key) & POOL_MASK),
            _ => shown.split(" : ").next().unwrap_or_default().to_owned(),
        };
        match (found, known) {
            (true, Set::Pools) => format!("{shown} has class {}", data >> CLASS_SHIFT),
            (true, known) if known.is_map() => format!("{shown} in {set} maps to pool {data}"),
            (true, _) => format!("{shown} is in {set}"),
            (false, _) => format!("{shown} is not in {set}"),
        }
    }

    /// Encodes a lookup key, using `slot` as the value of a random or hashed field.
    fn key(&self, walk: &Walk, fields: &[Field], slot: u32) -> Bytes {
        let mut bytes = Vec::new();
        let port = |port: u16| [port.to_be_bytes().as_slice(), &[0, 0]].concat();
        let address = |address: IpAddr| Bytes::address(address).as_slice().to_vec();
        for field in fields {
            bytes.extend(match field {
                Field::Source => address(self.packet.source),
                Field::SourceUnder(mask) => {
                    let both = address(self.packet.source).into_iter().zip(address(*mask));
                    both.map(|(source, mask)| source & mask).collect()
                }
                Field::SourceTail => address(self.packet.source).split_off(4),
                Field::Destination => address(walk.destination.ip()),
                Field::FirstDestination => address(self.packet.destination.ip()),
                Field::Protocol => vec![protocol_number(self.packet.protocol), 0, 0, 0],
                Field::Port => port(walk.destination.port()),
                Field::FirstPort => port(self.packet.destination.port()),
                Field::Word(mask) => (walk.word & mask).to_ne_bytes().to_vec(),
                Field::Draw(_) | Field::Hash(..) => slot.to_ne_bytes().to_vec(),
            });
        }
        Bytes::read(&bytes)
    }
}

fn said(verdict: &Verdict) -> String {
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
            assert_eq!(priority(text), number, "{text}");
        }
        assert!(Hook::read("x", "type filter hook input priority filter; policy accept;").is_some());
        assert!(Hook::read("x", "type filter hook input device eth0 priority 0; policy queue;").is_none());
    }
}
