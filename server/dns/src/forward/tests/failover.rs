//! Upstreams that are slow, dead or failing.

use super::mock::Mock;
use super::{
    SOON, address_response, eventually, first_status, host_of, limits, queried_name, question, response, start,
};
use crate::forward::ForwardError;
use crate::forward::health::Status;
use crate::forward::limits::Limits;
use futures::FutureExt as _;
use hickory_proto::op::ResponseCode;
use std::collections::HashSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::net::UdpSocket;

#[tokio::test]
async fn an_unneeded_upstream_gets_no_traffic() {
    let (first, second, corp) = (Mock::answering(1).await, Mock::answering(2).await, Mock::answering(3).await);
    let upstreams = [first.entry(), second.entry(), corp.zone_entry("corp")];
    let forwarder = start(&upstreams, Limits { probe_interval: SOON, ..limits() });
    assert_eq!(host_of(&forwarder, "a.example.").await, 1);
    eventually("the first is probed repeatedly", || first.received().len() > 3).await;
    assert!(second.received().is_empty() && corp.received().is_empty());
}

#[tokio::test]
async fn errors_move_on_without_marking_the_upstream_down() {
    for code in [ResponseCode::ServFail, ResponseCode::Refused, ResponseCode::NotImp, ResponseCode::FormErr] {
        let failing = Mock::start(move |received| Some(response(&received.query, code, Vec::new()))).await;
        let working = Mock::answering(2).await;
        let forwarder = start(&[failing.entry(), working.entry()], limits());
        assert_eq!(host_of(&forwarder, "a.example.").await, 2);
        assert_eq!(first_status(&forwarder), Status::Up);
        let alone = start(&[failing.entry()], limits());
        assert_eq!(alone.resolve(&question("a.example.")).await.unwrap().answer.code, ResponseCode::ServFail);
    }
}

#[tokio::test]
async fn nxdomain_is_final() {
    let first = Mock::start(|received| Some(response(&received.query, ResponseCode::NXDomain, Vec::new()))).await;
    let second = Mock::answering(2).await;
    let forwarder = start(&[first.entry(), second.entry()], limits());
    assert_eq!(forwarder.resolve(&question("a.example.")).await.unwrap().answer.code, ResponseCode::NXDomain);
    assert!(second.received().is_empty());
}

#[tokio::test]
async fn a_closed_port_fails_over_without_delay() {
    // A socket that is connected elsewhere keeps the port reserved, but the kernel refuses datagrams for it.
    let closed = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let working = Mock::answering(2).await;
    closed.connect(working.address).await.unwrap();
    let forwarder = start(&[closed.local_addr().unwrap().to_string(), working.entry()], limits());
    assert_eq!(host_of(&forwarder, "a.example.").await, 2);
    assert_eq!(first_status(&forwarder), Status::Down);
}

#[tokio::test]
async fn a_silent_upstream_gives_way_until_it_responds() {
    let ((first, resume), second) = (Mock::paused(1).await, Mock::answering(2).await);
    let forwarder = start(
        &[first.entry(), second.entry()],
        Limits { failover_delay: SOON, timeout: SOON * 10, attempts: 300, ..limits() },
    );
    assert_eq!(host_of(&forwarder, "a.example.").await, 2);
    assert_eq!(first_status(&forwarder), Status::Down);
    resume.send_replace(true);
    eventually("the first is up", || first_status(&forwarder) == Status::Up).await;
}

#[tokio::test]
async fn a_slow_upstream_wins_over_a_later_answer() {
    let ((first, resume), second) = (Mock::paused(1).await, Mock::answering(2).await);
    let forwarder = start(&[first.entry(), second.entry()], Limits { failover_delay: SOON, ..limits() });
    let resume_later = async {
        eventually("the second is asked", || !second.received_for("a.example.").is_empty()).await;
        tokio::time::sleep(SOON).await;
        resume.send_replace(true);
    };
    assert_eq!(tokio::join!(host_of(&forwarder, "a.example."), resume_later).0, 1);
}

#[tokio::test]
async fn an_error_is_retried_as_the_c_library_would() {
    let has_failed = AtomicBool::new(false);
    let upstream = Mock::start(move |received| {
        let fails = queried_name(&received.query) == "a.example." && !has_failed.swap(true, Ordering::Relaxed);
        Some(if fails {
            response(&received.query, ResponseCode::ServFail, Vec::new())
        } else {
            address_response(&received.query, 1)
        })
    })
    .await;
    assert_eq!(host_of(&start(&[upstream.entry()], Limits { attempts: 2, ..limits() }), "a.example.").await, 1);
}

#[tokio::test]
async fn an_upstream_that_drops_edns_is_asked_without() {
    let upstream =
        Mock::start(|received| received.query.edns.is_none().then(|| address_response(&received.query, 1))).await;
    let forwarder = start(&[upstream.entry()], Limits { retransmit_interval: SOON, ..limits() });
    assert_eq!([host_of(&forwarder, "a.example.").await, host_of(&forwarder, "b.example.").await], [1, 1]);
    assert!(upstream.received_for("b.example.")[0].query.edns.is_none());
}

#[tokio::test]
async fn the_test_fails_for_an_upstream_that_answers_only_from_its_cache() {
    for has_uplink in [true, false] {
        let upstream = Mock::start(move |received| {
            let is_known = has_uplink || [".", "www.a.example."].contains(&queried_name(&received.query).as_str());
            Some(if is_known {
                address_response(&received.query, 1)
            } else {
                response(&received.query, ResponseCode::ServFail, Vec::new())
            })
        })
        .await;
        let forwarder = start(&[upstream.entry()], limits());
        host_of(&forwarder, "www.a.example.").await;
        assert_eq!(forwarder.describe(Some(super::NEVER)).await[0].test.clone().unwrap().is_ok(), has_uplink);
    }
}

#[tokio::test]
async fn a_lost_datagram_is_sent_again() {
    let seen = Mutex::new(HashSet::new());
    let upstream = Mock::start(move |received| {
        let is_first = seen.lock().unwrap().insert(received.query.metadata.id);
        (!is_first).then(|| address_response(&received.query, 1))
    })
    .await;
    let forwarder = start(&[upstream.entry()], Limits { retransmit_interval: SOON, ..limits() });
    assert_eq!(host_of(&forwarder, "a.example.").await, 1);
}

#[tokio::test]
async fn a_query_in_flight_sees_a_late_recovery() {
    const LOST_COPIES: usize = 8;
    let copies = Mutex::new(0);
    let upstream = Mock::start(move |received| {
        let mut copies = copies.lock().unwrap();
        *copies += usize::from(queried_name(&received.query) == "a.example.");
        (*copies > LOST_COPIES).then(|| address_response(&received.query, 1))
    })
    .await;
    let forwarder = start(&[upstream.entry()], Limits { retransmit_interval: SOON, timeout: SOON * 500, ..limits() });
    assert_eq!(host_of(&forwarder, "a.example.").await, 1);
}

#[tokio::test]
async fn dead_upstreams_are_still_tried_but_leave_room_for_other_questions() {
    let dead = Mock::start(|_| None).await;
    let short = Limits { failover_delay: SOON, timeout: SOON * 10, questions: 2, ..limits() };
    let forwarder = start(&[dead.entry()], short);
    assert_eq!(forwarder.resolve(&question("a.example.")).await, Err(ForwardError::Unreachable));
    assert_eq!(first_status(&forwarder), Status::Down);
    assert!(forwarder.resolve(&question("b.example.")).now_or_never().is_none());
    assert_eq!(forwarder.resolve(&question("c.example.")).await, Err(ForwardError::Overload));
    eventually("it is asked again", || !dead.received_for("b.example.").is_empty()).await;
}
