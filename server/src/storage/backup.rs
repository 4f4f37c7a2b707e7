//! Backup and restore. A backup has the format of a Raft snapshot file, and restoring it creates a new cluster.
//!
//! Invariant: a data directory is restored completely or not at all. The new cluster's fingerprint derives from the
//! backup and the initial member list, which excludes members of the old cluster and members that were not restored.
//! Its revision jumps far ahead and all history is compacted, so watchers and agents resynchronize and never go back in
//! time.

use crate::machine::DecodeError;
use crate::machine::Snapshot;
use crate::pki::Purpose;
use crate::pki::authority::authorities;
use crate::pki::files::PkiDir;
use crate::storage::encryption::Identities;
use crate::storage::raft_types::{SnapshotMeta, Vote, member_id};
use crate::storage::{Identity, OpenError, Storage, codec, snapshot};
use fairlead_proto::internal::v1 as wire;
use fairlead_proto::internal::v1::state_record::Kind;
use fairlead_proto::tls::write_private;
use fairlead_proto::token::hex;
use fairlead_proto::v1::Kind as ObjectKind;
use openraft::storage::RaftLogStorage as _;
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

#[doc(hidden)]
pub use crate::compat::storage::backup::*;

/// File that holds the restore ID, which is part of the cluster identity.
const RESTORE_ID_FILE: &str = "restored";

/// Error returned when a restore fails.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The backup could not be read or is corrupt.
    #[error("{path}: {error}")]
    Backup {
        /// Path of the backup.
        path: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
    /// The data directory is not empty or could not be written.
    #[error("failed to restore into {path}: {error}")]
    Directory {
        /// Path of the directory.
        path: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
    /// The new database could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The backup's records do not form a valid state.
    #[error("the restored state is not consistent: {0}")]
    Decode(#[from] DecodeError),
    /// `--initial-cluster` does not list this member.
    #[error("{0}")]
    Founding(String),
}

/// Summary of a backup file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupInfo {
    /// Size in bytes, without encryption.
    pub bytes: u64,
    /// Hex-encoded SHA-256 of the file, without encryption.
    pub sha256: String,
    /// ID of the cluster that was backed up.
    pub cluster_id: String,
    /// Revision of the state.
    pub revision: u64,
    /// Machine version of the state.
    pub machine_version: u32,
    /// Object counts, keyed by the kind's plural resource name.
    pub objects: BTreeMap<String, usize>,
    /// Digest of the state.
    pub digest: String,
}

/// Writes a backup of `snapshot`. `position` is the Raft term and log index that it reflects.
///
/// # Errors
/// Returns any I/O error from `writer`.
pub fn write(writer: impl Write, snapshot: &Snapshot, position: (u64, u64)) -> io::Result<()> {
    snapshot::encode(writer, &build_snapshot_meta(position, &[])?, snapshot).map(drop)
}

/// Reads and verifies a whole backup, and returns its summary.
///
/// # Errors
/// Fails if the file is unreadable, corrupt or written by a newer version.
pub fn inspect(path: &Path) -> io::Result<BackupInfo> {
    inspect_with(path, &Identities::default())
}

/// Like [`inspect`], but also opens a backup that is encrypted to one of `identities`.
///
/// # Errors
/// See [`inspect`]. Also fails if the file cannot be decrypted.
pub fn inspect_with(path: &Path, identities: &Identities) -> io::Result<BackupInfo> {
    let Backup { snapshot, bytes, sha256, .. } = read(path, identities)?;
    let count = |kind: ObjectKind| (kind.plural().to_owned(), snapshot.state.count_of(kind));
    Ok(BackupInfo {
        bytes,
        sha256,
        cluster_id: snapshot.state.settings().cluster_id.clone(),
        revision: snapshot.state.revision(),
        machine_version: snapshot.state.machine_version(),
        objects: ObjectKind::ALL.into_iter().map(count).collect(),
        digest: snapshot.state.digest_hex(),
    })
}

/// A decoded backup. Its size and hash are those of the plaintext, so that members may restore from different copies.
struct Backup {
    meta: SnapshotMeta,
    snapshot: Snapshot,
    bytes: u64,
    sha256: String,
}

fn read(path: &Path, identities: &Identities) -> io::Result<Backup> {
    let mut hasher = Sha256::new();
    let bytes = io::copy(&mut identities.open(path)?, &mut hasher)?;
    let (meta, snapshot) = snapshot::decode(identities.open(path)?, bytes)?;
    Ok(Backup { meta, snapshot, bytes, sha256: hex(&hasher.finalize()) })
}

/// Reads an unencrypted snapshot file.
pub(super) fn read_unencrypted(path: &Path) -> io::Result<(SnapshotMeta, Snapshot)> {
    read(path, &Identities::default()).map(|backup| (backup.meta, backup.snapshot))
}

/// Creates the data directory of member `name` from a backup. Returns the new revision, which is the backup's plus
/// `revision_bump`.
///
/// # Errors
/// See [`RestoreError`]. On failure, `data_dir` is left unchanged.
pub async fn restore_data_dir(
    backup: &Path,
    data_dir: &Path,
    name: &str,
    initial_cluster: &[(String, String)],
    revision_bump: u64,
) -> Result<u64, RestoreError> {
    restore_data_dir_with(backup, &Identities::default(), data_dir, name, initial_cluster, revision_bump).await
}

/// Like [`restore_data_dir`], but also opens a backup that is encrypted to one of `identities`.
///
/// # Errors
/// See [`restore_data_dir`].
pub async fn restore_data_dir_with(
    backup: &Path,
    identities: &Identities,
    data_dir: &Path,
    name: &str,
    initial_cluster: &[(String, String)],
    revision_bump: u64,
) -> Result<u64, RestoreError> {
    let directory_error = |error| RestoreError::Directory { path: data_dir.to_owned(), error };
    if !initial_cluster.iter().any(|(member, _)| member == name) {
        return Err(RestoreError::Founding(format!("--initial-cluster does not list this member ({name})")));
    }
    if std::fs::read_dir(data_dir).is_ok_and(|mut entries| entries.next().is_some()) {
        let reason = "the directory is not empty; restore into a new or empty directory";
        return Err(directory_error(io::Error::new(io::ErrorKind::AlreadyExists, reason)));
    }
    let Backup { meta: backup_meta, snapshot, sha256, .. } =
        read(backup, identities).map_err(|error| RestoreError::Backup { path: backup.to_owned(), error })?;
    let restored = reset_for_new_cluster(&snapshot, revision_bump)?;
    let mut staged = data_dir.as_os_str().to_owned();
    staged.push(".restoring");
    let staged = PathBuf::from(staged);
    let _ = std::fs::remove_dir_all(&staged);
    let populated = populate_data_dir(&staged, &restored, &backup_meta, name, initial_cluster, &sha256[..16]).await;
    let result = match populated {
        Ok(()) => std::fs::rename(&staged, data_dir).map_err(directory_error),
        Err(error) => Err(error),
    };
    if result.is_err() {
        let _ = std::fs::remove_dir_all(&staged);
    }
    result.map(|()| restored.state.revision())
}

async fn populate_data_dir(
    staged: &Path,
    snapshot: &Snapshot,
    backup_meta: &SnapshotMeta,
    name: &str,
    initial_cluster: &[(String, String)],
    restore_id: &str,
) -> Result<(), RestoreError> {
    let directory_error = |error| RestoreError::Directory { path: staged.to_owned(), error };
    let folder = PkiDir::open(staged).map_err(directory_error)?;
    for purpose in Purpose::ALL {
        if let Some(newest) = authorities(&snapshot.state, purpose).last() {
            folder.save_authority(newest).map_err(directory_error)?;
        }
    }
    write_restore_id(staged, restore_id).map_err(directory_error)?;
    let position = backup_meta.last_log_id.as_ref().map(codec::encode_log_id).unwrap_or_default();
    let position = (position.term.max(1), position.index.max(1));
    let meta = build_snapshot_meta(position, initial_cluster).map_err(directory_error)?;
    let snapshots = staged.join("snapshot");
    std::fs::create_dir_all(&snapshots).map_err(directory_error)?;
    let file = File::create(snapshots.join("current")).map_err(directory_error)?;
    snapshot::write(file, &meta, snapshot).map_err(directory_error)?;
    let identity = Identity { name: name.to_owned(), founding: cluster_identity(initial_cluster, Some(restore_id)) };
    let mut storage = Storage::open(staged, &identity)?;
    // Start from the backup's term, so that the new cluster's elections use later terms.
    let vote: Vote = codec::decode_vote(&wire::Vote { term: position.0, node_id: 0, committed: false });
    storage.log.save_vote(&vote).await.map_err(directory_error)?;
    let storage_open = storage.open_tracker();
    drop(storage);
    while storage_open.is_open() {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    Ok(())
}

/// Returns the cluster identity stored in each data directory: the sorted initial members, plus the restore ID if any.
#[must_use]
pub fn cluster_identity(list: &[(String, String)], restore_id: Option<&str>) -> String {
    let mut members: Vec<String> = list.iter().map(|(name, address)| format!("{name}={address}")).collect();
    members.sort();
    let list = members.join(",");
    restore_id.map_or(list.clone(), |restore_id| format!("{list} restored from {restore_id}"))
}

/// Writes the restore ID of a data directory, which changes its cluster fingerprint.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_restore_id(data_dir: &Path, restore_id: &str) -> io::Result<()> {
    write_private(&data_dir.join(RESTORE_ID_FILE), restore_id)
}

/// Reads the restore ID of a data directory. Returns `None` if it was never restored or recovered.
///
/// # Errors
/// Fails if the file exists but cannot be read.
pub fn read_restore_id(data_dir: &Path) -> io::Result<Option<String>> {
    match std::fs::read_to_string(data_dir.join(RESTORE_ID_FILE)) {
        Ok(text) => Ok(Some(text.trim().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Derives a new cluster's state: raises the revision by `revision_bump`, and drops the members, the event history and
/// the request deduplication sessions.
pub(super) fn reset_for_new_cluster(snapshot: &Snapshot, revision_bump: u64) -> Result<Snapshot, DecodeError> {
    let records = snapshot.records().filter_map(|mut record| {
        match &mut record.kind {
            Some(Kind::Meta(meta)) => {
                meta.revision = meta.revision.saturating_add(revision_bump);
                meta.compacted = meta.revision;
                meta.dedupe_floor = meta.revision;
                meta.members.clear();
                meta.retired_members.clear();
            }
            Some(Kind::Event(_) | Kind::Session(_)) => return None,
            _ => {}
        }
        Some(record)
    });
    Snapshot::from_records(records)
}

fn build_snapshot_meta((term, index): (u64, u64), initial_cluster: &[(String, String)]) -> io::Result<SnapshotMeta> {
    let id = wire::LogId { term, node_id: 0, index };
    let nodes = initial_cluster.iter().map(|(name, address)| wire::MemberNode {
        id: member_id(name),
        name: name.clone(),
        peer_address: address.clone(),
    });
    let ids = initial_cluster.iter().map(|(name, _)| member_id(name)).collect();
    let configs = if initial_cluster.is_empty() { Vec::new() } else { vec![wire::IdSet { ids }] };
    let membership = wire::Membership { configs, nodes: nodes.collect() };
    let wire = wire::SnapshotMeta {
        last_log_id: Some(id),
        last_membership: Some(wire::StoredMembership { log_id: Some(id), membership: Some(membership) }),
        ..wire::SnapshotMeta::default()
    };
    codec::decode_snapshot_meta(&wire).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::World;
    use fairlead_proto::v1::{Namespace, ObjectMeta};

    fn world() -> World {
        let mut world = World::new();
        let metadata = ObjectMeta { name: "a".into(), uid: "uid".into(), ..ObjectMeta::default() };
        world.create(Namespace { metadata: Some(metadata), ..Namespace::default() });
        world
    }

    #[test]
    fn backup_round_trips_and_detects_any_corruption() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let snapshot = world().snapshot;
        let mut bytes = Vec::new();
        write(&mut bytes, &snapshot, (3, 9)).unwrap();
        std::fs::write(&path, &bytes).unwrap();
        let contents = inspect(&path).unwrap();
        assert_eq!((contents.revision, contents.digest), (snapshot.state.revision(), snapshot.state.digest_hex()));
        assert_eq!(contents.objects["namespaces"], 3);
        for offset in 0..bytes.len() {
            let mut corrupted = bytes.clone();
            corrupted[offset] ^= 1;
            std::fs::write(&path, &corrupted).unwrap();
            assert!(inspect(&path).is_err(), "byte {offset}");
        }
        for length in 0..bytes.len() {
            std::fs::write(&path, &bytes[..length]).unwrap();
            assert!(inspect(&path).is_err(), "truncated to {length} bytes");
        }
    }

    #[test]
    fn restore_bumps_revision_and_drops_members() {
        let old = world().snapshot;
        let new = reset_for_new_cluster(&old, 1_000).unwrap();
        assert_eq!(new.state.revision(), old.state.revision() + 1_000);
        assert!(new.history.after(old.state.revision()).is_err() && new.history.after(new.state.revision()).is_ok());
        assert_eq!((new.state.members().count(), new.state.list(ObjectKind::Namespace, "").count()), (0, 3));
        assert_eq!(new.state.settings(), old.state.settings());
    }

    #[tokio::test]
    async fn restore_is_all_or_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (backup, data) = (dir.path().join("backup"), dir.path().join("data"));
        let initial_cluster = [("n1".to_owned(), "127.0.0.1:1".to_owned())];
        let mut bytes = Vec::new();
        write(&mut bytes, &world().snapshot, (3, 9)).unwrap();
        std::fs::write(&backup, &bytes[..bytes.len() - 1]).unwrap();
        assert!(restore_data_dir(&backup, &data, "n1", &initial_cluster, 10).await.is_err() && !data.exists());
        std::fs::write(&backup, &bytes).unwrap();
        assert!(restore_data_dir(&backup, &data, "n2", &initial_cluster, 10).await.is_err() && !data.exists());
        restore_data_dir(&backup, &data, "n1", &initial_cluster, 10).await.unwrap();
        let error = restore_data_dir(&backup, &data, "n1", &initial_cluster, 10).await.unwrap_err().to_string();
        assert!(error.contains("not empty"), "{error}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "the staging directory should be removed");
    }
}
