//! Types shared by the packet tracers. Each data plane has its own tracer, which evaluates the rules observed in the
//! kernel. Pure.
//!
//! Only the first packet of a connection is traced, because later packets follow its conntrack entry.
//!
//! Invariants: the probabilities of a packet's outcomes sum to 1, and an unrecognized rule yields
//! [`TraceOutcome::Unknown`] rather than a guess.

use crate::NodeFacts;
use crate::service::Protocol;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::trace::*;

/// The effect of the rule that sets [`crate::host::ADMITTED_FLOW_MARK`].
pub const MARKS_SERVICE_FLOW: &str = "marks the connection as Service traffic";

/// The first packet of a connection. It is assumed to enter through an interface that the transit guard covers and to
/// leave through another one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet {
    /// The source address. If it is a node address, the packet is locally generated.
    pub source: IpAddr,
    /// The destination address and port.
    pub destination: SocketAddr,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The endpoint that session affinity has recorded for this client, if any.
    pub remembered: Option<SocketAddr>,
}

/// The final outcome for a traced packet.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TraceOutcome {
    /// The packet is forwarded or delivered locally.
    Reaches {
        /// The destination after DNAT.
        destination: SocketAddr,
        /// Whether the source was replaced with the node's address.
        masqueraded: bool,
    },
    /// The packet is rejected with an ICMP error or a TCP reset.
    Rejected,
    /// The packet is silently dropped.
    Dropped,
    /// The outcome depends on a rule that the tracer does not recognize.
    Unknown,
}

/// The possible outcomes for a packet, with their probabilities.
pub type TraceOutcomes = BTreeMap<TraceOutcome, f64>;

/// The effect of one rule on a traced packet.
#[derive(Clone, Debug, PartialEq)]
pub struct TraceStep {
    /// The table or chain type and the netfilter hook, such as `nat OUTPUT`.
    pub hook: String,
    /// The chain that contains the rule.
    pub chain: String,
    /// The rule's text.
    pub rule: String,
    /// A short description of what the rule did.
    pub effect: String,
    /// The probability that the packet reaches this rule and has this effect applied.
    pub share: f64,
}

/// The complete trace of one packet.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PacketTrace {
    /// The possible outcomes.
    pub ends: TraceOutcomes,
    /// The steps in evaluation order. Identical steps on different branches are merged.
    pub steps: Vec<TraceStep>,
}

impl PacketTrace {
    /// Returns the probability of each outcome, keyed by endpoint address or by `unserved`, `rejected`, `dropped` or
    /// `unknown`. `unserved` means that the packet still has its original `destination`.
    pub fn outcome(&self, destination: SocketAddr) -> BTreeMap<String, f64> {
        let mut outcome = BTreeMap::new();
        for (end, share) in &self.ends {
            let text = match end {
                TraceOutcome::Reaches { destination: reached, .. } if *reached == destination => "unserved".to_owned(),
                TraceOutcome::Reaches { destination: reached, .. } => reached.to_string(),
                TraceOutcome::Rejected => "rejected".to_owned(),
                TraceOutcome::Dropped => "dropped".to_owned(),
                TraceOutcome::Unknown => "unknown".to_owned(),
            };
            *outcome.entry(text).or_default() += share;
        }
        outcome
    }
}

/// Returns `true` if `address` is a loopback or node address.
#[must_use]
pub fn is_local(facts: &NodeFacts, address: IpAddr) -> bool {
    address.is_loopback() || facts.node_ips.contains(&address)
}

/// Identifies a rule by its hook, chain and text.
#[derive(Clone, Copy, Debug)]
pub struct RuleLocation<'a> {
    /// See [`TraceStep::hook`].
    pub hook: &'a str,
    /// See [`TraceStep::chain`].
    pub chain: &'a str,
    /// See [`TraceStep::rule`].
    pub rule: &'a str,
}

/// Builds a [`PacketTrace`] while a tracer evaluates rules.
#[derive(Debug, Default)]
pub struct TraceRecorder {
    trace: PacketTrace,
    step_indices: BTreeMap<[String; 4], usize>,
}

impl TraceRecorder {
    /// Records a rule's effect, adding `share` to an identical earlier step if there is one.
    pub fn record_step(&mut self, location: RuleLocation<'_>, effect: &str, share: f64) {
        let key = [location.hook, location.chain, location.rule, effect].map(str::to_owned);
        if let Some(index) = self.step_indices.get(&key) {
            self.trace.steps[*index].share += share;
            return;
        }
        let [hook, chain, rule, effect] = key.clone();
        self.step_indices.insert(key, self.trace.steps.len());
        self.trace.steps.push(TraceStep { hook, chain, rule, effect, share });
    }

    /// Records the outcome of a branch that has probability `share`.
    pub fn record_outcome(&mut self, end: TraceOutcome, share: f64) {
        *self.trace.ends.entry(end).or_default() += share;
    }

    /// Returns the recorded trace.
    #[must_use]
    pub fn finish(self) -> PacketTrace {
        self.trace
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_identical_steps() {
        let mut recorder = TraceRecorder::default();
        let location = RuleLocation { hook: "nat OUTPUT", chain: "X", rule: "-j Y" };
        recorder.record_step(location, "jumps to Y", 0.25);
        recorder.record_step(RuleLocation { rule: "-j Z", ..location }, "jumps to Z", 0.5);
        recorder.record_step(location, "jumps to Y", 0.25);
        let destination: SocketAddr = "10.96.0.1:80".parse().unwrap();
        recorder.record_outcome(TraceOutcome::Reaches { destination, masqueraded: false }, 0.5);
        recorder.record_outcome(TraceOutcome::Reaches { destination, masqueraded: true }, 0.25);
        recorder.record_outcome(TraceOutcome::Dropped, 0.25);
        let trace = recorder.finish();
        assert_eq!(trace.steps.iter().map(|step| step.share).collect::<Vec<_>>(), [0.5, 0.5]);
        assert_eq!(
            trace.outcome(destination),
            BTreeMap::from([("unserved".to_owned(), 0.75), ("dropped".to_owned(), 0.25)])
        );
    }
}
