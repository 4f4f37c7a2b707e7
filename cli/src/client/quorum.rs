//! Recognizes a lost quorum, and tells the user when a command has failed because the servers have no quorum.
//!
//! Invariant: it only adds to the failure's text, so an unknown outcome stays unknown and the exit code stays the same.

use crate::client::failure::{Failure, blames_quorum};
use crate::options::GlobalOptions;
use fairlead_proto::v1::StatusResponse;
use std::time::Duration;

/// How long a failed command waits for the members' status. A server gives the others one second to respond.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const NEXT_STEP: &str = "hint: `fairlead status` shows which servers are down; Services keep working meanwhile";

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
    (!has_leader).then(|| format!("{server} reaches {reachable} of {total} voters, but none of them is the leader"))
}

/// Returns the text of `failure`, between its cause and the next step if the quorum is to blame.
pub async fn explain(global: &GlobalOptions, failure: &Failure) -> String {
    let reason = if failure.is_not_served() { find_missing_quorum(global).await } else { None };
    add_explanation(failure.text(), reason.as_deref())
}

/// Asks a server. That needs no quorum, but a cluster-wide role.
async fn find_missing_quorum(global: &GlobalOptions) -> Option<String> {
    let servers = global.session().ok()?.servers;
    let status = tokio::time::timeout(STATUS_TIMEOUT, servers.status()).await.ok()?.ok()?;
    describe_missing_quorum(&status).filter(|_| !status.members.is_empty())
}

fn add_explanation(text: String, reason: Option<&str>) -> String {
    match reason {
        Some(reason) => format!("error: the servers have no quorum: {reason}\n{text}\n{NEXT_STEP}"),
        None if blames_quorum(&text) && !text.contains("would have no quorum") => format!("{text}\n{NEXT_STEP}"),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_the_next_step_only_if_the_quorum_is_lost() {
        let unknown = "error: the outcome is unknown: no response";
        assert_eq!(add_explanation(unknown.into(), None), unknown);
        let explained = add_explanation(unknown.into(), Some("n1 reaches 1 of 3"));
        assert_eq!(explained, format!("error: the servers have no quorum: n1 reaches 1 of 3\n{unknown}\n{NEXT_STEP}"));
        assert!(add_explanation("The cluster is unavailable: no leader is elected".into(), None).ends_with(NEXT_STEP));
        let refusal = "without n2 the cluster would have no quorum: of the 2 other voters, 1 responded";
        assert_eq!(add_explanation(refusal.into(), None), refusal);
    }
}
