//! A cache of forwarded answers, bounded in entries and bytes, that evicts the least recently used entry.
//!
//! An entry answers exactly one [`Question`], so a response can never change the answer to another. Records are stored
//! encoded, which is compact and makes their size known. An expired entry stays until it is replaced or evicted, because
//! its successor learns from it.

use super::question::{ForwardError, Key, KeyMap, Outcome, Question, Resolved, Segment};
use super::wire;
use crate::answer::Answer;
use crate::record_writer::RecordWriter;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, Record, RecordType};
use hickory_proto::serialize::binary::BinDecoder;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a failure is remembered, so that clients that retry do not multiply the load on upstreams. It doubles while
/// the failure lasts (RFC 9520, section 3.2).
const FAILURE_LIFETIME: Duration = Duration::from_secs(1);
const MAX_FAILURE_LIFETIME: Duration = Duration::from_secs(16);
/// How long the answer of a later upstream stands in for that of an earlier one.
const SUBSTITUTE_LIFETIME: Duration = Duration::from_secs(1);
/// The order of several addresses counts as fixed once the upstream has given it this many times in a row.
const ORDER_SAMPLES: u8 = 4;
/// The size of an entry in the two maps, without its heap data.
const ENTRY_OVERHEAD: usize = 2 * size_of::<Key>() + size_of::<Question>() + size_of::<Entry>() + size_of::<u64>();

pub(super) struct Cache {
    entries: KeyMap<Entry>,
    /// The keys of `entries`, by [`Entry::last_use`].
    by_use: BTreeMap<u64, Key>,
    uses: u64,
    bytes: usize,
    max_entries: usize,
    max_bytes: usize,
}

struct Entry {
    outcome: Result<EncodedSegment, ForwardError>,
    stored: Instant,
    lifetime: Duration,
    order: Order,
    last_use: u64,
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
        let failed = self.entries.iter().filter(|(_, entry)| entry.is_failure()).map(|(question, _)| question.clone());
        failed.collect::<Vec<_>>().iter().for_each(|question| self.remove(question));
    }

    /// Returns the stored outcome, with its TTLs reduced by its age. Several addresses are returned only once it is known
    /// whether their order rotates.
    pub fn get(&mut self, question: &Key, now: Instant) -> Option<Outcome> {
        let entry = self.entries.get_mut(question)?;
        let age = now.saturating_duration_since(entry.stored);
        if age >= entry.lifetime || matches!(entry.order, Order::Same(..ORDER_SAMPLES)) {
            return None;
        }
        let key = self.by_use.remove(&entry.last_use)?;
        self.uses += 1;
        entry.last_use = self.uses;
        self.by_use.insert(self.uses, key);
        let mut segment = match &entry.outcome {
            Ok(segment) => segment.decode(u32::try_from(age.as_secs()).ok()?)?,
            Err(error) => return Some(Err(*error)),
        };
        if let Order::Rotating(turn) = &mut entry.order {
            *turn = turn.wrapping_add(1);
            let answers = &mut segment.resolved.answer.answers;
            let range = address_range(answers);
            let first = turn.checked_rem(range.len()).unwrap_or(0);
            answers[range].rotate_left(first);
        }
        Some(Ok(segment))
    }

    /// Stores `outcome` if it may be cached and fits. A substitute came from another upstream than the first.
    pub fn insert(&mut self, question: &Key, outcome: &Outcome, is_substitute: bool, now: Instant) {
        let previous = self.entries.get(question);
        let lifetime = if is_failure(outcome) {
            let lasts =
                |entry: &&Entry| entry.is_failure() && now < entry.stored + entry.lifetime + 4 * MAX_FAILURE_LIFETIME;
            Some(previous.filter(lasts).map_or(FAILURE_LIFETIME, |entry| MAX_FAILURE_LIFETIME.min(entry.lifetime * 2)))
        } else {
            let longest = if is_substitute { SUBSTITUTE_LIFETIME } else { Duration::MAX };
            outcome.as_ref().ok().and_then(|segment| lifetime(question, segment)).map(|ttl| ttl.min(longest))
        };
        let order = outcome.as_ref().map_or(Order::Same(ORDER_SAMPLES), |segment| learn_order(previous, segment));
        self.remove(question);
        let Some(lifetime) = lifetime.filter(|lifetime| !lifetime.is_zero()) else { return };
        let outcome = match outcome {
            Ok(segment) => match EncodedSegment::encode(segment) {
                Some(encoded) => Ok(encoded),
                None => return,
            },
            Err(error) => Err(*error),
        };
        let bytes = ENTRY_OVERHEAD + question.name.len() + outcome.as_ref().map_or(0, EncodedSegment::heap_bytes);
        if bytes > self.max_bytes {
            return;
        }
        while self.entries.len() >= self.max_entries || self.bytes + bytes > self.max_bytes {
            let Some((_, oldest)) = self.by_use.pop_first() else {
                return;
            };
            self.remove(&oldest);
        }
        self.uses += 1;
        self.bytes += bytes;
        self.by_use.insert(self.uses, question.clone());
        self.entries
            .insert(question.clone(), Entry { outcome, stored: now, lifetime, order, last_use: self.uses, bytes });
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
        !self.outcome.as_ref().is_ok_and(|segment| segment.code != ResponseCode::ServFail)
    }
}

/// Returns whether the upstreams did not respond, or only with errors.
pub(super) fn is_failure(outcome: &Outcome) -> bool {
    match outcome {
        Ok(segment) => segment.resolved.answer.code == ResponseCode::ServFail,
        Err(error) => *error == ForwardError::Unreachable,
    }
}

/// Returns where the A or AAAA records are, which follow the CNAME chain.
fn address_range(answers: &[Record]) -> std::ops::Range<usize> {
    let start = answers.iter().position(|record| record.record_type().is_ip_addr()).unwrap_or(0);
    start..start + answers[start..].iter().take_while(|record| record.record_type().is_ip_addr()).count()
}

/// Compares the order of the addresses in `segment` with that in the entry which it replaces.
fn learn_order(previous: Option<&Entry>, segment: &Segment) -> Order {
    let answers = &segment.resolved.answer.answers;
    let addresses = &answers[address_range(answers)];
    if addresses.len() < 2 {
        return Order::Same(ORDER_SAMPLES);
    }
    let known = previous.and_then(|entry| Some((entry.order, entry.outcome.as_ref().ok()?.decode(0)?)));
    let Some((order, Segment { resolved: Resolved { answer: old, .. }, .. })) = known else { return Order::Same(1) };
    let old = &old.answers[address_range(&old.answers)];
    match order {
        Order::Rotating(_) => Order::Rotating(0),
        Order::Same(count) if old == addresses => Order::Same(ORDER_SAMPLES.min(count + 1)),
        Order::Same(_)
            if old.len() == addresses.len() && old.contains(&addresses[0]) && addresses.contains(&old[0]) =>
        {
            Order::Rotating(0)
        }
        // Other addresses, such as a changing part of a larger set.
        Order::Same(_) => Order::Same(1),
    }
}

/// Returns how long an answer stays valid, or `None` if that is unknown.
fn lifetime(question: &Question, segment: &Segment) -> Option<Duration> {
    let answer = &segment.resolved.answer;
    let has_data = answer.code == ResponseCode::NoError
        && answer
            .answers
            .iter()
            .any(|record| question.kind == RecordType::ANY || record.record_type() == question.kind);
    let has_soa = answer.authority.iter().any(|record| record.record_type() == RecordType::SOA);
    if !has_data && !has_soa && segment.next.is_none() {
        return None;
    }
    let ttl = answer.sections().into_iter().flatten().map(|record| record.ttl).min()?;
    Some(Duration::from_secs(ttl.into()))
}

impl EncodedSegment {
    /// Returns `None` if the records take more than 64 KiB.
    fn encode(segment: &Segment) -> Option<Self> {
        let answer = &segment.resolved.answer;
        let mut records = Vec::new();
        let mut writer = RecordWriter::new(&mut records, u16::MAX.into());
        let counts = answer.sections().map(|section| writer.records(section));
        (counts.map(usize::from) == answer.sections().map(<[Record]>::len)).then(|| Self {
            code: answer.code,
            authentic_data: segment.resolved.authentic_data,
            next: segment.next.clone(),
            counts,
            // A copy, because the encoder reserves more than most answers need.
            records: Box::from(records.as_slice()),
        })
    }

    fn decode(&self, age_seconds: u32) -> Option<Segment> {
        let mut decoder = BinDecoder::new(&self.records);
        let mut answer = Answer::from_code(self.code);
        for (section, count) in answer.sections_mut().into_iter().zip(self.counts) {
            *section = wire::read_records(&mut decoder, count)?;
            section.iter_mut().for_each(|record| record.ttl = record.ttl.saturating_sub(age_seconds));
        }
        Some(Segment { resolved: Resolved { answer, authentic_data: self.authentic_data }, next: self.next.clone() })
    }

    fn heap_bytes(&self) -> usize {
        self.records.len() + self.next.as_ref().map_or(0, Name::len)
    }
}
