//! Membership changes. The leader executes them one at a time; other members forward them to it.
//!
//! Invariant: a change is rejected if the reachable voters would not form a quorum afterwards. Member IDs are never
//! reused: a removed ID is retired in the replicated state before it leaves Raft's membership.

use crate::machine::{State, members::free_id};
use crate::raft::{Consensus, ProposeError, ReadError};
use crate::runtime::time::stamp;
use crate::storage::raft_types::{MemberAddress, TypeConfig, member_id};
use fairlead_proto::internal::v1::{
    ManageRequest, ManageResponse, Member, MemberStatusRequest, RemoveMember, SetMember, command,
    manage_request::Change,
};
use fairlead_proto::v1::{
    JoinRequest, JoinResponse, KnownMember, MemberChanged, MemberStatus, PromoteRequest, RemoveRequest, TransferRequest,
};
use openraft::ChangeMembers;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::timeout;
use tonic::transport::Endpoint;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::raft::membership::*;

/// Maximum number of log entries by which a learner may lag when it is promoted.
const MAX_PROMOTION_LAG: u64 = 1_000;
/// Timeout for a member status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for one membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for another membership change to finish.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for an election or a leadership transfer.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// How many times to poll a removed member while waiting for it to apply its own removal.
const REMOVAL_POLL_ATTEMPTS: u32 = 20;
/// Delay between those polls.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay between the attempts of a change while a new leader has not committed anything.
const FIRST_COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of successive leaders to which a change is sent.
const MAX_LEADER_ATTEMPTS: u32 = 4;
/// Maximum number of members, including learners.
const MAX_MEMBERS: usize = 16;

/// Error returned when a membership change fails.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManageError {
    /// No member has this name.
    #[error("there is no member called {0:?}")]
    NoMember(String),
    /// The change is invalid or unsafe. The message says what to do.
    #[error("{0}")]
    Refused(String),
    /// Leadership moved to another member, and this one changed nothing.
    #[error("leadership moved to another member")]
    Moved,
    /// There was no leader or no quorum, or the change timed out. It may have taken effect and can be retried.
    #[error("{0}")]
    Unavailable(String),
}

impl From<ReadError> for ManageError {
    fn from(error: ReadError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

impl From<ProposeError> for ManageError {
    fn from(error: ProposeError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

pub(super) type ManageResult = Result<ManageResponse, ManageError>;

impl Consensus {
    /// Executes a membership change, forwarding it to the leader or, for a drain, to the member being drained.
    ///
    /// # Errors
    /// See [`ManageError`].
    pub async fn manage(&self, change: Change) -> ManageResult {
        if let Some(reason) = self.stall_error() {
            return Err(ManageError::Unavailable(reason));
        }
        if let Change::Drain(drain) = &change {
            let id = self.find_member_id(&drain.name)?;
            return if id == self.inner.id {
                self.drain(drain).await
            } else {
                self.manage_remotely(id, change.clone()).await
            };
        }
        let mut leadership = self.subscribe_leadership();
        for _ in 0..MAX_LEADER_ATTEMPTS {
            let leader =
                timeout(TRANSFER_TIMEOUT + self.election_allowance(), leadership.wait_for(Option::is_some)).await;
            let leader = leader.ok().and_then(Result::ok).and_then(|leader| *leader);
            let leader = leader.ok_or_else(|| ManageError::Unavailable("no leader is elected".into()))?;
            let is_local = leader == self.inner.id;
            let result = if is_local {
                self.manage_locally(change.clone()).await
            } else {
                self.manage_remotely(leader, change.clone()).await
            };
            if result != Err(ManageError::Moved) {
                return result;
            }
            let leader_changed = leadership.wait_for(|current| current.is_some_and(|current| current != leader));
            let _ = timeout(TRANSFER_TIMEOUT + self.election_allowance(), leader_changed).await;
        }
        Err(ManageError::Unavailable("leadership keeps changing; try again".into()))
    }

    /// Executes a membership change on this member, which must be the leader or the member being drained.
    ///
    /// # Errors
    /// See [`ManageError`].
    pub async fn manage_locally(&self, change: Change) -> ManageResult {
        if let Change::Drain(drain) = &change {
            return self.drain(drain).await;
        }
        if !self.is_leader() {
            return Err(ManageError::Moved);
        }
        // Wait briefly so that concurrent joins succeed in turn, but do not queue behind a slow change.
        let Ok(_guard) = timeout(LOCK_TIMEOUT, self.inner.membership_lock.lock()).await else {
            return Err(ManageError::Refused(
                "another membership change is in progress; try again when it has finished".into(),
            ));
        };
        let operation = async {
            match change {
                Change::Join(join) => self.add_learner(&join).await,
                Change::Promote(promote) => self.promote(&promote).await,
                Change::Remove(remove) => self.remove(&remove).await,
                Change::Transfer(transfer) => self.transfer(&transfer).await,
                Change::Drain(drain) => self.drain(&drain).await,
            }
        };
        let timed_out = |_| {
            ManageError::Unavailable(
                "the membership change did not finish within 20 s; check `fairlead member list` before retrying".into(),
            )
        };
        timeout(CHANGE_TIMEOUT, operation).await.map_err(timed_out)?
    }

    async fn manage_remotely(&self, id: u64, change: Change) -> ManageResult {
        let mut peer = self.peer_client(id).await?;
        let request = ManageRequest { header: Some(self.peer_header(id)), change: Some(change) };
        let result = timeout(CHANGE_TIMEOUT, peer.manage(request)).await;
        let response = result.map_err(|_| ManageError::Unavailable("the member did not respond within 20 s".into()))?;
        response.map(tonic::Response::into_inner).map_err(|status| match status.code() {
            tonic::Code::NotFound => ManageError::NoMember(status.message().to_owned()),
            tonic::Code::FailedPrecondition => ManageError::Refused(status.message().to_owned()),
            tonic::Code::Aborted => ManageError::Moved,
            _ => ManageError::Unavailable(status.message().to_owned()),
        })
    }

    /// Returns the members that are in the replicated state but not in Raft's membership. They are either still joining
    /// or were dropped by a recovery.
    #[must_use]
    pub fn members_outside_raft(&self) -> Vec<Member> {
        let raft_members = self.raft_members();
        self.local_snapshot().state.members().filter(|member| !raft_members.contains_key(&member.id)).cloned().collect()
    }

    fn find_member_id(&self, name: &str) -> Result<u64, ManageError> {
        let found = self.members().into_iter().find(|member| member.name == name);
        // Members dropped by a recovery remain only in the replicated state.
        let state = self.local_snapshot().state.clone();
        let found = found.or_else(|| state.members().find(|member| member.name == name).cloned());
        found.map(|member| member.id).ok_or_else(|| ManageError::NoMember(name.to_owned()))
    }

    async fn add_learner(&self, join: &JoinRequest) -> ManageResult {
        let state = self.read().await?.state.clone();
        let member = validate_join(&state, join)?;
        let address = MemberAddress { name: member.name.clone(), peer_address: member.peer_address.clone() };
        self.propose_checked(command::Kind::SetMember(SetMember { member: Some(member.clone()), join: true })).await?;
        if !self.raft_members().contains_key(&member.id) {
            let added = self.inner.raft.add_learner(member.id, address, false).await;
            added.map_err(|error| to_manage_error(&error))?;
        }
        let raft_members = self.raft_members();
        let members = raft_members.into_iter().map(|(id, address)| KnownMember {
            id,
            name: address.name,
            peer_address: address.peer_address,
        });
        let fingerprint = self.inner.peers.fingerprint().to_owned();
        tracing::info!(member = member.name, id = member.id, "added a learner");
        let joined = JoinResponse { id: member.id, fingerprint, members: members.collect() };
        Ok(ManageResponse { joined: Some(joined), changed: None })
    }

    async fn promote(&self, promote: &PromoteRequest) -> ManageResult {
        let id = self.find_member_id(&promote.name)?;
        if self.status().voters.contains(&id) {
            return Err(ManageError::Refused(format!("{} is already a voter", promote.name)));
        }
        if self.members_outside_raft().iter().any(|member| member.id == id) {
            return Err(ManageError::Refused(describe_member_outside_raft(&promote.name)));
        }
        let (last_index, matched) = self.replication_progress(id);
        let lag = matched.map(|index| last_index.saturating_sub(index));
        if lag.is_none_or(|lag| lag > MAX_PROMOTION_LAG) {
            let detail = lag.map_or("it has not received any log entries".to_owned(), |lag| {
                format!("it is {lag} entries behind, and the limit is {MAX_PROMOTION_LAG}")
            });
            return Err(ManageError::Refused(format!("{} has not caught up: {detail}; try again later", promote.name)));
        }
        if self.fetch_member_status(id).await.is_none() {
            return Err(ManageError::Refused(format!(
                "{} is unreachable; make sure that it is running before promoting it",
                promote.name
            )));
        }
        self.change_membership(ChangeMembers::AddVoterIds(BTreeSet::from([id])), true).await?;
        Ok(changed_response(format!("{} is now a voter", promote.name)))
    }

    async fn remove(&self, remove: &RemoveRequest) -> ManageResult {
        let id = self.find_member_id(&remove.name)?;
        let voters = self.status().voters;
        if voters.contains(&id) {
            let remaining: BTreeSet<u64> = voters.iter().copied().filter(|voter| *voter != id).collect();
            self.check_remaining_quorum(&remaining, &remove.name).await?;
            // A leader does not remove itself. It transfers leadership, and the request is retried on its successor.
            if id == self.inner.id {
                let no_successor = || {
                    ManageError::Refused("cannot remove the leader: no other voter is available to take over".into())
                };
                self.transfer_leadership(self.choose_successor().await.ok_or_else(no_successor)?).await?;
                return Err(ManageError::Moved);
            }
            self.change_membership(ChangeMembers::RemoveVoters(BTreeSet::from([id])), true).await?;
        }
        // The member still replicates as a learner, so it learns of its removal from its own log.
        self.propose_checked(command::Kind::RemoveMember(RemoveMember { id })).await?;
        for _ in 0..REMOVAL_POLL_ATTEMPTS {
            // The member stops responding once it has applied its removal.
            if self.fetch_member_status(id).await.is_none() {
                break;
            }
            tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
        }
        if self.raft_members().contains_key(&id) {
            self.change_membership(ChangeMembers::RemoveNodes(BTreeSet::from([id])), false).await?;
        }
        Ok(changed_response(format!("{} was removed from the cluster", remove.name)))
    }

    async fn transfer(&self, transfer: &TransferRequest) -> ManageResult {
        let successor = if transfer.name.is_empty() {
            self.choose_successor()
                .await
                .ok_or_else(|| ManageError::Refused("no other voter is available to take over leadership".into()))?
        } else {
            self.find_member_id(&transfer.name)?
        };
        if successor == self.inner.id {
            return Ok(changed_response(format!("{} is already the leader", self.inner.name)));
        }
        if !self.status().voters.contains(&successor) {
            return Err(ManageError::Refused(format!("{} is not a voter; promote it first", transfer.name)));
        }
        let status = self.fetch_member_status(successor).await;
        let status =
            status.ok_or_else(|| ManageError::Refused(format!("{} is unreachable", self.member_name(successor))))?;
        if status.drained {
            let name = status.name;
            return Err(ManageError::Refused(format!(
                "{name} is drained; run `fairlead member drain {name} --undo` to let it lead"
            )));
        }
        if self.is_member_stalled(successor) {
            return Err(ManageError::Refused(format!("the disk of {} has stalled", self.member_name(successor))));
        }
        let leader = self.transfer_leadership(successor).await?;
        let name = self.member_name(leader);
        if leader != successor {
            return Err(ManageError::Unavailable(format!("{name} became the leader instead; try again")));
        }
        Ok(ManageResponse {
            changed: Some(MemberChanged { message: format!("{name} is now the leader"), leader: name }),
            joined: None,
        })
    }

    /// Requests the status of member `id`. Returns `None` if the request fails or times out.
    pub(crate) async fn fetch_member_status(&self, id: u64) -> Option<MemberStatus> {
        let mut peer = self.peer_client(id).await.ok()?;
        let response = timeout(STATUS_TIMEOUT + self.round_trip(), peer.member_status(MemberStatusRequest {})).await;
        // The request has no header, and without TLS another member may have taken over the address.
        Some(response.ok()?.ok()?.into_inner()).filter(|status| status.id == id || status.id == 0)
    }

    /// Checks that a majority of the `remaining` voters is reachable now. A membership change cannot be cancelled once
    /// it has started, and would wait for its quorum forever.
    async fn check_remaining_quorum(&self, remaining: &BTreeSet<u64>, name: &str) -> Result<(), ManageError> {
        if remaining.is_empty() {
            return Err(ManageError::Refused(format!("cannot remove {name}: it is the last voter")));
        }
        let probes = remaining
            .iter()
            .filter(|id| !self.is_member_stalled(**id))
            .map(|id| async move { *id == self.inner.id || self.fetch_member_status(*id).await.is_some() });
        let reachable =
            futures::future::join_all(probes).await.into_iter().filter(|is_reachable| *is_reachable).count();
        if reachable * 2 > remaining.len() {
            return Ok(());
        }
        Err(ManageError::Refused(format!(
            "without {name} the cluster would have no quorum: of the {} other voters, {reachable} responded",
            remaining.len()
        )))
    }

    /// Replaces the addresses of existing members in Raft's membership. Only the leader can do this.
    pub(super) async fn set_member_addresses(
        &self,
        mut moved: BTreeMap<u64, MemberAddress>,
    ) -> Result<(), ManageError> {
        let _guard = self.inner.membership_lock.lock().await;
        // `SetNodes` would add a member again that was removed in the meantime.
        let members = self.raft_members();
        moved.retain(|id, address| members.get(id).is_some_and(|stored| stored != address));
        if moved.is_empty() {
            return Ok(());
        }
        let change = timeout(CHANGE_TIMEOUT, self.change_membership(ChangeMembers::SetNodes(moved), true)).await;
        change.map_err(|_| ManageError::Unavailable("the change was not committed in time".into()))?
    }

    async fn change_membership(
        &self,
        change: ChangeMembers<u64, MemberAddress>,
        retain: bool,
    ) -> Result<(), ManageError> {
        // The callers limit the time.
        loop {
            match self.inner.raft.change_membership(change.clone(), retain).await {
                Err(error) if is_too_early(&error) => tokio::time::sleep(FIRST_COMMIT_POLL_INTERVAL).await,
                result => return result.map(drop).map_err(|error| to_manage_error(&error)),
            }
        }
    }

    /// Proposes a command and turns a state machine rejection into an error.
    pub(super) async fn propose_checked(&self, command: command::Kind) -> Result<(), ManageError> {
        let outcome = self.propose(stamp(command, None)).await?;
        outcome.rejection.map_or(Ok(()), |rejection| Err(ManageError::Refused(rejection.message)))
    }

    pub(super) fn raft_members(&self) -> BTreeMap<u64, MemberAddress> {
        use openraft::async_runtime::WatchReceiver as _;
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        metrics.membership_config.membership().nodes().map(|(id, node)| (*id, node.clone())).collect()
    }

    /// Returns the leader's last log index and the last index replicated to member `id`.
    fn replication_progress(&self, id: u64) -> (u64, Option<u64>) {
        use openraft::async_runtime::WatchReceiver as _;
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let matched = metrics.replication.as_ref().and_then(|log| log.get(&id).copied().flatten());
        (metrics.last_log_index.unwrap_or(0), matched.map(|id| id.index))
    }

    fn member_name(&self, id: u64) -> String {
        self.members().into_iter().find(|member| member.id == id).map(|member| member.name).unwrap_or_default()
    }
}

/// Returns the user-facing explanation for a member that is in the replicated state but not in Raft's membership.
#[must_use]
pub fn describe_member_outside_raft(name: &str) -> String {
    format!(
        "{name} is either still joining or was lost in a recovery; if it was lost, run `fairlead member remove \
         {name}` to free its name"
    )
}

/// Validates a join request and returns the member record to store. A retry with the same nonce gets the existing
/// record.
fn validate_join(state: &State, join: &JoinRequest) -> Result<Member, ManageError> {
    if let Some(existing) = state.members().find(|member| member.name == join.name) {
        if !join.nonce.is_empty() && existing.nonce == join.nonce {
            return Ok(existing.clone());
        }
        return Err(ManageError::Refused(format!(
            "a member named {0:?} already exists, and this server does not have its data; if its disk was \
                 lost, remove it first (`fairlead member remove {0}`)",
            join.name
        )));
    }
    let (cluster_version, supported) = (state.machine_version(), join.machine_version.max(1));
    if supported < cluster_version {
        return Err(ManageError::Refused(format!(
            "the cluster uses machine version {cluster_version}, but {} supports only up to {supported}; upgrade \
                 fairlead on that server",
            join.name
        )));
    }
    let port = join.peer_address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    let is_address = port.is_some() && Endpoint::from_shared(format!("http://{}", join.peer_address)).is_ok();
    if join.nonce.is_empty() || join.nonce.len() > 64 || !is_address {
        return Err(ManageError::Refused(
            "a join request requires a nonce of at most 64 bytes and a peer address in the form host:port".into(),
        ));
    }
    if let Some(other) = state.members().find(|member| member.peer_address == join.peer_address) {
        return Err(ManageError::Refused(format!(
            "{} is already the peer address of {}",
            join.peer_address, other.name
        )));
    }
    if state.members().count() >= MAX_MEMBERS {
        return Err(ManageError::Refused(format!("the cluster already has the maximum of {MAX_MEMBERS} members")));
    }
    let id = free_id(state, member_id(&join.name), |attempt| member_id(&format!("{} {attempt}", join.name)));
    Ok(Member {
        id,
        name: join.name.clone(),
        peer_address: join.peer_address.clone(),
        grpc_address: join.grpc_address.clone(),
        nonce: join.nonce.clone(),
        ..Member::default()
    })
}

/// Returns whether a change was refused only because a new leader must first commit an entry of its own term.
fn is_too_early(error: &RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> bool {
    let RaftError::APIError(ClientWriteError::ChangeMembershipError(cause)) = error else { return false };
    matches!(cause, ChangeMembershipError::UncommittedLeaderLog(_))
}

fn to_manage_error(error: &RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ManageError {
    match error {
        RaftError::APIError(ClientWriteError::ChangeMembershipError(cause)) if !is_too_early(error) => {
            ManageError::Refused(cause.to_string())
        }
        other => ManageError::Unavailable(other.to_string()),
    }
}

pub(super) fn changed_response(message: String) -> ManageResponse {
    ManageResponse { changed: Some(MemberChanged { message, leader: String::new() }), joined: None }
}
