//! A change to one object, and its encoding as an event.

use crate::large_endpoints::{as_large, both_large};
use crate::packed::Packed;
use crate::slices::own_endpoints;
use fairlead_proto::internal::v1::StoredEvent;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Endpoints, Object};
use fairlead_proto::view::endpoint_id;
use fairlead_proto::wire::begin_field;
use prost::Message as _;
use std::sync::Arc;

/// One change that a log entry made to one object. Each change has its own revision.
///
/// Functions with `partial` in their name return a change between two [large Endpoints objects](crate::large_endpoints)
/// with only the changed endpoints in `old` and `new`. `encoded` is always complete.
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
    /// Returns true if `old` and `new` may be partial, because both are large Endpoints objects.
    #[must_use]
    pub fn may_be_partial(&self) -> bool {
        both_large(self.old.as_deref(), self.new.as_deref()).is_some()
    }

    /// Returns the change with complete objects. For a large Endpoints object this costs O(endpoints).
    #[must_use]
    pub fn into_complete(self: Arc<Self>) -> Arc<Self> {
        if !self.may_be_partial() {
            return self;
        }
        Arc::new(Self { old: self.complete_old(), new: self.complete_new(), ..Self::clone(&self) })
    }

    /// Returns the complete object before the change.
    #[must_use]
    pub fn complete_old(&self) -> Option<ObjectRef> {
        if self.may_be_partial() { self.encoded.old.as_ref().map(Packed::decode) } else { self.old.clone() }
    }

    /// Returns the complete object after the change.
    #[must_use]
    pub fn complete_new(&self) -> Option<ObjectRef> {
        if self.may_be_partial() { self.encoded.new.as_ref().map(Packed::decode) } else { self.new.clone() }
    }

    /// For a change to some endpoints of a large Endpoints object, returns the old and new content of the slice ranges
    /// that contain them. No other EndpointSlice has changed.
    #[must_use]
    pub fn changed_slice_ranges(&self) -> Option<[Endpoints; 2]> {
        let records = both_large(self.old.as_deref(), self.new.as_deref())?;
        let changed = records.into_iter().flat_map(own_endpoints).map(endpoint_id).collect();
        let (old, new) = (self.encoded.old.as_ref()?.as_large()?, self.encoded.new.as_ref()?.as_large()?);
        old.changed_slice_ranges(new, &changed)
    }

    /// Converts the change to a [`StoredEvent`] with both objects, as used in snapshots.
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
    /// object's next event or from the current state, unless it is a large Endpoints object.
    #[must_use]
    pub fn encode_stored(&self) -> Vec<u8> {
        let header = StoredEvent { revision: self.revision, at_ms: self.at_ms, ..StoredEvent::default() };
        if self.new.as_deref().and_then(as_large).is_some() {
            let [old, new] = [&self.old, &self.new].map(|object| object.as_deref().map(Object::encode_to_vec));
            return encode_event(&header, &self.by, old.as_deref(), new.as_deref());
        }
        let [old, new] = [&self.encoded.old, &self.encoded.new].map(|packed| packed.as_ref().map(Packed::encoding));
        if old.is_some() && new.is_some() {
            return encode_event(&StoredEvent { new_follows: true, ..header }, &self.by, old.as_deref(), None);
        }
        encode_event(&header, &self.by, old.as_deref(), new.as_deref())
    }
}

/// Encodes a [`StoredEvent`] from its scalar fields, its author and the already encoded old and new objects.
pub(crate) fn encode_event(header: &StoredEvent, by: &str, old: Option<&[u8]>, new: Option<&[u8]>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(old.map_or(0, <[u8]>::len) + new.map_or(0, <[u8]>::len) + by.len() + 40);
    // Encoding into a `Vec` cannot fail.
    let _ = header.encode(&mut bytes);
    for (tag, object) in [(OLD_TAG, old), (NEW_TAG, new)] {
        if let Some(object) = object {
            append_field(tag, object, &mut bytes);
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
