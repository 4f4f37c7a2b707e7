//! Queries to upstreams that work: routing, transports, sharing and limits.

use super::mock::Mock;
use super::{
    address, address_response, cname, eventually, host_of, limits, name, opaque, queried_name, question, response,
    start,
};
use crate::forward::limits::Limits;
use crate::forward::{ForwardConfig, ForwardError, Forwarder, Question};
use futures::FutureExt as _;
use hickory_proto::op::{Message, MessageType, ResponseCode};
use hickory_proto::rr::RecordType;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::net::UdpSocket;
use tokio::task::JoinHandle;

fn spawn_lookup(forwarder: &Arc<Forwarder>, text: &'static str) -> JoinHandle<u8> {
    let forwarder = Arc::clone(forwarder);
    tokio::spawn(async move { host_of(&forwarder, text).await })
}

#[tokio::test]
async fn the_default_forwards_nothing() {
    let forwarder = Forwarder::new(ForwardConfig::default(), Arc::new(|_| false));
    assert!(!forwarder.is_enabled() && !forwarder.serves(&name("a.example.")));
    assert_eq!(forwarder.resolve(&question("a.example.")).await, Err(ForwardError::NoUpstream));
}

#[tokio::test]
async fn the_longest_zone_wins() {
    let (default, corp, lab) = (Mock::answering(1).await, Mock::answering(2).await, Mock::answering(3).await);
    let forwarder = start(&[corp.zone_entry("corp"), lab.zone_entry("lab.corp"), default.entry()], limits());
    for (text, host) in [("a.example.", 1), ("xcorp.", 1), ("corp.", 2), ("a.corp.", 2), ("a.LAB.corp.", 3)] {
        assert_eq!(host_of(&forwarder, text).await, host, "{text}");
    }
    let zone_only = start(&[corp.zone_entry("corp")], limits());
    assert!(zone_only.is_enabled() && zone_only.serves(&name("a.corp.")) && !zone_only.serves(&name("a.example.")));
    let transfer = zone_only.resolve(&Question::plain(name("corp."), RecordType::AXFR)).await;
    assert_eq!(transfer.unwrap().answer.code, ResponseCode::Refused);
}

#[tokio::test]
async fn cached_answers_have_each_clients_case() {
    let upstream = Mock::answering(1).await;
    let forwarder = start(&[upstream.entry()], limits());
    for text in ["WwW.Example.", "wWw.eXAMPLE."] {
        let answer = forwarder.resolve(&question(text)).await.unwrap().answer;
        assert_eq!(answer.answers[0].name.to_ascii(), text);
    }
    assert_eq!(upstream.received_for("www.example.").len(), 1);
}

#[tokio::test]
async fn passes_flags_and_unknown_types_but_no_unrelated_records() {
    let kind = RecordType::from(65_280);
    let record = move || opaque("a.example.", kind, vec![0xc0, 12, 0, 255]);
    let upstream = Mock::start(move |received| {
        let mut message = response(&received.query, ResponseCode::NoError, vec![record()]);
        message.metadata.authentic_data = true;
        message.additionals.push(address("bank.example.", 300, 9));
        Some(message)
    })
    .await;
    let forwarder = start(&[upstream.entry()], limits());
    let asked = Question { name: name("a.example."), kind, dnssec_ok: true, checking_disabled: true };
    for _ in 0..2 {
        let resolved = forwarder.resolve(&asked).await.unwrap();
        assert_eq!(resolved.answer.answers, [record()]);
        assert!(resolved.authentic_data && resolved.answer.additionals.is_empty());
    }
    let query = upstream.received_for("a.example.").remove(0).query;
    assert!(query.metadata.recursion_desired && query.metadata.checking_disabled);
    assert!(query.edns.unwrap().flags().dnssec_ok);
}

#[tokio::test]
async fn follows_a_chain_through_the_right_upstreams() {
    let corp = Mock::start(|received| {
        let owner = queried_name(&received.query);
        let target = if owner == "circle.corp." { "circle.example." } else { "bank.example." };
        let answers = vec![cname(&owner, target), address(target, 300, 9)];
        let mut message = response(&received.query, ResponseCode::NoError, answers);
        message.metadata.authentic_data = true;
        Some(message)
    })
    .await;
    let default = Mock::start(|received| match queried_name(&received.query).as_str() {
        "circle.example." => {
            Some(response(&received.query, ResponseCode::NoError, vec![cname("circle.example.", "circle.corp.")]))
        }
        _ => Some(address_response(&received.query, 1)),
    })
    .await;
    let forwarder = start(&[corp.zone_entry("corp"), default.entry()], limits());
    let resolved = forwarder.resolve(&question("a.corp.")).await.unwrap();
    assert_eq!(resolved.answer.answers, [cname("a.corp.", "bank.example."), address("bank.example.", 300, 1)]);
    assert!(!resolved.authentic_data);
    assert_eq!(forwarder.resolve(&question("circle.corp.")).await.unwrap().answer.code, ResponseCode::ServFail);

    let zone_only = start(&[corp.zone_entry("corp")], limits());
    let answer = zone_only.resolve(&question("a.corp.")).await.unwrap().answer;
    assert_eq!(answer.answers, [cname("a.corp.", "bank.example.")]);
}

#[tokio::test]
async fn retries_over_tcp_and_never_uses_a_truncated_response() {
    let upstream = Mock::start(|received| {
        let owner = queried_name(&received.query);
        let count = if received.over_tcp { 200 } else { 1 };
        let answers = (0..count).map(|host| address(&owner, 300, host)).collect();
        let mut message = response(&received.query, ResponseCode::NoError, answers);
        message.metadata.truncation = !received.over_tcp || owner == "broken.example.";
        Some(message)
    })
    .await;
    let forwarder = start(&[upstream.entry()], limits());
    // The fifth answer comes from the cache, which has learned the order of the addresses by then.
    for _ in 0..5 {
        assert_eq!(forwarder.resolve(&question("a.example.")).await.unwrap().answer.answers.len(), 200);
        assert_eq!(forwarder.resolve(&question("broken.example.")).await.unwrap().answer.code, ResponseCode::ServFail);
    }
    let transports: Vec<bool> = upstream.received_for("a.example.").iter().map(|received| received.over_tcp).collect();
    assert_eq!(transports, [false, true].repeat(4));
}

#[tokio::test]
async fn retries_without_edns_after_formerr() {
    for repeats_question in [true, false] {
        let upstream = Mock::start(move |received| {
            if received.query.edns.is_none() {
                return Some(address_response(&received.query, 1));
            }
            let mut message = response(&received.query, ResponseCode::FormErr, Vec::new());
            message.queries.truncate(usize::from(repeats_question));
            Some(message)
        })
        .await;
        assert_eq!(host_of(&start(&[upstream.entry()], limits()), "a.example.").await, 1);
    }
}

#[tokio::test]
async fn ignores_responses_that_do_not_match() {
    let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let stranger = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let lookup = spawn_lookup(&start(&[upstream.local_addr().unwrap().to_string()], limits()), "a.example.");
    let mut buffer = [0; 512];
    let (query, client) = loop {
        let (length, source) = upstream.recv_from(&mut buffer).await.unwrap();
        let query = Message::from_vec(&buffer[..length]).unwrap();
        if queried_name(&query) == "a.example." {
            break (query, source);
        }
    };
    stranger.send_to(&address_response(&query, 9).to_vec().unwrap(), client).await.unwrap();
    upstream.send_to(&[0xff; 5], client).await.unwrap();
    let changes: [fn(&mut Message); 5] = [
        |message| message.metadata.id ^= 1,
        |message| message.metadata.message_type = MessageType::Query,
        |message| message.queries[0].name = name("b.example."),
        |message| message.queries[0].query_type = RecordType::AAAA,
        |message| message.queries.clear(),
    ];
    for change in changes {
        let mut message = address_response(&query, 9);
        change(&mut message);
        upstream.send_to(&message.to_vec().unwrap(), client).await.unwrap();
    }
    upstream.send_to(&address_response(&query, 1).to_vec().unwrap(), client).await.unwrap();
    assert_eq!(lookup.await.unwrap(), 1);
}

#[tokio::test]
async fn ids_and_ports_are_not_sequential() {
    let upstream = Mock::answering(1).await;
    let forwarder = start(&[upstream.entry()], limits());
    for index in 0..32 {
        host_of(&forwarder, &format!("n{index}.example.")).await;
    }
    let received = upstream.received();
    let ids: Vec<u16> = received.iter().map(|received| received.query.metadata.id).collect();
    let ports: Vec<u16> = received.iter().map(|received| received.source.port()).collect();
    for values in [ids, ports] {
        let steps: BTreeSet<u16> = values.windows(2).map(|pair| pair[1].wrapping_sub(pair[0])).collect();
        assert!(steps.len() > 24, "{values:?}");
    }
}

#[tokio::test]
async fn overlapping_questions_share_sockets() {
    let (upstream, resume) = Mock::paused(1).await;
    let forwarder = start(&[upstream.entry()], limits());
    let names: Vec<String> = (0..100).map(|index| format!("n{index}.example.")).collect();
    let lookups = futures::future::join_all(names.iter().map(|name| host_of(&forwarder, name)));
    let release = async {
        eventually("all arrive", || upstream.received().len() >= names.len()).await;
        resume.send_replace(true);
    };
    assert_eq!(tokio::join!(lookups, release).0, [1; 100]);
    let ports: BTreeSet<u16> = upstream.received().iter().map(|received| received.source.port()).collect();
    assert!((2..50).contains(&ports.len()), "{ports:?}");
}

#[tokio::test]
async fn passes_on_records_that_hickory_cannot_decode() {
    // A CAA record with an empty tag, an HTTPS record with its keys out of order, and a TXT record that ends too early.
    let https = vec![0, 1, 0, 0, 3, 0, 2, 0, 80, 0, 1, 0, 3, 2, b'h', b'2'];
    let upstream = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let forwarder = start(&[upstream.local_addr().unwrap().to_string()], limits());
    for (kind, data) in [(RecordType::CAA, vec![0, 0, 1]), (RecordType::HTTPS, https), (RecordType::TXT, vec![9, 1])] {
        let (record, asked) = (opaque("a.example.", kind, data), Question::plain(name("a.example."), kind));
        let answer = async {
            let mut buffer = [0; 512];
            loop {
                let (length, client) = upstream.recv_from(&mut buffer).await.unwrap();
                let query = Message::from_vec(&buffer[..length]).unwrap();
                if queried_name(&query) == "a.example." {
                    let bytes = response(&query, ResponseCode::NoError, vec![record.clone()]).to_vec().unwrap();
                    assert!(Message::from_vec(&bytes).is_err(), "hickory decodes this {kind} record");
                    break upstream.send_to(&bytes, client).await.unwrap();
                }
            }
        };
        let (fresh, _) = tokio::join!(forwarder.resolve(&asked), answer);
        for resolved in [fresh, forwarder.resolve(&asked).await] {
            assert_eq!(resolved.unwrap().answer.answers, std::slice::from_ref(&record));
        }
    }
}

#[tokio::test]
async fn identical_questions_share_a_query_that_outlives_its_first_caller() {
    let (upstream, resume) = Mock::paused(1).await;
    let forwarder = start(&[upstream.entry()], limits());
    assert!(forwarder.resolve(&question("a.example.")).now_or_never().is_none());
    let lookups = [spawn_lookup(&forwarder, "a.example."), spawn_lookup(&forwarder, "A.example.")];
    eventually("the query arrives", || !upstream.received_for("a.example.").is_empty()).await;
    resume.send_replace(true);
    for lookup in lookups {
        assert_eq!(lookup.await.unwrap(), 1);
    }
    assert_eq!(upstream.received_for("a.example.").len(), 1);
}

#[tokio::test]
async fn limits_questions_and_waiting_queries() {
    for bounded in [Limits { questions: 2, ..limits() }, Limits { waiting_queries: 2, ..limits() }] {
        let (upstream, resume) = Mock::paused(1).await;
        let forwarder = start(&[upstream.entry()], bounded);
        let lookups = [spawn_lookup(&forwarder, "a.example."), spawn_lookup(&forwarder, "b.example.")];
        for text in ["a.example.", "b.example."] {
            eventually("the query arrives", || !upstream.received_for(text).is_empty()).await;
        }
        assert_eq!(forwarder.resolve(&question("c.example.")).await, Err(ForwardError::Overload));
        resume.send_replace(true);
        for lookup in lookups {
            assert_eq!(lookup.await.unwrap(), 1);
        }
        assert_eq!(host_of(&forwarder, "c.example.").await, 1);
    }
}

#[tokio::test]
async fn follows_the_hosts_resolvers_and_skips_its_own_addresses() {
    static RESOLVERS: Mutex<Vec<SocketAddr>> = Mutex::new(Vec::new());
    let (own, first, second) = (Mock::answering(9).await, Mock::answering(1).await, Mock::answering(2).await);
    let own_address = own.address;
    *RESOLVERS.lock().unwrap() = vec![own_address, first.address];
    let config = ForwardConfig::parse(&[own.zone_entry("corp")], || RESOLVERS.lock().unwrap().clone()).unwrap();
    let forwarder = Forwarder::with_limits(config, Arc::new(move |address| address == own_address), limits(), None);
    tokio::spawn(Arc::clone(&forwarder).run());
    assert_eq!(host_of(&forwarder, "a.example.").await, 1);
    assert_eq!(host_of(&forwarder, "a.corp.").await, 9);

    *RESOLVERS.lock().unwrap() = vec![own_address];
    eventually("no resolver is left", || !forwarder.serves(&name("a.example."))).await;
    *RESOLVERS.lock().unwrap() = vec![second.address];
    eventually("the new resolver is used", || forwarder.serves(&name("a.example."))).await;
    assert_eq!(host_of(&forwarder, "a.example.").await, 2);
}

#[tokio::test]
async fn description_includes_a_change_made_just_before_it() {
    use std::sync::atomic::{AtomicU16, Ordering};
    static PORT: AtomicU16 = AtomicU16::new(0);
    let host_resolvers = || vec![(std::net::Ipv4Addr::LOCALHOST, PORT.load(Ordering::Relaxed)).into()];
    let config = ForwardConfig { upstreams: Vec::new(), host_resolvers: Some(host_resolvers) };
    let forwarder = Forwarder::with_limits(config, Arc::new(|_| false), Limits::default(), None);
    // Without a time limit, nothing is sent.
    for port in [5301, 5302] {
        PORT.store(port, Ordering::Relaxed);
        assert_eq!(forwarder.describe(None).await[0].address.port(), port);
    }
}
