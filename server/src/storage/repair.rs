//! Repairs the data directory of a cluster's only member after damage to the WAL.
//!
//! The writes before the damage are kept. As after a restore, the revision jumps ahead, the history is compacted and the
//! cluster gets a new fingerprint, so that no revision or log index is used twice.
//!
//! Invariant: the damaged files are only copied and renamed. While they are being replaced, a marker file keeps the
//! server from starting, and the next repair puts them back first.

mod salvage;

use crate::storage::joined::JoinRecord;
use crate::storage::open::{self, REPAIR_MARKER};
use crate::storage::raft_types::{Membership, SnapshotMeta, StoredMembership, member_id};
use crate::storage::{Identity, OpenError, backup, codec, keys, recover, snapshot};
use fairlead_proto::internal::v1 as wire;
use fairlead_proto::model::Key;
use fairlead_proto::tls::write_private;
use prost::Message as _;
use salvage::Salvaged;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// Amount added to the revision. It exceeds any number of writes that a WAL can hold.
const REVISION_BUMP: u64 = 1_000_000_000;
/// The directories that a repair replaces.
const REPLACED: [&str; 2] = ["db", "snapshot"];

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
    /// The revision at which the member continues.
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
    if !path.join("db").is_dir() && !path.join(REPAIR_MARKER).exists() {
        return Err(RepairError::Refused(format!("{} contains no member database", path.display())));
    }
    let scratch = path.join("repair.tmp");
    let _ = fs::remove_dir_all(&scratch);
    fs::DirBuilder::new().mode(0o700).create(&scratch)?;
    let result = repair_using(path, &scratch, dry_run);
    let _ = fs::remove_dir_all(&scratch);
    result
}

fn repair_using(path: &Path, scratch: &Path, dry_run: bool) -> Result<RepairReport, RepairError> {
    let owner = fs::metadata(path.join("db")).or_else(|_| fs::metadata(path))?.uid();
    if fs::metadata(scratch)?.uid() != owner {
        return Err(RepairError::Refused(format!(
            "the server could not use files that this user creates; run the command as the owner of the data, with \
             `sudo -u '#{owner}'`"
        )));
    }
    undo_interrupted_repair(path)?;
    match open::open_database(path) {
        Err(OpenError::Damaged { .. }) => {}
        Err(error) => return Err(error.into()),
        Ok(_) => {
            let reason = "the write-ahead log is not damaged; if the server does not start, its error has another \
                 cause, and damaged data must be restored from a backup";
            return Err(RepairError::Refused(reason.into()));
        }
    }
    let salvaged = salvage::read(path, scratch)?;
    let joined = JoinRecord::read(path)?.filter(|joined| joined.id != 0);
    let id = joined.as_ref().map_or_else(|| member_id(&salvaged.identity.name), |joined| joined.id);
    let membership = lone_membership(&salvaged, id)?;
    let repaired = backup::reset_for_new_cluster(&salvaged.snapshot, REVISION_BUMP)
        .map_err(|error| RepairError::Unrepairable(error.to_string()))?;
    let (lost_entries, lost_objects) = salvage::read_lost(path, scratch, salvaged.last.index);
    let mut report = RepairReport {
        name: salvaged.identity.name.clone(),
        revision: salvaged.snapshot.state.revision(),
        last_write_time: salvaged.last_write_ms.map(crate::runtime::time::rfc3339),
        new_revision: repaired.state.revision(),
        lost_entries,
        lost_objects,
        damaged_files: None,
    };
    if dry_run {
        return Ok(report);
    }
    let (staged, last) = (scratch.join("repaired"), Some(salvaged.last));
    fs::create_dir_all(staged.join("snapshot"))?;
    let meta = SnapshotMeta { last_log_id: last, last_membership: StoredMembership::new(last, membership) };
    snapshot::write(File::create(staged.join("snapshot/current"))?, &meta, &repaired)?;
    File::open(staged.join("snapshot"))?.sync_all()?;
    let kept_name = format!("damaged-{}", crate::runtime::time::now_ms());
    let kept = path.join(&kept_name);
    fs::DirBuilder::new().mode(0o700).create(&kept)?;
    write_private(&path.join(REPAIR_MARKER), &kept_name)?;
    let founding = recover::renew_fingerprint(path, &salvaged.identity.founding, joined.as_ref())?;
    let term = codec::encode_log_id(&salvaged.last).term;
    create_database(&staged, &Identity { founding, ..salvaged.identity }, term)?;
    move_replaced(path, &kept)?;
    move_replaced(&staged, path)?;
    remove_marker(path)?;
    report.damaged_files = Some(kept);
    Ok(report)
}

/// Returns a membership of only member `id`, provided that it is the only voter.
fn lone_membership(salvaged: &Salvaged, id: u64) -> Result<Membership, RepairError> {
    let membership = &salvaged.membership;
    let own = membership.get_node(&id).filter(|_| membership.voter_ids().all(|voter| voter == id));
    let Some(own) = own else {
        return Err(RepairError::Refused(format!(
            "{0} is not the only voter, and the others have the writes that it lost; replace it as after a lost disk, \
             with `fairlead member remove {0}` and --join",
            salvaged.identity.name
        )));
    };
    Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, own.clone())]))
        .map_err(|error| RepairError::Unrepairable(error.to_string()))
}

/// Creates a database without a log or a state. The member installs the snapshot next to it when it starts.
fn create_database(path: &Path, identity: &Identity, term: u64) -> Result<(), RepairError> {
    let database = open::open_database(path)?;
    open::write_identity(&database, path, identity)?;
    let mut batch = rocksdb::WriteBatch::default();
    let vote = wire::Vote { term: term + 1, node_id: 0, committed: false };
    batch.put_cf(&database.family(keys::META).map_err(io::Error::other)?, keys::VOTE, vote.encode_to_vec());
    Ok(open::write_synced(&database, batch)?)
}

/// Moves the [`REPLACED`] directories that `from` has to `to`, in place of any that are there.
fn move_replaced(from: &Path, to: &Path) -> io::Result<()> {
    for name in REPLACED.into_iter().filter(|name| from.join(name).exists()) {
        if to.join(name).exists() {
            fs::remove_dir_all(to.join(name))?;
        }
        fs::rename(from.join(name), to.join(name))?;
    }
    File::open(to)?.sync_all()?;
    File::open(from)?.sync_all()
}

/// Puts the damaged files back if an earlier repair did not finish.
fn undo_interrupted_repair(path: &Path) -> io::Result<()> {
    let kept = match fs::read_to_string(path.join(REPAIR_MARKER)) {
        Ok(name) if name.starts_with("damaged-") && !name.contains('/') => path.join(name),
        Ok(_) => return Err(io::Error::other(format!("the file {REPAIR_MARKER} is damaged"))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    move_replaced(&kept, path)?;
    remove_marker(path)?;
    fs::remove_dir(kept)
}

fn remove_marker(path: &Path) -> io::Result<()> {
    fs::remove_file(path.join(REPAIR_MARKER))?;
    File::open(path)?.sync_all()
}
