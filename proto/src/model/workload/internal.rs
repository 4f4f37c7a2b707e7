//! The workloads that do not run: the limits of a node's report, and the form in which servers store and list it.
//!
//! Only Fairlead's own crates need this. It is not offered to other programs, and can change in any release.

use super::{MAX_ANNOTATION_BYTES, Source};
use crate::model::host::{MAX_NAME, single_line};
use crate::model::names::{is_dns1123_label, is_dns1123_subdomain};
use crate::v1::{InactiveState, InactiveWorkload, InactiveWorkloads, WorkloadExit};
use prost::Message as _;

/// Maximum number of workloads in one node's report.
const MAX_WORKLOADS: usize = 100;
/// Maximum encoded size of all of them.
const MAX_REPORT_BYTES: usize = 64 * 1024;

/// Returns whether a workload does not run although nobody wanted that.
#[must_use]
pub fn is_failure(workload: &InactiveWorkload) -> bool {
    matches!(workload.state(), InactiveState::Failed | InactiveState::Restarting)
}

/// Returns the valid entries of a report within the limits, failures first. Returns `None` if there are none.
///
/// Normalizing is idempotent.
#[must_use]
pub fn normalize(report: &InactiveWorkloads) -> Option<InactiveWorkloads> {
    let mut valid: Vec<InactiveWorkload> = report.workloads.iter().filter_map(normalize_workload).collect();
    // Ended jobs come last, because they can pile up and matter least.
    valid.sort_by_key(|workload| (!is_failure(workload), workload.state() == InactiveState::Completed));

    let mut kept = InactiveWorkloads { workloads: Vec::new(), omitted: report.omitted };
    let mut remaining_bytes = MAX_REPORT_BYTES;
    for workload in valid {
        let size = workload.encoded_len();
        if size <= remaining_bytes && kept.workloads.len() < MAX_WORKLOADS {
            remaining_bytes -= size;
            kept.workloads.push(workload);
        } else {
            kept.omitted = kept.omitted.saturating_add(1);
        }
    }
    (kept != InactiveWorkloads::default()).then_some(kept)
}

fn normalize_workload(workload: &InactiveWorkload) -> Option<InactiveWorkload> {
    let has_valid_name = is_dns1123_label(&workload.namespace) && is_dns1123_subdomain(&workload.name);
    let has_known_sources = [&workload.source, &workload.manager].iter().all(|name| Source::from_name(name).is_some());
    if !has_valid_name || !has_known_sources {
        return None;
    }
    let exit = workload.exit.as_ref().map(|exit| WorkloadExit {
        code: exit.code,
        signal: single_line(&exit.signal, MAX_NAME),
        reason: single_line(&exit.reason, MAX_NAME),
    });
    Some(InactiveWorkload {
        origin: single_line(&workload.origin, MAX_ANNOTATION_BYTES),
        program: single_line(&workload.program, MAX_ANNOTATION_BYTES),
        state: workload.state().into(),
        exit,
        // A node must not speak for another.
        node: String::new(),
        node_lost: false,
        age_seconds: 0,
        ..workload.clone()
    })
}

/// Adds the fields that only responses have to a workload that `node` has reported.
#[must_use]
pub fn for_response(workload: InactiveWorkload, node: &str, node_lost: bool, now_ms: u64) -> InactiveWorkload {
    let age_seconds = now_ms.saturating_sub(workload.since_ms) / 1_000;
    InactiveWorkload { node: node.to_owned(), node_lost, age_seconds, ..workload }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workload(name: &str, state: InactiveState) -> InactiveWorkload {
        InactiveWorkload {
            namespace: "default".into(),
            name: name.into(),
            source: "file".into(),
            manager: "systemd".into(),
            state: state.into(),
            ..InactiveWorkload::default()
        }
    }

    #[test]
    fn limits_keep_the_failures_and_count_the_rest() {
        let mut workloads = vec![workload("job", InactiveState::Completed); 150];
        let labels = [("app".to_owned(), "x".repeat(MAX_REPORT_BYTES))].into();
        workloads.push(InactiveWorkload { labels, ..workload("large", InactiveState::Failed) });
        workloads.push(workload("stopped", InactiveState::Stopped));
        workloads.push(workload("failed", InactiveState::Failed));
        let report = normalize(&InactiveWorkloads { workloads, omitted: 0 }).unwrap();
        let first: Vec<&str> = report.workloads.iter().take(3).map(|workload| workload.name.as_str()).collect();
        assert_eq!(first, ["failed", "stopped", "job"]);
        assert_eq!((report.workloads.len(), report.omitted), (100, 53));
        assert_eq!(normalize(&report), Some(report));
    }

    #[test]
    fn invalid_entries_and_the_servers_fields_are_dropped() {
        let valid = workload("web", InactiveState::Failed);
        let forged = InactiveWorkload { node: "other".into(), program: "a\nb".into(), ..valid.clone() };
        let invalid = workload("a/b", InactiveState::Failed);
        let report = normalize(&InactiveWorkloads { workloads: vec![invalid.clone(), forged], omitted: 0 });
        assert_eq!(report.unwrap().workloads, [InactiveWorkload { program: "a b".into(), ..valid }]);
        assert_eq!(normalize(&InactiveWorkloads { workloads: vec![invalid], omitted: 0 }), None);
    }
}
