//! Lets a reader look at events without decoding them, so that it pays only for those that concern it.

use super::{Compacted, Event, History};
use crate::{Change, Packed};
use fairlead_proto::model::Key;
use std::sync::Arc;

/// One event of the history, not yet decoded.
#[derive(Clone, Copy)]
pub struct HistoryEntry<'a> {
    pub(super) revision: u64,
    pub(super) event: &'a Event,
}

impl HistoryEntry<'_> {
    /// Returns the cluster revision after the change.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the key of the changed object.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.event.key
    }

    /// Returns false if the change certainly leaves the DNS zone as it is.
    #[must_use]
    pub fn affects_dns(&self) -> bool {
        self.event.affects_dns
    }

    /// Returns the encoded size of what [`Self::change`] decodes.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.event.decoded_bytes()
    }

    /// Returns false if the old and the new object each certainly lack one of `texts`. May return false positives.
    #[must_use]
    pub fn may_contain(&self, texts: &[&str]) -> bool {
        // A search would cost more than it saves if the change is decoded already, or small beside its objects.
        if texts.is_empty() || self.event.partial.is_some() || self.event.decoded.get().is_some() {
            return true;
        }
        let contains_all = |object: &Packed| texts.iter().all(|text| object.contains_text(text));
        self.event.complete().into_iter().flatten().any(contains_all)
    }

    /// Decodes the change, which can be partial. See [`Change`].
    #[must_use]
    pub fn change(&self) -> Arc<Change> {
        self.event.change(self.revision)
    }
}

/// Returns the events after `revision`, in order.
///
/// # Errors
/// Returns [`Compacted`] if some of them have been evicted.
pub fn entries_after(history: &History, revision: u64) -> Result<impl Iterator<Item = HistoryEntry<'_>>, Compacted> {
    Ok(history.events_after(revision)?.map(|(revision, event)| HistoryEntry { revision, event }))
}
