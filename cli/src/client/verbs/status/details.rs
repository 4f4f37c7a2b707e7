//! The details of `status`: the members, nodes and alarms as one server sees them, as tables or JSON. Pure.
//!
//! Scripts rely on both forms.

use crate::client::diagnosis::check::timing::format_micros;
use crate::client::local::status::node_to_json;
use crate::client::quorum::describe_missing_quorum;
use crate::client::table::Aligner;
use crate::client::verbs::members::TWO_VOTERS;
use crate::console::escape_line;
use crate::options::duration::format_millis;
use fairlead_proto::v1::{MemberState, MemberStatus, StatusResponse};
use fairlead_server::internal::{member_state, state_name};
use serde_json::{Value, json};

/// Number of hex digits of the state digest that the table shows.
const DIGEST_PREFIX_LEN: usize = 12;

/// Converts the status to the form that `-o json` prints. Scripts rely on its keys.
pub fn to_json(status: &StatusResponse) -> Value {
    json!({
        "clusterId": status.cluster_id,
        "historyId": status.history_id,
        "revision": status.revision,
        "server": status.server,
        "version": status.version,
        "commit": status.commit,
        "machineVersion": status.machine_version,
        "clusterDomain": status.cluster_domain,
        "quorum": describe_missing_quorum(status).is_none(),
        "alarms": status.alarms,
        "members": status.members.iter().map(member_to_json).collect::<Vec<_>>(),
        "nodes": status.nodes.iter().map(node_to_json).collect::<Vec<_>>(),
    })
}

fn member_to_json(member: &MemberStatus) -> Value {
    json!({
        "id": member.id,
        "name": member.name,
        "peerAddress": member.peer_address,
        "grpcAddress": member.grpc_address,
        "leader": member.leader,
        "voter": member.voter,
        "term": member.term,
        "appliedIndex": member.applied_index,
        "revision": member.revision,
        "stateDigest": member.state_digest,
        "machineVersion": member.machine_version,
        "roundTripMicros": member.round_trip_us,
        "fsyncMicros": member.fsync_us,
        "heartbeatIntervalMs": member.heartbeat_interval_ms,
        "electionTimeoutMs": member.election_timeout_ms,
        "state": state_name(member_state(member)),
        "error": member.error,
        "version": member.version,
        "commit": member.commit,
    })
}

/// Returns why a member is unreachable, or its state unless that is the usual one.
fn describe_trouble(member: &MemberStatus) -> String {
    match member_state(member) {
        MemberState::Unspecified | MemberState::Serving => member.error.clone(),
        state => state_name(state).to_owned(),
    }
}

/// Appends the commit, if it is known, as Semantic Versioning's build metadata.
fn format_build(version: &str, commit: &str) -> String {
    if commit.is_empty() { version.to_owned() } else { format!("{version}+{commit}") }
}

pub(super) fn render_table(status: &StatusResponse) -> String {
    let mut text = format!(
        "Cluster {} at revision {}, machine version {} (reported by {}, version {})\n\n",
        status.cluster_id,
        status.revision,
        status.machine_version,
        status.server,
        format_build(&status.version, &status.commit)
    );
    if !status.history_id.is_empty() && status.history_id != status.cluster_id {
        text.push_str(&format!("History {} (since the last restore, recovery or repair)\n\n", status.history_id));
    }
    if let Some(reason) = describe_missing_quorum(status) {
        text.push_str(&format!("WARNING: no quorum: {reason}; it cannot serve writes or consistent reads\n\n"));
    }
    if status.members.iter().filter(|member| member.voter).count() == 2 {
        text.push_str(&format!("WARNING: {TWO_VOTERS}\n\n"));
    }
    let headers = [
        "MEMBER", "LEADER", "VOTER", "TERM", "APPLIED", "REVISION", "DIGEST", "ADDRESS", "RTT", "FSYNC", "VERSION",
        "ERROR",
    ];
    let mut rows = vec![headers.map(str::to_owned).to_vec()];
    rows.extend(status.members.iter().map(|member| {
        vec![
            member.name.clone(),
            member.leader.to_string(),
            member.voter.to_string(),
            member.term.to_string(),
            member.applied_index.to_string(),
            member.revision.to_string(),
            member.state_digest.chars().take(DIGEST_PREFIX_LEN).collect(),
            member.grpc_address.clone(),
            format_micros(member.round_trip_us),
            format_micros(member.fsync_us),
            format_build(&member.version, &member.commit),
            describe_trouble(member),
        ]
    }));
    text.push_str(&Aligner::default().render(&rows));
    text.push('\n');
    if status.nodes.is_empty() {
        text.push_str("No nodes.\n");
    } else {
        let headers = ["NODE", "LIVE", "ACKNOWLEDGED", "LAG", "MODE", "SERVER", "SILENT", "VERSION", "ERROR"];
        let mut rows = vec![headers.map(str::to_owned).to_vec()];
        rows.extend(status.nodes.iter().map(|node| {
            vec![
                node.name.clone(),
                node.live.to_string(),
                node.acknowledged.to_string(),
                node.lag.to_string(),
                node.mode.clone(),
                node.server.clone(),
                format_millis(i64::try_from(node.silent_ms).unwrap_or(i64::MAX)),
                format_build(&node.version, &node.commit),
                node.error.clone(),
            ]
        }));
        text.push_str(&Aligner::default().render(&rows));
    }
    for alarm in &status.alarms {
        text.push_str(&format!("\nALARM: {}\n", escape_line(alarm)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::NodeProgress;

    fn status() -> StatusResponse {
        let member = MemberStatus {
            id: 1,
            name: "n1".into(),
            leader: true,
            voter: true,
            term: 3,
            applied_index: 9,
            revision: 7,
            state_digest: "ab".repeat(32),
            ..MemberStatus::default()
        };
        let node = NodeProgress {
            name: "node-1".into(),
            live: true,
            acknowledged: 6,
            lag: 1,
            mode: "iptables".into(),
            silent_ms: 900,
            ..NodeProgress::default()
        };
        StatusResponse {
            service_cidr: "10.96.0.0/12".into(),
            cluster_id: "c".into(),
            revision: 7,
            members: vec![member],
            nodes: vec![node],
            alarms: vec!["a digest differs".into()],
            server: "n1".into(),
            cluster_domain: "cluster.local".into(),
            version: "0.1.0".into(),
            machine_version: 2,
            ..StatusResponse::default()
        }
    }

    #[test]
    fn json_keys_are_stable() {
        let value = to_json(&status());
        assert_eq!((&value["members"][0]["name"], &value["members"][0]["leader"]), (&json!("n1"), &json!(true)));
        assert_eq!(
            (&value["members"][0]["term"], &value["members"][0]["appliedIndex"], &value["members"][0]["revision"]),
            (&json!(3), &json!(9), &json!(7))
        );
        assert_eq!(value["members"][0]["stateDigest"].as_str().unwrap().len(), 64);
        assert_eq!((&value["nodes"][0]["acknowledged"], &value["nodes"][0]["lag"]), (&json!(6), &json!(1)));
        assert_eq!((&value["nodes"][0]["mode"], &value["nodes"][0]["error"]), (&json!("iptables"), &json!("")));
    }

    #[test]
    fn reports_missing_quorum() {
        let mut status = status();
        assert!(to_json(&status)["quorum"] == true && !render_table(&status).contains("no quorum"));
        let down = MemberStatus { voter: true, error: "refused".into(), ..MemberStatus::default() };
        status.members.extend([down.clone(), down, MemberStatus::default()]);
        assert_eq!(to_json(&status)["quorum"], false);
        assert!(render_table(&status).contains("no quorum: n1 reaches 1 of 3 voters and needs 2"));
        status.members[1].error.clear();
        assert_eq!(to_json(&status)["quorum"], true);
        status.members[0].leader = false;
        assert!(render_table(&status).contains("no quorum: n1 reaches 2 of 3 voters, but none of them is the leader"));
    }

    #[test]
    fn table_shows_members_nodes_and_alarms() {
        let text = render_table(&status());
        assert!(text.contains("n1       true     true    3      9         7          abababababab"), "{text}");
        assert!(text.contains("node-1   true   6              1     iptables"), "{text}");
        assert!(text.ends_with("ALARM: a digest differs\n"), "{text}");
        assert!(render_table(&StatusResponse::default()).contains("No nodes."));
    }
}
