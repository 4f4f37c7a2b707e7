//! Single-survivor recovery: rewrites a stopped member's data directory to make it the cluster's only member.
//!
//! Writes that only the lost members had are lost, and this member's uncommitted entries become committed. The cluster
//! gets a new fingerprint, so that old members cannot rejoin. The old fingerprint is saved, so that an old member that
//! comes back is notified of its removal.

use crate::storage::backup;
use crate::storage::joined::Joined;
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

/// File that lists the cluster's former fingerprints, one per line.
const FORMER: &str = "former";

/// Summary of a recovery or its dry run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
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
pub fn recover(path: &Path, look_only: bool) -> Result<Recovered, OpenError> {
    let damaged = |why: String| OpenError::Damaged { path: path.to_owned(), why };
    let failed = |error| OpenError::Directory { path: path.to_owned(), error };
    if !path.join("db").is_dir() {
        return Err(damaged("the directory contains no member database".into()));
    }
    let database = open::open_database(path)?;
    let identity = database.get(keys::META, keys::IDENTITY).map_err(damaged)?;
    let identity = String::from_utf8_lossy(&identity.unwrap_or_default()).into_owned();
    let (name, founding) =
        identity.split_once('\n').ok_or_else(|| damaged("the database has no identity record".into()))?;
    let joined = Joined::read(path).map_err(failed)?.filter(|joined| joined.id != 0);
    let id = joined.as_ref().map_or_else(|| member_id(name), |joined| joined.id);
    let log = load::log(&database).map_err(damaged)?;
    let state = load::state(&database).map_err(damaged)?;
    let last = log.recent.last.or(log.purged).max(state.applied);
    // The applied state is persisted with a delay, so the newest membership may be only in the log.
    let unapplied = state.applied.map_or(0, |id| id.index + 1)..last.map_or(0, |id| id.index + 1);
    let (entries, _) = load::entries(&database, unapplied, usize::MAX).map_err(damaged)?;
    let logged = entries.into_iter().rev().filter_map(|entry| match entry.payload {
        EntryPayload::Membership(membership) => Some(membership),
        _ => None,
    });
    // A membership without this member may never have been committed, so use the newest one that includes it.
    let (known, own) = logged
        .chain([state.membership.membership().clone()])
        .find_map(|membership| {
            let known: Vec<_> = membership.nodes().map(|(id, node)| (*id, node.clone())).collect();
            let own = known.iter().find(|(known, _)| *known == id).map(|(_, node)| node.clone())?;
            Some((known, own))
        })
        .ok_or_else(|| damaged(format!("{name} is not a member according to its own state and log")))?;
    let (index, applied) = (last.map_or(0, |id| id.index), state.applied.map_or(0, |id| id.index));
    let recovered = Recovered {
        name: name.to_owned(),
        lost: known.into_iter().filter(|(other, _)| *other != id).map(|(_, node)| node).collect(),
        revision: state.snapshot.state.revision(),
        unapplied: index - applied,
    };
    if look_only {
        return Ok(recovered);
    }
    let term =
        log.vote.as_ref().map_or(0, |vote| codec::vote(vote).term).max(last.map_or(0, |id| codec::log_id(&id).term))
            + 1;
    let entry = alone((term, id, index + 1), (&own.name, &own.peer_address)).map_err(|why| damaged(why.to_string()))?;
    let old = joined.as_ref().map_or_else(|| fingerprint(founding), |joined| joined.fingerprint.clone());
    // Write this first. If a later step fails, the listed fingerprint is still the current one, which startup ignores.
    let marks = [former(path).map_err(failed)?, vec![old]].concat().join("\n");
    write_private(&path.join(FORMER), &marks).map_err(failed)?;
    let mark = uuid::Uuid::new_v4().simple().to_string()[..16].to_owned();
    let founding = match &joined {
        Some(joined) => {
            let moved = Joined { fingerprint: mark.clone(), ..joined.clone() };
            moved.write(path).map_err(failed)?;
            format!("joined {mark} as {id}")
        }
        None => {
            backup::write_mark(path, &mark).map_err(failed)?;
            let list = founding.split(" restored from ").next().unwrap_or(founding);
            format!("{list} restored from {mark}")
        }
    };
    let mut batch = rocksdb::WriteBatch::default();
    let meta = database.family(keys::META).map_err(damaged)?;
    batch.put_cf(&meta, keys::IDENTITY, format!("{name}\n{founding}"));
    let vote = wire::Vote { term, node_id: id, committed: false };
    batch.put_cf(&meta, keys::VOTE, vote.encode_to_vec());
    let family = database.family(keys::LOG).map_err(damaged)?;
    batch.put_cf(&family, keys::log(index + 1), codec::log_record(index + 1, &entry));
    open::synced(&database, batch).map_err(failed)?;
    Ok(recovered)
}

/// Reads the fingerprints that the cluster had before its recoveries.
///
/// # Errors
/// Fails if the file exists but cannot be read.
pub fn former(data_dir: &Path) -> io::Result<Vec<String>> {
    match std::fs::read_to_string(data_dir.join(FORMER)) {
        Ok(marks) => Ok(marks.lines().map(str::to_owned).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// Builds a membership entry that makes the given member the only one.
fn alone((term, id, index): (u64, u64, u64), (name, address): (&str, &str)) -> Result<Entry, codec::CodecError> {
    let node = wire::MemberNode { id, name: name.to_owned(), peer_address: address.to_owned() };
    let membership = wire::Membership { configs: vec![wire::IdSet { ids: vec![id] }], nodes: vec![node] };
    codec::to_entry(wire::LogEntry {
        log_id: Some(wire::LogId { term, node_id: id, index }),
        payload: Some(Payload::Membership(membership)),
    })
}
