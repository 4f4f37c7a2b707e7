//! The users' certificates that this member has seen, until they are compared with the cluster's records.

use crate::machine::access::MAX_RECORDS_PER_KIND;
use fairlead_proto::lock::MutexExt as _;
use std::collections::BTreeSet;
use std::sync::Mutex;
use tokio::sync::Notify;

/// What a user's certificate says.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Sighting {
    pub user: String,
    pub groups: Vec<String>,
    pub issuer: String,
    pub expires_at_ms: u64,
    /// Empty if the certificate was issued before any revocation.
    pub revocation_id: String,
}

/// A bounded set of sightings with one consumer.
#[derive(Debug, Default)]
pub(crate) struct Sightings {
    pending: Mutex<BTreeSet<Sighting>>,
    added: Notify,
}

impl Sightings {
    /// Adds a sighting, unless the set is full. The certificate is then seen again when it is next used.
    pub fn add(&self, sighting: Sighting) {
        let mut pending = self.pending.locked();
        if pending.len() < MAX_RECORDS_PER_KIND {
            pending.insert(sighting);
            self.added.notify_one();
        }
    }

    /// Waits until a sighting was added, and removes all.
    pub async fn take(&self) -> BTreeSet<Sighting> {
        self.added.notified().await;
        std::mem::take(&mut *self.pending.locked())
    }
}
