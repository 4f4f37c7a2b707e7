//! The join record (`joined.json`) of a member that joined an existing cluster: its ID, the cluster fingerprint and its
//! initial peers.
//!
//! The nonce is saved before the join request is sent, and the rest before the first start. A retry after a lost
//! response therefore gets the same response. A server that lost its directory has a new nonce, so it cannot take the
//! original member's place.

use crate::storage::data_dir::has_database;
use fairlead_proto::fs::write_private;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

/// Persistent record of how this member joined its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRecord {
    /// Random value, generated before the first join request, that identifies retries.
    pub nonce: String,
    /// The assigned member ID, or 0 until the join request succeeds.
    pub id: u64,
    /// The cluster fingerprint, which members check on peer requests.
    pub fingerprint: String,
    /// The members at join time, as (ID, name, peer `host:port`).
    pub members: Vec<(u64, String, String)>,
    /// Whether the database was created. If so, a missing database means that the member lost its data and its votes.
    #[serde(default)]
    pub started: bool,
}

impl JoinRecord {
    /// Reads the join record from `data_dir`. Returns `None` if the member never tried to join.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed.
    pub fn read(data_dir: &Path) -> io::Result<Option<Self>> {
        let path = record_path(data_dir);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
        };
        let parsed = serde_json::from_str(&text);
        let damaged = |error| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {error}", path.display()));
        parsed.map(Some).map_err(damaged)
    }

    /// Checks that a member that has started before still has its database. Call this before opening storage.
    ///
    /// A member without its database has lost its votes and must not return under the same ID.
    ///
    /// # Errors
    /// Returns a message with recovery instructions if the database is missing.
    pub fn check_database(&self, data_dir: &Path, name: &str) -> Result<(), String> {
        if self.started && !has_database(data_dir) {
            return Err(format!(
                "this member previously joined as {name}, but its database in {} is gone: remove it \
                     (`fairlead member remove {name}`), empty the directory, and start it with --join again \
                     and a new join token",
                data_dir.display()
            ));
        }
        Ok(())
    }

    /// Records that the database exists, unless that is already recorded.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn mark_started(&self, data_dir: &Path) -> io::Result<()> {
        if self.started { Ok(()) } else { Self { started: true, ..self.clone() }.write(data_dir) }
    }

    /// Saves the record in `data_dir`.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or the file cannot be written.
    pub fn write(&self, data_dir: &Path) -> io::Result<()> {
        std::fs::create_dir_all(data_dir)?;
        write_private(&record_path(data_dir), &serde_json::to_string(self).map_err(io::Error::other)?)
    }
}

fn record_path(data_dir: &Path) -> PathBuf {
    data_dir.join("joined.json")
}
