//! The history of client operations, which is the checkers' only input. Pure.
//!
//! Times are nanoseconds on the harness's monotonic clock. Values are unique within a history, so a value identifies
//! the write that produced it.

use std::collections::BTreeMap;

/// Name of the cluster object that stores a register, a list or a set.
pub type Key = String;
/// The value that a write stores.
pub type Value = u64;

/// One client operation, from invocation to response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The logical client, which runs one operation at a time. As in Jepsen, a process is never used again after an
    /// [`Answer::Unknown`].
    pub process: u32,
    /// The server that received the request, numbered from 1.
    pub node: u8,
    /// Invocation time.
    pub called: u64,
    /// Response time. [`u64::MAX`] for [`Answer::Unknown`], because the operation may take effect at any time after its
    /// invocation, or never.
    pub returned: u64,
    /// The request.
    pub call: Call,
    /// The response, or the lack of one.
    pub answer: Answer,
}

/// The request of an [`Operation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// Write a register unconditionally.
    Write(Key, Value),
    /// Compare-and-set: write a register only if it is still at the revision of an earlier read.
    Cas {
        /// The register.
        key: Key,
        /// The value that the earlier read returned.
        from: Value,
        /// The register's revision at the earlier read.
        revision: u64,
        /// The new value.
        to: Value,
    },
    /// Read one register.
    Read(Key),
    /// Append a value to a list.
    Append(Key, Value),
    /// Read several lists at one revision.
    ReadLists(Vec<Key>),
    /// Add a member to the set. A history has only one set.
    Add(Value),
    /// Remove a member from the set.
    Remove(Value),
    /// Read the whole set.
    ReadSet,
}

/// The result of an [`Operation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// A write succeeded. No other change in the cluster has its revision.
    Done {
        /// The revision of the change.
        revision: u64,
    },
    /// The result of reading a register.
    Value {
        /// The value and the revision that wrote it, or `None` if the register does not exist.
        value: Option<(Value, u64)>,
        /// The read reflects every change up to this revision and none after it.
        revision: u64,
    },
    /// The result of reading lists.
    Lists {
        /// The values of each list, in append order. Lists that do not exist are omitted.
        lists: BTreeMap<Key, Vec<Value>>,
        /// As for [`Answer::Value`].
        revision: u64,
    },
    /// The result of reading the set.
    Set {
        /// The members, sorted.
        members: Vec<Value>,
        /// As for [`Answer::Value`].
        revision: u64,
    },
    /// The operation was rejected: it had no effect and never will. Holds the reason.
    Refused(String),
    /// The outcome is unknown: the operation may have taken effect, may do so later, or may never. Holds the reason.
    Unknown(String),
}

impl Operation {
    /// Returns whether the operation is a write, regardless of its outcome.
    #[must_use]
    pub fn is_write(&self) -> bool {
        !matches!(self.call, Call::Read(_) | Call::ReadLists(_) | Call::ReadSet)
    }

    /// Returns whether the operation succeeded: it was neither rejected nor of unknown outcome.
    #[must_use]
    pub fn is_done(&self) -> bool {
        !matches!(self.answer, Answer::Refused(_) | Answer::Unknown(_))
    }

    /// Returns the revision in the response, if the operation succeeded.
    #[must_use]
    pub fn revision(&self) -> Option<u64> {
        match &self.answer {
            Answer::Done { revision }
            | Answer::Value { revision, .. }
            | Answer::Lists { revision, .. }
            | Answer::Set { revision, .. } => Some(*revision),
            Answer::Refused(_) | Answer::Unknown(_) => None,
        }
    }
}

/// A violation that a checker found, with the operations that demonstrate it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Anomaly {
    /// Machine-readable category, such as `stale-read`, `lost-write` or `not-linearizable`.
    pub kind: &'static str,
    /// A one-sentence description.
    pub what: String,
    /// Indices of the operations involved, in the checked history.
    pub operations: Vec<usize>,
}

/// A checker's verdict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No violation was found.
    Valid,
    /// The guarantee was violated.
    Broken(Vec<Anomaly>),
    /// Inconclusive: the search exceeded its budget or there was too little to check. Never counts as a pass.
    Unknown(String),
}

/// Returns the numbers of successful, rejected and unknown operations in a history.
#[must_use]
pub fn count_outcomes(history: &[Operation]) -> (usize, usize, usize) {
    let count = |wanted: fn(&Answer) -> bool| history.iter().filter(|operation| wanted(&operation.answer)).count();
    let refused = count(|answer| matches!(answer, Answer::Refused(_)));
    let unknown = count(|answer| matches!(answer, Answer::Unknown(_)));
    (history.len() - refused - unknown, refused, unknown)
}
