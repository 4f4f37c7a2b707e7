//! Objects as the state keeps them: encoded. Few of them are looked at, and a decoded one takes four times as much memory.

use bytes::Bytes;
use fairlead_proto::model::ObjectRef;
use fairlead_proto::v1::{Kind, Object};
use memchr::memmem;
use prost::Message as _;
use std::sync::{Arc, Mutex, PoisonError};

/// Objects that [`Decoded`] has at most.
const LATELY: usize = 512;
/// Places that each may have.
const WAYS: usize = 4;

/// Everything asks for them, and there are few.
#[must_use]
pub const fn is_kept_whole(kind: Kind) -> bool {
    matches!(kind, Kind::Node | Kind::Namespace)
}

/// An encoded object; a clone is cheap.
#[derive(Clone, Debug, Eq)]
pub struct Packed(Arc<[u8]>);

impl PartialEq for Packed {
    fn eq(&self, other: &Self) -> bool {
        self.is(other) || self.0 == other.0
    }
}

impl Packed {
    /// Encodes an object.
    #[must_use]
    pub fn new(object: &Object) -> Self {
        Self(object.encode_to_vec().into())
    }

    /// The encoding.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// The encoding, to be sent: nothing is copied.
    #[must_use]
    pub fn shared(&self) -> Bytes {
        Bytes::from_owner(self.0.clone())
    }

    /// The object.
    #[must_use]
    pub fn object(&self) -> ObjectRef {
        // What was encoded here can be decoded.
        let decoded = Object::decode(self.bytes());
        debug_assert!(decoded.is_ok(), "{decoded:?}");
        Arc::new(decoded.unwrap_or_default())
    }

    /// The text is somewhere in it, as every text of an object is. Looked for without decoding.
    #[must_use]
    pub fn mentions(&self, text: &str) -> bool {
        memmem::find(self.bytes(), text.as_bytes()).is_some()
    }

    /// The very same bytes, not merely equal ones.
    fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// An object as the state has it.
#[derive(Clone, Copy)]
pub enum Held<'a> {
    /// Decoded.
    Whole(&'a ObjectRef),
    /// Encoded.
    Packed(&'a Packed),
}

impl Held<'_> {
    /// The object.
    #[must_use]
    pub fn object(&self) -> ObjectRef {
        match self {
            Self::Whole(object) => (*object).clone(),
            Self::Packed(packed) => packed.object(),
        }
    }

    /// Its encoding.
    #[must_use]
    pub fn packed(&self) -> Packed {
        match self {
            Self::Whole(object) => Packed::new(object),
            Self::Packed(packed) => (*packed).clone(),
        }
    }

    /// False if one of these texts is certainly not in it.
    #[must_use]
    pub fn may_have(&self, texts: &[&str]) -> bool {
        match self {
            Self::Whole(_) => true,
            Self::Packed(packed) => texts.iter().all(|text| packed.mentions(text)),
        }
    }
}

/// What was decoded or written lately: saves decoding again what many ask for. Nobody sees a difference but in time.
///
/// INVARIANT: an object stands beside the bytes that it is, and these are held, so that no others can come to their place.
#[derive(Debug)]
pub struct Decoded(Box<[Slot]>);

/// The newest first.
type Slot = Mutex<[Option<(Packed, ObjectRef)>; WAYS]>;

impl Default for Decoded {
    fn default() -> Self {
        Self((0..LATELY / WAYS).map(|_| Mutex::default()).collect())
    }
}

impl Decoded {
    /// The object of these bytes.
    pub fn object(&self, packed: &Packed) -> ObjectRef {
        let Some(slot) = self.slot(packed) else { return packed.object() };
        if let Some((_, object)) =
            slot.lock().unwrap_or_else(PoisonError::into_inner).iter().flatten().find(|(bytes, _)| bytes.is(packed))
        {
            return object.clone();
        }
        let object = packed.object();
        self.keep(packed, &object);
        object
    }

    /// Keeps an object that was just encoded.
    pub fn keep(&self, packed: &Packed, object: &ObjectRef) {
        if let Some(slot) = self.slot(packed) {
            let mut kept = slot.lock().unwrap_or_else(PoisonError::into_inner);
            let free = kept.iter().position(Option::is_none).unwrap_or(WAYS - 1);
            kept[..=free].rotate_right(1);
            let oldest = kept[0].replace((packed.clone(), object.clone()));
            // Freed without the lock.
            drop((kept, oldest));
        }
    }

    /// Lets go of an object that is no longer so: some are large.
    pub fn forget(&self, packed: &Packed) {
        let Some(slot) = self.slot(packed) else { return };
        let mut kept = slot.lock().unwrap_or_else(PoisonError::into_inner);
        let gone = kept.each_mut().map(|one| one.take_if(|(bytes, _)| bytes.is(packed)));
        drop(kept);
        drop(gone);
    }

    fn slot(&self, packed: &Packed) -> Option<&Slot> {
        // Neighbours in memory differ by multiples of their size: multiplied by 2^64 over the golden ratio they are spread
        // over the upper bits (Knuth, The Art of Computer Programming, 6.4).
        let spread = (packed.0.as_ptr().addr() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        self.0.get(usize::try_from(spread).unwrap_or_default() % (LATELY / WAYS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::tests::service;

    #[test]
    fn what_was_decoded_is_that_of_its_bytes_however_many_come_to_its_place() {
        let decoded = Decoded::default();
        let packed: Vec<Packed> =
            (0..LATELY * 3).map(|index| Packed::new(&service(&format!("s{index}")).into())).collect();
        for _ in 0..2 {
            for (index, one) in packed.iter().enumerate() {
                assert_eq!(decoded.object(one).metadata().name, format!("s{index}"));
                assert!(Arc::ptr_eq(&decoded.object(one), &decoded.object(one)), "decoded once");
            }
        }
        let last = packed.last().unwrap();
        let (equal, held) = (Packed::new(&last.object()), || Arc::strong_count(&last.0) > 1);
        decoded.forget(&equal);
        assert!(held(), "equal bytes are not the same");
        decoded.forget(last);
        assert!(!held());
    }
}
