//! The snapshot directory. It holds the current snapshot, and temporary files for those being built or received.
//!
//! Invariant: the current snapshot is only replaced by a newer one, which is complete and synced before it is renamed
//! into place. A crash at any point leaves either the old or the new one. A damaged snapshot is an error and is never
//! treated as absent.

use crate::machine::Snapshot;
use crate::storage::raft_types::{LogId, SnapshotMeta, TypeConfig};
use crate::storage::snapshot::{self, SnapshotFile};
use fairlead_proto::failpoint::{self, Point};
use fairlead_proto::simulation::aside;
use openraft::storage::RaftSnapshotBuilder;
use sha2::{Digest as _, Sha256};
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::io::AsyncWriteExt as _;

const CURRENT: &str = "current";
const ASIDE: &str = ".partial";

/// A snapshot file with its metadata, in the form that openraft uses.
pub type Built = openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>;

/// Handle to the snapshot directory. Cheap to clone.
#[derive(Clone)]
pub struct SnapshotStore(Arc<Inner>);

struct Inner {
    directory: PathBuf,
    /// Last log ID in the current snapshot. The lock is held while the file is replaced.
    newest: Mutex<Option<LogId>>,
    /// Size of the current snapshot in bytes.
    length: AtomicU64,
    count: AtomicU64,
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
            newest: Mutex::new(None),
            length: AtomicU64::new(0),
            count: AtomicU64::new(0),
        }));
        let meta = store.sweep().and_then(|()| store.current());
        let meta = meta.map_err(|error| format!("{}: {error}", store.0.directory.join(CURRENT).display()))?;
        if let Some(built) = &meta {
            let length = built.snapshot.length();
            store.0.length.store(length, Ordering::Relaxed);
        }
        let newest = meta.and_then(|built| built.meta.last_log_id);
        *store.0.newest.lock().unwrap_or_else(PoisonError::into_inner) = newest;
        Ok(store)
    }

    fn sweep(&self) -> io::Result<()> {
        std::fs::create_dir_all(&self.0.directory)?;
        for entry in std::fs::read_dir(&self.0.directory)? {
            let path = entry?.path();
            if path.to_string_lossy().ends_with(ASIDE) {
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
    pub fn newest(&self) -> Option<LogId> {
        *self.0.newest.lock().unwrap_or_else(PoisonError::into_inner)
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
    pub fn current(&self) -> io::Result<Option<Built>> {
        let file = match File::open(self.0.directory.join(CURRENT)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let snapshot = SnapshotFile::new(file, self.aside())?;
        let meta = snapshot.check()?;
        Ok(Some(Built { meta, snapshot }))
    }

    /// Makes a complete, synced file the current snapshot, unless the current one is at least as new.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn adopt(&self, snapshot: &SnapshotFile, reflects: Option<LogId>) -> io::Result<()> {
        let mut newest = self.0.newest.lock().unwrap_or_else(PoisonError::into_inner);
        if newest.is_some() && reflects <= *newest {
            return Ok(());
        }
        if snapshot.aside().parent() != Some(self.0.directory.as_path()) {
            drop(newest);
            return self.adopt(&self.copied(snapshot)?, reflects);
        }
        std::fs::rename(snapshot.aside(), self.0.directory.join(CURRENT))?;
        failpoint::pass(Point::SnapshotNamed);
        File::open(&self.0.directory)?.sync_all()?;
        *newest = reflects;
        self.0.length.store(snapshot.length(), Ordering::Relaxed);
        Ok(())
    }

    /// Copies a snapshot from another directory to a temporary file in this one.
    fn copied(&self, snapshot: &SnapshotFile) -> io::Result<SnapshotFile> {
        let aside = self.aside();
        let mut file = readable(&aside)?;
        io::copy(&mut snapshot.reader(), &mut file)?;
        file.sync_all()?;
        SnapshotFile::new(file, aside)
    }

    /// Returns an unused temporary path.
    fn aside(&self) -> PathBuf {
        let count = self.0.count.fetch_add(1, Ordering::Relaxed);
        self.0.directory.join(format!("{count}{ASIDE}"))
    }

    /// Returns a builder for a snapshot of exactly this `state`.
    #[must_use]
    pub fn builder(&self, meta: SnapshotMeta, view: Snapshot) -> SnapshotBuilder {
        let store = self.clone();
        SnapshotBuilder { store, meta, view }
    }

    /// Starts receiving a snapshot into a temporary file.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub async fn receive(&self) -> io::Result<Incoming> {
        let aside = self.aside();
        let file = readable(&aside)?;
        // From here on, dropping the handle deletes the file.
        let handle = SnapshotFile::new(file.try_clone()?, aside)?;
        Ok(Incoming { handle, file: tokio::fs::File::from_std(file), hasher: Sha256::new() })
    }
}

fn readable(path: &PathBuf) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create_new(true).open(path)
}

/// A snapshot that is being received.
pub struct Incoming {
    handle: SnapshotFile,
    file: tokio::fs::File,
    hasher: Sha256,
}

impl Incoming {
    /// Appends a chunk.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn write(&mut self, piece: &[u8]) -> io::Result<()> {
        self.hasher.update(piece);
        self.file.write_all(piece).await
    }

    /// Verifies the received bytes against the sender's `checksum`, syncs the file and returns the snapshot.
    ///
    /// # Errors
    /// Fails on an I/O error or if the snapshot is damaged.
    pub async fn finish(mut self, sum: &[u8]) -> io::Result<Built> {
        if self.hasher.finalize()[..] != *sum {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the received snapshot does not match its checksum",
            ));
        }
        self.file.flush().await?;
        self.file.sync_all().await?;
        let handle = self.handle;
        let checked = aside(move || {
            let snapshot = handle.measured()?;
            let meta = snapshot.check()?;
            Ok::<_, io::Error>(Built { meta, snapshot })
        });
        checked.await.map_err(io::Error::other)?
    }
}

/// Builds a snapshot from an immutable copy of the state, concurrently with apply.
pub struct SnapshotBuilder {
    store: SnapshotStore,
    meta: SnapshotMeta,
    view: Snapshot,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Built, io::Error> {
        let (store, meta, view) = (self.store.clone(), self.meta.clone(), self.view.clone());
        let built = aside(move || {
            let aside = store.aside();
            let file = snapshot::write(readable(&aside)?, &meta, &view)?;
            let snapshot = SnapshotFile::new(file, aside)?;
            failpoint::pass(Point::SnapshotWritten);
            store.adopt(&snapshot, meta.last_log_id)?;
            Ok::<_, io::Error>(Built { meta, snapshot })
        });
        built.await.map_err(io::Error::other)?
    }
}
