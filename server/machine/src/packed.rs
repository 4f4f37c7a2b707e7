//! Encoded objects and a cache for decoding them.
//!
//! The state stores most objects encoded, because few are read and a decoded object takes four times as much memory.

use crate::large_endpoints::{LargeEndpoints, as_large};
use bytes::Bytes;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::model::ObjectRef;
use fairlead_proto::v1::{Kind, Object};
use memchr::memmem;
use prost::Message as _;
use std::borrow::Cow;
use std::fmt;
use std::sync::{Arc, Mutex, OnceLock};

/// Maximum number of objects in a [`DecodeCache`].
const CACHE_CAPACITY: usize = 512;
/// Objects with a larger encoding are not cached, so that the cache is bounded in bytes too.
const MAX_CACHED_BYTES: usize = 32 << 10;
/// Associativity of a [`DecodeCache`]: the number of entries in each set.
const CACHE_WAYS: usize = 4;

/// Returns true for the kinds that the state stores decoded, because they are few and are read constantly.
#[must_use]
pub const fn is_stored_decoded(kind: Kind) -> bool {
    matches!(kind, Kind::Node | Kind::Namespace | Kind::AddressPool)
}

/// A protobuf-encoded [`Object`]. Cloning is cheap.
#[derive(Clone)]
pub struct Packed(Form);

#[derive(Clone)]
enum Form {
    Contiguous(Arc<[u8]>),
    /// A large Endpoints object, and its contiguous encoding if [`Packed::bytes`] was called.
    Large(Arc<(LargeEndpoints, OnceLock<Vec<u8>>)>),
}

impl PartialEq for Packed {
    fn eq(&self, other: &Self) -> bool {
        self.ptr_eq(other)
            || match (&self.0, &other.0) {
                (Form::Contiguous(left), Form::Contiguous(right)) => left == right,
                _ => self.as_large() == other.as_large(),
            }
    }
}

impl Eq for Packed {}

/// Omits the bytes, which may encode a Secret.
impl fmt::Debug for Packed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Packed({} bytes)", self.size_bytes())
    }
}

impl From<LargeEndpoints> for Packed {
    fn from(large: LargeEndpoints) -> Self {
        Self(Form::Large(Arc::new((large, OnceLock::new()))))
    }
}

impl Packed {
    /// Encodes an object.
    #[must_use]
    pub fn new(object: &Object) -> Self {
        match as_large(object) {
            Some(record) => LargeEndpoints::new(record).into(),
            None => Self(Form::Contiguous(object.encode_to_vec().into())),
        }
    }

    /// Returns the encoded bytes. For a large Endpoints object they are built on the first call and then kept, which
    /// [`Self::encoding`] avoids.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        match &self.0 {
            Form::Contiguous(bytes) => bytes,
            Form::Large(large) => large.1.get_or_init(|| large.0.encode()),
        }
    }

    /// Returns the encoded bytes. They are copied only for a large Endpoints object.
    #[must_use]
    pub fn encoding(&self) -> Cow<'_, [u8]> {
        self.as_large().map_or_else(|| self.bytes().into(), |large| large.encode().into())
    }

    /// Like [`Self::encoding`], but returns [`Bytes`].
    #[must_use]
    pub fn to_shared_bytes(&self) -> Bytes {
        match &self.0 {
            Form::Contiguous(bytes) => Bytes::from_owner(bytes.clone()),
            Form::Large(large) => large.0.encode().into(),
        }
    }

    /// Returns the size of the encoding in bytes, in O(1). It is approximate for a large Endpoints object.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.as_large().map_or_else(|| self.bytes().len(), LargeEndpoints::size_bytes)
    }

    /// Returns the endpoints if this is a large Endpoints object.
    #[must_use]
    pub fn as_large(&self) -> Option<&LargeEndpoints> {
        match &self.0 {
            Form::Contiguous(_) => None,
            Form::Large(large) => Some(&large.0),
        }
    }

    /// Decodes the object.
    #[must_use]
    pub fn decode(&self) -> ObjectRef {
        if let Some(large) = self.as_large() {
            return Arc::new(large.to_record().into());
        }
        // Decoding cannot fail because the bytes come from `Self::new`.
        let decoded = Object::decode(self.bytes());
        debug_assert!(decoded.is_ok(), "{decoded:?}");
        Arc::new(decoded.unwrap_or_default())
    }

    /// Returns true if the encoded bytes contain `text`. Protobuf stores strings verbatim, so this can rule out a match
    /// without decoding.
    #[must_use]
    pub fn contains_text(&self, text: &str) -> bool {
        memmem::find(&self.encoding(), text.as_bytes()).is_some()
    }

    /// Returns true if both values share the same allocation.
    fn ptr_eq(&self, other: &Self) -> bool {
        self.address() == other.address()
    }

    fn address(&self) -> usize {
        match &self.0 {
            Form::Contiguous(bytes) => Arc::as_ptr(bytes).addr(),
            Form::Large(large) => Arc::as_ptr(large).addr(),
        }
    }
}

/// A reference to an object in the form in which the state stores it.
#[derive(Clone, Copy)]
pub enum StoredObject<'a> {
    /// A decoded object. See [`is_stored_decoded`].
    Whole(&'a ObjectRef),
    /// An encoded object.
    Packed(&'a Packed),
}

impl StoredObject<'_> {
    /// Returns the object, decoding it if necessary.
    #[must_use]
    pub fn object(&self) -> ObjectRef {
        match self {
            Self::Whole(object) => (*object).clone(),
            Self::Packed(packed) => packed.decode(),
        }
    }

    /// Returns the encoded object, encoding it if necessary.
    #[must_use]
    pub fn packed(&self) -> Packed {
        match self {
            Self::Whole(object) => Packed::new(object),
            Self::Packed(packed) => (*packed).clone(),
        }
    }

    /// Returns false if the object certainly lacks one of `texts`. May return false positives.
    #[must_use]
    pub fn may_contain(&self, texts: &[&str]) -> bool {
        match self {
            Self::Whole(_) => true,
            Self::Packed(packed) => texts.iter().all(|text| packed.contains_text(text)),
        }
    }
}

/// A set-associative cache of recently decoded or written objects. It affects only performance.
///
/// Entries are keyed by the address of the encoded bytes. Invariant: each entry holds a reference to those bytes, so
/// their address cannot be reused while the entry exists.
#[derive(Debug)]
pub struct DecodeCache(Box<[CacheSet]>);

/// One set of cache entries, newest first.
type CacheSet = Mutex<[Option<(Packed, ObjectRef)>; CACHE_WAYS]>;

impl Default for DecodeCache {
    fn default() -> Self {
        Self((0..CACHE_CAPACITY / CACHE_WAYS).map(|_| Mutex::default()).collect())
    }
}

impl DecodeCache {
    /// Returns the cached object for `packed`, or decodes and caches it.
    pub fn get_or_decode(&self, packed: &Packed) -> ObjectRef {
        let Some(set) = self.set_for(packed) else { return packed.decode() };
        if let Some((_, object)) = set.locked().iter().flatten().find(|(bytes, _)| bytes.ptr_eq(packed)) {
            return object.clone();
        }
        let object = packed.decode();
        self.insert(packed, &object);
        object
    }

    /// Caches `object` as the decoded form of `packed`, evicting the oldest entry if the set is full.
    pub fn insert(&self, packed: &Packed, object: &ObjectRef) {
        if let Some(set) = self.set_for(packed) {
            let mut entries = set.locked();
            let free = entries.iter().position(Option::is_none).unwrap_or(CACHE_WAYS - 1);
            entries[..=free].rotate_right(1);
            let evicted = entries[0].replace((packed.clone(), object.clone()));
            // Release the lock before freeing the evicted object.
            drop((entries, evicted));
        }
    }

    /// Removes the entry of an object that was replaced or deleted, because some objects are large.
    pub fn remove(&self, packed: &Packed) {
        let Some(set) = self.set_for(packed) else { return };
        let mut entries = set.locked();
        let removed = entries.each_mut().map(|entry| entry.take_if(|(bytes, _)| bytes.ptr_eq(packed)));
        drop(entries);
        drop(removed);
    }

    fn set_for(&self, packed: &Packed) -> Option<&CacheSet> {
        if packed.size_bytes() > MAX_CACHED_BYTES {
            return None;
        }
        // Fibonacci hashing (Knuth, The Art of Computer Programming, 6.4). Neighbouring allocations differ by multiples
        // of their size; multiplying by 2^64 divided by the golden ratio spreads them over the upper bits.
        let hash = (packed.address() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        self.0.get(usize::try_from(hash).unwrap_or_default() % (CACHE_CAPACITY / CACHE_WAYS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::service;

    #[test]
    fn cache_returns_correct_objects_despite_collisions() {
        let cache = DecodeCache::default();
        let packed: Vec<Packed> =
            (0..CACHE_CAPACITY * 3).map(|index| Packed::new(&service(&format!("s{index}")).into())).collect();
        for _ in 0..2 {
            for (index, encoded) in packed.iter().enumerate() {
                assert_eq!(cache.get_or_decode(encoded).metadata().name, format!("s{index}"));
                assert!(
                    Arc::ptr_eq(&cache.get_or_decode(encoded), &cache.get_or_decode(encoded)),
                    "the second lookup must hit the cache"
                );
            }
        }
        let last = packed.last().unwrap();
        let (equal, is_cached) = (
            Packed::new(&last.decode()),
            || matches!(&last.0, Form::Contiguous(bytes) if Arc::strong_count(bytes) > 1),
        );
        cache.remove(&equal);
        assert!(is_cached(), "an equal copy must not remove the entry");
        cache.remove(last);
        assert!(!is_cached());
    }
}
