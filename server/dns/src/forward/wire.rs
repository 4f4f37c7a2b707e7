//! Encodes queries to upstreams, and matches and decodes their responses.

use super::question::{Question, Resolved};
use crate::answer::Answer;
use hickory_proto::op::{Edns, Header, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::NULL;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable};

/// The UDP size offered to upstreams, which avoids IP fragmentation on common paths.
const EDNS_PAYLOAD: u16 = 1232;
/// Types that hickory treats as opaque although their data is a list of names that senders may compress: MD, MF, MB,
/// MG, MR, MINFO, RP and DNAME (RFC 3597, section 4).
const NAME_LIST_TYPES: [u16; 8] = [3, 4, 7, 8, 9, 14, 17, 39];

/// A response that matches a query.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Response {
    /// NOERROR or NXDOMAIN, with the answer and authority sections as the upstream sent them.
    Complete(Resolved),
    /// The response is truncated or its records cannot be decoded.
    Incomplete,
    /// FORMERR or NOTIMP, which is how servers without EDNS reject it.
    NotUnderstood,
    /// Another error, or a referral.
    Rejected,
}

/// Encodes a recursive query.
pub(super) fn encode_query(id: u16, question: &Question, use_edns: bool) -> Option<Vec<u8>> {
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.metadata.checking_disabled = question.checking_disabled;
    // Asks for the AD flag in the response even without DO (RFC 6840, section 5.7).
    message.metadata.authentic_data = use_edns;
    message.add_query(Query::query(question.name.clone(), question.kind));
    if use_edns {
        let mut edns = Edns::new();
        edns.set_max_payload(EDNS_PAYLOAD).set_dnssec_ok(question.dnssec_ok);
        message.set_edns(edns);
    }
    message.to_vec().ok()
}

/// Decodes `bytes`, or returns `None` if they are not a response to the query with this ID and question.
pub(super) fn decode_response(id: u16, question: &Question, bytes: &[u8]) -> Option<Response> {
    let mut decoder = BinDecoder::new(bytes);
    let header = Header::read(&mut decoder).ok()?;
    let metadata = header.metadata;
    if metadata.id != id || metadata.message_type != MessageType::Response || metadata.op_code != OpCode::Query {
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
    let expected = Query::query(question.name.clone(), question.kind);
    if header.counts.queries != 1 || Query::read(&mut decoder).ok()? != expected {
        return None;
    }
    if failure.is_some() {
        return failure;
    }
    if metadata.truncation {
        return Some(Response::Incomplete);
    }
    Some(read_sections(&mut decoder, &header).unwrap_or(Response::Incomplete))
}

fn read_sections(decoder: &mut BinDecoder<'_>, header: &Header) -> Option<Response> {
    let answers = read_records(decoder, header.counts.answers.into())?;
    let authority = read_records(decoder, header.counts.authorities.into())?;
    let additionals = read_records(decoder, header.counts.additionals.into())?;
    let metadata = header.metadata;
    // The top byte of the OPT record's TTL extends the response code.
    let has_extended_code =
        additionals.iter().any(|record| record.record_type() == RecordType::OPT && record.ttl >> 24 != 0);
    let authority_has = |kind: RecordType| authority.iter().any(|record| record.record_type() == kind);
    let is_referral = metadata.response_code == ResponseCode::NoError
        && !metadata.authoritative
        && answers.is_empty()
        && authority_has(RecordType::NS)
        && !authority_has(RecordType::SOA);
    if has_extended_code || is_referral {
        return Some(Response::Rejected);
    }
    let answer = Answer { code: metadata.response_code, answers, authority, additionals: Vec::new() };
    Some(Response::Complete(Resolved { answer, authentic_data: metadata.authentic_data }))
}

/// Reads `count` records, which can then be encoded in any other message.
pub(super) fn read_records(decoder: &mut BinDecoder<'_>, count: usize) -> Option<Vec<Record>> {
    let mut records = Vec::new();
    for _ in 0..count {
        let mut record = Record::read(decoder).ok()?;
        match &mut record.data {
            // This is how hickory represents empty data, which most types do not allow.
            RData::Update0(kind) if !matches!(kind, RecordType::Unknown(_) | RecordType::NULL | RecordType::OPT) => {
                return None;
            }
            RData::Unknown { code, rdata } if NAME_LIST_TYPES.contains(&u16::from(*code)) => {
                *rdata = NULL::with(expand_names(decoder, rdata.anything.len())?);
            }
            _ => {}
        }
        records.push(record);
    }
    Some(records)
}

/// Returns the one or two names in the last `length` bytes that `decoder` has read, without compression.
fn expand_names(decoder: &BinDecoder<'_>, length: usize) -> Option<Vec<u8>> {
    let end = decoder.index();
    let mut names = decoder.clone(u16::try_from(end.checked_sub(length)?).ok()?);
    let mut expanded = Vec::new();
    for _ in 0..2 {
        expanded.extend(Name::read(&mut names).ok()?.to_bytes().ok()?);
        if names.index() == end {
            return Some(expanded);
        }
    }
    None
}
