//! The host's filter rules, in the form in which they are copied. Pure.
//!
//! A rule's conditions stay text in the syntax of its own firewall, so that the kernel evaluates them and none has to be
//! understood. Only what a rule is about, and its verdict, are known here.

use std::collections::{BTreeMap, BTreeSet};

/// Where the host applies a base chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Hook {
    Input,
    Forward,
}

/// The conntrack state of a client's packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    New,
    Established,
}

/// What a condition singles packets out by. The protocol, TCP flags and an overall rate limit single out nobody.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// The source address, or anything that is not recognized, such as a country.
    Client,
    Interface,
    Destination,
    Port,
}

pub(super) type Subjects = BTreeSet<Subject>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The rule only updates a list of clients that other rules read.
    #[default]
    Continue,
    Accept,
    Drop,
    Reject,
    Return,
    Jump(String),
    Goto(String),
}

/// A rule that may match a client's packet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rule {
    /// The conditions, except those that the other fields stand for.
    pub matches: String,
    pub subjects: Subjects,
    /// The states in which the rule does not match.
    pub excluded_states: BTreeSet<State>,
    /// Whether the rule asks for a translated connection, or for an untranslated one.
    pub is_translated: Option<bool>,
    /// Whether the rule also asks for an outgoing interface, which is not known before an endpoint is chosen.
    pub names_outgoing_interface: bool,
    /// Whether the rule tests the packet mark or the conntrack mark.
    pub tests_mark: bool,
    /// Whether the rule has a condition that cannot be copied.
    pub is_unsupported: bool,
    pub verdict: Verdict,
}

impl Rule {
    /// Returns whether the rule may deny a packet because of a mark.
    pub fn denies_by_mark(&self) -> bool {
        self.tests_mark && !matches!(self.verdict, Verdict::Accept | Verdict::Return | Verdict::Continue)
    }

    pub fn add_match(&mut self, text: &str, subject: Option<Subject>) {
        if !self.matches.is_empty() {
            self.matches.push(' ');
        }
        self.matches.push_str(text);
        self.subjects.extend(subject);
    }

    /// Adds a condition on the conntrack state. `names` is its list of states, in any case and punctuation.
    pub fn require_state(&mut self, names: &str, is_negated: bool) {
        let names = names.to_ascii_lowercase();
        for (state, name) in [(State::New, "new"), (State::Established, "established")] {
            if names.contains(name) == is_negated {
                self.excluded_states.insert(state);
            }
        }
    }
}

/// A base chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Root {
    pub chain: String,
    pub hook: Hook,
    pub policy_drops: bool,
}

/// One table of the host's firewall. A packet must pass every table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Table {
    /// Names the table in messages.
    pub name: String,
    /// The condition that selects the table's IP family; empty if none is needed.
    pub family_match: &'static str,
    /// Whether a rule of the table sets a mark. The copy does not, because that could change the packet's route.
    pub sets_marks: bool,
    pub roots: Vec<Root>,
    pub chains: BTreeMap<String, Vec<Rule>>,
}

/// Returns whether a list of protocols has one that Services use.
pub(super) fn has_service_protocol(list: &str) -> bool {
    let mut names = list.split(|character: char| !character.is_ascii_alphanumeric());
    names.any(|name| matches!(name, "tcp" | "udp" | "sctp" | "6" | "17" | "132"))
}

/// Returns whether a chain is Fairlead's or a container engine's, and so says nothing about who may use a Service.
pub(super) fn is_ignored_chain(name: &str, chain_prefix: &str) -> bool {
    let is_own = name.split_once('-').is_some_and(|(prefix, _)| ["FAIRLEAD", "KUBE", chain_prefix].contains(&prefix));
    let is_docker = name == "DOCKER" || (name.starts_with("DOCKER-") && name != super::copy::DOCKER_USER);
    is_own || is_docker || name.starts_with("NETAVARK_ISOLATION") || name.starts_with("CNI-ISOLATION")
}
