//! Requests and replies in wire format, for a client that is not trusted.

use super::*;
use crate::config::Role;
use crate::exchange::{Barrier, Exchange};
use crate::fixtures;
use hickory_proto::op::Query as WireQuery;
use hickory_proto::rr::{Name, RData};
use proptest::prelude::*;
use std::net::Ipv4Addr;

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

fn server(data: crate::ZoneData) -> Exchange {
    Exchange::new(Role::Server, data)
}

fn exchange_bytes(bytes: Vec<u8>, server: &Exchange, protocol: Protocol) -> Option<Vec<u8>> {
    server.reply(bytes, origin(protocol), Barrier::Confirmed)
}

#[track_caller]
fn exchange(message: &Message, server: &Exchange, protocol: Protocol) -> (Message, usize) {
    let bytes = exchange_bytes(message.to_vec().unwrap(), server, protocol).unwrap();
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
fn forwarded_records_take_no_more_room_than_at_the_upstream() {
    let query = request("Many.hosts.corp.example.", RecordType::A);
    let address =
        |host: u32| Record::from_rdata(query.queries[0].name().clone(), 5, RData::A(Ipv4Addr::from(host).into()));
    for (protocol, sent, received) in [(Protocol::Udp, 29, 29), (Protocol::Udp, 30, 29), (Protocol::Tcp, 4_000, 4_000)]
    {
        let Received::Question(question) = decode(query.to_vec().unwrap(), origin(protocol)) else { panic!() };
        let answer = Answer { answers: (0..sent).map(address).collect(), ..Answer::from_code(ResponseCode::NoError) };
        let reply = Message::from_vec(&question.reply(&answer, ReplyOptions::default())).unwrap();
        assert_eq!(reply.answers, answer.answers[..received]);
        assert_eq!(reply.metadata.truncation, received < answer.answers.len());
    }
}

#[test]
fn reply_echoes_question_and_is_authoritative() {
    let query = request("Web.SHOP.svc.Cluster.local.", RecordType::A);
    let (reply, _) = exchange(&query, &server(fixtures::state()), Protocol::Udp);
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
    let responder = server(fixtures::state());
    let code = |message: &Message| exchange(message, &responder, Protocol::Udp).0.metadata.response_code;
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
    let responder = server(fixtures::state());
    let mut response = request("web.shop.svc.cluster.local.", RecordType::A);
    response.metadata.message_type = MessageType::Response;
    for bytes in [vec![], vec![0; 11], response.to_vec().unwrap()] {
        assert_eq!(exchange_bytes(bytes, &responder, Protocol::Udp), None);
    }
    // One header claims 65535 questions; the other claims records that are missing.
    for counts in [[0xff, 0xff, 0, 0, 0, 0, 0, 0], [0, 1, 0xff, 0xff, 0, 0, 0xff, 0xff]] {
        let bytes = [&[0x12, 0x34, 1, 0][..], &counts].concat();
        let reply = exchange_bytes(bytes, &responder, Protocol::Udp).unwrap();
        assert_eq!((reply.len(), reply[0], reply[1], reply[3] & 0xf), (12, 0x12, 0x34, 1));
    }
}

#[test]
fn truncates_reply_to_size_limit() {
    let responder = server(fixtures::state_with_endpoints(300));
    let query = request("many.shop.svc.cluster.local.", RecordType::A);
    let (plain, size) = exchange(&query, &responder, Protocol::Udp);
    assert!(plain.metadata.truncation && size <= 512 && plain.answers.len() >= 25, "{size} {}", plain.answers.len());
    for (payload, limit) in [(0, 512), (512, 512), (1000, 1000), (1232, 1232), (65535, 1232)] {
        let (reply, size) = exchange(&add_edns(query.clone(), payload), &responder, Protocol::Udp);
        assert!(reply.metadata.truncation && size <= limit && size > limit - 32, "{payload}: {size}");
        assert!(reply.edns.as_ref().unwrap().flags().dnssec_ok);
        assert_eq!(reply.edns.unwrap().max_payload(), MAX_UDP_BYTES);
    }
    let (complete, _) = exchange(&add_edns(query, 1232), &responder, Protocol::Tcp);
    assert!(!complete.metadata.truncation);
    assert_eq!(complete.answers.len(), 300);
    // Glue that does not fit is omitted without setting TC.
    let few = server(fixtures::state_with_endpoints(4));
    let (srv, size) =
        exchange(&request("_http._tcp.many.shop.svc.cluster.local.", RecordType::SRV), &few, Protocol::Udp);
    assert_eq!((srv.answers.len(), srv.metadata.truncation), (4, false));
    assert!(size <= 512);
    // More records than fit in a TCP message.
    let huge = server(fixtures::state_with_endpoints(6000));
    let (reply, size) =
        exchange(&request("_http._tcp.many.shop.svc.cluster.local.", RecordType::SRV), &huge, Protocol::Tcp);
    assert!(
        reply.metadata.truncation && size <= usize::from(u16::MAX) && reply.answers.len() > 600,
        "{size} {}",
        reply.answers.len()
    );
}

#[test]
fn stale_or_missing_state_sets_extended_error() {
    let (agent, server) = (Exchange::new(Role::Agent, fixtures::state()), server(fixtures::state()));
    let uninitialized = Exchange::new(Role::Server, fixtures::uninitialized());
    let exchange = |responder: &Exchange, query: &Message, barrier| {
        Message::from_vec(&responder.reply(query.to_vec().unwrap(), origin(Protocol::Udp), barrier).unwrap()).unwrap()
    };
    let (web, none) = ("web.shop.svc.cluster.local.", "none.shop.svc.cluster.local.");
    let table = [
        (web, &server, Barrier::Stale, ResponseCode::NoError, Some(3)),
        (none, &agent, Barrier::Stale, ResponseCode::NXDomain, Some(19)),
        (none, &server, Barrier::Stale, ResponseCode::ServFail, Some(22)),
        (none, &server, Barrier::Confirmed, ResponseCode::NXDomain, None),
        (none, &uninitialized, Barrier::Confirmed, ResponseCode::ServFail, Some(14)),
        (none, &uninitialized, Barrier::Stale, ResponseCode::ServFail, Some(14)),
        (web, &server, Barrier::TooStale, ResponseCode::ServFail, Some(22)),
        (web, &server, Barrier::Overloaded, ResponseCode::ServFail, None),
    ];
    for (name, responder, barrier, code, extended_code) in table {
        let reply = exchange(responder, &add_edns(request(name, RecordType::A), 1232), barrier);
        assert_eq!((reply.metadata.response_code, extended_error(&reply)), (code, extended_code), "{name} {barrier:?}");
        let mut records = reply.answers.iter().chain(&reply.authorities);
        assert!(records.all(|record| (record.ttl == 0) == (barrier == Barrier::Stale)));
    }
    // A client without EDNS gets the same answer, without the extended error.
    let reply = exchange(&server, &request(web, RecordType::A), Barrier::Stale);
    assert_eq!((reply.answers[0].ttl, reply.edns), (0, None));
}

proptest! {
    #[test]
    fn arbitrary_bytes_get_valid_reply_or_none(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let responder = server(fixtures::state());
        if let Some(reply) = exchange_bytes(bytes.clone(), &responder, Protocol::Udp) {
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
        let responder = server(fixtures::state());
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            for barrier in [Barrier::Confirmed, Barrier::Stale, Barrier::TooStale] {
                if let Some(reply) = responder.reply(bytes.clone(), origin(protocol), barrier) {
                    prop_assert_eq!(&reply[..2], &bytes[..2]);
                }
            }
        }
    }
}
