//! Greetings: once a second, every member tells the others its address and the version of its data. They need neither
//! Raft nor a leader, so members find each other again after any number of them have moved.
//!
//! Invariant: an address is used for a member only after that member has answered there, and no other process answered
//! as that member at its previous address. Every Raft request also names its recipient, which checks the name, so a
//! wrong address can make a member unreachable but cannot make one process count as two.

mod monitor;
mod service;

use crate::pki::authority::peer_name;
use crate::raft::Consensus;
use crate::raft::core_state;
use crate::raft::peers::Peers;
use crate::raft::peers::addresses::AddressBook;
use crate::runtime::alarms::Alarms;
use crate::storage::data_versions::DataVersions;
use crate::storage::raft_types::{LogId, MemberAddress};
use fairlead_proto::internal::v1::peer_greetings_client::PeerGreetingsClient;
use fairlead_proto::internal::v1::{GreetRequest, GreetResponse};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::tls::Transport;
use futures::stream::{FuturesUnordered, StreamExt as _};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::timeout;
use tonic::transport::Endpoint;

/// Timeout for connecting to an address and asking who listens there.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Timeout for a greeting, during which the callee may probe the caller.
const GREETING_TIMEOUT: Duration = Duration::from_secs(3);

/// The responses to one round of greetings, by member ID.
pub(in crate::raft) type Responses = BTreeMap<u64, GreetResponse>;

/// What this member tells the others, and what it has learned from them.
pub(crate) struct Greeter {
    own_id: u64,
    /// The address that this member wants the others to dial.
    pub(in crate::raft) advertised: String,
    /// Tells this process from another that runs on a copy of the data directory.
    process_id: String,
    /// Addresses to try for members that do not respond, by name.
    configured: Vec<(String, String)>,
    peers: Arc<Peers>,
    transport: Transport,
    addresses: Mutex<AddressBook>,
    versions: Mutex<DataVersions>,
    /// Set while this member is rejoining and yet must vote: the newest log ID on any voter.
    required_log_id: Mutex<Option<LogId>>,
    pub(in crate::raft) alarms: Arc<Alarms>,
}

/// Why a member's new address is not used.
#[derive(Debug, thiserror::Error)]
enum AddressError {
    #[error("it does not know this member yet")]
    UnknownMember,
    #[error("it cannot reach this member there: {0}")]
    Unreachable(String),
    #[error(
        "another server is running as member {} at {}; stop it first, and never run two servers from copies of one \
         data directory",
        .0.name,
        .0.peer_address
    )]
    Duplicate(MemberAddress),
}

impl Greeter {
    pub(in crate::raft) fn new(
        own_id: u64,
        advertised: String,
        configured: Vec<(String, String)>,
        peers: Arc<Peers>,
        transport: Transport,
        versions: DataVersions,
    ) -> Self {
        let mut addresses = AddressBook::default();
        addresses.set_membership(peers.members());
        Self {
            own_id,
            advertised,
            process_id: uuid::Uuid::new_v4().to_string(),
            configured,
            peers,
            transport,
            addresses: Mutex::new(addresses),
            versions: Mutex::new(versions),
            required_log_id: Mutex::default(),
            alarms: Arc::default(),
        }
    }

    /// Follows Raft's membership.
    pub(in crate::raft) fn set_membership(&self, membership: BTreeMap<u64, MemberAddress>) {
        self.update_addresses(|addresses| addresses.set_membership(membership));
    }

    fn update_addresses(&self, update: impl FnOnce(&mut AddressBook)) {
        let mut addresses = self.addresses.locked();
        update(&mut addresses);
        if let Err(error) = self.peers.set_members(addresses.in_use()) {
            tracing::error!(%error, "invalid peer address in the Raft membership");
        }
    }

    /// Returns the data versions. This member's own may be raised only after the new one is on disk.
    pub(in crate::raft) fn versions(&self) -> MutexGuard<'_, DataVersions> {
        self.versions.locked()
    }

    /// Returns the log ID that a candidate needs to get this member's vote while it is rejoining, if any will do.
    pub(in crate::raft) fn required_log_id(&self) -> MutexGuard<'_, Option<LogId>> {
        self.required_log_id.locked()
    }

    /// Greets every other member, and returns when all have responded or failed.
    ///
    /// # Errors
    /// Fails, with the reason, if another process is running as this member.
    pub(in crate::raft) async fn greet_all(&self) -> Result<Responses, String> {
        self.greet_until(usize::MAX).await
    }

    /// Like [`Self::greet_all`], but returns as soon as this member and the responders are a majority.
    pub(in crate::raft) async fn greet_majority(&self) -> Result<Responses, String> {
        self.greet_until(self.peers.other_ids().len().div_ceil(2)).await
    }

    async fn greet_until(&self, enough: usize) -> Result<Responses, String> {
        let mut pending: FuturesUnordered<_> = self.peers.other_ids().into_iter().map(|id| self.greet(id)).collect();
        let mut responses = Responses::new();
        while responses.len() < enough
            && let Some(response) = pending.next().await
        {
            match response {
                Some((_, response)) if response.duplicate => return Err(response.address_error),
                response => responses.extend(response),
            }
        }
        Ok(responses)
    }

    async fn greet(&self, id: u64) -> Option<(u64, GreetResponse)> {
        let data_version = self.versions().own;
        let request = GreetRequest {
            header: Some(self.peers.header(id)),
            peer_address: self.advertised.clone(),
            process_id: self.process_id.clone(),
            data_version,
        };
        let mut client = PeerGreetingsClient::new(self.peers.channel(id)?);
        let response = timeout(GREETING_TIMEOUT, client.greet(request)).await.ok()?;
        Some((id, response.inspect_err(|status| self.peers.detect_removal(status)).ok()?.into_inner()))
    }

    /// Asks whether member `id` listens at `address`, on a new connection.
    async fn probe(&self, id: u64, name: &str, address: &str) -> Result<GreetResponse, String> {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|_| "it is not HOST:PORT")?;
        let channel = self.transport.connect_lazy(&endpoint.connect_timeout(PROBE_TIMEOUT), peer_name(name));
        let request = GreetRequest { header: Some(self.peers.header(id)), ..GreetRequest::default() };
        let mut client = PeerGreetingsClient::new(channel);
        let response = timeout(PROBE_TIMEOUT, client.greet(request)).await.map_err(|_| "the request timed out")?;
        response.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned())
    }

    /// Dials member `id` at `address` from now on, if it is found there. `process_id` is that of the process that asked
    /// for the change, if one did.
    async fn adopt_address(&self, id: u64, address: &str, process_id: Option<&str>) -> Result<(), AddressError> {
        let current = self.peers.members().remove(&id).ok_or(AddressError::UnknownMember)?;
        if current.peer_address == address {
            return Ok(());
        }
        let (at_new, at_current) =
            tokio::join!(self.probe(id, &current.name, address), self.probe(id, &current.name, &current.peer_address));
        let found = at_new.as_ref().ok().map(|response| response.process_id.as_str());
        let expected = process_id.or(found);
        if at_current.is_ok_and(|response| Some(response.process_id.as_str()) != expected) {
            return Err(AddressError::Duplicate(current));
        }
        match &at_new {
            Err(error) => return Err(AddressError::Unreachable(error.clone())),
            Ok(response) if found != expected || response.peer_address != address => {
                return Err(AddressError::Unreachable("another process answers".into()));
            }
            Ok(_) => {}
        }
        tracing::info!(member = current.name, from = current.peer_address, to = address, "a member has moved");
        self.update_addresses(|addresses| addresses.record(id, address));
        Ok(())
    }

    /// Updates the addresses after a round of greetings: this member's own once another has verified it, and those of
    /// silent members that are found where the responders or the configuration expect them.
    async fn learn_addresses(&self, responses: &Responses) {
        let in_use = self.peers.members();
        let is_verified = in_use.len() == 1 || responses.values().any(|response| response.address_error.is_empty());
        if is_verified && in_use.get(&self.own_id).is_some_and(|own| own.peer_address != self.advertised) {
            self.update_addresses(|addresses| addresses.record(self.own_id, &self.advertised));
        }
        let mut candidates = BTreeSet::new();
        for (id, member) in in_use.iter().filter(|(id, _)| **id != self.own_id && !responses.contains_key(*id)) {
            let reported = responses.values().flat_map(|response| &response.members).filter(|node| node.id == *id);
            let configured = self.configured.iter().filter(|(name, _)| *name == member.name);
            candidates.extend(reported.map(|node| (*id, node.peer_address.clone())));
            candidates.extend(configured.map(|(_, address)| (*id, address.clone())));
        }
        let mut attempts = Vec::new();
        for (id, address) in &candidates {
            attempts.push(self.adopt_address(*id, address, None));
        }
        futures::future::join_all(attempts).await;
    }
}

impl Consensus {
    /// Returns the alarms about this member itself.
    pub(crate) fn alarms(&self) -> Arc<Alarms> {
        self.inner.greeter.alarms.clone()
    }

    pub(in crate::raft) async fn newest_log_id(&self) -> Option<LogId> {
        core_state::read(&self.inner.raft, |state| state.log_ids.last().copied()).await?
    }
}
