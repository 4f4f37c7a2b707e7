//! Validators for the observations outside the operation history: watches, address allocation, DNS answers and node
//! leases. Pure.

pub mod addresses;
pub mod dns;
pub mod leases;
pub mod watches;

use crate::history::{Anomaly, Verdict};

#[doc(hidden)]
pub use crate::compat::validate::*;

/// Maximum number of anomalies reported per validator. More would add no information.
const MAX_ANOMALIES: usize = 20;

/// Returns [`Verdict::Valid`] if there are no anomalies, otherwise the first [`MAX_ANOMALIES`] of them.
fn verdict(anomalies: Vec<Anomaly>) -> Verdict {
    if anomalies.is_empty() {
        Verdict::Valid
    } else {
        Verdict::Broken(anomalies.into_iter().take(MAX_ANOMALIES).collect())
    }
}

fn anomaly(kind: &'static str, message: String) -> Anomaly {
    Anomaly { kind, what: message, operations: Vec::new() }
}
