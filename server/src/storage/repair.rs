//! Repairs the data directory of a cluster's only member after damage to the WAL.
//!
//! The writes before the damage are kept. As after a restore, the history is forked and the cluster gets a new
//! fingerprint, so that no revision or log index is used twice.
//!
//! Invariant: the damaged files are only copied and renamed.

mod salvage;

use crate::machine::fork::{Successor, fork};
use crate::storage::data_dir::{REVISION_BUMP, Replacement, Replayed};
use crate::storage::open::{self, REPAIR_MARKER};
use crate::storage::raft_types::MemberAddress;
use crate::storage::{OpenError, recover};
use fairlead_proto::model::Key;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// Error returned when a repair is refused or fails.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    /// A repair is not the right remedy. The message says what is.
    #[error("{0}; nothing was changed")]
    Refused(String),
    /// More than the end of the WAL is damaged.
    #[error("the data cannot be repaired: {0}; nothing was changed; restore a backup with `fairlead snapshot restore`")]
    Unrepairable(String),
    /// A database could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// A file could not be read or written.
    #[error("the repair failed and can be run again: {0}")]
    Io(#[from] io::Error),
}

/// What a repair keeps and loses.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RepairReport {
    /// Name of the member.
    pub name: String,
    /// The last revision that is kept.
    pub revision: u64,
    /// Time of the last write that is kept, in RFC 3339, if the log still has it.
    pub last_write_time: Option<String>,
    /// The revision above which the new history starts.
    pub new_revision: u64,
    /// The least number of log entries that are lost, judging by those that are readable after the damage.
    pub lost_entries: u64,
    /// The objects that those readable entries create, change or delete.
    pub lost_objects: BTreeSet<Key>,
    /// The directory that holds the damaged files; `None` after a dry run.
    pub damaged_files: Option<PathBuf>,
}

/// Repairs the data directory `path` of a stopped server. With `dry_run`, only reports what would happen.
///
/// # Errors
/// See [`RepairError`].
pub fn repair(path: &Path, dry_run: bool) -> Result<RepairReport, RepairError> {
    let no_database = || RepairError::Refused(format!("{} contains no member database", path.display()));
    if !path.is_dir() {
        return Err(no_database());
    }
    let replacement = Replacement::begin(path)?;
    undo_interrupted_repair(path)?;
    if !path.join("db").is_dir() {
        return Err(no_database());
    }
    match open::open_database(path) {
        Err(OpenError::Damaged { .. }) => {}
        Err(error) => return Err(error.into()),
        Ok(_) => {
            let reason = "the write-ahead log is not damaged; if the server does not start, its error has another \
                 cause, and damaged data must be restored from a backup";
            return Err(RepairError::Refused(reason.into()));
        }
    }
    let scratch = replacement.scratch();
    let (salvaged, last_write_ms) = salvage::read(path, &scratch)?;
    let id = recover::own_id(path, &salvaged.identity.name)?;
    let own = only_voter(&salvaged, id)?;
    let repaired = fork(&salvaged.snapshot, Successor::NewCluster, REVISION_BUMP)
        .map_err(|error| RepairError::Unrepairable(error.to_string()))?;
    let (lost_entries, lost_objects) = salvage::read_lost(path, &scratch, salvaged.last.map_or(0, |id| id.index));
    let mut report = RepairReport {
        name: salvaged.identity.name.clone(),
        revision: salvaged.snapshot.state.revision(),
        last_write_time: last_write_ms.map(crate::runtime::time::rfc3339),
        new_revision: repaired.state.revision(),
        lost_entries,
        lost_objects,
        damaged_files: None,
    };
    if dry_run {
        return Ok(report);
    }
    recover::stage_lone_member(path, &replacement, &salvaged, &repaired, (id, own))?;
    report.damaged_files = Some(replacement.keep_replaced(crate::runtime::time::now_ms())?);
    replacement.commit()?;
    Ok(report)
}

/// Returns the address of member `id`, provided that it is the only voter.
fn only_voter(salvaged: &Replayed, id: u64) -> Result<MemberAddress, RepairError> {
    let membership = salvaged.memberships.last().filter(|membership| membership.voter_ids().all(|voter| voter == id));
    membership.and_then(|membership| membership.get_node(&id)).cloned().ok_or_else(|| {
        RepairError::Refused(format!(
            "{0} is not the only voter, and the others have the writes that it lost; run `fairlead member remove {0}`, \
             move everything out of its data directory, and start it with --join and a new join token; if the others \
             have no quorum without it, run `fairlead operator recover` on one of them, or restore a backup",
            salvaged.identity.name
        ))
    })
}

/// Puts the damaged files back if a repair by an older release did not finish. It has left a marker that names them.
fn undo_interrupted_repair(path: &Path) -> io::Result<()> {
    let kept = match fs::read_to_string(path.join(REPAIR_MARKER)) {
        Ok(name) if name.starts_with("damaged-") && !name.contains('/') => path.join(name),
        Ok(_) => return Err(io::Error::other(format!("the file {REPAIR_MARKER} is damaged"))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    for name in ["db", "snapshot"].into_iter().filter(|name| kept.join(name).exists()) {
        if path.join(name).exists() {
            fs::remove_dir_all(path.join(name))?;
        }
        fs::rename(kept.join(name), path.join(name))?;
    }
    File::open(path)?.sync_all()?;
    fs::remove_file(path.join(REPAIR_MARKER))?;
    File::open(path)?.sync_all()?;
    fs::remove_dir(kept)
}
