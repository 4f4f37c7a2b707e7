//! Judges the units and containers that do not run, for `why`, `check`, `describe` and the UI. Pure.
//!
//! A failure is a warning, and is wrong for a Service that nothing else serves. A deliberate stop is a note, and a job
//! that has ended is nothing.

use crate::client::diagnosis::check::{Section, topic};
use crate::client::diagnosis::findings::Finding;
use crate::client::diagnosis::paths::{bounded, service_path};
use crate::client::plural::{counted_as, format_age};
use fairlead_proto::model::workload::internal::is_failure;
use fairlead_proto::v1::{InactiveState, InactiveWorkload, InactiveWorkloads, Service};

/// Maximum number of failed workloads, of stopped ones and of Services that get a finding of their own.
const MAX_LISTED: usize = 10;
/// Number of log lines that the suggested commands show.
const LOG_LINES: u32 = 50;
const LIST_COMMAND: &str = "fairlead get workloads -A";

/// Returns the workloads that a Service would select if they ran.
pub fn selected_by<'a>(
    service: &Service,
    workloads: impl IntoIterator<Item = &'a InactiveWorkload>,
) -> Vec<&'a InactiveWorkload> {
    let (Some(metadata), Some(spec)) = (&service.metadata, &service.spec) else { return Vec::new() };
    if spec.selector.is_empty() || spec.is_external_name() {
        return Vec::new();
    }
    let is_selected = |workload: &&InactiveWorkload| {
        workload.namespace == metadata.namespace
            && spec.selector.iter().all(|(key, value)| workload.labels.get(key) == Some(value))
    };
    workloads.into_iter().filter(is_selected).collect()
}

/// Returns a finding for each workload, failures first.
pub fn evaluate<'a>(workloads: impl IntoIterator<Item = &'a InactiveWorkload>) -> Vec<Finding> {
    let (failed, mut stopped): (Vec<_>, Vec<_>) = workloads.into_iter().partition(|workload| is_failure(workload));
    stopped.retain(|workload| workload.state() == InactiveState::Stopped);

    let mut findings = Vec::new();
    for workload in failed.iter().take(MAX_LISTED) {
        findings.push(Finding::problem(describe(workload), log_hint(workload)).with_topic(topic::WORKLOADS));
    }
    if failed.len() > MAX_LISTED {
        let more = counted_as(failed.len() - MAX_LISTED, "more workload has", "more workloads have");
        findings.push(Finding::problem(format!("{more} failed"), LIST_COMMAND).with_topic(topic::WORKLOADS));
    }
    let stopped = bounded(stopped.into_iter().map(describe).collect(), MAX_LISTED);
    findings.extend(stopped.into_iter().map(Finding::note));
    findings
}

/// Like [`evaluate`], for output without hints: each hint is also a detail.
pub fn evaluate_with_details<'a>(workloads: impl IntoIterator<Item = &'a InactiveWorkload>) -> Vec<Finding> {
    let mut findings = evaluate(workloads);
    for finding in findings.iter_mut().filter(|finding| !finding.hint.is_empty()) {
        finding.details.push(std::mem::take(&mut finding.hint));
    }
    findings
}

/// Blames the failures among the `copies` of a Service that no endpoint serves. Returns `None` if there are none.
pub fn blame_failures(service: &Service, copies: &[&InactiveWorkload]) -> Option<Finding> {
    let failed: Vec<_> = copies.iter().copied().filter(|copy| is_failure(copy)).collect();
    let first = failed.first()?;
    let mut text = format!("Service {} has no working copy: {}", service_path(service), describe(first));
    if failed.len() > 1 {
        text += &format!(", and {} failed", counted_as(failed.len() - 1, "other has", "others have"));
    }
    Some(Finding::wrong(text, log_hint(first)).with_topic(topic::ENDPOINTS))
}

/// Returns the section of `check`, if there is anything to say. No endpoint serves the Services in `unserved`.
pub fn section<'a>(
    inactive: &Result<InactiveWorkloads, String>,
    unserved: impl Iterator<Item = &'a Service>,
) -> Option<Section> {
    let findings = match inactive {
        Ok(InactiveWorkloads { workloads, omitted }) => {
            let blame = |service| blame_failures(service, &selected_by(service, workloads));
            let mut findings: Vec<Finding> = unserved.filter_map(blame).take(MAX_LISTED).collect();
            findings.extend(evaluate(workloads));
            if *omitted > 0 {
                let more = counted_as(omitted, "more workload does", "more workloads do");
                findings.push(Finding::note(format!("{more} not run, beyond the limit of a node's report")));
            }
            findings
        }
        Err(error) => {
            let text = format!("failed to list the workloads that do not run: {error}");
            vec![Finding::unexamined(text, LIST_COMMAND).with_topic(topic::WORKLOADS)]
        }
    };
    (!findings.is_empty()).then(|| Section::new("workloads", findings))
}

/// Says what has happened to a workload, where, how and when.
pub fn describe(workload: &InactiveWorkload) -> String {
    let (node, age) = (&workload.node, format_age(workload.age_seconds));
    let program = describe_program(workload);
    let exit = describe_exit(workload).map(|exit| exit + ", ").unwrap_or_default();
    let text = match workload.state() {
        InactiveState::Failed => format!("{program} failed on {node} ({exit}{age} ago)"),
        InactiveState::Restarting => format!("{program} keeps restarting on {node} ({exit}for {age})"),
        InactiveState::Stopped if workload.removed => format!("{program} does not exist on {node} (for {age})"),
        InactiveState::Stopped => format!("{program} is stopped on {node} (for {age})"),
        InactiveState::Completed => format!("{program} finished on {node} ({age} ago)"),
    };
    if workload.node_lost { format!("{text}, as last reported before that node was lost") } else { text }
}

/// Names a workload's unit or container.
pub fn describe_program(workload: &InactiveWorkload) -> String {
    if is_unit(workload) { workload.program.clone() } else { format!("container {}", container_and_socket(workload).0) }
}

/// Returns how a workload's last run ended, such as `signal KILL`, if that is known.
pub fn describe_exit(workload: &InactiveWorkload) -> Option<String> {
    let exit = workload.exit.as_ref()?;
    let mut parts = Vec::new();
    parts.extend((!exit.reason.is_empty()).then(|| exit.reason.clone()));
    parts.extend((!exit.signal.is_empty()).then(|| format!("signal {}", exit.signal)));
    parts.extend(exit.code.map(|code| format!("exit code {code}")));
    (!parts.is_empty()).then(|| parts.join(", "))
}

/// Returns the command that shows a workload's log on its node, unless the log is gone.
pub fn log_command(workload: &InactiveWorkload) -> Option<String> {
    if is_unit(workload) {
        return Some(format!("journalctl -u {} -n {LOG_LINES}", quote(&workload.program)));
    }
    let (container, socket) = container_and_socket(workload);
    let engine = &workload.manager;
    let flag = if engine == "docker" { "--host" } else { "--url" };
    let connection = socket.map(|path| format!(" {flag} {}", quote(&format!("unix://{path}")))).unwrap_or_default();
    (!workload.removed).then(|| format!("{engine}{connection} logs --tail {LOG_LINES} {}", quote(container)))
}

/// Returns the command that starts a stopped unit on its node.
pub fn start_command(workload: &InactiveWorkload) -> Option<String> {
    let is_startable = is_unit(workload) && workload.state() == InactiveState::Stopped && !workload.removed;
    is_startable.then(|| format!("systemctl start {}", quote(&workload.program)))
}

/// Says where a workload's log is.
pub fn log_hint(workload: &InactiveWorkload) -> String {
    match log_command(workload) {
        Some(command) => format!("on {}: {command}", workload.node),
        None => "the container was removed together with its log; run it without --rm to keep that".to_owned(),
    }
}

fn is_unit(workload: &InactiveWorkload) -> bool {
    workload.manager == "systemd"
}

/// Returns a container's name, and its engine's socket unless that is the usual one.
fn container_and_socket(workload: &InactiveWorkload) -> (&str, Option<&str>) {
    match workload.program.split_once('@') {
        Some((container, socket)) => (container, Some(socket)),
        None => (&workload.program, None),
    }
}

/// Quotes a word for a shell, if it needs that. The name of a unit can have backslashes.
fn quote(word: &str) -> String {
    let is_plain = word.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.@:/".contains(letter));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::client::diagnosis::findings::Level;
    use fairlead_proto::v1::{ObjectMeta, ServiceSpec, WorkloadExit};

    /// Returns the unit of `app=web` on host2, which was killed three minutes ago.
    pub fn unit(state: InactiveState) -> InactiveWorkload {
        InactiveWorkload {
            namespace: "default".into(),
            name: "web".into(),
            labels: [("app".into(), "web".into())].into(),
            source: "file".into(),
            origin: "web.yaml".into(),
            manager: "systemd".into(),
            program: "web.service".into(),
            state: state.into(),
            exit: Some(WorkloadExit { signal: "KILL".into(), ..WorkloadExit::default() }),
            node: "host2".into(),
            age_seconds: 200,
            ..InactiveWorkload::default()
        }
    }

    pub fn service(namespace: &str) -> Service {
        Service {
            metadata: Some(ObjectMeta { namespace: namespace.into(), name: "web".into(), ..ObjectMeta::default() }),
            spec: Some(ServiceSpec { selector: [("app".into(), "web".into())].into(), ..ServiceSpec::default() }),
            ..Service::default()
        }
    }

    #[test]
    fn each_state_has_its_level_and_words() {
        use InactiveState::{Completed, Failed, Restarting, Stopped};
        let findings = evaluate(&[Completed, Stopped, Failed, Restarting].map(unit));
        let said: Vec<_> = findings.iter().map(|finding| (finding.level, finding.text.as_str())).collect();
        let expected = [
            (Level::Warn, "web.service failed on host2 (signal KILL, 3 minutes ago)"),
            (Level::Warn, "web.service keeps restarting on host2 (signal KILL, for 3 minutes)"),
            (Level::Note, "web.service is stopped on host2 (for 3 minutes)"),
        ];
        assert_eq!(said, expected);
        assert_eq!(findings[0].hint, "on host2: journalctl -u web.service -n 50");
        assert_eq!(evaluate(&vec![unit(Failed); 12]).pop().unwrap().text, "2 more workloads have failed");
    }

    #[test]
    fn only_a_failure_of_its_own_makes_an_unserved_service_wrong() {
        let worst = |state, namespace| {
            let inactive = Ok(InactiveWorkloads { workloads: vec![unit(state)], omitted: 0 });
            section(&inactive, [service(namespace)].iter()).map(|section| section.findings[0].level)
        };
        assert_eq!(worst(InactiveState::Failed, "default"), Some(Level::Wrong));
        assert_eq!(worst(InactiveState::Failed, "other"), Some(Level::Warn));
        assert_eq!(worst(InactiveState::Stopped, "default"), Some(Level::Note));
        assert_eq!(worst(InactiveState::Completed, "default"), None);
    }

    #[test]
    fn log_command_fits_the_manager() {
        for (manager, program, expected) in [
            ("systemd", r"a\x2db@1.service", r"journalctl -u 'a\x2db@1.service' -n 50"),
            ("docker", "web-1", "docker logs --tail 50 web-1"),
            ("podman", "web@/run/alice.sock", "podman --url unix:///run/alice.sock logs --tail 50 web"),
        ] {
            let workload =
                InactiveWorkload { manager: manager.into(), program: program.into(), ..unit(InactiveState::Failed) };
            assert_eq!(log_command(&workload).unwrap(), expected);
        }
    }
}
