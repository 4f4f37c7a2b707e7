//! Pure decoding of DNS requests and encoding of replies.
//!
//! Invariants:
//! - Any input is handled without panicking.
//! - A reply fits the size limit of its transport and of the client's EDNS payload size. It contains as many answers as
//!   fit, and sets TC if some were omitted.
//! - A reply to a well-formed query has an OPT record if and only if the request had one.
//! - Only a standard query with exactly one question is looked up.
//! - Responses and incomplete headers get no reply.

use crate::answer::{Answer, Query, answer};
use crate::reverse;
use crate::source::ZoneSource;
use crate::zone::Zone;
use hickory_proto::op::{Edns, Header, HeaderCounts, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::rdata::opt::EdnsOption;
use hickory_proto::rr::{DNSClass, Record};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder};
use hickory_server::net::xfer::Protocol;
use hickory_server::server::Request;
use hickory_server::zone_handler::MessageResponseBuilder;
use std::net::{IpAddr, SocketAddr};

/// Maximum size of a UDP reply in bytes, chosen to avoid IP fragmentation (DNS flag day 2020).
pub const MAX_UDP_BYTES: u16 = 1232;
/// Maximum size of a UDP reply to a client without EDNS, in bytes (RFC 1035 4.2.1).
const MAX_PLAIN_UDP_BYTES: u16 = 512;
/// The EDNS option code of extended DNS errors (RFC 8914).
const EXTENDED_ERROR: u16 = 15;
const STALE_ANSWER: u16 = 3;
const NOT_READY: u16 = 14;
const STALE_NXDOMAIN: u16 = 19;
const NO_REACHABLE_AUTHORITY: u16 = 22;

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

/// A valid query for a name in the cluster zone, or a reverse lookup.
#[derive(Debug)]
pub struct Question {
    request: Request,
    query: Query,
}

/// The state from which a [`Question`] is answered.
#[derive(Clone, Copy, Debug)]
pub enum View<'a> {
    /// A state that includes every write acknowledged before the query arrived.
    Fresh(&'a dyn ZoneSource),
    /// A state that may be out of date because there is no quorum.
    Stale(&'a dyn ZoneSource),
    /// No state is available.
    Nothing(UnavailableReason),
}

/// The reason why no state is available to answer from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnavailableReason {
    /// There is no quorum, and stale answers are disabled or the local state is too old.
    NoQuorum,
    /// Too many queries are pending.
    Overload,
}

/// Decodes a message and decides how to respond to it.
#[must_use]
pub fn receive(zone: &Zone, bytes: Vec<u8>, origin: Origin) -> Received {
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
    let Some(question) = request.queries.queries().first().map(|question| question.original().clone()) else {
        return Received::Reply(header_only_reply(&metadata, ResponseCode::FormErr));
    };
    if request.version() > 0 {
        return Received::Reply(encode_reply(&request, &Answer::from_code(ResponseCode::BADVERS), None));
    }
    // Accept every reverse name here: the Service ranges are only known from the state.
    let is_served_name =
        zone.parse_name(question.name()).is_some() || reverse::parse_address(question.name()).is_some();
    let is_authoritative = is_served_name && question.query_class() == DNSClass::IN;
    if !is_authoritative {
        return Received::Reply(encode_reply(&request, &Answer::from_code(ResponseCode::Refused), None));
    }
    let query = Query {
        name: question.name().clone(),
        kind: question.query_type(),
        turn: usize::from(metadata.id),
        server: origin.server,
    };
    Received::Question(Box::new(Question { request, query }))
}

/// Answers `question` from `view`, and returns the encoded reply and its response code.
#[must_use]
pub fn reply(zone: &Zone, question: &Question, view: View<'_>) -> (Vec<u8>, ResponseCode) {
    let (answer, extended_code) = match view {
        // Before the cluster is initialized, NXDOMAIN would wrongly claim that a name does not exist.
        View::Fresh(state) | View::Stale(state) if !state.is_initialized() => {
            (Answer::from_code(ResponseCode::ServFail), Some(NOT_READY))
        }
        View::Fresh(state) => (answer(zone, state, &question.query), None),
        View::Stale(state) => {
            let mut answer = answer(zone, state, &question.query);
            answer.forbid_caching();
            let stale = match answer.code {
                ResponseCode::NXDomain => STALE_NXDOMAIN,
                _ => STALE_ANSWER,
            };
            (answer, Some(stale))
        }
        View::Nothing(UnavailableReason::NoQuorum) => {
            (Answer::from_code(ResponseCode::ServFail), Some(NO_REACHABLE_AUTHORITY))
        }
        View::Nothing(UnavailableReason::Overload) => (Answer::from_code(ResponseCode::ServFail), None),
    };
    (encode_reply(&question.request, &answer, extended_code), answer.code)
}

/// Encodes a header-only reply, for a request that cannot be processed.
fn header_only_reply(request: &Metadata, code: ResponseCode) -> Vec<u8> {
    let mut metadata = Metadata::response_from_request(request);
    metadata.response_code = code;
    let header = Header { metadata, counts: HeaderCounts::default() };
    let mut bytes = Vec::with_capacity(12);
    // Writing twelve bytes to a `Vec` cannot fail.
    let _ = header.emit(&mut BinEncoder::new(&mut bytes));
    bytes
}

/// Encodes a reply within the client's size limit.
fn encode_reply(request: &Request, answer: &Answer, extended_code: Option<u16>) -> Vec<u8> {
    let edns = request.edns.as_ref().map(|client_edns| reply_edns(client_edns, extended_code));
    let limit = match (request.protocol(), &request.edns) {
        (Protocol::Udp, Some(client_edns)) => client_edns.max_payload().clamp(MAX_PLAIN_UDP_BYTES, MAX_UDP_BYTES),
        (Protocol::Udp, None) => MAX_PLAIN_UDP_BYTES,
        _ => u16::MAX,
    };
    let mut metadata = Metadata::response_from_request(&request.metadata);
    metadata.response_code = answer.code;
    metadata.authoritative = matches!(answer.code, ResponseCode::NoError | ResponseCode::NXDomain);
    let mut sections =
        Sections { answers: &answer.answers, authority: &answer.authority, additionals: &answer.additionals };
    if sections.len() > 1 {
        // Reserve space for the OPT record: it is encoded last and must not be truncated.
        let available = limit.saturating_sub(edns.as_ref().map_or(0, encoded_len));
        let Some((_, counts)) = encode(request, &metadata, &sections, None, available) else {
            return header_only_reply(&request.metadata, ResponseCode::ServFail);
        };
        // Omitting glue records does not count as truncation (RFC 2181 9).
        metadata.truncation = usize::from(counts.answers) < sections.answers.len()
            || usize::from(counts.authorities) < sections.authority.len();
        sections = sections.truncate_to(counts);
    }
    match encode(request, &metadata, &sections, edns.as_ref(), limit) {
        Some((bytes, _)) => bytes,
        None => header_only_reply(&request.metadata, ResponseCode::ServFail),
    }
}

#[derive(Clone, Copy)]
struct Sections<'a> {
    answers: &'a [Record],
    authority: &'a [Record],
    additionals: &'a [Record],
}

impl<'a> Sections<'a> {
    fn len(&self) -> usize {
        self.answers.len() + self.authority.len() + self.additionals.len()
    }

    fn truncate_to(self, counts: HeaderCounts) -> Self {
        let prefix = |records: &'a [Record], count: u16| &records[..usize::from(count).min(records.len())];
        Self {
            answers: prefix(self.answers, counts.answers),
            authority: prefix(self.authority, counts.authorities),
            additionals: prefix(self.additionals, counts.additionals),
        }
    }
}

/// Encodes as many records as fit in `limit` bytes. Returns `None` if even the question does not fit.
fn encode(
    request: &Request,
    metadata: &Metadata,
    sections: &Sections<'_>,
    edns: Option<&Edns>,
    limit: u16,
) -> Option<(Vec<u8>, HeaderCounts)> {
    let response = MessageResponseBuilder::new(&request.queries, edns);
    let response = response.build(*metadata, sections.answers, sections.authority, &[][..], sections.additionals);
    let mut bytes = Vec::with_capacity(512);
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(limit);
    let counts = response.destructive_emit(&mut encoder).ok()?.counts();
    Some((bytes, counts))
}

fn reply_edns(client_edns: &Edns, extended_code: Option<u16>) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(MAX_UDP_BYTES);
    edns.set_dnssec_ok(client_edns.flags().dnssec_ok); // The DO bit is copied from the request (RFC 3225 3).
    if let Some(code) = extended_code {
        let option = EdnsOption::Unknown(EXTENDED_ERROR, code.to_be_bytes().to_vec());
        edns.options_mut().insert(option);
    }
    edns
}

fn encoded_len(edns: &Edns) -> u16 {
    let mut bytes = Vec::new();
    let record = Record::from(edns);
    match record.emit(&mut BinEncoder::new(&mut bytes)) {
        Ok(()) => u16::try_from(bytes.len()).unwrap_or(u16::MAX),
        Err(_) => u16::MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;
    use hickory_proto::op::{Message, Query as WireQuery};
    use hickory_proto::rr::{Name, RData, RecordType};
    use proptest::prelude::*;

    fn zone() -> Zone {
        Zone::new("cluster.local", 5).unwrap()
    }

    fn origin(protocol: Protocol) -> Origin {
        Origin { client: "192.0.2.7:4242".parse().unwrap(), protocol, server: None }
    }

    fn request(name: &str, kind: RecordType) -> Message {
        let mut message = Message::query();
        message.metadata.id = 4711;
        message.metadata.recursion_desired = true;
        message.add_query(WireQuery::query(Name::from_ascii(name).unwrap(), kind));
        message
    }

    fn add_edns(mut message: Message, payload: u16) -> Message {
        let mut edns = Edns::new();
        edns.set_max_payload(payload);
        edns.set_dnssec_ok(true);
        message.set_edns(edns);
        message
    }

    fn exchange_bytes(bytes: Vec<u8>, view: View<'_>, protocol: Protocol) -> Option<Vec<u8>> {
        match receive(&zone(), bytes, origin(protocol)) {
            Received::Ignore => None,
            Received::Reply(bytes) => Some(bytes),
            Received::Question(question) => Some(reply(&zone(), &question, view).0),
        }
    }

    #[track_caller]
    fn exchange(message: &Message, view: View<'_>, protocol: Protocol) -> (Message, usize) {
        let bytes = exchange_bytes(message.to_vec().unwrap(), view, protocol).unwrap();
        (Message::from_vec(&bytes).unwrap(), bytes.len())
    }

    fn extended_error(message: &Message) -> Option<u16> {
        let edns = message.edns.as_ref()?;
        edns.options().options.iter().find_map(|(_, option)| match option {
            EdnsOption::Unknown(EXTENDED_ERROR, bytes) => Some(u16::from_be_bytes([bytes[0], bytes[1]])),
            _ => None,
        })
    }

    #[test]
    fn reply_echoes_question_and_is_authoritative() {
        let query = request("Web.SHOP.svc.Cluster.local.", RecordType::A);
        let (reply, _) = exchange(&query, View::Fresh(&fixtures::state()), Protocol::Udp);
        assert_eq!(reply.metadata.id, 4711);
        assert_eq!(reply.metadata.message_type, MessageType::Response);
        assert!(reply.metadata.authoritative && reply.metadata.recursion_desired);
        assert!(!reply.metadata.recursion_available && !reply.metadata.truncation);
        assert!(reply.queries[0].name().eq_case(query.queries[0].name()));
        assert_eq!(reply.answers[0].data, RData::A("10.96.0.10".parse().unwrap()));
        assert!(reply.edns.is_none());
    }

    #[test]
    fn rejects_foreign_and_unsupported_queries() {
        let state = fixtures::state();
        let code = |message: &Message| exchange(message, View::Fresh(&state), Protocol::Udp).0.metadata.response_code;
        assert_eq!(code(&request("example.com.", RecordType::A)), ResponseCode::Refused);
        let mut chaos = request("web.shop.svc.cluster.local.", RecordType::TXT);
        chaos.queries[0].set_query_class(DNSClass::CH);
        assert_eq!(code(&chaos), ResponseCode::Refused);
        let mut update = request("cluster.local.", RecordType::SOA);
        update.metadata.op_code = OpCode::Update;
        assert_eq!(code(&update), ResponseCode::NotImp);
        let mut none = request("cluster.local.", RecordType::A);
        none.queries.clear();
        assert_eq!(code(&none), ResponseCode::FormErr);
        let mut two = request("cluster.local.", RecordType::A);
        two.add_query(two.queries[0].clone());
        assert_eq!(code(&two), ResponseCode::FormErr);
        let mut newer = add_edns(request("cluster.local.", RecordType::A), 1232);
        newer.edns.as_mut().unwrap().set_version(1);
        // BADVERS and BADSIG share a number.
        assert_eq!(u16::from(code(&newer)), u16::from(ResponseCode::BADVERS));
    }

    #[test]
    fn ignores_non_requests_and_rejects_bad_counts() {
        let state = fixtures::state();
        let mut response = request("web.shop.svc.cluster.local.", RecordType::A);
        response.metadata.message_type = MessageType::Response;
        for bytes in [vec![], vec![0; 11], response.to_vec().unwrap()] {
            assert_eq!(exchange_bytes(bytes, View::Fresh(&state), Protocol::Udp), None);
        }
        // One header claims 65535 questions; the other claims records that are missing.
        for counts in [[0xff, 0xff, 0, 0, 0, 0, 0, 0], [0, 1, 0xff, 0xff, 0, 0, 0xff, 0xff]] {
            let bytes = [&[0x12, 0x34, 1, 0][..], &counts].concat();
            let reply = exchange_bytes(bytes, View::Fresh(&state), Protocol::Udp).unwrap();
            assert_eq!((reply.len(), reply[0], reply[1], reply[3] & 0xf), (12, 0x12, 0x34, 1));
        }
    }

    #[test]
    fn truncates_reply_to_size_limit() {
        let state = fixtures::state_with_endpoints(300);
        let view = View::Fresh(&state);
        let query = request("many.shop.svc.cluster.local.", RecordType::A);
        let (plain, size) = exchange(&query, view, Protocol::Udp);
        assert!(
            plain.metadata.truncation && size <= 512 && plain.answers.len() >= 25,
            "{size} {}",
            plain.answers.len()
        );
        for (payload, limit) in [(0, 512), (512, 512), (1000, 1000), (1232, 1232), (65535, 1232)] {
            let (reply, size) = exchange(&add_edns(query.clone(), payload), view, Protocol::Udp);
            assert!(reply.metadata.truncation && size <= limit && size > limit - 32, "{payload}: {size}");
            assert!(reply.edns.as_ref().unwrap().flags().dnssec_ok);
            assert_eq!(reply.edns.unwrap().max_payload(), MAX_UDP_BYTES);
        }
        let (complete, _) = exchange(&add_edns(query, 1232), view, Protocol::Tcp);
        assert!(!complete.metadata.truncation);
        assert_eq!(complete.answers.len(), 300);
        // Glue that does not fit is omitted without setting TC.
        let few = fixtures::state_with_endpoints(4);
        let (srv, size) = exchange(
            &request("_http._tcp.many.shop.svc.cluster.local.", RecordType::SRV),
            View::Fresh(&few),
            Protocol::Udp,
        );
        assert_eq!((srv.answers.len(), srv.metadata.truncation), (4, false));
        assert!(size <= 512);
        // More records than fit in a TCP message.
        let huge = fixtures::state_with_endpoints(6000);
        let (reply, size) = exchange(
            &request("_http._tcp.many.shop.svc.cluster.local.", RecordType::SRV),
            View::Fresh(&huge),
            Protocol::Tcp,
        );
        assert!(
            reply.metadata.truncation && size <= usize::from(u16::MAX) && reply.answers.len() > 600,
            "{size} {}",
            reply.answers.len()
        );
    }

    #[test]
    fn stale_or_missing_state_sets_extended_error() {
        let (state, uninitialized) = (fixtures::state(), fixtures::Cluster::default());
        let web = || add_edns(request("web.shop.svc.cluster.local.", RecordType::A), 1232);
        let none = || add_edns(request("none.shop.svc.cluster.local.", RecordType::A), 1232);
        let table = [
            (web(), View::Stale(&state), ResponseCode::NoError, Some(STALE_ANSWER)),
            (none(), View::Stale(&state), ResponseCode::NXDomain, Some(STALE_NXDOMAIN)),
            (none(), View::Fresh(&state), ResponseCode::NXDomain, None),
            (none(), View::Fresh(&uninitialized), ResponseCode::ServFail, Some(NOT_READY)),
            (none(), View::Stale(&uninitialized), ResponseCode::ServFail, Some(NOT_READY)),
            (web(), View::Nothing(UnavailableReason::NoQuorum), ResponseCode::ServFail, Some(NO_REACHABLE_AUTHORITY)),
            (web(), View::Nothing(UnavailableReason::Overload), ResponseCode::ServFail, None),
        ];
        for (query, view, code, extended_code) in table {
            let (reply, _) = exchange(&query, view, Protocol::Udp);
            assert_eq!((reply.metadata.response_code, extended_error(&reply)), (code, extended_code), "{view:?}");
            let stale = matches!(view, View::Stale(_));
            let records = reply.answers.iter().chain(&reply.authorities);
            assert!(records.into_iter().all(|record| (record.ttl == 0) == stale));
        }
        // A client without EDNS gets the same answer, without the extended error.
        let (reply, _) =
            exchange(&request("web.shop.svc.cluster.local.", RecordType::A), View::Stale(&state), Protocol::Udp);
        assert_eq!((reply.answers[0].ttl, reply.edns), (0, None));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_get_valid_reply_or_none(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let state = fixtures::state();
            if let Some(reply) = exchange_bytes(bytes.clone(), View::Fresh(&state), Protocol::Udp) {
                prop_assert_eq!(&reply[..2], &bytes[..2]);
                prop_assert!(reply[2] & 0x80 != 0 && reply.len() <= usize::from(MAX_UDP_BYTES));
            }
        }

        #[test]
        fn corrupted_query_gets_matching_reply_or_none(
            damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
            cut in any::<prop::sample::Index>(),
            with_edns in any::<bool>(),
            full_length in any::<bool>(),
        ) {
            let message = request("_stats._tcp.db.shop.svc.cluster.local.", RecordType::SRV);
            let message = if with_edns { add_edns(message, 1232) } else { message };
            let mut bytes = message.to_vec().unwrap();
            for (at, byte) in damage {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
            if !full_length {
                bytes.truncate(cut.index(bytes.len()));
            }
            let state = fixtures::state();
            for protocol in [Protocol::Udp, Protocol::Tcp] {
                for view in [View::Fresh(&state), View::Stale(&state), View::Nothing(UnavailableReason::NoQuorum)] {
                    if let Some(reply) = exchange_bytes(bytes.clone(), view, protocol) {
                        prop_assert_eq!(&reply[..2], &bytes[..2]);
                    }
                }
            }
        }
    }
}
