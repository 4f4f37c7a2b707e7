//! Encodes queries to upstreams, and matches and decodes their responses.
//!
//! Records are read one by one, so that one that hickory cannot decode does not spoil the others. A decoding error
//! carries no more than "malformed", so these functions return `None` for it.

use super::question::{Question, Resolved};
use crate::answer::Answer;
use hickory_proto::op::{Edns, Header, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::NULL;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::ops::Range;

/// The UDP size offered to upstreams, which avoids IP fragmentation on common paths.
const EDNS_PAYLOAD: u16 = 1232;
/// Types that hickory treats as opaque although their data is a list of names that senders may compress: MD, MF, MB,
/// MG, MR, MINFO, RP and DNAME (RFC 3597, section 4).
const NAME_LIST_TYPES: [u16; 8] = [3, 4, 7, 8, 9, 14, 17, 39];
/// The most names that the data of those types has.
const MAX_LISTED_NAMES: usize = 2;
/// Where the header has the number of additional records (RFC 1035, section 4.1.1).
const ADDITIONAL_COUNT: Range<usize> = 10..12;
/// The first bytes of an OPT record: the root name, and the type 41.
const OPT_RECORD_START: [u8; 3] = [0, 0, 41];

/// Whether a query has an OPT record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Edns,
    Plain,
}

/// A response that matches a query.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Response {
    /// NOERROR or NXDOMAIN, with the records as the upstream sent them.
    Complete(Resolved),
    /// The response is truncated or malformed. It has the answers that could be read.
    Incomplete(Vec<Record>),
    /// FORMERR or NOTIMP, which is how servers without EDNS reject it.
    NotUnderstood,
    /// Another error, or a referral: the upstream does not resolve the name for us.
    Rejected,
}

/// Encodes a recursive query.
pub(super) fn encode_query(id: u16, question: &Question, format: Format) -> Option<Vec<u8>> {
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.metadata.checking_disabled = question.checking_disabled;
    // Asks for the AD flag in the response even without DO (RFC 6840, section 5.7).
    message.metadata.authentic_data = true;
    message.add_query(Query::query(question.name.clone(), question.kind));
    if format == Format::Edns {
        let mut edns = Edns::new();
        edns.set_max_payload(EDNS_PAYLOAD);
        edns.set_dnssec_ok(question.dnssec_ok);
        message.set_edns(edns);
    }
    message.to_vec().ok()
}

/// Decodes `bytes`, or returns `None` if they are not a response to the query with this ID and question.
pub(super) fn decode_response(id: u16, question: &Question, bytes: &[u8]) -> Option<Response> {
    let mut decoder = BinDecoder::new(bytes);
    let header = Header::read(&mut decoder).ok()?;
    let metadata = header.metadata;
    let is_response = metadata.message_type == MessageType::Response && metadata.op_code == OpCode::Query;
    if !is_response || metadata.id != id {
        return None;
    }
    let failure = match metadata.response_code {
        ResponseCode::NoError | ResponseCode::NXDomain => None,
        ResponseCode::FormErr | ResponseCode::NotImp => Some(Response::NotUnderstood),
        _ => Some(Response::Rejected),
    };

    // A server that cannot parse a query cannot repeat its question. No record is taken from such a response.
    if header.counts.queries == 0 {
        return failure;
    }
    if header.counts.queries > 1 {
        return None;
    }
    let repeated = Query::read(&mut decoder).ok()?;
    if repeated != Query::query(question.name.clone(), question.kind) {
        return None;
    }
    if failure.is_some() {
        return failure;
    }

    let answers = read_leading(&mut decoder, header.counts.answers);
    let is_damaged = answers.len() < usize::from(header.counts.answers);
    if metadata.truncation || is_damaged {
        return Some(Response::Incomplete(answers));
    }
    Some(read_rest(&mut decoder, &header, answers))
}

/// Returns false if a response certainly has no OPT record. It does not decode the records.
pub(super) fn may_have_edns(bytes: &[u8]) -> bool {
    if bytes.get(ADDITIONAL_COUNT) == Some(&[0, 0]) {
        return false;
    }
    // The record is usually the last. Other data can contain the same bytes.
    let mut from_the_end = bytes.windows(OPT_RECORD_START.len()).rev();
    from_the_end.any(|window| window == OPT_RECORD_START)
}

/// Reads up to `count` records, and stops at one that is damaged.
fn read_leading(decoder: &mut BinDecoder<'_>, count: u16) -> Vec<Record> {
    let mut records = Vec::new();
    for _ in 0..count {
        let Some(record) = read_record(decoder) else { break };
        records.push(record);
    }
    records
}

/// Reads the sections after the `answers`. Like the C library, it uses the answers even if a later section is
/// damaged.
fn read_rest(decoder: &mut BinDecoder<'_>, header: &Header, answers: Vec<Record>) -> Response {
    let metadata = header.metadata;
    let authority = read_leading(decoder, header.counts.authorities);
    // After a damaged record, the start of the next section is unknown.
    let is_intact = authority.len() == usize::from(header.counts.authorities);
    let mut additionals = if is_intact { read_leading(decoder, header.counts.additionals) } else { Vec::new() };
    if additionals.iter().any(has_extended_code) {
        return Response::Rejected;
    }

    // glibc moves on to its next name server after a similar test. It requires an empty additional section, where this
    // one requires that there is no SOA record.
    let is_empty = metadata.response_code == ResponseCode::NoError && answers.is_empty();
    let claims_to_know = metadata.authoritative || metadata.recursion_available;
    let has_soa = || authority.iter().any(|record| record.record_type() == RecordType::SOA);
    let is_referral = is_empty && !claims_to_know && !has_soa();
    if is_referral {
        return Response::Rejected;
    }

    additionals.retain(|record| record.record_type() != RecordType::OPT);
    let answer = Answer { code: metadata.response_code, answers, authority, additionals };
    Response::Complete(Resolved { answer, authentic_data: metadata.authentic_data })
}

/// Returns whether `record` is an OPT record that turns the response code into an error.
fn has_extended_code(record: &Record) -> bool {
    // The top byte of its TTL has the upper bits of the code (RFC 6891, section 6.1.3).
    let [upper_bits, ..] = record.ttl.to_be_bytes();
    record.record_type() == RecordType::OPT && upper_bits != 0
}

/// Reads `count` records, which can then be encoded in any other message.
pub(super) fn read_records(decoder: &mut BinDecoder<'_>, count: u16) -> Option<Vec<Record>> {
    (0..count).map(|_| read_record(decoder)).collect()
}

/// The fields between the name and the data of a record (RFC 1035, section 4.1.3).
struct FixedFields {
    kind: u16,
    class: u16,
    ttl: u32,
    data_length: usize,
}

impl FixedFields {
    const BYTES: usize = 10;

    fn read(decoder: &mut BinDecoder<'_>) -> Option<Self> {
        let slice = decoder.read_slice(Self::BYTES).ok()?.unverified();
        let bytes: &[u8; Self::BYTES] = slice.first_chunk()?;
        Some(Self {
            kind: u16::from_be_bytes([bytes[0], bytes[1]]),
            class: u16::from_be_bytes([bytes[2], bytes[3]]),
            ttl: u32::from_be_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]),
            data_length: u16::from_be_bytes([bytes[8], bytes[9]]).into(),
        })
    }
}

/// Reads a record. Data that hickory cannot decode, or would encode differently, is kept as it is (RFC 3597).
fn read_record(decoder: &mut BinDecoder<'_>) -> Option<Record> {
    // hickory gets a decoder of its own, so that `decoder` ends after the record even if hickory fails within it.
    let start = u16::try_from(decoder.index()).ok()?;
    let mut from_start = decoder.clone(start);

    let name = Name::read(decoder).ok()?;
    let fields = FixedFields::read(decoder)?;
    let bytes = decoder.read_slice(fields.data_length).ok()?.unverified();
    let kind = RecordType::from(fields.kind);
    let data = match kind {
        RecordType::A => {
            let octets: [u8; 4] = bytes.try_into().ok()?;
            RData::from(Ipv4Addr::from(octets))
        }
        RecordType::AAAA => {
            let octets: [u8; 16] = bytes.try_into().ok()?;
            RData::from(Ipv6Addr::from(octets))
        }
        // Their names may be compressed, so they cannot be copied.
        RecordType::CNAME | RecordType::MX | RecordType::NS | RecordType::PTR | RecordType::SOA | RecordType::SRV => {
            decode_data(&mut from_start)?
        }
        _ if NAME_LIST_TYPES.contains(&fields.kind) => opaque(kind, expand_names(decoder, bytes.len())?),
        // Its name may be compressed too, so the decoded data need not encode to the same bytes.
        RecordType::NAPTR => match decode_data(&mut from_start) {
            Some(data) => data,
            None => opaque(kind, bytes.to_vec()),
        },
        // Its options are not used.
        RecordType::OPT => opaque(kind, bytes.to_vec()),
        _ => match decode_data(&mut from_start) {
            Some(data) if data.to_bytes().is_ok_and(|encoded| encoded == bytes) => data,
            _ => opaque(kind, bytes.to_vec()),
        },
    };
    let mut record = Record::from_rdata(name, fields.ttl, data);
    record.dns_class = fields.class.into();
    Some(record)
}

/// Lets hickory decode a record, and returns its data unless that is empty or malformed.
fn decode_data(decoder: &mut BinDecoder<'_>) -> Option<RData> {
    let record = Record::read(decoder).ok()?;
    match record.data {
        // This is how hickory represents empty data.
        RData::Update0(_) => None,
        data => Some(data),
    }
}

/// Returns data that is encoded as these `bytes`, whatever its type.
fn opaque(kind: RecordType, bytes: Vec<u8>) -> RData {
    // hickory does not allow `NULL::with` for empty data.
    let rdata = if bytes.is_empty() { NULL::new() } else { NULL::with(bytes) };
    RData::Unknown { code: kind, rdata }
}

/// Returns the one or two names in the last `length` bytes that `decoder` has read, without compression.
fn expand_names(decoder: &BinDecoder<'_>, length: usize) -> Option<Vec<u8>> {
    let end = decoder.index();
    let start = u16::try_from(end.checked_sub(length)?).ok()?;
    let mut names = decoder.clone(start);
    let mut expanded = Vec::new();
    for _ in 0..MAX_LISTED_NAMES {
        let name = Name::read(&mut names).ok()?;
        expanded.extend(name.to_bytes().ok()?);
        // The data is valid only if it ends exactly with a name.
        if names.index() == end {
            return Some(expanded);
        }
    }
    None
}
