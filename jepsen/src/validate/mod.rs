//! Validators for the observations outside the operation history: watches, address allocation, DNS answers, node
//! leases, endpoints and failover, and for the progress of writes. Pure.

pub mod addresses;
pub(crate) mod bandwidth;
pub(crate) mod copies;
pub mod dns;
pub mod large_service;
pub mod leases;
pub mod outages;
pub mod owners;
pub(crate) mod pod_ranges;
pub mod pools;
pub mod progress;
pub mod watches;

use crate::history::{Anomaly, Verdict};

#[cfg(not(without_compat))]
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

/// Returns the kinds of a verdict's anomalies, or `unknown`.
#[cfg(test)]
fn anomaly_kinds(verdict: Verdict) -> Vec<&'static str> {
    match verdict {
        Verdict::Valid => Vec::new(),
        Verdict::Unknown(_) => vec!["unknown"],
        Verdict::Broken(anomalies) => anomalies.iter().map(|anomaly| anomaly.kind).collect(),
    }
}
