//! Protobuf encodings of openraft's types for disk and network. They are defined here because openraft's own are not
//! stable.

use crate::storage::raft_types::{
    EncodedEntry, Entry, LogId, MemberAddress, Membership, SnapshotMeta, StoredMembership, Vote,
};
use fairlead_proto::internal::v1 as wire;
use openraft::EntryPayload;
use openraft::vote::RaftLeaderId as _;
use prost::Message as _;
use ring::digest::{Context, SHA256};
use std::collections::{BTreeMap, BTreeSet};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::storage::codec::*;

/// Error returned when stored or received bytes cannot be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The bytes are not a valid message.
    #[error("failed to decode {what}: {why}")]
    Decode {
        /// Name of the expected message.
        what: &'static str,
        /// The decoder's error message.
        why: String,
    },
    /// A required field of the named message is missing.
    #[error("{0} is missing a field")]
    Missing(&'static str),
    /// The checksum of the named record does not match.
    #[error("{0} has an invalid checksum")]
    Checksum(&'static str),
}

type LeaderId = openraft::alias::LeaderIdOf<crate::storage::raft_types::TypeConfig>;

/// Decodes a protobuf message. `what` names it in the error.
pub fn decode<T: prost::Message + Default>(what: &'static str, bytes: &[u8]) -> Result<T, CodecError> {
    T::decode(bytes).map_err(|error| CodecError::Decode { what, why: error.to_string() })
}

/// Converts a [`LogId`] to its protobuf form.
#[must_use]
pub fn encode_log_id(id: &LogId) -> wire::LogId {
    wire::LogId { term: id.leader_id.term, node_id: id.leader_id.node_id, index: id.index }
}

/// Converts a [`LogId`] from its protobuf form.
#[must_use]
pub fn decode_log_id(id: &wire::LogId) -> LogId {
    LogId::new(LeaderId::new(id.term, id.node_id), id.index)
}

/// Converts a [`Vote`] to its protobuf form.
#[must_use]
pub fn encode_vote(vote: &Vote) -> wire::Vote {
    wire::Vote { term: vote.leader_id.term, node_id: vote.leader_id.node_id, committed: vote.committed }
}

/// Converts a [`Vote`] from its protobuf form.
#[must_use]
pub fn decode_vote(vote: &wire::Vote) -> Vote {
    Vote { leader_id: LeaderId::new(vote.term, vote.node_id), committed: vote.committed }
}

/// Converts a [`Membership`] to its protobuf form.
#[must_use]
pub fn encode_membership(membership: &Membership) -> wire::Membership {
    wire::Membership {
        configs: membership
            .get_joint_config()
            .iter()
            .map(|set| wire::IdSet { ids: set.iter().copied().collect() })
            .collect(),
        nodes: membership
            .nodes()
            .map(|(id, node)| wire::MemberNode {
                id: *id,
                name: node.name.clone(),
                peer_address: node.peer_address.clone(),
            })
            .collect(),
    }
}

/// Converts a [`Membership`] from its protobuf form.
///
/// # Errors
/// Fails if openraft rejects the membership, for example for an empty voter set or a voter without an address.
pub fn decode_membership(membership: &wire::Membership) -> Result<Membership, CodecError> {
    if membership.configs.is_empty() && membership.nodes.is_empty() {
        return Ok(Membership::default());
    }
    let configs: Vec<BTreeSet<u64>> = membership.configs.iter().map(|set| set.ids.iter().copied().collect()).collect();
    let nodes: BTreeMap<u64, MemberAddress> = membership
        .nodes
        .iter()
        .map(|node| (node.id, MemberAddress { name: node.name.clone(), peer_address: node.peer_address.clone() }))
        .collect();
    Membership::new(configs, nodes).map_err(|error| CodecError::Decode { what: "membership", why: error.to_string() })
}

/// Converts a [`StoredMembership`] to its protobuf form.
#[must_use]
pub fn encode_stored_membership(stored: &StoredMembership) -> wire::StoredMembership {
    wire::StoredMembership {
        log_id: stored.log_id().as_ref().map(encode_log_id),
        membership: Some(encode_membership(stored.membership())),
    }
}

/// Converts a [`StoredMembership`] from its protobuf form.
///
/// # Errors
/// See [`decode_membership`].
pub fn decode_stored_membership(stored: &wire::StoredMembership) -> Result<StoredMembership, CodecError> {
    let inner = decode_membership(&stored.membership.clone().unwrap_or_default())?;
    Ok(StoredMembership::new(stored.log_id.as_ref().map(decode_log_id), inner))
}

/// Converts an [`Entry`] to its protobuf form.
#[must_use]
pub fn encode_entry(entry: &Entry) -> wire::LogEntry {
    let payload = match &entry.payload {
        EntryPayload::Blank => wire::log_entry::Payload::Blank(true),
        EntryPayload::Normal(data) => wire::log_entry::Payload::Normal(data.encoded().clone()),
        EntryPayload::Membership(inner) => wire::log_entry::Payload::Membership(encode_membership(inner)),
    };
    wire::LogEntry { log_id: Some(encode_log_id(&entry.log_id)), payload: Some(payload) }
}

/// Converts an [`Entry`] from its protobuf form.
///
/// # Errors
/// Fails if the entry is malformed or this version does not know its payload type. The member must then stop rather
/// than skip the entry.
pub fn decode_entry(entry: wire::LogEntry) -> Result<Entry, CodecError> {
    let id = entry.log_id.as_ref().map(decode_log_id).ok_or(CodecError::Missing("log entry"))?;
    let payload = match entry.payload.ok_or(CodecError::Missing("log entry"))? {
        wire::log_entry::Payload::Blank(_) => EntryPayload::Blank,
        wire::log_entry::Payload::Normal(data) => EntryPayload::Normal(
            EncodedEntry::decode(&data)
                .map_err(|error| CodecError::Decode { what: "log entry", why: error.to_string() })?,
        ),
        wire::log_entry::Payload::Membership(inner) => EntryPayload::Membership(decode_membership(&inner)?),
    };
    Ok(Entry { log_id: id, payload })
}

/// Converts a [`SnapshotMeta`] to its protobuf form.
#[must_use]
pub fn encode_snapshot_meta(meta: &SnapshotMeta) -> wire::SnapshotMeta {
    wire::SnapshotMeta {
        last_log_id: meta.last_log_id.as_ref().map(encode_log_id),
        last_membership: Some(encode_stored_membership(&meta.last_membership)),
        ..wire::SnapshotMeta::default()
    }
}

/// Converts a [`SnapshotMeta`] from its protobuf form.
///
/// # Errors
/// See [`decode_membership`].
pub fn decode_snapshot_meta(meta: &wire::SnapshotMeta) -> Result<SnapshotMeta, CodecError> {
    Ok(SnapshotMeta {
        last_log_id: meta.last_log_id.as_ref().map(decode_log_id),
        last_membership: decode_stored_membership(&meta.last_membership.clone().unwrap_or_default())?,
    })
}

/// Encodes an on-disk log record: a checksum over the index and the entry, followed by the entry.
#[must_use]
pub fn encode_log_record(index: u64, raft_entry: &Entry) -> Vec<u8> {
    let entry = encode_entry(raft_entry);
    let mut record = Vec::with_capacity(CHECKSUM_LEN + entry.encoded_len());
    record.resize(CHECKSUM_LEN, 0);
    // Encoding into a `Vec` cannot fail.
    let _ = entry.encode(&mut record);
    let (checksum_bytes, bytes) = record.split_at_mut(CHECKSUM_LEN);
    checksum_bytes.copy_from_slice(&checksum(index, bytes));
    record
}

/// Verifies and decodes the on-disk log record stored at `index`.
///
/// # Errors
/// Fails if the checksum or index does not match, or the entry cannot be decoded.
pub fn decode_log_record(index: u64, record: &[u8]) -> Result<Entry, CodecError> {
    let Some((checksum_bytes, bytes)) = record.split_first_chunk::<CHECKSUM_LEN>() else {
        return Err(CodecError::Missing("log record"));
    };
    if *checksum_bytes != checksum(index, bytes) {
        return Err(CodecError::Checksum("log record"));
    }
    let entry = decode_entry(decode("log record", bytes)?)?;
    if entry.log_id.index == index { Ok(entry) } else { Err(CodecError::Checksum("log record")) }
}

/// Length of a log record's checksum in bytes.
const CHECKSUM_LEN: usize = 8;

fn checksum(index: u64, bytes: &[u8]) -> [u8; CHECKSUM_LEN] {
    let mut hasher = Context::new(&SHA256);
    hasher.update(&index.to_be_bytes());
    hasher.update(bytes);
    let mut checksum_bytes = [0; CHECKSUM_LEN];
    checksum_bytes.copy_from_slice(&hasher.finish().as_ref()[..CHECKSUM_LEN]);
    checksum_bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn log_record_round_trips_and_detects_bit_flips(index in 1_u64.., term in any::<u64>(), node in any::<u64>(), at in any::<u64>(), flip in any::<prop::sample::Index>()) {
            let data = wire::Entry { at_ms: at, ..wire::Entry::default() };
            let original = Entry { log_id: LogId::new(LeaderId::new(term, node), index), payload: EntryPayload::Normal(EncodedEntry::from(data)) };
            let record = encode_log_record(index, &original);
            prop_assert_eq!(&decode_log_record(index, &record).unwrap().log_id, &original.log_id);
            prop_assert!(decode_log_record(index ^ 1, &record).is_err());
            let mut corrupted = record.clone();
            let at = flip.index(corrupted.len());
            corrupted[at] ^= 1;
            prop_assert!(decode_log_record(index, &corrupted).is_err());
        }

        #[test]
        fn entry_encoding_preserves_unknown_fields(at in any::<u64>(), unknown_field in proptest::collection::vec(any::<u8>(), 0..40)) {
            // Field 99 simulates a field added by a future version.
            let mut bytes = wire::Entry { at_ms: at, ..wire::Entry::default() }.encode_to_vec();
            prost::encoding::bytes::encode(99, &unknown_field, &mut bytes);
            let logged = EncodedEntry::decode(&bytes).unwrap();
            let id = LogId::new(LeaderId::new(1, 2), 3);
            let record = encode_log_record(3, &Entry { log_id: id, payload: EntryPayload::Normal(logged) });
            let EntryPayload::Normal(read) = decode_log_record(3, &record).unwrap().payload else { panic!("expected a normal entry") };
            prop_assert_eq!(&read.encoded()[..], &bytes[..]);
            prop_assert_eq!(read.take().unwrap().at_ms, at);
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_log_record(1, &bytes);
        }
    }

    #[test]
    fn votes_and_memberships_round_trip() {
        let original = Vote { leader_id: LeaderId::new(7, 9), committed: true };
        assert_eq!(decode_vote(&encode_vote(&original)), original);
        let nodes: BTreeMap<_, _> =
            (1..4).map(|id| (id, MemberAddress { name: format!("n{id}"), peer_address: format!("h:{id}") })).collect();
        let joint = Membership::new(vec![[1, 2].into(), [2, 3].into()], nodes).unwrap();
        let stored = StoredMembership::new(Some(LogId::new(LeaderId::new(1, 2), 3)), joint);
        assert_eq!(decode_stored_membership(&encode_stored_membership(&stored)).unwrap(), stored);
    }
}
