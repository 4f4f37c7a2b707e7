//! The input and the results of forwarding.

use crate::answer::Answer;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, RecordType};
use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, Hash, Hasher, RandomState};
use std::ops::Deref;
use std::sync::{Arc, LazyLock};

/// A query of class IN, with the flags that change its answer. Names compare without regard to case.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Question {
    /// The queried name. Its case is preserved in the answer.
    pub name: Name,
    /// The queried record type.
    pub kind: RecordType,
    /// The DO flag: the client wants signatures and denial records.
    pub dnssec_ok: bool,
    /// The CD flag: the upstream should not validate signatures.
    pub checking_disabled: bool,
}

impl Question {
    /// Returns a question without flags.
    pub(super) fn plain(name: Name, kind: RecordType) -> Self {
        Self { name, kind, dnssec_ok: false, checking_disabled: false }
    }
}

/// A question as the key of maps. Each query passes several, so it is hashed once and never copied.
#[derive(Clone, Debug)]
pub(super) struct Key {
    hash: u64,
    question: Arc<Question>,
}

/// A map whose hasher takes the hash of a [`Key`] as it is.
pub(super) type KeyMap<V> = HashMap<Key, V, BuildHasherDefault<KeyHasher>>;

impl Key {
    /// Returns the key of `question` about `name` in lower case, so that no client's case reaches the cache.
    pub fn new(question: &Question, name: &Name) -> Self {
        // Clients choose the names, so a random seed keeps them from choosing ones that collide.
        static SEED: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        let mut name = name.to_lowercase();
        name.set_fqdn(true);

        // The flags are left out. Questions that differ only in those collide, and `eq` tells them apart.
        let mut hasher = SEED.build_hasher();
        for label in name.iter() {
            label.hash(&mut hasher);
        }
        u16::from(question.kind).hash(&mut hasher);

        let question = Arc::new(Question { name, ..*question });
        Self { hash: hasher.finish(), question }
    }
}

impl Deref for Key {
    type Target = Question;

    fn deref(&self) -> &Question {
        &self.question
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        // `Arc` compares the pointers first.
        self.hash == other.hash && self.question == other.question
    }
}

impl Eq for Key {}

impl Hash for Key {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u64(self.hash);
    }
}

/// Returns the one `u64` that a [`Key`] writes to it.
#[derive(Default)]
pub(super) struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        // `write_u64` passes its value in native byte order.
        self.0 = match bytes.first_chunk() {
            Some(&hash) => u64::from_ne_bytes(hash),
            None => 0,
        };
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// The answer to a forwarded [`Question`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolved {
    /// The records. The code is SERVFAIL if upstreams responded, but none with a usable answer.
    pub answer: Answer,
    /// Whether every upstream that contributed set the AD flag.
    pub authentic_data: bool,
}

impl Resolved {
    /// Returns an answer without records.
    pub(super) fn from_code(code: ResponseCode) -> Self {
        Self { answer: Answer::from_code(code), authentic_data: false }
    }

    /// Adds the answer about the name at which this one's CNAME chain ends.
    pub(super) fn append(&mut self, rest: Self) {
        self.authentic_data = self.authentic_data && rest.authentic_data;
        // The code is about the last name of a chain (RFC 6604, section 3).
        self.answer.code = rest.answer.code;
        self.answer.answers.extend(rest.answer.answers);
        self.answer.authority.extend(rest.answer.authority);
        self.answer.additionals.extend(rest.answer.additionals);
    }
}

/// The reason why a [`Question`] has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// No upstream is configured for the name.
    #[error("no upstream is configured for the name")]
    NoUpstream,
    /// No upstream responded in time.
    #[error("no upstream responded")]
    Unreachable,
    /// The upstreams send queries back to this forwarder.
    #[error("the upstream forwards queries back to this server")]
    Loop,
    /// Too many queries are in flight.
    #[error("too many forwarded queries are in flight")]
    Overload,
}

impl ForwardError {
    /// Returns the value of the `reason` label in metrics.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::NoUpstream => "no_upstream",
            Self::Unreachable => "unreachable",
            Self::Loop => "loop",
            Self::Overload => "overload",
        }
    }
}

/// The part of an answer that the upstreams of one zone provide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Segment {
    pub resolved: Resolved,
    /// The name at which the CNAME chain leaves the zone, if it does.
    pub next: Option<Name>,
}

impl Segment {
    pub fn is_nxdomain(&self) -> bool {
        self.resolved.answer.code == ResponseCode::NXDomain
    }
}

/// The result of asking the upstreams of one zone.
pub(super) type Outcome = Result<Segment, ForwardError>;

/// Which of a zone's upstreams an [`Outcome`] comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The first that was asked, or all of them if it is a failure.
    Preferred,
    /// A later one. The first may know better once it answers again.
    Substitute,
}
