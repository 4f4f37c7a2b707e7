//! What servers and agents share to enforce NetworkPolicies: the mode, the pods as policies see them, and the meaning
//! of a policy.

mod rules;

pub use rules::{Block, Direction, Policy, PortRange, Rule};

use crate::model::annotations::POLICY_MODE;
use crate::model::host::{MAX_TEXT, single_line};
use crate::model::names::is_dns1123_subdomain;
use crate::v1::{Denial, DenialReport, ObjectMeta, PolicyMode, PolicyPod, PolicyReport};
use prost::Message as _;
use std::net::Ipv6Addr;

/// Maximum size of the workloads in a report.
const MAX_REPORT_BYTES: usize = 256 * 1024;
/// Maximum number of temporary addresses in a report.
const MAX_TEMPORARY_ADDRESSES: usize = 32;
/// Maximum number of denials in a report.
const MAX_DENIALS: usize = 1_000;

impl PolicyMode {
    /// Returns the value of the annotation [`POLICY_MODE`].
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Audit => "audit",
            Self::Enforce => "enforce",
        }
    }

    pub(crate) fn from_name(name: &str) -> Option<Self> {
        [Self::Off, Self::Audit, Self::Enforce].into_iter().find(|mode| mode.name() == name)
    }

    /// Returns the mode that the metadata of a namespace sets.
    #[must_use]
    pub fn set_by(namespace: &ObjectMeta) -> Self {
        namespace.annotations.get(POLICY_MODE).and_then(|name| Self::from_name(name)).unwrap_or_default()
    }
}

impl PolicyPod {
    /// Returns `NAMESPACE/NAME/NODE`. A workload and its Pod object have the same ID.
    #[must_use]
    pub fn id(&self) -> String {
        format!("{}/{}/{}", self.namespace, self.name, self.node)
    }

    /// Combines a reported workload with its Pod object. Either may be missing.
    ///
    /// Only the labels come from the object. A namespace's editor can write any address or port there, and could
    /// otherwise close them for everyone.
    #[must_use]
    pub fn combine(workload: Option<Self>, object: Option<Self>) -> Option<Self> {
        let Some(mut workload) = workload else { return object };
        // The workload's own node can tell that the object is left from an earlier run.
        if let Some(object) = object.filter(|object| workload.run.is_empty() || workload.run == object.run) {
            workload.labels = object.labels;
        }
        Some(workload)
    }
}

impl DenialReport {
    /// Sorts the denials, and applies their limit. Callers on nodes come first, so that a scan cannot hide them.
    pub fn rank(&mut self) {
        let is_from_node = |denial: &Denial| denial.caller.as_ref().is_some_and(|caller| !caller.node.is_empty());
        self.denials.sort_by_key(|denial| (!is_from_node(denial), denial.seconds_since_last));
        self.truncated |= self.denials.len() > MAX_DENIALS;
        self.denials.truncate(MAX_DENIALS);
    }
}

/// Returns the valid parts of a report, within its limit.
pub(super) fn normalize(report: &PolicyReport) -> PolicyReport {
    let mut problem = single_line(&report.problem, MAX_TEXT);
    let mut workloads = Vec::new();
    let mut remaining_bytes = MAX_REPORT_BYTES;
    let is_valid = |pod: &&PolicyPod| is_dns1123_subdomain(&pod.namespace) && is_dns1123_subdomain(&pod.name);
    for pod in report.workloads.iter().filter(is_valid) {
        let pod = PolicyPod {
            node: String::new(),
            run: String::new(),
            user: single_line(&pod.user, MAX_TEXT),
            client_gap: single_line(&pod.client_gap, MAX_TEXT),
            ingress_gap: single_line(&pod.ingress_gap, MAX_TEXT),
            ..pod.clone()
        };
        if let Some(rest) = remaining_bytes.checked_sub(pod.encoded_len()) {
            remaining_bytes = rest;
            workloads.push(pod);
        } else if problem.is_empty() {
            let name = &pod.name;
            problem = format!("its pods have too many ports and labels, so other nodes do not know the pod {name}");
        }
    }
    let valid_addresses = report.temporary_addresses.iter().filter(|text| text.parse::<Ipv6Addr>().is_ok());
    let temporary_addresses = valid_addresses.take(MAX_TEMPORARY_ADDRESSES).cloned().collect();
    let PolicyReport { active, stamps, stamps_older_flows, .. } = *report;
    PolicyReport { active, stamps, stamps_older_flows, workloads, problem, temporary_addresses }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str, label: &str) -> PolicyPod {
        let labels = [("app".to_owned(), label.to_owned())].into();
        PolicyPod { namespace: "shop".into(), name: name.into(), labels, ..PolicyPod::default() }
    }

    #[test]
    fn oversized_workload_is_left_out_and_reported() {
        let workloads = vec![pod("large", &"x".repeat(MAX_REPORT_BYTES)), pod("a/b", "web"), pod("small", "web")];
        let report = normalize(&PolicyReport { workloads, ..PolicyReport::default() });
        assert_eq!(report.workloads, [pod("small", "web")]);
        assert!(report.problem.ends_with("the pod large"), "{}", report.problem);
        assert_eq!(normalize(&report), report);
    }

    #[test]
    fn object_gives_only_its_labels_and_only_to_its_own_run() {
        let object = PolicyPod { addresses: vec!["192.0.2.1".into()], run: "1".into(), ..pod("web", "edited") };
        let combine = |workload| PolicyPod::combine(Some(workload), Some(object.clone())).unwrap();
        assert_eq!(combine(pod("web", "declared")), pod("web", "edited"));
        let restarted = PolicyPod { run: "2".into(), ..pod("web", "declared") };
        assert_eq!(combine(restarted.clone()), restarted);
    }
}
