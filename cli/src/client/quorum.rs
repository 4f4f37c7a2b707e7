//! Recognizes a lost quorum, and tells the user when a command has failed because the servers have no quorum.
//!
//! Invariant: it only adds to the failure's text, so an unknown outcome stays unknown and the exit code stays the same.

use crate::client::failure::Failure;
use crate::client::plural::list_names;
use crate::options::GlobalOptions;
use fairlead_proto::v1::{MemberState, MemberStatus, StatusResponse};
use fairlead_server::internal::{is_serving, member_state};
use std::time::Duration;

/// How long a failed command waits for the members' status. A server gives the others one second to respond.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of servers named in a sentence.
const MAX_NAMED: usize = 4;
const NEXT_STEP: &str = "hint: `fairlead status` shows which servers are down; Services keep working meanwhile";
const NEXT_STEP_WITHOUT_ROLE: &str =
    "hint: the servers may have no quorum; an administrator can see that with `fairlead status`";

/// What a server says about the quorum.
enum Quorum {
    Lost(String),
    /// The caller lacks the cluster-wide role that the question needs.
    Hidden,
    NotKnownToBeLost,
}

/// Returns why the responding server has no quorum, or `None` if it has one.
pub fn describe_missing_quorum(status: &StatusResponse) -> Option<String> {
    let voters = || status.members.iter().filter(|member| member.voter);
    let (total, reachable) = (voters().count(), voters().filter(|member| member.error.is_empty()).count());
    let (server, needed) = (&status.server, total / 2 + 1);
    // Count first: a leader that has lost its followers still calls itself the leader for a few seconds.
    if reachable < needed {
        return Some(format!("{server} reaches {reachable} of {total} voters and needs {needed}"));
    }
    let has_leader = status.members.iter().any(|member| member.leader);
    (!has_leader).then(|| {
        let reason = format!("{server} reaches {reachable} of {total} voters, but none of them is the leader");
        describe_stalled_disks(status).unwrap_or(reason)
    })
}

/// Names the voters whose disks have stalled, if there are any.
pub fn describe_stalled_disks(status: &StatusResponse) -> Option<String> {
    let stalled = status.members.iter().filter(|member| member.voter && member_state(member) == MemberState::Stalled);
    let names: Vec<String> = stalled.map(|member| member.name.clone()).collect();
    match names.len() {
        0 => None,
        1 => Some(format!("the disk of {} has stalled", names[0])),
        _ => Some(format!("the disks of {} have stalled", list_names(names, MAX_NAMED))),
    }
}

/// Returns a member that serves, if the responding server is cut off. Only that server then lacks a quorum.
pub fn find_better_server(status: &StatusResponse) -> Option<&MemberStatus> {
    let responding = status.members.iter().find(|member| member.name == status.server)?;
    let serving = status.members.iter().find(|member| is_serving(member.state()))?;
    (responding.state() == MemberState::CutOff).then_some(serving)
}

/// Returns the text of `failure`, between its cause and the next step if the quorum is to blame.
pub async fn explain(global: &GlobalOptions, failure: &Failure) -> String {
    let quorum = if failure.is_not_served() { ask(global).await } else { Quorum::NotKnownToBeLost };
    add_explanation(failure.text(), &quorum)
}

async fn ask(global: &GlobalOptions) -> Quorum {
    let Ok(session) = global.session() else { return Quorum::NotKnownToBeLost };
    match tokio::time::timeout(STATUS_TIMEOUT, session.servers.status()).await {
        Ok(Ok(status)) if !status.members.is_empty() && find_better_server(&status).is_none() => {
            describe_missing_quorum(&status).map_or(Quorum::NotKnownToBeLost, Quorum::Lost)
        }
        Ok(Err(failure)) if failure.is_forbidden() => Quorum::Hidden,
        _ => Quorum::NotKnownToBeLost,
    }
}

fn add_explanation(text: String, quorum: &Quorum) -> String {
    match quorum {
        Quorum::Lost(reason) => format!("error: the servers have no quorum: {reason}\n{text}\n{NEXT_STEP}"),
        Quorum::Hidden => format!("{text}\n{NEXT_STEP_WITHOUT_ROLE}"),
        Quorum::NotKnownToBeLost if blames_quorum(&text) => format!("{text}\n{NEXT_STEP}"),
        Quorum::NotKnownToBeLost => text,
    }
}

/// Returns true if `text` repeats a server's complaint about the quorum. That is all that a node's own commands have.
fn blames_quorum(text: &str) -> bool {
    let complaints = ["unavailable: no quorum", "no quorum confirmed", "no quorum has", "no leader is elected"];
    complaints.iter().any(|words| text.contains(words))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_the_next_step_only_if_the_quorum_may_be_lost() {
        let unknown = "error: the outcome is unknown: no response";
        let explained = add_explanation(unknown.into(), &Quorum::Lost("n1 reaches 1 of 3".into()));
        assert_eq!(explained, format!("error: the servers have no quorum: n1 reaches 1 of 3\n{unknown}\n{NEXT_STEP}"));
        assert!(add_explanation(unknown.into(), &Quorum::Hidden).ends_with(NEXT_STEP_WITHOUT_ROLE));
        let complaint = "The cluster is unavailable: no leader is elected";
        assert!(add_explanation(complaint.into(), &Quorum::NotKnownToBeLost).ends_with(NEXT_STEP));
        for text in [unknown, "without n2 the cluster would have no quorum: of the 2 other voters, 1 responded"] {
            assert_eq!(add_explanation(text.into(), &Quorum::NotKnownToBeLost), text);
        }
    }
}
