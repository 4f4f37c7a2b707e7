//! A cache of forwarded answers, bounded in entries and bytes, that evicts the least recently used entry.
//!
//! An entry answers exactly one [`Question`], so a response can never change the answer to another. Records are stored
//! encoded, which is compact and makes their size known.

use super::question::{ForwardError, Outcome, Question, Resolved, Segment};
use super::wire;
use crate::answer::Answer;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, RecordType};
use hickory_proto::serialize::binary::{BinDecoder, BinEncodable, BinEncoder};
use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

/// How long a failure is remembered, so that clients that retry do not multiply the load on upstreams (RFC 9520).
const FAILURE_LIFETIME: Duration = Duration::from_secs(1);
/// The size of an entry in the two maps, without its heap data.
const ENTRY_OVERHEAD: usize = 2 * size_of::<Question>() + size_of::<Entry>() + size_of::<u64>();

pub(super) struct Cache {
    entries: HashMap<Question, Entry>,
    /// The keys of `entries`, by [`Entry::last_use`].
    by_use: BTreeMap<u64, Question>,
    uses: u64,
    bytes: usize,
    max_entries: usize,
    max_bytes: usize,
}

struct Entry {
    outcome: Result<EncodedSegment, ForwardError>,
    stored: Instant,
    lifetime: Duration,
    last_use: u64,
    bytes: usize,
}

struct EncodedSegment {
    code: ResponseCode,
    authentic_data: bool,
    next: Option<Name>,
    answer_count: usize,
    authority_count: usize,
    records: Box<[u8]>,
}

impl Cache {
    pub fn new(max_entries: usize, max_bytes: usize) -> Self {
        Self { entries: HashMap::new(), by_use: BTreeMap::new(), uses: 0, bytes: 0, max_entries, max_bytes }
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

    /// Returns the stored outcome, with its TTLs reduced by its age.
    pub fn get(&mut self, question: &Question, now: Instant) -> Option<Outcome> {
        let entry = self.entries.get_mut(question)?;
        let age = now.saturating_duration_since(entry.stored);
        if age >= entry.lifetime {
            self.remove(question);
            return None;
        }
        let key = self.by_use.remove(&entry.last_use)?;
        self.uses += 1;
        entry.last_use = self.uses;
        self.by_use.insert(self.uses, key);
        match &entry.outcome {
            Ok(segment) => segment.decode(u32::try_from(age.as_secs()).ok()?).map(Ok),
            Err(error) => Some(Err(*error)),
        }
    }

    /// Stores `outcome` if it may be cached and fits.
    pub fn insert(&mut self, question: &Question, outcome: &Outcome, now: Instant) {
        let Some(lifetime) = lifetime(question, outcome).filter(|lifetime| !lifetime.is_zero()) else {
            return;
        };
        let outcome = match outcome {
            Ok(segment) => match EncodedSegment::encode(segment) {
                Some(encoded) => Ok(encoded),
                None => return,
            },
            Err(error) => Err(*error),
        };
        let bytes = ENTRY_OVERHEAD + 2 * question.name.len() + outcome.as_ref().map_or(0, EncodedSegment::heap_bytes);
        if bytes > self.max_bytes {
            return;
        }
        self.remove(question);
        while self.entries.len() >= self.max_entries || self.bytes + bytes > self.max_bytes {
            let Some((_, oldest)) = self.by_use.pop_first() else {
                return;
            };
            self.remove(&oldest);
        }
        self.uses += 1;
        self.bytes += bytes;
        self.by_use.insert(self.uses, question.clone());
        self.entries.insert(question.clone(), Entry { outcome, stored: now, lifetime, last_use: self.uses, bytes });
    }

    fn remove(&mut self, question: &Question) {
        if let Some(entry) = self.entries.remove(question) {
            self.by_use.remove(&entry.last_use);
            self.bytes -= entry.bytes;
        }
    }
}

/// Returns how long `outcome` stays valid, or `None` if that is unknown.
fn lifetime(question: &Question, outcome: &Outcome) -> Option<Duration> {
    let segment = match outcome {
        Ok(segment) => segment,
        Err(error) => return (*error == ForwardError::Unreachable).then_some(FAILURE_LIFETIME),
    };
    let answer = &segment.resolved.answer;
    if answer.code == ResponseCode::ServFail {
        return Some(FAILURE_LIFETIME);
    }
    let has_data = answer.code == ResponseCode::NoError
        && answer
            .answers
            .iter()
            .any(|record| question.kind == RecordType::ANY || record.record_type() == question.kind);
    let has_soa = answer.authority.iter().any(|record| record.record_type() == RecordType::SOA);
    if !has_data && !has_soa && segment.next.is_none() {
        return None;
    }
    let ttl = answer.answers.iter().chain(&answer.authority).map(|record| record.ttl).min()?;
    Some(Duration::from_secs(ttl.into()))
}

impl EncodedSegment {
    /// Returns `None` if the records take more than 64 KiB.
    fn encode(segment: &Segment) -> Option<Self> {
        let answer = &segment.resolved.answer;
        let mut records = Vec::new();
        let mut encoder = BinEncoder::new(&mut records);
        for record in answer.answers.iter().chain(&answer.authority) {
            record.emit(&mut encoder).ok()?;
        }
        Some(Self {
            code: answer.code,
            authentic_data: segment.resolved.authentic_data,
            next: segment.next.clone(),
            answer_count: answer.answers.len(),
            authority_count: answer.authority.len(),
            // A copy, because the encoder reserves more than most answers need.
            records: Box::from(encoder.into_bytes().as_slice()),
        })
    }

    fn decode(&self, age_seconds: u32) -> Option<Segment> {
        let mut decoder = BinDecoder::new(&self.records);
        let mut answer = Answer::from_code(self.code);
        answer.answers = wire::read_records(&mut decoder, self.answer_count)?;
        answer.authority = wire::read_records(&mut decoder, self.authority_count)?;
        for record in answer.answers.iter_mut().chain(&mut answer.authority) {
            record.decrement_ttl(age_seconds);
        }
        Some(Segment { resolved: Resolved { answer, authentic_data: self.authentic_data }, next: self.next.clone() })
    }

    fn heap_bytes(&self) -> usize {
        self.records.len() + self.next.as_ref().map_or(0, Name::len)
    }
}
