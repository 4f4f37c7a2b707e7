//! The snapshot directory. It holds the current snapshot, and temporary files for those being built or received.
//!
//! Invariant: the current snapshot is only replaced by a newer one, which is complete and synced before it is renamed
//! into place. A crash at any point leaves either the old or the new one. A damaged snapshot is an error and is never
//! treated as absent.

use crate::machine::Snapshot;
use crate::storage::raft_types::{LogId, SnapshotMeta, TypeConfig};
use crate::storage::snapshot::{self, SnapshotFile};
use fairlead_proto::failpoint::{self, Point};
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::simulation::spawn_blocking;
use openraft::storage::RaftSnapshotBuilder;
use sha2::{Digest as _, Sha256};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tokio::io::AsyncWriteExt as _;

const CURRENT_FILE: &str = "current";
const TEMP_SUFFIX: &str = ".partial";
/// How much of the history a snapshot has. The file holds each event's object twice, and two files may exist at once. A
/// member that installs it only lets watches resume from fewer revisions.
const MAX_HISTORY_BYTES: usize = 32 << 20;

/// How long an unchanged file counts as verified. openraft asks for the snapshot twice as it starts, and again for each
/// attempt to send it.
const VERIFICATION_LIFETIME: Duration = Duration::from_secs(60);

/// A snapshot file with its metadata, in the form that openraft uses.
pub type RaftSnapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>;

/// Handle to the snapshot directory. Cheap to clone.
#[derive(Clone)]
pub struct SnapshotStore(Arc<Inner>);

struct Inner {
    directory: PathBuf,
    /// Last log ID in the current snapshot. The lock is held while the file is replaced.
    last_log_id: Mutex<Option<LogId>>,
    /// Size of the current snapshot in bytes.
    length: AtomicU64,
    next_temp_id: AtomicU64,
    verified: Mutex<Option<Verified>>,
}

/// The latest verification of the current snapshot.
struct Verified {
    /// The file's inode, length and modification time.
    version: (u64, u64, SystemTime),
    meta: SnapshotMeta,
    at: Instant,
}

impl SnapshotStore {
    /// Opens the directory, creating it if necessary, deletes leftover temporary files and verifies the current
    /// snapshot.
    ///
    /// # Errors
    /// Fails on an I/O error or if the current snapshot is damaged.
    pub fn open(directory: PathBuf) -> Result<Self, String> {
        let store = Self(Arc::new(Inner {
            directory,
            last_log_id: Mutex::new(None),
            length: AtomicU64::new(0),
            next_temp_id: AtomicU64::new(0),
            verified: Mutex::default(),
        }));
        let current = store.remove_temp_files().and_then(|()| store.current());
        let current =
            current.map_err(|error| format!("{}: {error}", store.0.directory.join(CURRENT_FILE).display()))?;
        if let Some(raft_snapshot) = &current {
            let length = raft_snapshot.snapshot.length();
            store.0.length.store(length, Ordering::Relaxed);
        }
        let current_log_id = current.and_then(|raft_snapshot| raft_snapshot.meta.last_log_id);
        *store.0.last_log_id.locked() = current_log_id;
        Ok(store)
    }

    fn remove_temp_files(&self) -> io::Result<()> {
        std::fs::create_dir_all(&self.0.directory)?;
        for entry in std::fs::read_dir(&self.0.directory)? {
            let path = entry?.path();
            if path.to_string_lossy().ends_with(TEMP_SUFFIX) {
                std::fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Returns the directory's path.
    #[cfg(test)]
    pub fn directory(&self) -> PathBuf {
        self.0.directory.clone()
    }

    /// Returns the last log ID in the current snapshot.
    #[must_use]
    pub fn last_log_id(&self) -> Option<LogId> {
        *self.0.last_log_id.locked()
    }

    /// Returns the size of the current snapshot in bytes, or 0 if there is none.
    #[must_use]
    pub fn length(&self) -> u64 {
        self.0.length.load(Ordering::Relaxed)
    }

    /// Opens and verifies the current snapshot, if there is one.
    ///
    /// # Errors
    /// Fails on an I/O error or if the snapshot is damaged.
    pub fn current(&self) -> io::Result<Option<RaftSnapshot>> {
        let file = match File::open(self.0.directory.join(CURRENT_FILE)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let metadata = file.metadata()?;
        let version = (metadata.ino(), metadata.len(), metadata.modified()?);
        let snapshot = SnapshotFile::new(file, self.new_temp_path())?;
        if let Some(verified) = &*self.0.verified.locked()
            && verified.version == version
            && verified.at.elapsed() < VERIFICATION_LIFETIME
        {
            return Ok(Some(RaftSnapshot { meta: verified.meta.clone(), snapshot }));
        }
        let meta = snapshot.verify()?;
        *self.0.verified.locked() = Some(Verified { version, meta: meta.clone(), at: Instant::now() });
        Ok(Some(RaftSnapshot { meta, snapshot }))
    }

    /// Makes a complete, synced file the current snapshot, unless the current one is at least as new.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn make_current(&self, snapshot: &SnapshotFile, last_log_id: Option<LogId>) -> io::Result<()> {
        let mut current_log_id = self.0.last_log_id.locked();
        if current_log_id.is_some() && last_log_id <= *current_log_id {
            return Ok(());
        }
        if snapshot.temp_path().parent() != Some(self.0.directory.as_path()) {
            drop(current_log_id);
            return self.make_current(&self.copy_in(snapshot)?, last_log_id);
        }
        std::fs::rename(snapshot.temp_path(), self.0.directory.join(CURRENT_FILE))?;
        // The next file may get the replaced one's inode.
        self.0.verified.locked().take();
        failpoint::pass(Point::SnapshotNamed);
        File::open(&self.0.directory)?.sync_all()?;
        *current_log_id = last_log_id;
        self.0.length.store(snapshot.length(), Ordering::Relaxed);
        Ok(())
    }

    /// Copies a snapshot from another directory to a temporary file in this one.
    fn copy_in(&self, snapshot: &SnapshotFile) -> io::Result<SnapshotFile> {
        let temp_path = self.new_temp_path();
        let mut file = create_read_write(&temp_path)?;
        io::copy(&mut snapshot.reader(), &mut file)?;
        file.sync_all()?;
        SnapshotFile::new(file, temp_path)
    }

    /// Returns an unused temporary path.
    fn new_temp_path(&self) -> PathBuf {
        let temp_id = self.0.next_temp_id.fetch_add(1, Ordering::Relaxed);
        self.0.directory.join(format!("{temp_id}{TEMP_SUFFIX}"))
    }

    /// Returns a builder for a snapshot of exactly this `state`, with the newest part of its history.
    #[must_use]
    pub fn builder(&self, meta: SnapshotMeta, mut state: Snapshot) -> SnapshotBuilder {
        state.history.shrink_to(MAX_HISTORY_BYTES);
        let store = self.clone();
        SnapshotBuilder { store, meta, state }
    }

    /// Starts receiving a snapshot into a temporary file.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub async fn receive(&self) -> io::Result<IncomingSnapshot> {
        let temp_path = self.new_temp_path();
        let created = spawn_blocking(move || {
            let file = create_read_write(&temp_path)?;
            // From here on, dropping the handle deletes the file.
            let handle = SnapshotFile::new(file.try_clone()?, temp_path)?;
            Ok(IncomingSnapshot { handle, file: tokio::fs::File::from_std(file), hasher: Sha256::new() })
        });
        created.await.map_err(io::Error::other)?
    }
}

fn create_read_write(path: &PathBuf) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create_new(true).open(path)
}

/// A snapshot that is being received.
pub struct IncomingSnapshot {
    handle: SnapshotFile,
    file: tokio::fs::File,
    hasher: Sha256,
}

impl IncomingSnapshot {
    /// Appends a chunk.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.hasher.update(chunk);
        self.file.write_all(chunk).await
    }

    /// Verifies the received bytes against the sender's `checksum`, syncs the file and returns the snapshot.
    ///
    /// # Errors
    /// Fails on an I/O error or if the snapshot is damaged.
    pub async fn finish(mut self, checksum: &[u8]) -> io::Result<RaftSnapshot> {
        if self.hasher.finalize()[..] != *checksum {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the received snapshot does not match its checksum",
            ));
        }
        self.file.flush().await?;
        self.file.sync_all().await?;
        let handle = self.handle;
        let checked = spawn_blocking(move || {
            let snapshot = handle.refresh_length()?;
            let meta = snapshot.verify()?;
            Ok::<_, io::Error>(RaftSnapshot { meta, snapshot })
        });
        checked.await.map_err(io::Error::other)?
    }
}

/// Builds a snapshot from an immutable copy of the state, concurrently with apply.
pub struct SnapshotBuilder {
    store: SnapshotStore,
    meta: SnapshotMeta,
    state: Snapshot,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<RaftSnapshot, io::Error> {
        let (store, meta, state) = (self.store.clone(), self.meta.clone(), self.state.clone());
        let raft_snapshot = spawn_blocking(move || {
            let temp_path = store.new_temp_path();
            let file = snapshot::write(create_read_write(&temp_path)?, &meta, &state)?;
            let snapshot = SnapshotFile::new(file, temp_path)?;
            failpoint::pass(Point::SnapshotWritten);
            store.make_current(&snapshot, meta.last_log_id)?;
            Ok::<_, io::Error>(RaftSnapshot { meta, snapshot })
        });
        raft_snapshot.await.map_err(io::Error::other)?
    }
}
