//! Tests of the forwarder, and the records and messages that they share. Every upstream is a mock on loopback.

mod answers;
mod cache;
mod failover;
mod loops;
mod mock;
mod queries;

use super::health::Status;
use super::limits::Limits;
use super::question::Key;
use super::{ForwardConfig, Forwarder, Question, Resolved};
use hickory_proto::op::{Message, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{CNAME, NULL, SOA};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

/// Longer than any test, so that a result does not depend on the speed of the machine.
const NEVER: Duration = Duration::from_secs(600);
const SOON: Duration = Duration::from_millis(20);

fn name(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

fn question(text: &str) -> Question {
    Question::plain(name(text), RecordType::A)
}

fn key(question: &Question) -> Key {
    Key::new(question, &question.name)
}

/// Returns an A record for 192.0.2.`host`.
fn address(owner: &str, ttl: u32, host: u8) -> Record {
    Record::from_rdata(name(owner), ttl, RData::from(Ipv4Addr::new(192, 0, 2, host)))
}

fn cname(owner: &str, target: &str) -> Record {
    Record::from_rdata(name(owner), 300, RData::CNAME(CNAME(name(target))))
}

fn soa(owner: &str, ttl: u32, minimum: u32) -> Record {
    Record::from_rdata(name(owner), ttl, RData::SOA(SOA::new(name("ns."), name("admin."), 1, 1, 1, 1, minimum)))
}

fn opaque(owner: &str, code: RecordType, data: Vec<u8>) -> Record {
    Record::from_rdata(name(owner), 300, RData::Unknown { code, rdata: NULL::with(data) })
}

fn resolved(code: ResponseCode, answers: Vec<Record>, authority: Vec<Record>) -> Resolved {
    let mut resolved = Resolved::from_code(code);
    resolved.answer.answers = answers;
    resolved.answer.authority = authority;
    resolved
}

fn response(query: &Message, code: ResponseCode, answers: Vec<Record>) -> Message {
    let mut message = Message::response(query.metadata.id, OpCode::Query);
    message.metadata.response_code = code;
    message.metadata.recursion_available = true;
    message.queries = query.queries.clone();
    message.answers = answers;
    message
}

fn queried_name(query: &Message) -> String {
    query.queries[0].name().to_ascii()
}

/// Answers `query` with 192.0.2.`host`.
fn address_response(query: &Message, host: u8) -> Message {
    response(query, ResponseCode::NoError, vec![address(&queried_name(query), 300, host)])
}

/// Returns limits with which nothing times out and background tests run often.
fn limits() -> Limits {
    Limits {
        failover_delay: NEVER,
        timeout: NEVER,
        attempts: 1,
        suspicion_delay: NEVER,
        retransmit_interval: NEVER,
        idle_after: NEVER,
        check_interval: SOON,
        retest_interval: SOON,
        refresh_interval: SOON,
        ..Limits::default()
    }
}

fn start(upstreams: &[String], limits: Limits) -> Arc<Forwarder> {
    let upstreams = upstreams.iter().map(|text| text.parse().unwrap()).collect();
    let config = ForwardConfig { upstreams, host_resolvers: None };
    let forwarder = Forwarder::with_limits(config, Arc::new(|_| false), limits, None);
    tokio::spawn(Arc::clone(&forwarder).run());
    forwarder
}

fn first_status(forwarder: &Forwarder) -> Status {
    forwarder.routes().servers[0].status()
}

/// Resolves `text` and returns the last byte of its address, which tells the mock that answered.
async fn host_of(forwarder: &Arc<Forwarder>, text: &str) -> u8 {
    let answer = forwarder.resolve(&question(text)).await.unwrap().answer;
    match answer.answers.last().map(|record| &record.data) {
        Some(RData::A(address)) => address.0.octets()[3],
        _ => panic!("no address in {answer:?}"),
    }
}

async fn eventually(what: &str, condition: impl Fn() -> bool) {
    for _ in 0..3000 {
        if condition() {
            return;
        }
        tokio::time::sleep(SOON).await;
    }
    panic!("timed out waiting until {what}");
}
