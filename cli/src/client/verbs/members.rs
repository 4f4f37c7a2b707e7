//! The `member` and `operator` commands, which manage cluster membership, leadership and recovery from quorum loss.

use crate::client::Session;
use crate::client::connect::{InterceptedChannel, ServerPool};
use crate::client::failure::Failure;
use crate::client::output::print;
use crate::client::table::Aligner;
use crate::client::verbs::repair;
use crate::options::GlobalOptions;
use clap::Subcommand;
use fairlead_proto::v1::members_client::MembersClient;
use fairlead_proto::v1::{DrainRequest, MemberChanged, MemberState, PromoteRequest, RemoveRequest, TransferRequest};
use fairlead_server::internal::{member_state, state_name};
use fairlead_server::storage::recover::recover;
use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::PathBuf;
use std::time::Duration;

/// Subcommands of `member`.
#[derive(Debug, Subcommand)]
pub enum MemberVerb {
    /// List the members as seen by the server that responds; works without a leader
    List,
    /// Print the command that joins a new server to the cluster; changes nothing
    Add {
        /// Name of the new member
        name: String,
    },
    /// Promote a learner that has caught up to a voter
    Promote {
        /// Name of the learner
        name: String,
    },
    /// Remove a member permanently; its ID is never reused
    Remove {
        /// Name of the member
        name: String,
    },
    /// Move leadership away from a member and keep it from becoming the leader
    Drain {
        /// Name of the member
        name: String,
        /// Allow the member to become the leader again
        #[arg(long)]
        undo: bool,
    },
}

/// Subcommands of `operator`.
#[derive(Debug, Subcommand)]
pub enum OperatorVerb {
    /// Transfer leadership to another member
    TransferLeader {
        /// Name of the new leader [default: the most up-to-date voter]
        name: Option<String>,
    },
    /// Recover from quorum loss by making a stopped server the only member; writes that it has not received are lost
    Recover {
        /// Data directory of the surviving server, which must be stopped
        #[arg(long)]
        data_dir: PathBuf,
        /// Perform the recovery; without this flag, only print what would happen
        #[arg(long)]
        yes: bool,
    },
    /// Repair the only server of a cluster after damage to its write-ahead log; writes after the damage are lost
    Repair {
        /// Data directory of the server, which must be stopped
        #[arg(long)]
        data_dir: PathBuf,
        /// Perform the repair; without this flag, only print what would be kept and lost
        #[arg(long)]
        yes: bool,
    },
}

/// What to tell the administrator of a cluster with exactly two voters.
pub const TWO_VOTERS: &str =
    "the cluster has two voters and tolerates no failure: it stops if either does; add a third server";
/// How long a change waits for the number of voters, which only decides on a warning.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(2);

type Client = MembersClient<InterceptedChannel>;

/// Runs `member`.
///
/// # Errors
/// Fails if no server responds, the request is rejected, or the name for `member add` is invalid or in use.
pub async fn member(global: &GlobalOptions, verb: MemberVerb) -> Result<(), Failure> {
    let Session { servers, .. } = global.session()?;
    match verb {
        MemberVerb::List => {
            let status = servers.status().await?;
            let last_log_index = status.members.iter().map(|member| member.last_log_index).max().unwrap_or(0);
            let headers = ["NAME", "ID", "ROLE", "PEER", "GRPC", "BEHIND", "STATUS"].map(str::to_owned).to_vec();
            let rows = status.members.into_iter().map(|member| {
                let role = match (member.leader, member.voter) {
                    (true, _) => "leader",
                    (_, true) => "voter",
                    _ => "learner",
                };
                let reachable = member.error.is_empty();
                let behind = if reachable {
                    (last_log_index - member.applied_index.min(last_log_index)).to_string()
                } else {
                    "?".into()
                };
                let state = match member_state(&member) {
                    _ if !reachable => member.error,
                    MemberState::Serving if member.drained => "drained".into(),
                    MemberState::Serving => "ok".into(),
                    state => state_name(state).into(),
                };
                let id = format!("{:x}", member.id);
                vec![member.name, id, role.to_owned(), member.peer_address, member.grpc_address, behind, state]
            });
            let rows: Vec<Vec<String>> = std::iter::once(headers).chain(rows).collect();
            print(&Aligner::default().render(&rows))
        }
        MemberVerb::Add { name } => {
            let status = servers.status().await?;
            if status.members.iter().any(|member| member.name == name) {
                return Err(Failure::local(format!("member {name:?} already exists; see `fairlead member list`")));
            }
            // The name goes unquoted into the shell command printed below.
            if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) {
                return Err(Failure::local(format!(
                    "invalid member name {name:?}: use only letters, digits, '-', '_' and '.'"
                )));
            }
            let join_target = status.members.iter().find(|member| member.leader).or(status.members.first());
            let server = join_target.map(|member| member.grpc_address.clone()).unwrap_or_default();
            print(&format!(
                "Create a join token with `fairlead token create --role server --single-use` (not needed with \
                     --insecure).\nSave it to FILE on the new server and run there:\n  fairlead server --name \
                     {name} --join {server} --token-file FILE --advertise-peer HOST:7401\nThe server joins as a \
                     learner. Once it has caught up, run: fairlead member promote {name}\n"
            ))
        }
        MemberVerb::Promote { name } => {
            let promote = async |channel, request| Client::new(channel).promote(request).await;
            print_voter_change(&servers, servers.send_admin_change(PromoteRequest { name }, promote).await?).await
        }
        MemberVerb::Remove { name } => {
            let remove = async |channel, request| Client::new(channel).remove(request).await;
            print_voter_change(&servers, servers.send_admin_change(RemoveRequest { name }, remove).await?).await
        }
        MemberVerb::Drain { name, undo } => {
            let drain = async |channel, request| Client::new(channel).drain(request).await;
            print_change(servers.send_admin_change(DrainRequest { name, undo }, drain).await?)
        }
    }
}

/// Runs `operator`.
///
/// # Errors
/// `transfer-leader` fails if no server responds or the request is rejected. `recover` fails if the data directory is
/// in use or damaged, or, with `--yes`, if another member is still reachable. See [`repair::run`] for `repair`.
pub async fn operator(global: &GlobalOptions, verb: OperatorVerb) -> Result<(), Failure> {
    match verb {
        OperatorVerb::TransferLeader { name } => {
            if name.as_deref() == Some("") {
                return Err(Failure::local(
                    "the member name is empty; leave it out to select the most up-to-date voter",
                ));
            }
            let Session { servers, .. } = global.session()?;
            let transfer = async |channel, request| Client::new(channel).transfer_leader(request).await;
            print_change(servers.send_admin_change(TransferRequest { name: name.unwrap_or_default() }, transfer).await?)
        }
        OperatorVerb::Repair { data_dir, yes } => repair::run(&data_dir, yes),
        OperatorVerb::Recover { data_dir, yes } => {
            let preview = recover(&data_dir, true).map_err(|error| Failure::local(error.to_string()))?;
            let reachable_member = preview.lost.iter().find(|member| accepts_connections(&member.peer_address));
            let reachable_member =
                reachable_member.map(|member| format!("{} is still reachable at {}", member.name, member.peer_address));
            if yes {
                if let Some(reachable_member) = &reachable_member {
                    return Err(Failure::local(format!(
                        "{reachable_member}; stop it permanently first, or two separate clusters would be running; \
                             nothing was changed"
                    )));
                }
                recover(&data_dir, false).map_err(|error| Failure::local(error.to_string()))?;
            }
            let (name, revision, unapplied) = (preview.name, preview.revision, preview.unapplied);
            let lost: Vec<String> = preview.lost.into_iter().map(|member| member.name).collect();
            let lost = if lost.is_empty() { "(none)".to_owned() } else { lost.join(", ") };
            if !yes {
                let next_step = match reachable_member {
                    Some(reachable_member) => format!("{reachable_member}; stop it permanently, then rerun with --yes"),
                    None => "stop all other members permanently, then rerun with --yes".to_owned(),
                };
                return print(&format!(
                    "{name} is at revision {revision}; recovery would also commit {unapplied} later entries \
                         in its log\nthese members would be removed permanently, and writes that only they have \
                         would be lost: {lost}\nnothing was changed: {next_step}\n"
                ));
            }
            print(&format!(
                "{name} is the only member now, with revision {revision} plus {unapplied} entries from its \
                     log; the revision jumps ahead, and watchers and nodes read the state again\nstart it as before, then run `fairlead delete host NAME` for each lost member: \
                     {lost}\nadd new servers with --join\n"
            ))
        }
    }
}

/// Returns whether `address` accepts TCP connections, waiting up to one second for each address that it resolves to.
fn accepts_connections(address: &str) -> bool {
    let addresses = address.to_socket_addrs().into_iter().flatten();
    addresses.into_iter().any(|address| TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok())
}

/// Prints [`TWO_VOTERS`] if it applies.
pub fn warn_of_two_voters(voters: usize) {
    if voters == 2 {
        eprintln!("warning: {TWO_VOTERS}");
    }
}

async fn print_voter_change(servers: &ServerPool, changed: MemberChanged) -> Result<(), Failure> {
    print_change(changed)?;
    if let Ok(Ok(status)) = tokio::time::timeout(VOTERS_TIMEOUT, servers.status()).await {
        warn_of_two_voters(status.members.iter().filter(|member| member.voter).count());
    }
    Ok(())
}

fn print_change(changed: MemberChanged) -> Result<(), Failure> {
    print(&format!("{}\n", changed.message))
}
