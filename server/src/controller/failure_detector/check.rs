//! One check of a node: what is asked, and the verdict that the observations add up to. Pure.
//!
//! Invariant: a host is unreachable only if nobody saw a sign of life, the leader had a quorum, and two observers found
//! conclusive silence (one, if there is no second).

use crate::failover_timers::leader::DEADLINE_MARGIN;
use fairlead_proto::v1::HostCheckAnswer;
use std::time::Duration;

/// Maximum number of other nodes that take part in a check. Two must answer, even if a part of the cluster has just
/// died and nobody has noticed yet.
pub(super) const MAX_OBSERVERS: usize = 5;
/// The leader's own connections count as an observer's if fewer nodes than this take part.
const ENOUGH_OBSERVERS: usize = 3;

/// The question that a check answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Does the host respond at all?
    Suspicion,
    /// Is this silent host dead, because it still does not respond?
    Death,
    /// Is the agent of this address owner silent while other agents answer? No probes are sent.
    Owner,
    /// Do the endpoints of this silent node still accept connections?
    Endpoints,
}

/// A check to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Check {
    pub(super) node: String,
    pub(super) purpose: Purpose,
    /// The number of earlier checks of this node, so that successive checks can try different endpoints.
    pub(super) round: u64,
    pub(super) observers: Vec<String>,
    /// How long each observer probes.
    pub(super) window: Duration,
    /// Wait for every observer. Set if a suspicion of the host was just refuted, so that only some may reach it.
    pub(super) is_disputed: bool,
}

impl Check {
    /// Returns the time after which the check ends with the observations that it has.
    pub(super) fn deadline(&self) -> Duration {
        self.window * 3 / 2 + DEADLINE_MARGIN
    }
}

/// One result that arrives during a check.
#[derive(Clone, Debug)]
pub(super) enum Observation {
    /// The checked node's own agent answered.
    Agent,
    /// The answer of an observer.
    Node(String, HostCheckAnswer),
    /// The result of the leader's own connections.
    Leader(HostCheckAnswer),
    /// A quorum has confirmed the leader since the check began, so the leader is not the one that is cut off.
    Quorum,
    /// No quorum confirmed the leader within the window.
    NoQuorum,
}

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    AgentAnswered,
    /// The agent did not answer, but another one did.
    AgentSilent,
    /// An endpoint accepted a connection, or the host responded and has no endpoint that can be checked.
    InService,
    HostResponded,
    Unreachable,
    /// Only one observer found the host silent, and no other could tell.
    Unconfirmed,
    Inconclusive,
    /// There is no observer, and no endpoint that the leader could connect to.
    Uncheckable,
}

impl Verdict {
    /// Returns the verdict's name in logs and metrics.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::AgentAnswered => "agent-answered",
            Self::AgentSilent => "agent-silent",
            Self::InService => "in-service",
            Self::HostResponded => "host-responded",
            Self::Unreachable => "unreachable",
            Self::Unconfirmed | Self::Inconclusive | Self::Uncheckable => "inconclusive",
        }
    }
}

/// A verdict, and what the check showed about its observers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CheckResult {
    pub(super) verdict: Verdict,
    /// The observers that answered.
    pub(super) witnesses: Vec<String>,
    /// The observers that let the deadline pass.
    pub(super) absent: Vec<String>,
}

/// Collects the observations of one check.
#[derive(Debug)]
pub(super) struct Tally {
    check: Check,
    has_endpoints: bool,
    agent_answered: bool,
    host_responded: bool,
    endpoint_accepted: bool,
    has_quorum: bool,
    /// Whether the leader's connections were conclusive, once they have ended.
    leader: Option<bool>,
    witnesses: Vec<String>,
    conclusive_witnesses: usize,
}

impl Tally {
    /// Starts a tally. `has_endpoints` says whether the check connects to any endpoint.
    pub(super) fn new(check: Check, has_endpoints: bool) -> Self {
        Self {
            check,
            has_endpoints,
            agent_answered: false,
            host_responded: false,
            endpoint_accepted: false,
            has_quorum: false,
            leader: None,
            witnesses: Vec::new(),
            conclusive_witnesses: 0,
        }
    }

    /// Adds an observation, and returns the result if no further one is needed. Each source may be added only once.
    pub(super) fn record(&mut self, observation: Observation) -> Option<CheckResult> {
        match observation {
            Observation::Agent => self.agent_answered = true,
            Observation::Quorum => self.has_quorum = true,
            // The host cannot be found unreachable any more, and waiting would delay the next check.
            Observation::NoQuorum if self.check.purpose == Purpose::Suspicion => {
                return Some(CheckResult { absent: Vec::new(), ..self.finish() });
            }
            Observation::NoQuorum => {}
            Observation::Leader(answer) => {
                self.record_signs_of_life(answer);
                self.leader = Some(answer.conclusive);
            }
            Observation::Node(observer, answer) => {
                self.record_signs_of_life(answer);
                self.conclusive_witnesses += usize::from(answer.conclusive);
                self.witnesses.push(observer);
            }
        }
        let verdict = self.verdict();
        let is_complete =
            self.has_quorum && self.leader.is_some() && self.witnesses.len() == self.check.observers.len();
        let is_final = match (self.check.purpose, verdict) {
            (_, Verdict::AgentAnswered | Verdict::InService)
            | (Purpose::Suspicion | Purpose::Death, Verdict::HostResponded) => true,
            (Purpose::Suspicion | Purpose::Death, Verdict::Unreachable) => is_complete || !self.check.is_disputed,
            (Purpose::Owner, _) => false,
            _ => is_complete,
        };
        is_final.then(|| CheckResult { verdict, witnesses: self.witnesses.clone(), absent: Vec::new() })
    }

    /// Returns the result at the deadline.
    pub(super) fn finish(&self) -> CheckResult {
        let absent = self.check.observers.iter().filter(|observer| !self.witnesses.contains(observer));
        CheckResult { verdict: self.verdict(), witnesses: self.witnesses.clone(), absent: absent.cloned().collect() }
    }

    fn record_signs_of_life(&mut self, answer: HostCheckAnswer) {
        self.host_responded |= answer.host_responded || answer.endpoint_accepted;
        self.endpoint_accepted |= answer.endpoint_accepted;
    }

    fn verdict(&self) -> Verdict {
        let is_in_service = self.endpoint_accepted || (self.host_responded && !self.has_endpoints);
        match self.check.purpose {
            _ if self.agent_answered => Verdict::AgentAnswered,
            Purpose::Owner if self.has_quorum && !self.witnesses.is_empty() => Verdict::AgentSilent,
            Purpose::Owner => Verdict::Inconclusive,
            Purpose::Endpoints if is_in_service => Verdict::InService,
            _ if self.host_responded => Verdict::HostResponded,
            _ if self.has_quorum && self.has_enough_observers() => Verdict::Unreachable,
            _ if self.has_quorum && self.conclusive_witnesses > 0 => Verdict::Unconfirmed,
            _ if self.has_quorum && self.check.observers.is_empty() && !self.has_endpoints => Verdict::Uncheckable,
            _ => Verdict::Inconclusive,
        }
    }

    fn has_enough_observers(&self) -> bool {
        // The leader often shares its host, and so its link, with an observer. It counts only where nodes are scarce.
        let leader_counts = self.has_endpoints && self.check.observers.len() < ENOUGH_OBSERVERS;
        let required = (self.check.observers.len() + usize::from(leader_counts)).clamp(1, 2);
        self.conclusive_witnesses + usize::from(leader_counts && self.leader == Some(true)) >= required
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Observation::{Agent, Leader, Quorum};

    const SILENCE: HostCheckAnswer =
        HostCheckAnswer { host_responded: false, endpoint_accepted: false, conclusive: true };
    const STALLED: HostCheckAnswer = HostCheckAnswer { conclusive: false, ..SILENCE };
    const RESPONSE: HostCheckAnswer = HostCheckAnswer { host_responded: true, ..SILENCE };
    const ACCEPTED: HostCheckAnswer = HostCheckAnswer { endpoint_accepted: true, ..RESPONSE };

    fn start(purpose: Purpose, observers: usize, has_endpoints: bool) -> Tally {
        let observers = (0..observers).map(|index| index.to_string()).collect();
        let check =
            Check { node: "x".into(), purpose, round: 0, observers, window: Duration::ZERO, is_disputed: false };
        Tally::new(check, has_endpoints)
    }

    fn node(index: usize, answer: HostCheckAnswer) -> Observation {
        Observation::Node(index.to_string(), answer)
    }

    /// Returns the verdict, and whether it was reached before the deadline.
    fn run(mut tally: Tally, observations: &[Observation]) -> (Verdict, bool) {
        let early = observations.iter().find_map(|observation| tally.record(observation.clone()));
        early.map_or((tally.finish().verdict, false), |result| (result.verdict, true))
    }

    #[test]
    fn unreachable_needs_two_observers_and_does_not_wait_for_a_third() {
        let suspicion = |observers, has_endpoints, observations: &[Observation]| {
            run(start(Purpose::Suspicion, observers, has_endpoints), observations)
        };
        let (unreachable, undecided) = ((Verdict::Unreachable, true), (Verdict::Unconfirmed, false));
        assert_eq!(suspicion(3, true, &[Quorum, node(0, SILENCE), node(2, SILENCE)]), unreachable);
        assert_eq!(suspicion(3, true, &[Quorum, node(0, SILENCE), Leader(SILENCE)]), undecided);
        assert_eq!(suspicion(3, true, &[Quorum, node(0, SILENCE), node(1, STALLED)]), undecided);
        assert_eq!(suspicion(2, true, &[Quorum, node(0, SILENCE), Leader(SILENCE)]), unreachable);
        let without_quorum = suspicion(2, true, &[node(0, SILENCE), node(1, SILENCE), Leader(SILENCE)]);
        assert_eq!(without_quorum, (Verdict::Inconclusive, false));
        assert_eq!(suspicion(1, true, &[Quorum, Leader(SILENCE)]), (Verdict::Inconclusive, false));
        assert_eq!(suspicion(2, false, &[Quorum, node(0, SILENCE), Leader(STALLED)]), undecided);
        assert_eq!(suspicion(1, true, &[Quorum, node(0, SILENCE)]), undecided);
        assert_eq!(suspicion(1, false, &[Quorum, node(0, SILENCE)]), unreachable, "there is no second observer");
        assert_eq!(suspicion(0, false, &[Quorum, Leader(STALLED)]), (Verdict::Uncheckable, true));
    }

    #[test]
    fn suspicion_check_ends_when_the_quorum_is_not_confirmed() {
        let observations = [node(0, SILENCE), node(1, SILENCE), Observation::NoQuorum];
        assert_eq!(run(start(Purpose::Suspicion, 3, true), &observations), (Verdict::Inconclusive, true));
    }

    #[test]
    fn any_sign_of_life_refutes_a_suspicion() {
        for (sign, verdict) in [
            (Agent, Verdict::AgentAnswered),
            (node(1, RESPONSE), Verdict::HostResponded),
            (Leader(ACCEPTED), Verdict::HostResponded),
        ] {
            assert_eq!(run(start(Purpose::Suspicion, 3, true), &[Quorum, node(0, SILENCE), sign]), (verdict, true));
        }
    }

    #[test]
    fn disputed_check_waits_for_a_slow_observer() {
        let observations = [Quorum, node(0, SILENCE), Leader(SILENCE), node(1, RESPONSE)];
        for (count, expected) in [(4, (Verdict::HostResponded, true)), (3, (Verdict::Unreachable, false))] {
            let mut tally = start(Purpose::Suspicion, 2, true);
            tally.check.is_disputed = true;
            assert_eq!(run(tally, &observations[..count]), expected);
        }
    }

    #[test]
    fn endpoints_are_in_service_if_anyone_can_connect() {
        let refused = [Quorum, node(0, RESPONSE), Leader(RESPONSE)];
        let endpoints = |observers, has_endpoints| start(Purpose::Endpoints, observers, has_endpoints);
        assert_eq!(run(endpoints(1, true), &refused), (Verdict::HostResponded, true));
        assert_eq!(run(endpoints(1, false), &refused), (Verdict::InService, true));
        let late = [Quorum, node(0, SILENCE), Leader(SILENCE), node(1, ACCEPTED)];
        assert_eq!(run(endpoints(2, true), &late), (Verdict::InService, true));
    }

    #[test]
    fn owner_is_silent_only_at_the_deadline_and_if_another_agent_answered() {
        let owner = |observations: &[Observation]| run(start(Purpose::Owner, 1, false), observations);
        assert_eq!(owner(&[Quorum, Leader(STALLED), node(0, STALLED)]), (Verdict::AgentSilent, false));
        assert_eq!(owner(&[Quorum, Leader(STALLED), node(0, STALLED), Agent]), (Verdict::AgentAnswered, true));
        assert_eq!(owner(&[Quorum, Leader(STALLED)]), (Verdict::Inconclusive, false));
    }
}
