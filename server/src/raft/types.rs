//! openraft type parameters and configuration.

use crate::raft::ConsensusConfig;
use fairlead_proto::internal::v1::{Entry as LoggedEntry, Outcome};
use fairlead_proto::mutant::{self, Mutant};
use openraft::SnapshotPolicy;
use prost::Message as _;
use prost::bytes::Bytes;
use sha2::{Digest as _, Sha256};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

openraft::declare_raft_types!(
    /// Fairlead's Raft types.
    pub TypeConfig:
        D = Logged,
        R = Outcome,
        NodeId = u64,
        Node = MemberAddress,
);

/// A state machine entry together with the bytes that its proposer encoded.
///
/// Clones share both. The log and every replication stream reuse the bytes without encoding again, and the state
/// machine takes the decoded entry.
#[derive(Clone, Debug)]
pub struct Logged {
    encoded: Bytes,
    is_known: bool,
    /// The decoded entry. Taken when it is applied, to save memory: the log caches many applied entries.
    entry: Arc<Mutex<Option<Box<LoggedEntry>>>>,
}

impl PartialEq for Logged {
    fn eq(&self, other: &Self) -> bool {
        self.encoded == other.encoded
    }
}

impl Logged {
    /// Decodes an entry. Copies the bytes, because a slice would keep the whole enclosing message alive.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid entry.
    pub fn decode(encoded: &[u8]) -> Result<Self, prost::DecodeError> {
        Ok(Self::new(LoggedEntry::decode(encoded)?, Bytes::copy_from_slice(encoded)))
    }

    fn new(entry: LoggedEntry, encoded: Bytes) -> Self {
        let is_known = entry.command.as_ref().is_some_and(|command| command.kind.is_some());
        Self { encoded, is_known, entry: Arc::new(Mutex::new(Some(Box::new(entry)))) }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Box<LoggedEntry>>> {
        self.entry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the decoded entry to apply it. Later calls decode the bytes again.
    ///
    /// # Errors
    /// Does not fail in practice, because the bytes are a valid encoding.
    pub fn take(&self) -> Result<LoggedEntry, prost::DecodeError> {
        let entry = self.lock().take();
        entry.map_or_else(|| LoggedEntry::decode(self.encoded.clone()), |entry| Ok(*entry))
    }

    /// Returns the entry's W3C `traceparent`, or an empty string if it has none or was already taken.
    #[must_use]
    pub fn traceparent(&self) -> String {
        self.lock().as_ref().map(|entry| entry.traceparent.clone()).unwrap_or_default()
    }

    /// Returns the entry as its proposer encoded it.
    #[must_use]
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// Returns whether this binary recognizes the entry's command. It does not if the command is missing or too new.
    #[must_use]
    pub fn is_known(&self) -> bool {
        self.is_known
    }
}

impl From<LoggedEntry> for Logged {
    fn from(entry: LoggedEntry) -> Self {
        let encoded = entry.encode_to_vec().into();
        Self::new(entry, encoded)
    }
}

impl fmt::Display for Logged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "entry of {} bytes", self.encoded.len())
    }
}

/// A member's name and address, as stored in Raft's membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberAddress {
    /// The member's name.
    pub name: String,
    /// The `host:port` of the member's peer API.
    pub peer_address: String,
}

/// The ID of a log entry.
pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
/// A Raft vote.
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
/// A Raft log entry.
pub type Entry = openraft::alias::EntryOf<TypeConfig>;
/// The cluster's voters and learners.
pub type Membership = openraft::Membership<u64, MemberAddress>;
/// A membership and the ID of the log entry that set it.
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
/// Metadata of a Raft snapshot.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// Derives a member ID from the first 53 bits of the SHA-256 of `name`. The result is deterministic and never 0.
#[must_use]
pub fn member_id(name: &str) -> u64 {
    let hash = Sha256::digest(name.as_bytes()).iter().take(8).fold(0_u64, |sum, byte| (sum << 8) | u64::from(*byte));
    (hash >> 11).max(1)
}

/// Builds the openraft configuration. Elections are disabled on a rejoining member.
pub(super) fn raft_config(config: &ConsensusConfig, returning: bool) -> Result<openraft::Config, String> {
    let raft = openraft::Config {
        cluster_name: "fairlead".into(),
        heartbeat_interval: config.heartbeat_ms,
        election_timeout_min: config.election_ms.0,
        election_timeout_max: config.election_ms.1,
        enable_elect: !returning,
        enable_pre_vote: Some(true),
        // A leader replicates entries before it has stored them itself. If it restarted without them and resumed its
        // term, it would reuse their log IDs for other entries. It must therefore win an election in a new term, which
        // fast failover starts immediately.
        enable_leader_restore: Some(mutant::is_on(Mutant::LeaderRestore)),
        // A leader without a quorum pauses its heartbeats periodically, so that followers that can receive from it but
        // not reply start an election.
        quorum_loss_probe_interval: Some(config.election_ms.1 * 2),
        // Replicate from the start to a member that lost its data. This is safe only because a rejoining member does
        // not vote, and a member with any other data loss fails to start.
        allow_log_reversion: Some(true),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_entries),
        max_in_snapshot_log_to_keep: config.keep_entries,
        purge_batch_size: 256,
        install_snapshot_timeout: 300_000,
        ..openraft::Config::default()
    };
    raft.validate().map_err(|error| error.to_string())
}
