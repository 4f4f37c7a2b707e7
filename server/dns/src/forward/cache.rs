//! A cache of forwarded answers, bounded in entries and bytes, that evicts the least recently used entry.
//!
//! An entry answers exactly one [`Question`], so a response can never change the answer to another. Records are stored
//! encoded, which is compact and makes their size known. An expired entry stays until it is replaced or evicted, because
//! its successor learns from it.

use super::question::{ForwardError, Key, KeyMap, Origin, Outcome, Question, Resolved, Segment};
use super::wire;
use crate::answer::Answer;
use crate::record_writer::RecordWriter;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, Record, RecordType};
use hickory_proto::serialize::binary::BinDecoder;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

/// How long a failure is remembered, so that clients that retry do not multiply the load on upstreams. It doubles while
/// the failure lasts (RFC 9520, section 3.2).
const FAILURE_LIFETIME: Duration = Duration::from_secs(1);
/// The limit of that doubling. The last copy of a failed query may be 2 s old, and the two times together must stay
/// below the 5 s by which a failure may outlast an outage.
const MAX_FAILURE_LIFETIME: Duration = Duration::from_secs(2);
/// A failure that comes this long after the last one expired starts again with [`FAILURE_LIFETIME`].
const FAILURE_MEMORY: Duration = MAX_FAILURE_LIFETIME.saturating_mul(4);
/// How long the answer of a later upstream stands in for that of an earlier one.
const SUBSTITUTE_LIFETIME: Duration = Duration::from_secs(1);
/// The order of several addresses counts as fixed once the upstream has given it this many times in a row.
const ORDER_SAMPLES: u8 = 4;
/// The size of an entry in the two maps, without its heap data.
const ENTRY_OVERHEAD: usize = 2 * size_of::<Key>() + size_of::<Question>() + size_of::<Entry>() + size_of::<u64>();

pub(super) struct Cache {
    entries: KeyMap<Entry>,
    /// The keys of `entries`, by [`Entry::last_use`]. The first is the next to be evicted.
    by_use: BTreeMap<u64, Key>,
    /// The number of insertions and hits so far.
    uses: u64,
    /// The sum of [`Entry::bytes`].
    bytes: usize,
    max_entries: usize,
    max_bytes: usize,
}

struct Entry {
    outcome: Result<EncodedSegment, ForwardError>,
    stored_at: Instant,
    lifetime: Duration,
    order: Order,
    /// The value of [`Cache::uses`] at its insertion or last hit.
    last_use: u64,
    /// The memory that it takes.
    bytes: usize,
}

/// How the upstream orders an answer's addresses. Many clients use only the first.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    /// The same way, this many times in a row.
    Same(u8),
    /// Differently each time. The value counts the uses of the entry.
    Rotating(usize),
}

impl Order {
    /// An order that needs no further samples.
    const FIXED: Self = Self::Same(ORDER_SAMPLES);
    /// An order that has been seen once.
    const FIRST_SAMPLE: Self = Self::Same(1);

    fn is_known(self) -> bool {
        match self {
            Self::Same(samples) => samples >= ORDER_SAMPLES,
            Self::Rotating(_) => true,
        }
    }
}

/// A [`Segment`] with its records in wire format.
struct EncodedSegment {
    code: ResponseCode,
    authentic_data: bool,
    next: Option<Name>,
    /// The number of records in each section.
    counts: [u16; 3],
    records: Box<[u8]>,
}

impl Cache {
    pub fn new(max_entries: usize, max_bytes: usize) -> Self {
        Self { entries: KeyMap::default(), by_use: BTreeMap::new(), uses: 0, bytes: 0, max_entries, max_bytes }
    }

    pub fn entry_count(&self) -> usize {
        self.entries.len()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn clear(&mut self) {
        *self = Self::new(self.max_entries, self.max_bytes);
    }

    /// Drops the failures, because an upstream has come back.
    pub fn clear_failures(&mut self) {
        let mut failed = Vec::new();
        for (question, entry) in &self.entries {
            if entry.is_failure() {
                failed.push(question.clone());
            }
        }
        for question in &failed {
            self.remove(question);
        }
    }

    /// Returns the stored outcome, with its TTLs reduced by its age. Several addresses are returned only once it is known
    /// whether their order rotates.
    pub fn get(&mut self, question: &Key, now: Instant) -> Option<Outcome> {
        let entry = self.entries.get_mut(question)?;
        let age = now.saturating_duration_since(entry.stored_at);
        if age >= entry.lifetime {
            return None;
        }
        // The miss makes the caller ask the upstream, which gives another sample of the order.
        if !entry.order.is_known() {
            return None;
        }

        // The entry becomes the last to be evicted.
        let key = self.by_use.remove(&entry.last_use)?;
        self.uses += 1;
        entry.last_use = self.uses;
        self.by_use.insert(self.uses, key);

        let encoded = match &entry.outcome {
            Ok(encoded) => encoded,
            Err(error) => return Some(Err(*error)),
        };
        let age_seconds = u32::try_from(age.as_secs()).ok()?;
        let mut segment = encoded.decode(age_seconds)?;
        if let Order::Rotating(turn) = &mut entry.order {
            *turn = turn.wrapping_add(1);
            rotate_addresses(&mut segment.resolved.answer.answers, *turn);
        }
        Some(Ok(segment))
    }

    /// Stores `outcome` if it may be cached and fits. The question's previous entry is removed in any case.
    pub fn insert(&mut self, question: &Key, outcome: &Outcome, origin: Origin, now: Instant) {
        let previous = self.entries.get(question);
        let lifetime = match outcome {
            _ if is_failure(outcome) => failure_lifetime(previous, now),
            Ok(segment) => answer_lifetime(question, segment, origin),
            // The other errors are about this forwarder, not about the name.
            Err(_) => Duration::ZERO,
        };
        let order = match outcome {
            Ok(segment) => learn_order(previous, segment),
            Err(_) => Order::FIXED,
        };
        self.remove(question);
        if lifetime.is_zero() {
            return;
        }

        let mut bytes = ENTRY_OVERHEAD + question.name.len();
        let outcome = match outcome {
            Ok(segment) => {
                let Some(encoded) = EncodedSegment::encode(segment) else { return };
                bytes += encoded.heap_bytes();
                Ok(encoded)
            }
            Err(error) => Err(*error),
        };
        if !self.make_room(bytes) {
            return;
        }
        self.uses += 1;
        self.bytes += bytes;
        let entry = Entry { outcome, stored_at: now, lifetime, order, last_use: self.uses, bytes };
        self.by_use.insert(self.uses, question.clone());
        self.entries.insert(question.clone(), entry);
    }

    /// Evicts entries until another of this size fits. Returns `false` if it cannot.
    fn make_room(&mut self, bytes: usize) -> bool {
        // An entry that can never fit must not empty the cache.
        if bytes > self.max_bytes {
            return false;
        }
        while self.entries.len() >= self.max_entries || self.bytes + bytes > self.max_bytes {
            let Some((_, oldest)) = self.by_use.pop_first() else { return false };
            self.remove(&oldest);
        }
        true
    }

    fn remove(&mut self, question: &Key) {
        if let Some(entry) = self.entries.remove(question) {
            self.by_use.remove(&entry.last_use);
            self.bytes -= entry.bytes;
        }
    }
}

impl Entry {
    fn is_failure(&self) -> bool {
        match &self.outcome {
            Ok(segment) => segment.code == ResponseCode::ServFail,
            // The only errors that are stored are failures.
            Err(_) => true,
        }
    }
}

/// Returns whether the upstreams did not respond, or only with errors.
pub(super) fn is_failure(outcome: &Outcome) -> bool {
    match outcome {
        Ok(segment) => segment.resolved.answer.code == ResponseCode::ServFail,
        Err(error) => *error == ForwardError::Unreachable,
    }
}

/// Returns how long to remember a failure that replaces the `previous` entry.
fn failure_lifetime(previous: Option<&Entry>, now: Instant) -> Duration {
    let Some(previous) = previous else { return FAILURE_LIFETIME };
    let expires_at = previous.stored_at + previous.lifetime;
    let is_same_outage = previous.is_failure() && now < expires_at + FAILURE_MEMORY;
    if is_same_outage { MAX_FAILURE_LIFETIME.min(previous.lifetime * 2) } else { FAILURE_LIFETIME }
}

/// Returns how long an answer stays valid, or zero if that is unknown.
fn answer_lifetime(question: &Question, segment: &Segment, origin: Origin) -> Duration {
    let answer = &segment.resolved.answer;
    let is_requested = |record: &Record| question.kind == RecordType::ANY || record.record_type() == question.kind;
    let has_data = answer.code == ResponseCode::NoError && answer.answers.iter().any(is_requested);
    let is_negative = !has_data && segment.next.is_none();
    // Only the SOA says how long a negative answer is valid (RFC 2308, section 5).
    let has_soa = answer.authority.iter().any(|record| record.record_type() == RecordType::SOA);
    if is_negative && !has_soa {
        return Duration::ZERO;
    }
    let records = answer.sections().into_iter().flatten();
    let lowest_ttl = records.map(|record| record.ttl).min().unwrap_or(0);
    let lifetime = Duration::from_secs(lowest_ttl.into());
    match origin {
        Origin::Preferred => lifetime,
        Origin::Substitute => lifetime.min(SUBSTITUTE_LIFETIME),
    }
}

/// Returns where the A or AAAA records are, which follow the CNAME chain.
fn address_range(answers: &[Record]) -> Range<usize> {
    let is_address = |record: &Record| record.record_type().is_ip_addr();
    let start = answers.iter().position(is_address).unwrap_or(0);
    let count = answers[start..].iter().take_while(|record| is_address(record)).count();
    start..start + count
}

/// Returns the A or AAAA records of `segment`.
fn addresses_of(segment: &Segment) -> &[Record] {
    let answers = &segment.resolved.answer.answers;
    &answers[address_range(answers)]
}

/// Rotates the A or AAAA records by `turn` places.
fn rotate_addresses(answers: &mut [Record], turn: usize) {
    let range = address_range(answers);
    let addresses = &mut answers[range];
    if !addresses.is_empty() {
        addresses.rotate_left(turn % addresses.len());
    }
}

/// Compares the order of the addresses in `segment` with that in the entry which it replaces.
fn learn_order(previous: Option<&Entry>, segment: &Segment) -> Order {
    let new = addresses_of(segment);
    if new.len() < 2 {
        return Order::FIXED;
    }
    let Some(Entry { outcome: Ok(encoded), order, .. }) = previous else { return Order::FIRST_SAMPLE };
    let Some(old_segment) = encoded.decode(0) else { return Order::FIRST_SAMPLE };
    let old = addresses_of(&old_segment);

    // An upstream that rotates can give the same order twice by chance, so this is never unlearned.
    let Order::Same(samples) = *order else { return Order::Rotating(0) };
    // Records compare without their TTLs.
    if old == new {
        return Order::Same(ORDER_SAMPLES.min(samples + 1));
    }
    // Comparing the first of each list stands in for comparing the sets.
    let is_reordered = old.len() == new.len() && old.contains(&new[0]) && new.contains(&old[0]);
    if is_reordered {
        return Order::Rotating(0);
    }
    // Other addresses, such as a changing part of a larger set.
    Order::FIRST_SAMPLE
}

impl EncodedSegment {
    /// Returns `None` if the records take more than 64 KiB.
    fn encode(segment: &Segment) -> Option<Self> {
        let answer = &segment.resolved.answer;
        let mut records = Vec::new();
        let mut writer = RecordWriter::new(&mut records, u16::MAX.into());
        let mut counts = [0; 3];
        for (count, section) in counts.iter_mut().zip(answer.sections()) {
            // The writer stops at its limit.
            *count = writer.records(section);
            if usize::from(*count) != section.len() {
                return None;
            }
        }
        Some(Self {
            code: answer.code,
            authentic_data: segment.resolved.authentic_data,
            next: segment.next.clone(),
            counts,
            // A copy, because the encoder reserves more than most answers need.
            records: Box::from(records.as_slice()),
        })
    }

    /// Returns the segment with its TTLs reduced by `age_seconds`.
    fn decode(&self, age_seconds: u32) -> Option<Segment> {
        let mut decoder = BinDecoder::new(&self.records);
        let mut answer = Answer::from_code(self.code);
        for (section, count) in answer.sections_mut().into_iter().zip(self.counts) {
            *section = wire::read_records(&mut decoder, count)?;
            for record in section {
                record.ttl = record.ttl.saturating_sub(age_seconds);
            }
        }
        let resolved = Resolved { answer, authentic_data: self.authentic_data };
        Some(Segment { resolved, next: self.next.clone() })
    }

    fn heap_bytes(&self) -> usize {
        let next_bytes = self.next.as_ref().map_or(0, Name::len);
        self.records.len() + next_bytes
    }
}
