//! Encodes queries to upstreams, and matches and decodes their responses.

use super::question::{Question, Resolved};
use crate::answer::Answer;
use hickory_proto::op::{Edns, Header, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::NULL;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable};
use std::net::{Ipv4Addr, Ipv6Addr};

/// The UDP size offered to upstreams, which avoids IP fragmentation on common paths.
const EDNS_PAYLOAD: u16 = 1232;
/// Types that hickory treats as opaque although their data is a list of names that senders may compress: MD, MF, MB,
/// MG, MR, MINFO, RP and DNAME (RFC 3597, section 4).
const NAME_LIST_TYPES: [u16; 8] = [3, 4, 7, 8, 9, 14, 17, 39];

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
pub(super) fn encode_query(id: u16, question: &Question, use_edns: bool) -> Option<Vec<u8>> {
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.metadata.checking_disabled = question.checking_disabled;
    // Asks for the AD flag in the response even without DO (RFC 6840, section 5.7).
    message.metadata.authentic_data = true;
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
    let answers = read_leading(&mut decoder, header.counts.answers);
    if metadata.truncation || answers.len() < usize::from(header.counts.answers) {
        return Some(Response::Incomplete(answers));
    }
    Some(read_rest(&mut decoder, &header, answers))
}

/// Returns false if a response certainly has no OPT record.
pub(super) fn may_have_edns(bytes: &[u8]) -> bool {
    bytes.get(10..12) != Some(&[0, 0]) && bytes.windows(3).rev().any(|name_and_type| name_and_type == [0, 0, 41])
}

/// Reads up to `count` records, and stops at one that is damaged.
fn read_leading(decoder: &mut BinDecoder<'_>, count: u16) -> Vec<Record> {
    (0..count).map_while(|_| read_record(decoder)).collect()
}

/// Like the C library, this uses the answers even if a later section is damaged.
fn read_rest(decoder: &mut BinDecoder<'_>, header: &Header, answers: Vec<Record>) -> Response {
    let authority = read_leading(decoder, header.counts.authorities);
    let is_intact = authority.len() == usize::from(header.counts.authorities);
    let mut additionals = read_leading(decoder, if is_intact { header.counts.additionals } else { 0 });
    let metadata = header.metadata;
    // The top byte of the OPT record's TTL extends the response code.
    let has_extended_code =
        additionals.iter().any(|record| record.record_type() == RecordType::OPT && record.ttl >> 24 != 0);
    let authority_has = |kind: RecordType| authority.iter().any(|record| record.record_type() == kind);
    // This is the test by which glibc moves on to its next name server.
    let is_referral = metadata.response_code == ResponseCode::NoError
        && !metadata.authoritative
        && answers.is_empty()
        && !metadata.recursion_available
        && !authority_has(RecordType::SOA);
    if has_extended_code || is_referral {
        return Response::Rejected;
    }
    additionals.retain(|record| record.record_type() != RecordType::OPT);
    let answer = Answer { code: metadata.response_code, answers, authority, additionals };
    Response::Complete(Resolved { answer, authentic_data: metadata.authentic_data })
}

/// Reads `count` records, which can then be encoded in any other message.
pub(super) fn read_records(decoder: &mut BinDecoder<'_>, count: u16) -> Option<Vec<Record>> {
    (0..count).map(|_| read_record(decoder)).collect()
}

/// Reads a record. Data that hickory cannot decode, or would encode differently, is kept as it is (RFC 3597).
fn read_record(decoder: &mut BinDecoder<'_>) -> Option<Record> {
    let mut typed = decoder.clone(u16::try_from(decoder.index()).ok()?);
    let name = Name::read(decoder).ok()?;
    let [k0, k1, c0, c1, t0, t1, t2, t3, l0, l1] = *decoder.read_slice(10).ok()?.unverified().first_chunk()?;
    let (number, length) = (u16::from_be_bytes([k0, k1]), usize::from(u16::from_be_bytes([l0, l1])));
    let (code, bytes) = (RecordType::from(number), decoder.read_slice(length).ok()?.unverified());
    let opaque =
        |bytes: Vec<u8>| RData::Unknown { code, rdata: if length == 0 { NULL::new() } else { NULL::with(bytes) } };
    // `Update0` is how hickory represents empty data.
    let mut decode =
        || Record::read(&mut typed).ok().map(|read| read.data).filter(|data| !matches!(data, RData::Update0(_)));
    let data = match code {
        RecordType::A => RData::from(Ipv4Addr::from(<[u8; 4]>::try_from(bytes).ok()?)),
        RecordType::AAAA => RData::from(Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?)),
        // Their names may be compressed, so they cannot be copied.
        RecordType::CNAME | RecordType::MX | RecordType::NS | RecordType::PTR | RecordType::SOA | RecordType::SRV => {
            decode()?
        }
        _ if NAME_LIST_TYPES.contains(&number) => opaque(expand_names(decoder, length)?),
        RecordType::NAPTR => decode().unwrap_or_else(|| opaque(bytes.to_vec())),
        RecordType::OPT => opaque(bytes.to_vec()),
        _ => {
            let exact = decode().filter(|data| data.to_bytes().is_ok_and(|encoded| encoded == bytes));
            exact.unwrap_or_else(|| opaque(bytes.to_vec()))
        }
    };
    let mut record = Record::from_rdata(name, u32::from_be_bytes([t0, t1, t2, t3]), data);
    record.dns_class = u16::from_be_bytes([c0, c1]).into();
    Some(record)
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
