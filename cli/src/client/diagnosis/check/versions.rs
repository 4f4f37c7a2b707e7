//! Notices daemons that still run an older version than the installed program or the other daemons. Pure.
//!
//! A package upgrade does not restart them, so that the operator can do that one host at a time.

use crate::client::diagnosis::check::topic;
use crate::client::diagnosis::findings::Finding;
use crate::client::diagnosis::paths::bounded;
use crate::client::plural::counted_as;
use fairlead_proto::v1::StatusResponse;
use semver::Version;

/// Maximum number of daemons listed.
const MAX_LISTED: usize = 10;

/// A server or an agent that runs.
struct Daemon<'a> {
    unit: &'static str,
    host: &'a str,
    version: Version,
}

/// `installed` is the version of the program on this host, if this is one of the cluster's. A newer program on a laptop
/// says nothing about the hosts.
pub fn evaluate(status: &StatusResponse, installed: Option<&str>) -> Option<Finding> {
    let daemon = |unit, host, version: &str| Some(Daemon { unit, host, version: version.parse().ok()? });
    let servers = status.members.iter().filter_map(|it| daemon("fairlead-server", it.name.as_str(), &it.version));
    let live_nodes = status.nodes.iter().filter(|node| node.live);
    let agents = live_nodes.filter_map(|it| daemon("fairlead-agent", it.name.as_str(), &it.version));
    let daemons: Vec<Daemon> = servers.chain(agents).collect();

    let installed: Option<Version> = installed.and_then(|version| version.parse().ok());
    let newest = daemons.iter().map(|daemon| &daemon.version).chain(&installed).max()?;
    let describe = |daemon: &Daemon| format!("{} on {} runs {}", daemon.unit, daemon.host, daemon.version);
    let outdated: Vec<String> = daemons.iter().filter(|daemon| daemon.version < *newest).map(describe).collect();
    if outdated.is_empty() {
        return None;
    }
    let reference = if installed.as_ref() == Some(newest) { "the installed" } else { "the newest running" };
    let text =
        format!("{} older than {reference} version {newest}", counted_as(outdated.len(), "daemon is", "daemons are"));
    let hint = "on one host at a time, servers first, install the new version and run `systemctl try-restart \
                fairlead-server fairlead-dns-standby fairlead-agent`";
    Some(Finding::warn(text, hint).with_details(bounded(outdated, MAX_LISTED)).with_topic(topic::VERSIONS))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{MemberStatus, NodeProgress};

    fn cluster(server: &str, agent: &str) -> StatusResponse {
        let member = MemberStatus { name: "h1".into(), version: server.into(), ..MemberStatus::default() };
        let node = NodeProgress { name: "h1".into(), live: true, version: agent.into(), ..NodeProgress::default() };
        StatusResponse { members: vec![member], nodes: vec![node], ..StatusResponse::default() }
    }

    #[test]
    fn names_the_daemons_that_were_not_restarted() {
        let finding = evaluate(&cluster("0.9.0", "0.9.0"), Some("0.10.0")).unwrap();
        assert_eq!(finding.text, "2 daemons are older than the installed version 0.10.0");
        let finding = evaluate(&cluster("0.10.0", "0.9.0"), None).unwrap();
        assert_eq!(finding.details, ["fairlead-agent on h1 runs 0.9.0"]);
    }

    #[test]
    fn an_older_command_and_an_unknown_version_are_no_warning() {
        assert_eq!(evaluate(&cluster("0.10.0", "0.10.0"), Some("0.9.0")), None);
        assert_eq!(evaluate(&cluster("0.10.0", ""), Some("0.10.0")), None);
    }
}
