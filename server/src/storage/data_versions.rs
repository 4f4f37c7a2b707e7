//! Data versions: counters by which members notice that one of them runs on an older copy of its data directory.

use crate::storage::keys;
use crate::storage::open::Database;
use crate::storage::writer::Writer;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;

/// This member's data version, and the highest that each other member has reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DataVersions {
    pub(crate) own: u64,
    pub(crate) seen: BTreeMap<u64, u64>,
}

impl DataVersions {
    pub(super) fn read(database: &Database) -> Result<Self, String> {
        let Some(bytes) = database.get(keys::META, keys::DATA_VERSIONS)? else { return Ok(Self::default()) };
        serde_json::from_slice(&bytes).map_err(|error| format!("failed to decode the data versions: {error}"))
    }

    /// Records that member `id` reported `version`, and returns the highest that it has reported.
    pub(crate) fn record(&mut self, id: u64, version: u64) -> u64 {
        let highest = self.seen.entry(id).or_default();
        *highest = version.max(*highest);
        *highest
    }
}

/// Handle for saving the [`DataVersions`]. It keeps the database open.
pub(crate) struct DataVersionStore(pub(super) Writer);

impl DataVersionStore {
    /// Saves `versions` durably.
    pub(crate) async fn save(&self, versions: &DataVersions) -> io::Result<()> {
        let bytes = serde_json::to_vec(versions).map_err(io::Error::other)?;
        self.0.write(vec![(keys::META, keys::DATA_VERSIONS.to_vec(), Some(bytes))], None, true).await
    }
}
