//! The limits of path queries and path reports, which servers enforce before they pass either to a node.

use crate::model::host::{MAX_NAME, single_line};
use crate::v1::{PathReport, PathResult};

/// Maximum number of Services that one query names.
pub const MAX_SERVICES: usize = 16;
/// Maximum number of failures in one report.
const MAX_FAILURES: usize = 16;
/// Maximum length in bytes of a result's message, and of the names of nodes.
const MAX_TEXT: usize = 256;

/// Returns the Services of a query that are within the limits.
#[must_use]
pub fn normalize_services(services: &[String]) -> Vec<String> {
    services.iter().take(MAX_SERVICES).map(|name| single_line(name, MAX_NAME)).collect()
}

/// Returns a report within the limits, attributed to `observer`.
#[must_use]
pub fn normalize_report(report: &PathReport, observer: &str) -> PathReport {
    let normalize = |result: &PathResult| PathResult {
        service: single_line(&result.service, MAX_NAME),
        kind: result.kind().into(),
        address: single_line(&result.address, MAX_NAME),
        node: single_line(&result.node, MAX_TEXT),
        outcome: result.outcome().into(),
        message: single_line(&result.message, MAX_TEXT),
        untested_reason: result.untested_reason,
    };
    PathReport {
        node: single_line(&report.node, MAX_TEXT),
        observer: observer.to_owned(),
        failures: report.failures.iter().take(MAX_FAILURES).map(normalize).collect(),
    }
}
