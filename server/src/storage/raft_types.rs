//! openraft type parameters and configuration.

use fairlead_proto::internal::v1::{Entry as LoggedEntry, Outcome};
use fairlead_proto::lock::MutexExt as _;
use prost::Message as _;
use prost::bytes::Bytes;
use sha2::{Digest as _, Sha256};
use std::fmt;
use std::sync::{Arc, Mutex};

openraft::declare_raft_types!(
    /// Fairlead's Raft types.
    pub TypeConfig:
        D = EncodedEntry,
        R = Outcome,
        NodeId = u64,
        Node = MemberAddress,
);

/// A state machine entry together with the bytes that its proposer encoded.
///
/// Clones share both. The log and every replication stream reuse the bytes without encoding again, and the state
/// machine takes the decoded entry.
#[derive(Clone)]
pub struct EncodedEntry {
    encoded: Bytes,
    has_known_command: bool,
    /// The decoded entry. Taken when it is applied, to save memory: the log caches many applied entries.
    entry: Arc<Mutex<Option<Box<LoggedEntry>>>>,
}

impl PartialEq for EncodedEntry {
    fn eq(&self, other: &Self) -> bool {
        self.encoded == other.encoded
    }
}

impl EncodedEntry {
    /// Decodes an entry. Copies the bytes, because a slice would keep the whole enclosing message alive.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid entry.
    pub fn decode(encoded: &[u8]) -> Result<Self, prost::DecodeError> {
        Ok(Self::new(LoggedEntry::decode(encoded)?, Bytes::copy_from_slice(encoded)))
    }

    fn new(entry: LoggedEntry, encoded: Bytes) -> Self {
        let has_known_command = entry.command.as_ref().is_some_and(|command| command.kind.is_some());
        Self { encoded, has_known_command, entry: Arc::new(Mutex::new(Some(Box::new(entry)))) }
    }

    /// Takes the decoded entry to apply it. Later calls decode the bytes again.
    ///
    /// # Errors
    /// Does not fail in practice, because the bytes are a valid encoding.
    pub fn take(&self) -> Result<LoggedEntry, prost::DecodeError> {
        let entry = self.entry.locked().take();
        entry.map_or_else(|| LoggedEntry::decode(self.encoded.clone()), |entry| Ok(*entry))
    }

    /// Returns the entry's W3C `traceparent`, or an empty string if it has none or was already taken.
    #[must_use]
    pub fn traceparent(&self) -> String {
        self.entry.locked().as_ref().map(|entry| entry.traceparent.clone()).unwrap_or_default()
    }

    /// Returns the client and the sequence number of the entry's request, unless it has none or was already taken.
    pub(crate) fn request(&self) -> Option<(String, u64)> {
        let entry = self.entry.locked();
        let id = entry.as_ref()?.request_id.as_ref().filter(|id| !id.client.is_empty())?;
        Some((id.client.clone(), id.sequence))
    }

    /// Returns the entry as its proposer encoded it.
    #[must_use]
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// Returns whether this binary recognizes the entry's command. It does not if the command is missing or too new.
    #[must_use]
    pub fn has_known_command(&self) -> bool {
        self.has_known_command
    }
}

impl From<LoggedEntry> for EncodedEntry {
    fn from(entry: LoggedEntry) -> Self {
        let encoded = entry.encode_to_vec().into();
        Self::new(entry, encoded)
    }
}

/// Omits the content, which may be a Secret or a CA key. openraft logs entries at the debug level.
impl fmt::Debug for EncodedEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for EncodedEntry {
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

/// Derives the cluster fingerprint, which peer requests must carry, from the canonical initial cluster string.
pub(crate) fn fingerprint(initial_cluster: &str) -> String {
    let hash = Sha256::digest(initial_cluster.as_bytes());
    hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}
