//! The checks of `fairlead check`.
//!
//! Four modules collect facts: from this host, the servers, the Services and the agents. Pure functions in the
//! others turn the facts into findings. Each finding with a hint names a section of CHECKS.md.

pub mod addresses;
pub mod backups;
pub mod clocks;
pub mod cluster;
pub mod cluster_facts;
pub mod compact;
pub mod conditions;
pub mod drains;
pub mod endpoints;
pub mod explanations;
pub mod host;
pub mod host_facts;
pub mod node_facts;
pub mod nodes;
pub mod notifications;
pub mod outside_dns;
pub mod overlaps;
pub mod resolution;
pub mod service_facts;
pub mod timing;
pub mod versions;

use crate::client::diagnosis::findings::{Finding, Impact, Level};
use serde_json::{Value, json};

/// Declares a constant for each section of CHECKS.md, and the list of all sections. Those of the node conditions come
/// from the agent's table.
macro_rules! topics {
    ($($name:ident = $anchor:literal,)*) => {
        /// The anchors of the sections in CHECKS.md.
        pub mod topic {
            use fairlead_agent::internal::CONDITION_TYPES;
            use std::sync::LazyLock;

            $(pub const $name: &str = $anchor;)*

            static CONDITIONS: LazyLock<Vec<String>> =
                LazyLock::new(|| CONDITION_TYPES.iter().map(|known| known.name.to_lowercase()).collect());

            pub static ALL: LazyLock<Vec<&str>> = LazyLock::new(|| {
                let conditions = CONDITIONS.iter().map(String::as_str);
                [$($name),*].into_iter().chain(conditions).collect()
            });

            /// Returns the anchor for a type of node condition. A newer agent may send one that has no section.
            pub fn of_condition(name: &str) -> &'static str {
                let anchor = CONDITIONS.iter().find(|anchor| anchor.eq_ignore_ascii_case(name));
                anchor.map_or(HOST_CONDITIONS, String::as_str)
            }
        }
    };
}

topics! {
    ALARMS = "alarms",
    BACKUPS = "backups",
    BRIDGES = "bridges",
    CERTIFICATES = "certificates",
    CLOCKS = "clocks",
    CONNTRACK = "conntrack",
    DATA_PLANE = "data-plane",
    DIGESTS = "digests",
    DISK = "disk",
    DNS = "dns",
    DRIFT = "drift",
    ENDPOINTS = "endpoints",
    EXPOSURE = "exposure",
    FILES = "open-files",
    FORWARDING = "forwarding",
    FSYNC = "fsync",
    HOST_CHANGES = "host-changes",
    HOST_CONDITIONS = "host-conditions",
    KERNEL = "kernel",
    LEADER = "leader",
    LOAD_BALANCERS = "load-balancers",
    MEMBERS = "members",
    NAME_RESOLUTION = "name-resolution",
    NETWORK_POLICIES = "network-policies",
    NODES = "nodes",
    NOTIFICATIONS = "notifications",
    PORTS = "ports",
    PRIVILEGES = "privileges",
    REVERSE_PATH = "reverse-path-filter",
    SERVICE_RANGE = "service-range",
    TIMING = "timing",
    TOKENS = "tokens",
    TRAFFIC = "traffic",
    VERSIONS = "versions",
    WARNINGS = "warnings",
    WORKLOADS = "workloads",
}

/// A group of findings on one subject.
#[derive(Clone, Debug, PartialEq)]
pub struct Section {
    /// The heading.
    pub name: String,
    /// The findings, in the order of the checks.
    pub findings: Vec<Finding>,
}

impl Section {
    /// Creates a section with the heading `name`.
    pub fn new(name: impl Into<String>, findings: Vec<Finding>) -> Self {
        Self { name: name.into(), findings }
    }

    /// Returns the section as `-o json` prints it.
    pub fn to_json(&self) -> Value {
        json!({"name": self.name, "findings": self.findings.iter().map(Finding::to_json).collect::<Vec<_>>()})
    }
}

/// Turns the failures that lie in single Services, and not in the cluster, into incomplete checks.
pub fn tolerate_service_faults(sections: &mut [Section]) {
    for finding in sections.iter_mut().flat_map(|section| &mut section.findings) {
        if finding.level == Level::Wrong && [topic::ENDPOINTS, topic::LOAD_BALANCERS].contains(&finding.topic) {
            (finding.level, finding.incomplete) = (Level::Warn, true);
        }
    }
}

/// Returns the number of findings at `level`.
pub fn count_findings(sections: &[Section], level: Level) -> usize {
    sections.iter().flat_map(|section| &section.findings).filter(|finding| finding.level == level).count()
}

/// Renders all sections as text, followed by a summary line.
pub fn render_sections(sections: &[Section]) -> String {
    let mut text = String::new();
    for section in sections {
        text.push_str(&format!("{}\n", section.name));
        for finding in &section.findings {
            text.push_str(&finding.render(true));
        }
    }
    text + &summarize(sections)
}

/// Returns the last line of the report.
fn summarize(sections: &[Section]) -> String {
    let findings = || sections.iter().flat_map(|section| &section.findings);
    let incomplete = findings().filter(|finding| finding.incomplete).count();
    let has_outage = findings().any(|finding| finding.impact == Impact::Outage);
    match (count_findings(sections, Level::Wrong), count_findings(sections, Level::Warn)) {
        (0, _) if has_outage => "A Service is down: it has no ready endpoint.\n".to_owned(),
        (0, _) if incomplete > 0 => format!("No check failed, but {incomplete} could not be completed.\n"),
        (0, 0) => "All is well.\n".to_owned(),
        (0, 1) => "All is well, with 1 warning.\n".to_owned(),
        (0, warnings) => format!("All is well, with {warnings} warnings.\n"),
        _ => "Something is wrong.\n".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn topics_match_sections_in_checks_md() {
        let document = fairlead_testkit::read_project_file("docs/CHECKS.md");
        let anchor = |line: &str| line.strip_prefix("### ").map(|title| title.to_lowercase().replace(' ', "-"));
        let sections: BTreeSet<String> = document.lines().filter_map(anchor).collect();
        let topics: BTreeSet<String> = topic::ALL.iter().map(|name| (*name).to_owned()).collect();
        assert_eq!(sections, topics);
    }

    #[test]
    fn only_faults_of_single_services_are_tolerated() {
        let findings = [topic::ENDPOINTS, topic::LOAD_BALANCERS, topic::TRAFFIC, topic::NODES];
        let mut sections = [Section::new("all", findings.map(|name| Finding::wrong("a", "b").with_topic(name)).into())];
        tolerate_service_faults(&mut sections);
        let incomplete: Vec<bool> = sections[0].findings.iter().map(|finding| finding.incomplete).collect();
        assert_eq!((incomplete, count_findings(&sections, Level::Wrong)), (vec![true, true, false, false], 2));
    }

    #[test]
    fn summary_counts_warnings_and_reports_failures() {
        let render = |findings: Vec<Finding>| render_sections(&[Section::new("disk", findings)]);
        assert_eq!(render(vec![Finding::ok("a")]), "disk\n  [ok]    a\nAll is well.\n");
        assert!(render(vec![Finding::note("a"), Finding::warn("b", "c")]).ends_with("All is well, with 1 warning.\n"));
        assert!(render(vec![Finding::warn("b", "c"); 2]).ends_with("All is well, with 2 warnings.\n"));
        assert!(
            render(vec![Finding::unexamined("b", "c")]).ends_with("\nNo check failed, but 1 could not be completed.\n")
        );
        assert!(
            render(vec![Finding::unexamined("b", "c"), Finding::wrong("d", "e")]).ends_with("Something is wrong.\n")
        );
        assert!(render(vec![Finding::warn("b", "c"), Finding::wrong("d", "e")]).ends_with("Something is wrong.\n"));
    }
}
