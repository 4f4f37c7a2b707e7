//! Judges the servers as a whole: their quorum, alarms, backups and certificates. Pure.

use super::{Level, Overview, Problem, QUORUM_KEY};
use crate::client::diagnosis::check::topic;
use crate::client::diagnosis::findings::Finding;
use crate::client::model::Model;
use crate::client::model::nodes::NodeReport;
use crate::client::plural::{counted, list_names};
use crate::client::quorum::{describe_stalled_disks, find_better_server};
use fairlead_proto::v1::StatusResponse;
use std::collections::BTreeSet;

const CHECK_COMMAND: &str = "fairlead check";
/// Maximum number of servers named in a sentence.
const MAX_NAMED: usize = 4;

pub(super) fn judge(model: &Model, nodes: &[NodeReport<'_>], overview: &mut Overview) {
    let Some(status) = &model.status else { return };
    report_alarms(status, overview);
    note_last_margin(status, overview);
    let sections = model.server_sections();
    let mut warnings = BTreeSet::new();
    for finding in sections.iter().flat_map(|section| &section.findings) {
        let is_reported = [topic::ALARMS, topic::LEADER].contains(&finding.topic)
            || (finding.topic == topic::MEMBERS && finding.level == Level::Wrong);
        if is_reported {
            continue;
        }
        if finding.is_problem() {
            overview.add(Problem::new(key_of(finding), finding.level, describe(finding), CHECK_COMMAND));
        } else if finding.is_advice {
            overview.add(Problem::new(key_of(finding), Level::Note, finding.text.clone(), finding.hint.clone()));
        } else if finding.level == Level::Warn && finding.topic == topic::VERSIONS {
            overview.add(Problem::new(topic::VERSIONS, Level::Note, finding.text.clone(), CHECK_COMMAND));
        } else if finding.level == Level::Warn && !finding.incomplete {
            warnings.insert(&finding.text);
        }
    }
    // A drain has a note of its own.
    let of_nodes = nodes.iter().flat_map(|node| &node.findings).filter(|finding| finding.topic != topic::NODES);
    warnings.extend(of_nodes.filter(|it| it.level == Level::Warn && !it.incomplete).map(|finding| &finding.text));
    let text = match warnings.first() {
        None => return,
        Some(only) if warnings.len() == 1 => (*only).clone(),
        Some(_) => format!("the set-up has {}", counted(warnings.len(), "warning")),
    };
    overview.add(Problem::new("warnings", Level::Note, text, CHECK_COMMAND));
}

pub(super) fn explain_missing_quorum(model: &Model, overview: &mut Overview) {
    if let Some(status) = &model.status
        && let Some(better) = find_better_server(status)
    {
        let text =
            format!("{} is cut off from the leader, and cannot see the cluster; {} can", status.server, better.name);
        let next = format!("fairlead status --server {}", better.grpc_address);
        overview.add(Problem::new(QUORUM_KEY, Level::Wrong, text, next));
        return;
    }
    let members = model.status.iter().flat_map(|status| &status.members);
    let voters = members.filter(|member| member.voter);
    let missing: Vec<String> = voters.clone().filter(|it| !it.error.is_empty()).map(|it| it.name.clone()).collect();
    let cause = if missing.len() * 2 < voters.count() {
        let stalled = model.status.as_ref().and_then(describe_stalled_disks);
        stalled.unwrap_or_else(|| "the servers have elected no leader".to_owned())
    } else {
        let verb = if missing.len() == 1 { "does" } else { "do" };
        format!("{} {verb} not respond", list_names(missing, MAX_NAMED))
    };
    let text = format!("no quorum, because {cause}. Traffic goes on, but changes and failover do not");
    overview.add(Problem::new(QUORUM_KEY, Level::Wrong, text, CHECK_COMMAND));
}

/// Warns before the next server is taken down, when one is missing already.
fn note_last_margin(status: &StatusResponse, overview: &mut Overview) {
    let voters = || status.members.iter().filter(|member| member.voter);
    let (total, running) = (voters().count(), voters().filter(|member| member.error.is_empty()).count());
    if running < total && running == total / 2 + 1 {
        let text = format!("{running} of {total} servers run; if another one stops, so do changes and failover");
        overview.add(Problem::new("margin", Level::Note, text, ""));
    }
}

fn report_alarms(status: &StatusResponse, overview: &mut Overview) {
    let is_member_down = status.members.iter().any(|member| !member.error.is_empty());
    for text in &status.alarms {
        let raiser = status.members.iter().find_map(|member| {
            let index = member.alarms.iter().position(|alarm| alarm == text)?;
            Some((member.name.as_str(), member.alarm_names.get(index)?.as_str()))
        });
        let key = match raiser {
            Some((_, "peer-link")) if is_member_down => continue,
            // Backups that fail soon are not recent either, which is the same problem.
            Some((_, "backup")) => topic::BACKUPS.to_owned(),
            Some((member, alarm)) => format!("alarm/{alarm}/{member}"),
            None => format!("alarm/{}", lasting_part(text)),
        };
        overview.add(Problem::new(key, Level::Wrong, text.clone(), "fairlead check --explain alarms"));
    }
}

fn key_of(finding: &Finding) -> String {
    match finding.topic {
        // Every server fails to reach a receiver that is down.
        topic::BACKUPS | topic::NOTIFICATIONS => finding.topic.to_owned(),
        topic => format!("{topic}/{}", lasting_part(&finding.text)),
    }
}

/// Outside its section of `check`, a finding on a certificate has to say that it is one.
fn describe(finding: &Finding) -> String {
    match finding.text.rsplit_once(": ") {
        Some((owner, state)) if finding.topic == topic::CERTIFICATES => format!("a certificate {state}: {owner}"),
        _ => finding.text.clone(),
    }
}

/// Returns the part of a message that stays the same while its cause lasts: its subject, without numbers.
fn lasting_part(text: &str) -> String {
    let subject = text.split(": ").next().unwrap_or(text);
    let words = subject.split(' ').filter(|word| !word.starts_with(|first: char| first.is_ascii_digit()));
    words.collect::<Vec<_>>().join(" ")
}
