//! Validators for the observations outside the operation history: watches, address allocation, DNS answers and node
//! leases. Pure.

pub mod addresses;
pub mod leases;
pub mod names;
pub mod watches;

use crate::history::{Anomaly, Verdict};

/// Maximum number of anomalies reported per validator. More would add no information.
const KEPT: usize = 20;

/// Returns [`Verdict::Valid`] if there are no anomalies, otherwise the first [`MAX_ANOMALIES`] of them.
fn verdict(anomalies: Vec<Anomaly>) -> Verdict {
    if anomalies.is_empty() { Verdict::Valid } else { Verdict::Broken(anomalies.into_iter().take(KEPT).collect()) }
}

fn anomaly(kind: &'static str, what: String) -> Anomaly {
    Anomaly { kind, what, operations: Vec::new() }
}
