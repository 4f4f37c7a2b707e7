//! Pure decoding of DNS requests and encoding of replies.
//!
//! Invariants:
//! - Any input is handled without panicking.
//! - A reply fits the size limit of its transport and of the client's EDNS payload size. It contains as many answers as
//!   fit, and sets TC if some were omitted.
//! - A reply to a well-formed query has an OPT record if and only if the request had one.
//! - Only a standard query with exactly one question is looked up.
//! - Responses and incomplete headers get no reply.

#[cfg(test)]
mod tests;
#[cfg(test)]
mod zone_tests;

use crate::answer::{Answer, Query};
use crate::data::ZoneData;
use crate::lookup::{self, Resolution};
use crate::record_writer::RecordWriter;
use crate::wire::{self, Envelope};
use hickory_proto::op::{Edns, Header, HeaderCounts, Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::{DNSClass, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder};
use hickory_server::net::xfer::Protocol;
use hickory_server::server::Request;
use std::net::{IpAddr, SocketAddr};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::message::UnavailableReason;

/// Maximum size of a UDP reply to an untrusted client in bytes, chosen to avoid IP fragmentation (DNS flag day 2020).
pub const MAX_UDP_BYTES: u16 = 1232;
/// Maximum size of a UDP reply to a trusted client in bytes: the largest payload of an IPv4 datagram.
const MAX_TRUSTED_UDP_BYTES: u16 = 65_507;
/// Maximum size of a UDP reply to a client without EDNS, in bytes (RFC 1035 4.2.1).
const MAX_PLAIN_UDP_BYTES: u16 = 512;
const HEADER_BYTES: usize = 12;
/// The EDNS option code of extended DNS errors (RFC 8914).
const EXTENDED_ERROR: u16 = 15;

/// An extended DNS error (RFC 8914).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExtendedError {
    StaleAnswer = 3,
    NotReady = 14,
    Prohibited = 18,
    StaleNxdomain = 19,
    NoReachableAuthority = 22,
}

impl ExtendedError {
    /// Returns the error that marks a response with this code as stale.
    pub fn stale(code: ResponseCode) -> Self {
        if code == ResponseCode::NXDomain { Self::StaleNxdomain } else { Self::StaleAnswer }
    }
}

/// What a reply tells the client besides its records.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplyOptions {
    /// Whether the client may receive UDP replies above [`MAX_UDP_BYTES`].
    pub is_trusted: bool,
    pub recursion_available: bool,
    /// The AD bit of an upstream's response.
    pub authentic_data: bool,
    /// Whether a reply that is not from the zone alone begins with one of its records.
    pub is_authoritative: bool,
    pub extended_error: Option<ExtendedError>,
}

/// The addresses and transport over which a message arrived.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// The client's address.
    pub client: SocketAddr,
    /// UDP or TCP.
    pub protocol: Protocol,
    /// The local address that received the message, if known.
    pub server: Option<IpAddr>,
}

/// The action to take for a received message.
#[derive(Debug)]
pub enum Received {
    /// Drop the message, because it is not a request.
    Ignore,
    /// Send this reply, which did not require a lookup.
    Reply(Vec<u8>),
    /// Look up the question and reply.
    Question(Box<Question>),
}

/// A valid query of class IN.
#[derive(Debug)]
pub struct Question {
    pub(crate) request: Request,
    pub(crate) query: Query,
    pub(crate) client: std::net::IpAddr,
}

/// Decodes a message and decides how to respond to it.
#[must_use]
pub fn decode(bytes: Vec<u8>, origin: Origin) -> Received {
    let Ok(header) = Header::read(&mut BinDecoder::new(&bytes)) else {
        return Received::Ignore;
    };
    let metadata = header.metadata;
    if metadata.message_type == MessageType::Response {
        return Received::Ignore;
    }
    if metadata.op_code != OpCode::Query {
        return Received::Reply(header_only_reply(&metadata, ResponseCode::NotImp));
    }
    // Check this before decoding, because the decoder allocates space for as many questions as the header claims.
    if header.counts.queries != 1 {
        return Received::Reply(header_only_reply(&metadata, ResponseCode::FormErr));
    }
    let Ok(request) = Request::from_bytes(bytes, origin.client, origin.protocol) else {
        return Received::Reply(header_only_reply(&metadata, ResponseCode::FormErr));
    };
    let Some(original) = request.queries.queries().first().map(|question| question.original()) else {
        return Received::Reply(header_only_reply(&metadata, ResponseCode::FormErr));
    };
    let (name, kind, class) = (original.name().clone(), original.query_type(), original.query_class());
    let query = Query { name, kind, turn: usize::from(metadata.id), server: origin.server };
    let question = Box::new(Question { request, query, client: origin.client.ip() });
    let rejection = match kind {
        _ if question.request.version() > 0 => ResponseCode::BADVERS,
        _ if class != DNSClass::IN => ResponseCode::Refused,
        RecordType::AXFR | RecordType::IXFR => ResponseCode::Refused,
        _ => return Received::Question(question),
    };
    Received::Reply(question.error_reply(rejection, ReplyOptions::default()))
}

/// Answers `query` from the zone, without a size limit, and returns the records that a client would decode.
#[must_use]
pub fn answer(data: &ZoneData, query: &Query) -> Answer {
    if matches!(query.kind, RecordType::AXFR | RecordType::IXFR) {
        return Answer::from_code(ResponseCode::Refused);
    }
    let envelope = Envelope { limit: usize::MAX, ..Envelope::default() };
    match Message::from_vec(&wire::encode(data, query, &lookup::resolve(data, query), envelope)) {
        Ok(Message { metadata, answers, authorities, additionals, .. }) => {
            Answer { code: metadata.response_code, answers, authority: authorities, additionals }
        }
        Err(_) => Answer::from_code(ResponseCode::ServFail),
    }
}

impl Question {
    /// Encodes the result of a lookup in the cluster zone. A reply that is marked stale has a TTL of 0.
    pub(crate) fn zone_reply(&self, data: &ZoneData, resolution: &Resolution<'_>, options: ReplyOptions) -> Vec<u8> {
        let (metadata, opt) = (&self.request.metadata, self.opt_record(resolution.code(), options));
        let envelope = Envelope {
            id: metadata.id,
            recursion_desired: metadata.recursion_desired,
            recursion_available: options.recursion_available,
            checking_disabled: metadata.checking_disabled,
            opt: &opt,
            limit: self.size_limit(options).into(),
            forbid_caching: options.extended_error.is_some(),
        };
        wire::encode(data, &self.query, resolution, envelope)
    }

    /// Encodes a reply without records.
    pub(crate) fn error_reply(&self, code: ResponseCode, options: ReplyOptions) -> Vec<u8> {
        self.reply(&Answer::from_code(code), options)
    }

    /// Encodes a reply from any records, such as an upstream's answer.
    pub(crate) fn reply(&self, answer: &Answer, options: ReplyOptions) -> Vec<u8> {
        let mut metadata = Metadata::response_from_request(&self.request.metadata);
        metadata.response_code = answer.code;
        metadata.authoritative = options.is_authoritative;
        metadata.recursion_available = options.recursion_available;
        // Only a client that shows it understands the AD bit receives it (RFC 6840 5.8).
        metadata.authentic_data = options.authentic_data && (self.request.metadata.authentic_data || self.dnssec_ok());
        let opt = self.opt_record(answer.code, options);
        // The OPT record comes last and must not be truncated.
        let room = usize::from(self.size_limit(options)) - opt.len();
        let mut bytes = Vec::with_capacity(MAX_PLAIN_UDP_BYTES.into());
        bytes.resize(HEADER_BYTES, 0);
        let mut writer = RecordWriter::new(&mut bytes, room);
        if self.request.queries.queries().iter().try_for_each(|query| writer.question(query.original())).is_err() {
            return header_only_reply(&self.request.metadata, ResponseCode::ServFail);
        }
        let [answers, authorities, additionals] = answer.sections().map(|section| writer.records(section));
        // Omitting glue records does not count as truncation (RFC 2181 9).
        metadata.truncation = usize::from(answers + authorities) < answer.answers.len() + answer.authority.len();
        bytes.extend(&opt);
        let additionals = additionals + u16::from(!opt.is_empty());
        write_header(&mut bytes, metadata, HeaderCounts { queries: 1, answers, authorities, additionals });
        bytes
    }

    pub(crate) fn dnssec_ok(&self) -> bool {
        self.request.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok)
    }

    fn size_limit(&self, options: ReplyOptions) -> u16 {
        let largest = if options.is_trusted { MAX_TRUSTED_UDP_BYTES } else { MAX_UDP_BYTES };
        match (self.request.protocol(), &self.request.edns) {
            (Protocol::Udp, Some(client_edns)) => client_edns.max_payload().clamp(MAX_PLAIN_UDP_BYTES, largest),
            (Protocol::Udp, None) => MAX_PLAIN_UDP_BYTES,
            _ => u16::MAX,
        }
    }

    /// Returns the encoded OPT record of the reply, which is empty if the request had none.
    fn opt_record(&self, code: ResponseCode, options: ReplyOptions) -> Vec<u8> {
        if self.request.edns.is_none() {
            return Vec::new();
        }
        let mut edns = Edns::new();
        edns.set_max_payload(MAX_UDP_BYTES).set_rcode_high(code.high());
        edns.set_dnssec_ok(self.dnssec_ok()); // The DO bit is copied from the request (RFC 3225 3).
        if let Some(error) = options.extended_error {
            edns.options_mut().insert(EdnsOption::Unknown(EXTENDED_ERROR, (error as u16).to_be_bytes().to_vec()));
        }
        // Writing one small record to a `Vec` cannot fail.
        Record::from(&edns).to_bytes().unwrap_or_default()
    }
}

/// Encodes a header-only reply, for a request that cannot be processed.
fn header_only_reply(request: &Metadata, code: ResponseCode) -> Vec<u8> {
    let mut metadata = Metadata::response_from_request(request);
    metadata.response_code = code;
    let mut bytes = Vec::with_capacity(HEADER_BYTES);
    write_header(&mut bytes, metadata, HeaderCounts::default());
    bytes
}

/// Overwrites the start of `bytes`.
fn write_header(bytes: &mut Vec<u8>, metadata: Metadata, counts: HeaderCounts) {
    // Writing twelve bytes to a `Vec` cannot fail.
    let _ = Header { metadata, counts }.emit(&mut BinEncoder::new(bytes));
}
