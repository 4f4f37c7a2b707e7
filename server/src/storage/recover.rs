//! Single-survivor recovery: rewrites a stopped member's data directory to make it the cluster's only member.
//!
//! Writes that only the lost members had are lost, and this member's uncommitted entries become committed. The cluster
//! gets a new fingerprint, so that old members cannot rejoin. The old fingerprint is saved, so that an old member that
//! comes back is notified of its removal.

use crate::storage::backup;
use crate::storage::joined::JoinRecord;
use crate::storage::open::{self, OpenError};
use crate::storage::raft_types::fingerprint;
use crate::storage::raft_types::{Entry, MemberAddress, member_id};
use crate::storage::{codec, keys, load};
use fairlead_proto::internal::v1 as wire;
use fairlead_proto::internal::v1::log_entry::Payload;
use fairlead_proto::tls::write_private;
use openraft::EntryPayload;
use prost::Message as _;
use std::io;
use std::path::Path;

#[doc(hidden)]
pub use crate::compat::storage::recover::*;

/// File that lists the cluster's former fingerprints, one per line.
const FORMER_FINGERPRINTS_FILE: &str = "former";

/// Summary of a recovery or its dry run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Name of the surviving member.
    pub name: String,
    /// Members that the recovery drops.
    pub lost: Vec<MemberAddress>,
    /// Revision of the survivor's applied state.
    pub revision: u64,
    /// Number of log entries after that state, which the recovery commits.
    pub unapplied: u64,
}

/// Makes the stopped member in `path` the cluster's only member. With `dry_run`, only reports what would happen.
///
/// # Errors
/// Fails if the directory is in use, is damaged, contains no member's database or cannot be written.
pub fn recover(path: &Path, dry_run: bool) -> Result<RecoveryReport, OpenError> {
    let damaged = |reason: String| OpenError::Damaged { path: path.to_owned(), why: reason };
    let directory_error = |error| OpenError::Directory { path: path.to_owned(), error };
    if !path.join("db").is_dir() {
        return Err(damaged("the directory contains no member database".into()));
    }
    let database = open::open_database(path)?;
    let identity = database.get(keys::META, keys::IDENTITY).map_err(damaged)?;
    let identity = String::from_utf8_lossy(&identity.unwrap_or_default()).into_owned();
    let (name, cluster) =
        identity.split_once('\n').ok_or_else(|| damaged("the database has no identity record".into()))?;
    let joined = JoinRecord::read(path).map_err(directory_error)?.filter(|joined| joined.id != 0);
    let id = joined.as_ref().map_or_else(|| member_id(name), |joined| joined.id);
    let log = load::read_log(&database).map_err(damaged)?;
    let state = load::read_state(&database).map_err(damaged)?;
    let last = log.recent.last.or(log.purged).max(state.applied);
    // The applied state is persisted with a delay, so the newest membership may be only in the log.
    let unapplied = state.applied.map_or(0, |id| id.index + 1)..last.map_or(0, |id| id.index + 1);
    let (entries, _) = load::read_entries(&database, unapplied, usize::MAX).map_err(damaged)?;
    let logged_memberships = entries.into_iter().rev().filter_map(|entry| match entry.payload {
        EntryPayload::Membership(membership) => Some(membership),
        _ => None,
    });
    // A membership without this member may never have been committed, so use the newest one that includes it.
    let (known, own_address) = logged_memberships
        .chain([state.membership.membership().clone()])
        .find_map(|membership| {
            let known: Vec<_> = membership.nodes().map(|(id, node)| (*id, node.clone())).collect();
            let own_address = known.iter().find(|(node_id, _)| *node_id == id).map(|(_, node)| node.clone())?;
            Some((known, own_address))
        })
        .ok_or_else(|| damaged(format!("{name} is not a member according to its own state and log")))?;
    let (index, applied) = (last.map_or(0, |id| id.index), state.applied.map_or(0, |id| id.index));
    let report = RecoveryReport {
        name: name.to_owned(),
        lost: known.into_iter().filter(|(other_id, _)| *other_id != id).map(|(_, node)| node).collect(),
        revision: state.snapshot.state.revision(),
        unapplied: index - applied,
    };
    if dry_run {
        return Ok(report);
    }
    let vote_term = log.vote.as_ref().map_or(0, |vote| codec::encode_vote(vote).term);
    let term = vote_term.max(last.map_or(0, |id| codec::encode_log_id(&id).term)) + 1;
    let entry = single_member_entry(term, id, index + 1, &own_address.name, &own_address.peer_address)
        .map_err(|reason| damaged(reason.to_string()))?;
    let cluster = renew_fingerprint(path, cluster, joined.as_ref()).map_err(directory_error)?;
    let mut batch = rocksdb::WriteBatch::default();
    let meta = database.family(keys::META).map_err(damaged)?;
    batch.put_cf(&meta, keys::IDENTITY, format!("{name}\n{cluster}"));
    let vote = wire::Vote { term, node_id: id, committed: false };
    batch.put_cf(&meta, keys::VOTE, vote.encode_to_vec());
    let family = database.family(keys::LOG).map_err(damaged)?;
    batch.put_cf(&family, keys::log(index + 1), codec::encode_log_record(index + 1, &entry));
    open::write_synced(&database, batch).map_err(directory_error)?;
    Ok(report)
}

/// Gives the cluster in `path` a new fingerprint. Returns the identity that must replace `cluster` in the database.
pub(super) fn renew_fingerprint(path: &Path, cluster: &str, joined: Option<&JoinRecord>) -> io::Result<String> {
    let old_fingerprint = joined.map_or_else(|| fingerprint(cluster), |joined| joined.fingerprint.clone());
    // Write this first. If a later step fails, the listed fingerprint is still the current one, which startup ignores.
    let fingerprints = [read_former_fingerprints(path)?, vec![old_fingerprint]].concat().join("\n");
    write_private(&path.join(FORMER_FINGERPRINTS_FILE), &fingerprints)?;
    let recovery_id = uuid::Uuid::new_v4().simple().to_string()[..16].to_owned();
    if let Some(joined) = joined {
        JoinRecord { fingerprint: recovery_id.clone(), ..joined.clone() }.write(path)?;
        return Ok(format!("joined {recovery_id} as {}", joined.id));
    }
    backup::write_restore_id(path, &recovery_id)?;
    let list = cluster.split(" restored from ").next().unwrap_or(cluster);
    Ok(format!("{list} restored from {recovery_id}"))
}

/// Reads the fingerprints that the cluster had before its recoveries.
///
/// # Errors
/// Fails if the file exists but cannot be read.
pub fn read_former_fingerprints(data_dir: &Path) -> io::Result<Vec<String>> {
    match std::fs::read_to_string(data_dir.join(FORMER_FINGERPRINTS_FILE)) {
        Ok(fingerprints) => Ok(fingerprints.lines().map(str::to_owned).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Builds a membership entry that makes the given member the only one.
fn single_member_entry(term: u64, id: u64, index: u64, name: &str, address: &str) -> Result<Entry, codec::CodecError> {
    let node = wire::MemberNode { id, name: name.to_owned(), peer_address: address.to_owned() };
    let membership = wire::Membership { configs: vec![wire::IdSet { ids: vec![id] }], nodes: vec![node] };
    codec::decode_entry(wire::LogEntry {
        log_id: Some(wire::LogId { term, node_id: id, index }),
        payload: Some(Payload::Membership(membership)),
    })
}
