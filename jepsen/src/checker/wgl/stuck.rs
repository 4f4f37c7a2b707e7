//! Explains why a register is not linearizable: how far the search got, which operation could not be placed, and why.
//! The explanation is only for people; the search determines the verdict.
//!
//! Operations are identified by their index in the history.

use crate::history::{Answer, Call, Operation};

/// The reason why an operation cannot be placed.
#[derive(Default)]
pub(super) enum Why {
    /// It observed a value that no write can have produced.
    NeverWritten,
    /// It has returned, but no operation that may come next produces the state that it needs.
    #[default]
    NoChoice,
    /// These unplaced operations observed the current state, so the state cannot change before they are placed.
    Held(Vec<usize>),
    /// It needs the value of `write`, or of a CAS based on it, but was invoked after `other` returned, and `other`
    /// cannot be placed before it.
    Late { write: usize, other: usize },
}

/// The furthest point that a failed search reached.
#[derive(Default)]
pub(super) struct Stuck {
    pub placed: usize,
    pub total: usize,
    pub misfit: usize,
    pub why: Why,
    /// Operations that were invoked but not placed.
    pub pending: Vec<usize>,
    /// The most recently placed operations.
    pub last: Vec<usize>,
}

impl Stuck {
    /// Maximum length of `last_placed`.
    pub(super) const LAST: usize = 8;

    /// Returns the operations involved, starting with the one that could not be placed.
    pub(super) fn operations(&self) -> Vec<usize> {
        let mut operations = vec![self.misfit];
        let because = match &self.why {
            Why::NeverWritten | Why::NoChoice => Vec::new(),
            Why::Held(by) => by.clone(),
            Why::Late { write, other } => vec![*other, *write],
        };
        for place in because.iter().chain(&self.pending).chain(self.last.iter().rev()) {
            if !operations.contains(place) {
                operations.push(*place);
            }
        }
        operations
    }

    /// Describes the failure in one sentence.
    pub(super) fn tell(&self, history: &[Operation], key: &str) -> String {
        let show = |place: usize| history.get(place).map_or_else(String::new, |op| brief(place, op));
        let misfit = show(self.misfit);
        if let Why::NeverWritten = self.why {
            return format!("{key}: {misfit} found a value that no write can have produced");
        }
        let last = self.last.last().map_or_else(String::new, |last| format!(", up to {}", show(*last)));
        let mut what = format!("{key}: {} of {} operations can be ordered{last}; ", self.placed, self.total);
        what += &match &self.why {
            Why::Held(by) => {
                let by: Vec<String> = by.iter().map(|place| show(*place)).collect();
                format!("then {misfit} cannot be ordered, because {} still needs the current value", by.join(" and "))
            }
            Why::Late { write, other } => {
                let (write, other) = (show(*write), show(*other));
                format!("{misfit} cannot be ordered: it depends on {write} but was invoked after {other} returned")
            }
            Why::NoChoice | Why::NeverWritten => format!("then {misfit} cannot be ordered"),
        };
        what
    }
}

fn brief(place: usize, op: &Operation) -> String {
    let call = match &op.call {
        Call::Write(_, value) => format!("write {value}"),
        Call::Cas { from, to, .. } => format!("cas {from} to {to}"),
        _ => "read".to_owned(),
    };
    match &op.answer {
        Answer::Value { value: Some((value, _)), .. } => format!("#{place} {call} {value}"),
        Answer::Value { value: None, .. } => format!("#{place} {call} nothing"),
        Answer::Refused(why) => format!("#{place} {call} ({why})"),
        _ => format!("#{place} {call}"),
    }
}
