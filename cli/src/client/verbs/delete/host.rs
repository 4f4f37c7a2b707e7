//! `delete host`: removes the member, the pods and the Node of a host that is gone.
//!
//! Invariants:
//! - Nothing is changed unless all named hosts are down and the servers have a quorum. A voter that is down adds nothing
//!   to the quorum, so its removal cannot cost it.
//! - The member goes first, because it needs the most rights. A repeated command removes whatever is left.

use super::DeleteArgs;
use crate::client::Session;
use crate::client::diagnosis::check::node_facts::responding_hosts;
use crate::client::failure::Failure;
use crate::client::fetch::{DEFAULT_CHUNK_SIZE, Filter};
use crate::client::kinds::{PODS, is_host_word};
use crate::client::output::print;
use crate::client::quorum::describe_missing_quorum;
use crate::client::targets::Targets;
use crate::client::verbs::members::warn_of_two_voters;
use crate::client::verbs::{DryRun, network};
use crate::options::GlobalOptions;
use fairlead_proto::model::Key;
use fairlead_proto::v1::members_client::MembersClient;
use fairlead_proto::v1::{DeleteRequest, Kind, NodeProgress, Object, RemoveRequest, StatusResponse, WriteEffect};
use std::collections::BTreeSet;

/// An agent that has missed three heartbeats does not count as running, although its lease can last much longer.
const MAX_SILENCE_MS: u64 = 30_000;

/// Returns true if the arguments of `delete` use the word `host` as a kind.
pub(super) fn is_requested(arguments: &[String]) -> bool {
    kind_words(arguments).into_iter().any(is_host_word)
}

fn kind_words(arguments: &[String]) -> Vec<&str> {
    match arguments.first() {
        Some(first) if !first.contains('/') => first.split(',').collect(),
        _ => arguments.iter().filter_map(|argument| Some(argument.split_once('/')?.0)).collect(),
    }
}

/// Removes the hosts in `targets`.
pub(super) async fn run(global: &GlobalOptions, args: &DeleteArgs, targets: &Targets) -> Result<(), Failure> {
    let has_other_kinds = !kind_words(&args.targets).into_iter().all(is_host_word) || !args.files.filename.is_empty();
    if targets.named.is_empty() || has_other_kinds {
        return Err(Failure::local("hosts are removed only by name, and alone: `fairlead delete host NAME…`"));
    }
    args.validate(targets)?;
    let names: BTreeSet<&str> = targets.named.iter().map(|(_, name)| name.as_str()).collect();
    let session = global.session()?;
    let status = session.servers.status_from_majority().await?;
    require_quorum(&status)?;

    let mut nodes = status.nodes.clone();
    nodes.retain(|node| names.contains(node.name.as_str()));
    let doubtful = if args.force { Vec::new() } else { find_doubtful(&session, &nodes).await };
    let refusals = names.iter().filter_map(|name| describe_refusal(&status, name, &doubtful));
    Failure::combine(refusals.map(Failure::local).collect())?;

    for name in &names {
        Removal { session: &session, args, status: &status, name }.run().await?;
    }
    let voters = || status.members.iter().filter(|member| member.voter);
    let remaining_voters = voters().filter(|member| !names.contains(member.name.as_str())).count();
    if args.dry_run == DryRun::None && remaining_voters < voters().count() {
        warn_of_two_voters(remaining_voters);
    }
    Ok(())
}

fn require_quorum(status: &StatusResponse) -> Result<(), Failure> {
    let Some(reason) = describe_missing_quorum(status) else { return Ok(()) };
    Err(Failure::local(format!(
        "the servers have no quorum ({reason}), so no host can be removed; nothing was changed\n\
         Start the servers that `fairlead status` shows as down. If they are gone for good, see `fairlead operator \
         recover --help`."
    )))
}

/// Returns the nodes that the servers do not count as down: they still have their lease, or their hosts respond.
async fn find_doubtful(session: &Session, nodes: &[NodeProgress]) -> Vec<String> {
    let with_lease = nodes.iter().filter(|node| node.live).map(|node| node.name.clone());
    with_lease.chain(responding_hosts(&session.servers, nodes).await).collect()
}

fn is_running(node: &NodeProgress) -> bool {
    node.live && !node.server.is_empty() && node.silent_ms < MAX_SILENCE_MS
}

/// Returns why a host does not count as gone. The `doubtful` ones may run even if their daemons do not.
fn describe_refusal(status: &StatusResponse, name: &str, doubtful: &[String]) -> Option<String> {
    let member = status.members.iter().find(|member| member.name == name);
    let is_server_up = member.is_some_and(|member| member.error.is_empty());
    let is_agent_up = status.nodes.iter().any(|node| node.name == name && is_running(node));
    let leave = "To take it out of the cluster, run `fairlead leave` on it.";
    let (sign_of_life, next_step) = if is_server_up {
        ("its server is running", leave.to_owned())
    } else if is_agent_up && member.is_some() {
        ("its agent is running", format!("{leave} To remove only its server, run `fairlead member remove {name}`."))
    } else if is_agent_up {
        ("its agent is running", format!("{leave} If it has only just stopped, try again in a minute."))
    } else if doubtful.iter().any(|host| host == name) {
        let next_step =
            "If you know that it is gone or was reinstalled, pass --force. Otherwise run `fairlead leave` on it.";
        ("its agent is silent, but the host may still run", next_step.to_owned())
    } else {
        return None;
    };
    Some(format!("host {name} does not count as gone: {sign_of_life}; nothing was changed\n{next_step}"))
}

/// Says that there is no such host, and names those that may have been meant.
fn describe_absence(status: &StatusResponse, name: &str) -> String {
    let members = status.members.iter().filter(|member| !member.error.is_empty()).map(|member| member.name.as_str());
    let nodes = status.nodes.iter().filter(|node| !node.live).map(|node| node.name.as_str());
    let down: BTreeSet<&str> = members.chain(nodes).collect();
    let text = format!("the cluster has no host {name:?}, so nothing was changed");
    if down.is_empty() { text } else { format!("{text}; these hosts are down: {}", Vec::from_iter(down).join(", ")) }
}

/// The removal of one host.
struct Removal<'a> {
    session: &'a Session,
    args: &'a DeleteArgs,
    status: &'a StatusResponse,
    name: &'a str,
}

impl Removal<'_> {
    async fn run(&self) -> Result<(), Failure> {
        let name = self.name;
        let node = match self.session.get_object(&Key::new(Kind::Node, "", name)).await {
            Err(failure) if failure.is_not_found() => None,
            result => Some(result?),
        };
        let filter =
            Filter { fields: format!("spec.nodeName={name}"), chunk_size: DEFAULT_CHUNK_SIZE, ..Filter::default() };
        // Without a Node, the pods may be waiting for a host that has yet to join. The servers delete the others.
        let pods = if node.is_some() { self.session.list_stored(&PODS, &filter).await? } else { Vec::new() };

        let was_member = self.remove_member().await?;
        if was_member {
            self.report(&format!("member {name:?} removed"))?;
        }
        // Without their Node, the pods would no longer count as drained.
        for object in pods.iter().chain(&node) {
            self.delete(object).await?;
        }
        if !was_member && node.is_none() {
            if !self.args.ignore_not_found {
                eprintln!("Warning: {}", describe_absence(self.status, name));
            }
            return Ok(());
        }
        if self.args.output.as_deref() == Some("name") {
            print(&format!("host/{name}\n"))?;
        }
        self.report(&format!("host {name:?} deleted"))?;
        let network = network::status(&self.session.servers).await.unwrap_or_default();
        if network.nodes.iter().any(|holder| holder.name == name) {
            eprintln!("Its pod range stays reserved. If it runs no containers, run `fairlead network release {name}`.");
        }
        Ok(())
    }

    /// Returns whether the host was a member.
    async fn remove_member(&self) -> Result<bool, Failure> {
        let is_listed = self.status.members.iter().any(|member| member.name == self.name);
        if self.args.dry_run != DryRun::None {
            return Ok(is_listed);
        }
        // A member that was lost in a recovery is not listed, but still holds its name.
        let remove = async |channel, request| MembersClient::new(channel).remove(request).await;
        match self.session.servers.send_admin_change(RemoveRequest { name: self.name.to_owned() }, remove).await {
            Err(failure) if failure.is_not_found() || (failure.is_forbidden() && !is_listed) => Ok(false),
            result => result.map(|_| true),
        }
    }

    async fn delete(&self, object: &Object) -> Result<(), Failure> {
        let (key, metadata) = (object.key(), object.metadata());
        let mut action = "deleted";
        if self.args.dry_run == DryRun::None {
            let request = DeleteRequest {
                key: Some(key.to_wire()),
                uid: metadata.uid.clone(),
                grace_period_seconds: Some(0),
                ..DeleteRequest::default()
            };
            match self.session.servers.delete(request).await {
                Err(failure) if failure.is_not_found() => {}
                Err(failure) => return Err(failure),
                Ok(response) if response.effect() == WriteEffect::Deleted => {}
                Ok(_) => action = "stays until its finalizers are removed",
            }
        }
        let place = if key.namespace.is_empty() { String::new() } else { format!(" in {} namespace", key.namespace) };
        self.report(&format!("{} {:?}{place} {action}", key.kind.info().singular, key.name))
    }

    fn report(&self, step: &str) -> Result<(), Failure> {
        if self.args.output.as_deref() == Some("name") {
            return Ok(());
        }
        let suffix = if self.args.dry_run == DryRun::None { "" } else { DryRun::Client.suffix() };
        print(&format!("{step}{suffix}\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::MemberStatus;

    fn status() -> StatusResponse {
        let member =
            |name: &str, error: &str| MemberStatus { name: name.into(), error: error.into(), ..Default::default() };
        let node =
            |name: &str, live| NodeProgress { name: name.into(), live, server: "n1".into(), ..NodeProgress::default() };
        StatusResponse {
            members: vec![member("server-up", ""), member("agent-up", "down"), member("gone", "down")],
            nodes: vec![node("server-up", false), node("agent-up", true), node("node", true), node("silent", false)],
            ..StatusResponse::default()
        }
    }

    #[test]
    fn any_sign_of_life_is_a_refusal_with_a_next_step() {
        let doubtful = ["silent".to_owned()];
        for (name, expected) in [
            ("server-up", "its server is running"),
            ("agent-up", "`fairlead member remove agent-up`"),
            ("node", "`fairlead leave`"),
            ("silent", "pass --force"),
        ] {
            assert!(describe_refusal(&status(), name, &doubtful).unwrap().contains(expected), "{name}");
        }
        for name in ["gone", "silent", "unknown"] {
            assert_eq!(describe_refusal(&status(), name, &[]), None, "{name}");
        }
    }

    #[test]
    fn a_lease_alone_does_not_show_that_an_agent_runs() {
        let connected = NodeProgress { live: true, server: "n1".into(), ..NodeProgress::default() };
        assert!(is_running(&connected));
        assert!(!is_running(&NodeProgress { server: String::new(), ..connected.clone() }));
        assert!(!is_running(&NodeProgress { silent_ms: MAX_SILENCE_MS, ..connected }));
    }

    #[test]
    fn a_misspelt_name_gets_the_hosts_that_are_down() {
        assert!(describe_absence(&status(), "gome").ends_with("down: agent-up, gone, server-up, silent"));
    }

    #[test]
    fn only_the_kind_counts_as_the_word_host() {
        for (line, expected) in
            [("host a", true), ("svc,hosts a", true), ("svc/a host/b", true), ("svc host", false), ("node/host", false)]
        {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(is_requested(&words), expected, "{line}");
        }
    }
}
