//! Follows every path that a packet may take through one base chain.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::facts::{Facts, Truth};
use super::model::{Action, Step, Table};

/// Maximum nesting depth of jumps that is followed. nftables itself allows 16.
const MAX_DEPTH: usize = 32;
/// Maximum number of chain names in [`Outcome::visited`].
const MAX_VISITED: usize = 256;
/// Starts the names of Fairlead's chains that take part in the verdict.
const ACCEPT_CHAIN: &str = "FAIRLEAD-ACCEPT";

/// Whether `chain` is one of Fairlead's own, which are not evaluated. Each of `prefixes` ends with a hyphen.
pub fn is_skipped(chain: &str, prefixes: &[String]) -> bool {
    let mut prefixes = ["KUBE-", "FAIRLEAD-"].into_iter().chain(prefixes.iter().map(String::as_str));
    !chain.starts_with(ACCEPT_CHAIN) && prefixes.any(|prefix| chain.starts_with(prefix))
}

/// A rule that drops or rejects.
#[derive(Clone, Copy)]
pub struct DropRule<'a> {
    pub chain: &'a str,
    /// Its position in the chain, from 1.
    pub number: usize,
    pub verdict: &'static str,
}

/// Everything that may happen to a packet in a base chain.
#[derive(Default)]
pub struct Outcome<'a> {
    pub may_accept: bool,
    pub may_drop: bool,
    pub may_untrack: bool,
    /// Whether the packet may meet a rule that is not understood.
    pub is_incomplete: bool,
    /// The destinations that the packet may be rewritten to. `None` means an unknown destination.
    pub rewrites: BTreeSet<Option<SocketAddr>>,
    /// The rule that stops whatever earlier rules left undecided. `None` if the policy does.
    pub last_drop: Option<DropRule<'a>>,
    /// The first rule that may stop the packet, or that is not understood.
    pub first_risk: Option<DropRule<'a>>,
    /// The chain and number of the first rule that may or may not end the packet's way through its chain.
    pub first_doubt: Option<(&'a str, usize)>,
    /// The chains entered through rules that certainly match, in order.
    pub visited: Vec<&'a str>,
}

impl Outcome<'_> {
    pub fn is_blocked(&self) -> bool {
        !self.may_accept && self.rewrites.is_empty()
    }
}

/// The evaluation of one base chain.
pub struct Walk<'a, 'b> {
    pub table: &'a Table,
    pub facts: Facts<'b>,
    pub prefixes: &'b [String],
    /// The remaining steps. When they run out, the verdict is unknown.
    pub budget: &'b mut usize,
    pub outcome: Outcome<'a>,
}

/// The rule that a [`Walk`] is evaluating.
#[derive(Clone, Copy)]
struct Position<'a> {
    chain: &'a str,
    number: usize,
    depth: usize,
    /// Every rule that led here certainly matches.
    certain: bool,
}

/// Where a packet may go after an action, unless it has its final verdict.
#[derive(Clone, Copy, Default)]
struct Flow {
    continues: bool,
    returns: bool,
}

impl<'a> Walk<'a, '_> {
    pub fn run(mut self, chain: &'a str) -> Outcome<'a> {
        if self.may_return(chain, 0, true) {
            self.outcome.last_drop = None;
            if self.facts.base.policy_drops {
                self.outcome.may_drop = true;
            } else {
                self.outcome.may_accept = true;
            }
        }
        self.outcome
    }

    /// Evaluates a chain and returns whether the packet may leave it without a verdict.
    fn may_return(&mut self, name: &'a str, depth: usize, certain: bool) -> bool {
        if depth > 0 && is_skipped(name, self.prefixes) {
            return true;
        }
        let Some(chain) = self.table.chains.get(name).filter(|_| depth <= MAX_DEPTH) else {
            self.give_up();
            return false;
        };
        if certain && self.outcome.visited.len() < MAX_VISITED {
            self.outcome.visited.push(name);
        }
        let mut returns = false;
        for (index, rule) in chain.rules.iter().enumerate() {
            let flow = self.rule(rule, Position { chain: name, number: index + 1, depth, certain });
            returns |= flow.returns;
            if !flow.continues {
                return returns;
            }
        }
        true
    }

    fn rule(&mut self, steps: &'a [Step], position: Position<'a>) -> Flow {
        let (mut matched, mut returns) = (Truth::Yes, false);
        *self.budget = self.budget.saturating_sub(1);
        for step in steps {
            if *self.budget == 0 {
                break;
            }
            *self.budget -= 1;
            let (applies, action) = match step {
                Step::Require(condition) => {
                    matched = matched.min(self.facts.holds(condition, self.budget));
                    if matched == Truth::No {
                        break;
                    }
                    continue;
                }
                Step::Act(action) => (matched, action),
                Step::ActIf(condition, action) => (matched.min(self.facts.holds(condition, self.budget)), action),
            };
            if applies != Truth::No {
                let flow =
                    self.act(action, Position { certain: position.certain && applies == Truth::Yes, ..position });
                returns |= flow.returns;
                if !flow.continues && (applies == Truth::Maybe || matches!(action, Action::Unknown)) {
                    self.outcome.first_doubt.get_or_insert((position.chain, position.number));
                }
                if applies == Truth::Yes && !flow.continues {
                    return Flow { continues: false, returns };
                }
            }
        }
        if *self.budget == 0 {
            self.give_up();
        }
        Flow { continues: *self.budget > 0, returns }
    }

    fn act(&mut self, action: &'a Action, position: Position<'a>) -> Flow {
        let mut flow = Flow::default();
        let rule = |verdict| DropRule { chain: position.chain, number: position.number, verdict };
        match action {
            Action::Accept => self.outcome.may_accept = true,
            Action::Drop(verdict) => {
                self.outcome.may_drop = true;
                self.outcome.first_risk.get_or_insert(rule(verdict));
                if position.certain {
                    self.outcome.last_drop = Some(rule(verdict));
                }
            }
            Action::Return => flow.returns = true,
            Action::Jump(chain) => flow.continues = self.may_return(chain, position.depth + 1, position.certain),
            Action::Goto(chain) => flow.returns = self.may_return(chain, position.depth + 1, position.certain),
            Action::Rewrite(dnat) => {
                let port = self.facts.packet.destination.port();
                self.outcome.rewrites.insert(dnat.and_then(|dnat| dnat.target(port)));
            }
            Action::Untrack => {
                self.outcome.may_untrack = true;
                flow.continues = true;
            }
            Action::Mark { .. } => flow.continues = true,
            Action::Unknown => {
                self.outcome.first_risk.get_or_insert(rule("unknown verdict"));
                self.give_up();
            }
        }
        flow
    }

    /// Records that anything may happen.
    fn give_up(&mut self) {
        self.outcome.is_incomplete = true;
        self.outcome.may_accept = true;
        if self.facts.base.nat {
            self.outcome.rewrites.insert(None);
        }
    }
}
