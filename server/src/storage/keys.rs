//! The RocksDB key layout.
//!
//! | column family | key | value |
//! |---|---|---|
//! | `meta` | `format` | u64 BE: storage format version; a newer one is rejected |
//! | `meta` | `identity` | member name and cluster identity |
//! | `meta` | `returning` | present while this member is rejoining after data loss and must not vote |
//! | `meta` | `versions` | JSON: the data version of this member, and the highest that each other has reported |
//! | `meta` | `vote` | Vote, synced before responding |
//! | `meta` | `purged` | LogId of the last purged entry, written atomically with the deletion |
//! | `meta` | `generation` | u64 BE: active generation of `state`; a snapshot install switches it |
//! | `log` | index, u64 BE | checksum, LogEntry |
//! | `state` | generation, `m` | StateMeta |
//! | `state` | generation, `a` | LogId of the last applied entry |
//! | `state` | generation, `c` | StoredMembership |
//! | `state` | generation, `d` | digest of the state, hex |
//! | `state` | generation, `o`, kind, namespace, 0, name | Object; only the head of a large Endpoints object |
//! | `state` | the key of that head, 0, address, 0, pod name | Endpoint |
//! | `state` | generation, `e`, revision BE | StoredRun that ends at this revision, or a single StoredEvent |
//! | `state` | generation, `s`, client | Session, without its writes |
//! | `state` | generation, `w`, client, 0, sequence BE | Session of one write |
//! | `state` | generation, `l`, node | LeaseEpoch |
//! | `state` | generation, `x`, key | AccessRecord |

use fairlead_proto::model::Key;
use fairlead_proto::v1::Endpoint;

/// Column family for metadata such as the vote and the format version.
pub const META: &str = "meta";
/// Column family for Raft log entries.
pub const LOG: &str = "log";
/// Column family for the state machine.
pub const STATE: &str = "state";

/// Key of the storage format version.
pub const FORMAT: &[u8] = b"format";
/// Key that is present while this member is rejoining after data loss.
pub const RETURNING: &[u8] = b"returning";
/// Key of the member name and cluster identity that own this database.
pub const IDENTITY: &[u8] = b"identity";
/// Key of the members' data versions.
pub const DATA_VERSIONS: &[u8] = b"versions";
/// Key of the Raft vote.
pub const VOTE: &[u8] = b"vote";
/// Key of the last purged log ID.
pub const PURGED: &[u8] = b"purged";
/// Key of the active state generation.
pub const GENERATION: &[u8] = b"generation";

/// Record type tags in the keys of the `state` column family.
pub mod tag {
    /// The state's metadata (`StateMeta`).
    pub const META: u8 = b'm';
    /// The last applied log ID.
    pub const APPLIED: u8 = b'a';
    /// The Raft membership.
    pub const MEMBERSHIP: u8 = b'c';
    /// The state's digest.
    pub const DIGEST: u8 = b'd';
    /// An API object.
    pub const OBJECT: u8 = b'o';
    /// A run of history events.
    pub const EVENT: u8 = b'e';
    /// A client's request deduplication session.
    pub const SESSION: u8 = b's';
    /// The cached outcome of one write in a session.
    pub const SESSION_WRITE: u8 = b'w';
    /// A node lease.
    pub const LEASE: u8 = b'l';
    /// An access control record.
    pub const ACCESS: u8 = b'x';
}

/// Returns the key of a log entry.
#[must_use]
pub fn log(index: u64) -> [u8; 8] {
    index.to_be_bytes()
}

/// Returns the key of a state record.
#[must_use]
pub fn state(generation: u64, tag: u8, suffix: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(9 + suffix.len());
    key.extend_from_slice(&generation.to_be_bytes());
    key.push(tag);
    key.extend_from_slice(suffix);
    key
}

/// Returns the key of the event run that ends at `last_revision`.
#[must_use]
pub fn events(generation: u64, last_revision: u64) -> Vec<u8> {
    state(generation, tag::EVENT, &last_revision.to_be_bytes())
}

/// Returns the key of an object.
#[must_use]
pub fn object(generation: u64, key: &Key) -> Vec<u8> {
    let head = [tag::OBJECT, u8::try_from(key.kind as i32).unwrap_or(0)];
    [&generation.to_be_bytes()[..], &head, key.namespace.as_bytes(), &[0], key.name.as_bytes()].concat()
}

/// Returns the key of an endpoint of the large Endpoints object that has the key `object`.
#[must_use]
pub fn endpoint(object: &[u8], endpoint: &Endpoint) -> Vec<u8> {
    [object, &[0], endpoint.address.as_bytes(), &[0], endpoint.pod_name.as_bytes()].concat()
}

/// Returns whether `key` is that of an endpoint of the object with the key `object`.
#[must_use]
pub fn is_endpoint_of(key: &[u8], object: &[u8]) -> bool {
    key.strip_prefix(object).is_some_and(|rest| rest.first() == Some(&0))
}

/// Returns the key of one cached write outcome.
#[must_use]
pub fn session_write(generation: u64, client: &str, sequence: u64) -> Vec<u8> {
    let mut suffix = client.as_bytes().to_vec();
    suffix.push(0);
    suffix.extend_from_slice(&sequence.to_be_bytes());
    state(generation, tag::SESSION_WRITE, &suffix)
}
