//! Explains why a register is not linearizable: how far the search got, which operation could not be placed, and why.
//! The explanation is only for people; the search determines the verdict.
//!
//! Operations are identified by their index in the history.

use crate::history::{Answer, Call, Operation};

/// The reason why an operation cannot be placed.
#[derive(Default)]
pub(super) enum Cause {
    /// It observed a value that no write can have produced.
    NeverWritten,
    /// It has returned, but no operation that may come next produces the state that it needs.
    #[default]
    NoChoice,
    /// These unplaced operations observed the current state, so the state cannot change before they are placed.
    StateStillNeeded(Vec<usize>),
    /// It needs the value of `write`, or of a CAS based on it, but was invoked after `other` returned, and `other`
    /// cannot be placed before it.
    InvokedTooLate { write: usize, other: usize },
}

/// The furthest point that a failed search reached.
#[derive(Default)]
pub(super) struct Diagnosis {
    pub placed: usize,
    pub total: usize,
    pub failed_op: usize,
    pub cause: Cause,
    /// Operations that were invoked but not placed.
    pub pending: Vec<usize>,
    /// The most recently placed operations.
    pub last_placed: Vec<usize>,
}

impl Diagnosis {
    /// Maximum length of `last_placed`.
    pub(super) const MAX_LAST_PLACED: usize = 8;

    /// Returns the operations involved, starting with the one that could not be placed.
    pub(super) fn operations(&self) -> Vec<usize> {
        let mut operations = vec![self.failed_op];
        let related = match &self.cause {
            Cause::NeverWritten | Cause::NoChoice => Vec::new(),
            Cause::StateStillNeeded(dependents) => dependents.clone(),
            Cause::InvokedTooLate { write, other } => vec![*other, *write],
        };
        for index in related.iter().chain(&self.pending).chain(self.last_placed.iter().rev()) {
            if !operations.contains(index) {
                operations.push(*index);
            }
        }
        operations
    }

    /// Describes the failure in one sentence.
    pub(super) fn describe(&self, history: &[Operation], key: &str) -> String {
        let describe_at = |index: usize| history.get(index).map_or_else(String::new, |op| describe_op(index, op));
        let failed_op = describe_at(self.failed_op);
        if let Cause::NeverWritten = self.cause {
            return format!("{key}: {failed_op} found a value that no write can have produced");
        }
        let last = self.last_placed.last().map_or_else(String::new, |last| format!(", up to {}", describe_at(*last)));
        let mut message = format!("{key}: {} of {} operations can be ordered{last}; ", self.placed, self.total);
        message += &match &self.cause {
            Cause::StateStillNeeded(dependents) => {
                let dependents: Vec<String> = dependents.iter().map(|index| describe_at(*index)).collect();
                format!(
                    "then {failed_op} cannot be ordered, because {} still needs the current value",
                    dependents.join(" and ")
                )
            }
            Cause::InvokedTooLate { write, other } => {
                let (write, other) = (describe_at(*write), describe_at(*other));
                format!("{failed_op} cannot be ordered: it depends on {write} but was invoked after {other} returned")
            }
            Cause::NoChoice | Cause::NeverWritten => format!("then {failed_op} cannot be ordered"),
        };
        message
    }
}

fn describe_op(index: usize, op: &Operation) -> String {
    let call = match &op.call {
        Call::Write(_, value) => format!("write {value}"),
        Call::Cas { from, to, .. } => format!("cas {from} to {to}"),
        _ => "read".to_owned(),
    };
    match &op.answer {
        Answer::Value { value: Some((value, _)), .. } => format!("#{index} {call} {value}"),
        Answer::Value { value: None, .. } => format!("#{index} {call} nothing"),
        Answer::Refused(reason) => format!("#{index} {call} ({reason})"),
        _ => format!("#{index} {call}"),
    }
}
