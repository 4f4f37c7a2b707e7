//! A change to one object, and its encoding as an event.

use crate::packed::Packed;
use fairlead_proto::internal::v1::StoredEvent;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::wire::begin_field;
use prost::Message as _;
use std::sync::Arc;

/// One change that a log entry made to one object. Each change has its own revision.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// The cluster revision after this change.
    pub revision: u64,
    /// The entry's timestamp, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The key of the changed object.
    pub key: Key,
    /// The object before the change, or `None` if it was created.
    pub old: Option<ObjectRef>,
    /// The object after the change, or `None` if it was deleted.
    pub new: Option<ObjectRef>,
    /// The identity that requested the change. Empty if the servers made it themselves.
    pub by: Arc<str>,
    /// The encoded forms of `old` and `new`.
    pub encoded: Encoded,
}

/// Protobuf field tags of `old`, `new` and `by` in [`StoredEvent`].
const OLD_TAG: u32 = 3;

const NEW_TAG: u32 = 4;

const BY_TAG: u32 = 5;

impl Change {
    /// Converts the change to a complete [`StoredEvent`], as used in snapshots.
    #[must_use]
    pub fn to_stored(&self) -> StoredEvent {
        StoredEvent {
            revision: self.revision,
            at_ms: self.at_ms,
            old: self.old.as_deref().cloned(),
            new: self.new.as_deref().cloned(),
            by: self.by.to_string(),
            new_follows: false,
        }
    }

    /// Encodes the change as a [`StoredEvent`] for the member's local storage.
    ///
    /// Every member writes every change, so an update omits the new object to save work. It can be recovered from the
    /// object's next event or from the current state.
    #[must_use]
    pub fn encode_stored(&self) -> Vec<u8> {
        let Encoded { old, new } = &self.encoded;
        let header = StoredEvent { revision: self.revision, at_ms: self.at_ms, ..StoredEvent::default() };
        if old.is_some() && new.is_some() {
            return encode_event(&StoredEvent { new_follows: true, ..header }, &self.by, old, &None);
        }
        encode_event(&header, &self.by, old, new)
    }
}

/// Encodes a [`StoredEvent`] from its scalar fields, its author and the already encoded old and new objects.
pub(crate) fn encode_event(header: &StoredEvent, by: &str, old: &Option<Packed>, new: &Option<Packed>) -> Vec<u8> {
    let length = |packed: &Option<Packed>| packed.as_ref().map_or(0, |packed| packed.bytes().len());
    let mut bytes = Vec::with_capacity(length(old) + length(new) + by.len() + 40);
    // Encoding into a `Vec` cannot fail.
    let _ = header.encode(&mut bytes);
    for (tag, object) in [(OLD_TAG, old), (NEW_TAG, new)] {
        if let Some(object) = object {
            append_field(tag, object.bytes(), &mut bytes);
        }
    }
    if !by.is_empty() {
        append_field(BY_TAG, by.as_bytes(), &mut bytes);
    }
    bytes
}

pub(crate) fn append_field(tag: u32, message: &[u8], buffer: &mut Vec<u8>) {
    begin_field(tag, message.len(), buffer);
    buffer.extend_from_slice(message);
}

/// The encoded old and new object of a [`Change`].
///
/// Each is encoded once and shared by the digest, storage, the history and watchers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Encoded {
    /// The object before the change, or `None` if it was created.
    pub old: Option<Packed>,
    /// The object after the change, or `None` if it was deleted.
    pub new: Option<Packed>,
}
