//! History checkers. They are pure and independent of servers, faults and files. Their own tests require that generated
//! valid histories pass, that mutated ones fail, and that the search agrees with independent implementations on small
//! histories.
//!
//! Invariant: a checker returns [`Verdict::Valid`] only if it examined something. Otherwise it returns
//! [`Verdict::Unknown`].
//!
//! "Before" is always strict: an operation invoked in the nanosecond in which another returns is concurrent with it.

pub mod append;
pub mod generate;
pub mod set;
pub mod snapshots;
pub mod wgl;
pub mod witness;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::history::{Anomaly, Call, Operation, Value, Verdict};

/// Runs every checker for which the history has a successful operation. A history without any gets the single verdict
/// `("history", Unknown)`, so an empty run does not pass.
#[must_use]
pub fn check(history: &[Operation]) -> Vec<(&'static str, Verdict)> {
    let mut verdicts = Vec::new();
    let has_successful = |kind: fn(&Call) -> bool| history.iter().any(|op| op.is_done() && kind(&op.call));
    if has_successful(|_| true) {
        verdicts.push(("witness", witness::check_revision_order(history)));
    } else {
        verdicts.push(("history", nothing_to_check("operation")));
    }
    if has_successful(is_register) {
        verdicts.push(("wgl", wgl::check_registers(history)));
    }
    if has_successful(is_list) {
        verdicts.push(("append", append::check_lists(history)));
    }
    if has_successful(is_set) {
        verdicts.push(("set", set::check_set(history)));
    }
    if has_successful(|call| matches!(call, Call::ReadLists(_) | Call::ReadSet)) {
        verdicts.push(("snapshots", snapshots::check_snapshots(history)));
    }
    verdicts
}

fn is_register(call: &Call) -> bool {
    matches!(call, Call::Write(..) | Call::Cas { .. } | Call::Read(_))
}

fn is_list(call: &Call) -> bool {
    matches!(call, Call::Append(..) | Call::ReadLists(_))
}

fn is_set(call: &Call) -> bool {
    matches!(call, Call::Add(_) | Call::Remove(_) | Call::ReadSet)
}

/// Returns the verdict for a history that has no successful operation of the given kind.
fn nothing_to_check(kind: &str) -> Verdict {
    Verdict::Unknown(format!("nothing to check: no {kind} succeeded"))
}

/// Maps each written value to the index of the operation that wrote it. Returns `Err` if two operations write the same
/// value, because the checkers identify writes by value.
fn index_writers(
    history: &[Operation],
    written_value: impl Fn(&Call) -> Option<Value>,
) -> Result<BTreeMap<Value, usize>, Verdict> {
    let mut writers = BTreeMap::new();
    for (index, op) in history.iter().enumerate() {
        let Some(value) = written_value(&op.call) else { continue };
        if let Some(other) = writers.insert(value, index) {
            return Err(Verdict::Unknown(format!("operations {other} and {index} both write {value}: not unique")));
        }
    }
    Ok(writers)
}

/// Collects anomalies. A badly broken cluster can produce one per operation, so those beyond a limit are only counted.
#[derive(Default)]
struct Findings {
    anomalies: Vec<Anomaly>,
    omitted: usize,
}

impl Findings {
    const MAX_ANOMALIES: usize = 100;

    fn add(&mut self, kind: &'static str, operations: &[usize], message: String) {
        if self.anomalies.len() < Self::MAX_ANOMALIES {
            self.anomalies.push(Anomaly { kind, what: message, operations: operations.to_vec() });
        } else {
            self.omitted += 1;
        }
    }

    fn verdict(mut self) -> Verdict {
        if self.omitted > 0
            && let Some(last) = self.anomalies.last_mut()
        {
            last.what = format!("{} (and {} more anomalies)", last.what, self.omitted);
        }
        if self.anomalies.is_empty() { Verdict::Valid } else { Verdict::Broken(self.anomalies) }
    }
}
