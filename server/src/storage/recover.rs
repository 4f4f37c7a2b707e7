//! Single-survivor recovery: rewrites a stopped member's data directory to make it the cluster's only member.
//!
//! Writes that only the lost members had are lost, and this member's uncommitted entries become committed. The history
//! is forked, and the cluster gets a new fingerprint, so that old members cannot rejoin. The old fingerprint is saved,
//! so that an old member that comes back is notified of its removal.

use crate::machine::Snapshot;
use crate::machine::fork::{Successor, fork};
use crate::storage::data_dir::{REVISION_BUMP, Replacement, Replayed, cluster_file, populate, replay};
use crate::storage::joined::JoinRecord;
use crate::storage::open::{self, OpenError};
use crate::storage::raft_types::{MemberAddress, fingerprint, member_id};
use crate::storage::{Identity, backup};
use fairlead_proto::fs::write_private;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;

#[cfg(not(without_compat))]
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
    let replacement = Replacement::begin(path).map_err(directory_error)?;
    if !path.join("db").is_dir() {
        return Err(directory_error(io::Error::new(io::ErrorKind::NotFound, "it contains no member database")));
    }
    let database = open::open_database(path)?;
    let replayed = replay(&database, path).map_err(damaged)?;
    let name = &replayed.identity.name;
    let id = own_id(path, name).map_err(directory_error)?;
    // A membership without this member may never have been committed, so use the newest one that includes it.
    let found = replayed.memberships.iter().rev().find_map(|known| Some((known, known.get_node(&id)?.clone())));
    let (known, own) =
        found.ok_or_else(|| damaged(format!("{name} is not a member according to its own state and log")))?;
    let report = RecoveryReport {
        name: name.clone(),
        lost: known.nodes().filter(|(other_id, _)| **other_id != id).map(|(_, node)| node.clone()).collect(),
        revision: replayed.stored_revision,
        unapplied: replayed.entries,
    };
    if dry_run {
        return Ok(report);
    }
    let forked = fork(&replayed.snapshot, Successor::Survivor(id), REVISION_BUMP);
    let forked = forked.map_err(|error| damaged(error.to_string()))?;
    stage_lone_member(path, &replacement, &replayed, &forked, (id, own)).map_err(directory_error)?;
    drop(database);
    replacement.commit().map_err(directory_error)?;
    Ok(report)
}

/// Returns the ID of the member `name`, whose data directory is `path`.
pub(super) fn own_id(path: &Path, name: &str) -> io::Result<u64> {
    Ok(read_completed_join(path)?.map_or_else(|| member_id(name), |joined| joined.id))
}

fn read_completed_join(path: &Path) -> io::Result<Option<JoinRecord>> {
    Ok(JoinRecord::read(path)?.filter(|joined| joined.id != 0))
}

/// Prepares the files with which the member in `path` continues from `forked`, alone and under a new fingerprint.
pub(super) fn stage_lone_member(
    path: &Path,
    replacement: &Replacement,
    old: &Replayed,
    forked: &Snapshot,
    member: (u64, MemberAddress),
) -> io::Result<()> {
    let files = replacement.files();
    let recovery_id = uuid::Uuid::new_v4().simple().to_string()[..16].to_owned();
    let (old_fingerprint, founding) = if let Some(joined) = read_completed_join(path)? {
        JoinRecord { fingerprint: recovery_id.clone(), ..joined.clone() }.write(&files)?;
        (joined.fingerprint, format!("joined {recovery_id} as {}", joined.id))
    } else {
        backup::write_restore_id(&files, &recovery_id)?;
        (fingerprint(&old.identity.founding), cluster_file::with_restore_id(&old.identity.founding, &recovery_id))
    };
    let fingerprints = [read_former_fingerprints(path)?, vec![old_fingerprint]].concat().join("\n");
    write_private(&files.join(FORMER_FINGERPRINTS_FILE), &fingerprints)?;
    let identity = Identity { name: old.identity.name.clone(), founding };
    populate(&files, &identity, forked, old.last, BTreeMap::from([member]))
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
