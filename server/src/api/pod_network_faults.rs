//! Attributes a broken path of the pod network to the node at fault, and not to those that observe it. Pure.
//!
//! An agent knows only whom it fails to reach. The servers have every node's condition, and can compare them.

use crate::machine::State;
use fairlead_proto::model::host;
use fairlead_proto::model::pod_network::{CONDITION, ISOLATED_REASONS, PEER_REASON};
use fairlead_proto::v1::{HostCondition, HostConditionState};

/// How strongly a failing condition points at its own node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    FailsToReachOne,
    FailsToReachMost,
    OwnFault,
}

fn evidence(condition: &HostCondition) -> Option<Evidence> {
    if condition.r#type != CONDITION || condition.state() != HostConditionState::Failing {
        return None;
    }
    Some(match condition.reason.as_str() {
        PEER_REASON => Evidence::FailsToReachOne,
        reason if ISOLATED_REASONS.contains(&reason) => Evidence::FailsToReachMost,
        _ => Evidence::OwnFault,
    })
}

/// Returns a node's host conditions. One that only observes another node's fault says so, and does not fail.
pub(crate) fn conditions_of(state: &State, node: &str) -> Vec<HostCondition> {
    let reported = |name: &str| state.node(name).map(host::stored_report).unwrap_or_default().conditions;
    let of_live_node = |name: &str| if state.is_live(name) { reported(name) } else { Vec::new() };
    reported(node).into_iter().map(|condition| excuse(condition, of_live_node)).collect()
}

fn excuse(condition: HostCondition, conditions_of: impl Fn(&str) -> Vec<HostCondition>) -> HostCondition {
    let Some(own) = evidence(&condition).filter(|own| *own < Evidence::OwnFault) else { return condition };
    // Every such message has the words "node NAME".
    let words: Vec<&str> = condition.message.split([' ', ',']).collect();
    let mut named = words.windows(2).filter(|pair| pair[0] == "node").map(|pair| pair[1]);
    let is_at_fault = |name: &&str| conditions_of(name).iter().filter_map(evidence).any(|other| other > own);
    let Some(culprit) = named.find(is_at_fault) else { return condition };
    HostCondition {
        state: HostConditionState::Ok.into(),
        message: format!("node {culprit} is not reached, because it has a problem of its own"),
        fix: String::new(),
        ..condition
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failing(reason: &str) -> HostCondition {
        HostCondition {
            r#type: CONDITION.into(),
            state: HostConditionState::Failing.into(),
            reason: reason.into(),
            message: "the host of node n2 answers, but its pod range does not".into(),
            ..HostCondition::default()
        }
    }

    #[test]
    fn observer_passes_only_if_the_named_node_has_stronger_evidence_against_it() {
        let passes = |own: &str, node: &str, other: &str| {
            let conditions_of = |name: &str| if name == node { vec![failing(other)] } else { Vec::new() };
            excuse(failing(own), conditions_of).state() == HostConditionState::Ok
        };
        assert!(passes(PEER_REASON, "n2", "Unreachable") && passes("Unreachable", "n2", "NoTunnel"));
        assert!(!passes(PEER_REASON, "n2", PEER_REASON) && !passes("Unreachable", "n2", "Unreachable"));
        assert!(!passes(PEER_REASON, "n3", "NoTunnel") && !passes("Overlap", "n2", "NoTunnel"));
    }
}
