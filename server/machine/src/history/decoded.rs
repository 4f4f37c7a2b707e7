//! The place where the readers of a recent event share its decoded form. It affects only performance.

use crate::Change;
use fairlead_proto::lock::MutexExt as _;
use std::sync::{Arc, Mutex};

/// Holds an event's decoded change from the first read until the slot is closed.
#[derive(Debug)]
pub(super) struct DecodedSlot(Mutex<Content>);

#[derive(Debug)]
enum Content {
    Unread,
    Decoded(Arc<Change>),
    Closed,
}

impl DecodedSlot {
    /// Returns an empty slot, which the first reader fills.
    pub(super) fn open() -> Self {
        Self(Mutex::new(Content::Unread))
    }

    /// Returns a slot that stays empty.
    pub(super) fn closed() -> Self {
        Self(Mutex::new(Content::Closed))
    }

    /// Empties the slot for good.
    pub(super) fn close(&self) {
        *self.0.locked() = Content::Closed;
    }

    pub(super) fn get(&self) -> Option<Arc<Change>> {
        match &*self.0.locked() {
            Content::Decoded(change) => Some(change.clone()),
            Content::Unread | Content::Closed => None,
        }
    }

    /// Returns the change in the slot, or else the result of `decode`, which an open slot keeps.
    pub(super) fn get_or_decode(&self, decode: impl FnOnce() -> Arc<Change>) -> Arc<Change> {
        if let Some(change) = self.get() {
            return change;
        }
        // The lock is free meanwhile, so that a write that closes the slot never waits for a reader.
        let change = decode();
        let mut content = self.0.locked();
        if matches!(*content, Content::Unread) {
            *content = Content::Decoded(change.clone());
        }
        change
    }
}
