//! Fuzzes the parsing of DNS messages and join tokens.

use super::driver::{Target, fuzz};
use super::fixtures;
use fairlead_proto::token::JoinToken;
use fairlead_server_dns::Role;
use fairlead_server_dns::exchange::{Barrier, Exchange};
use fairlead_server_dns::message::Origin;
use fairlead_server_dns::zone::Zone;
use hickory_proto::op::{Message, ResponseCode};
use hickory_server::net::xfer::Protocol;
use serde_json::json;
use std::time::Duration;

#[test]
fn dns_messages() {
    let mut snapshot = fixtures::new_cluster();
    for (name, spec) in [
        ("web", json!({"ports": [{"name": "http", "port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}]})),
        ("db", json!({"clusterIP": "None", "ports": [{"name": "pg", "port": 5432}]})),
        ("ext", json!({"type": "ExternalName", "externalName": "example.com"})),
        ("round", json!({"type": "ExternalName", "externalName": "round.shop.svc.cluster.local"})),
    ] {
        let metadata = json!({"name": name, "namespace": "shop"});
        fixtures::create(
            &mut snapshot,
            json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}),
        );
    }
    let addresses: Vec<_> =
        (1..=120).map(|last| json!({"ip": format!("10.244.1.{last}"), "hostname": format!("db-{last}")})).collect();
    let subsets = json!([{"addresses": addresses, "ports": [{"name": "pg", "port": 5432}]}]);
    let metadata = json!({"name": "db", "namespace": "shop"});
    fixtures::create(
        &mut snapshot,
        json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": metadata, "subsets": subsets}),
    );
    let zone = Zone::new("cluster.local", 5).unwrap();
    let server = Exchange::new(Role::Server, fairlead_server::dns::changes::build(&zone, &snapshot.state, ""));
    let property = |input: &[u8]| {
        let barriers = [Barrier::Confirmed, Barrier::Stale, Barrier::TooStale, Barrier::Overloaded];
        let outcomes = [Protocol::Udp, Protocol::Tcp]
            .map(|protocol| barriers.map(|barrier| check_dns_reply(&server, barrier, protocol, input)));
        outcomes.map(|outcomes| outcomes.join(" ")).join(" ")
    };
    let dictionary = [
        "\u{3}web\u{4}shop\u{3}svc\u{7}cluster\u{5}local\0",
        "\u{2}db",
        "\u{5}_http\u{4}_tcp",
        "\u{c0}\u{c}",
        "\0\u{1}\0\u{1}",
        "\0\u{21}\0\u{1}",
        "\0\0)\u{4}\u{d0}\0\0\0\0\0\0",
        "\0\u{ff}",
        "\0\u{1}",
        "\u{3f}",
        "\u{5}db-12",
    ];
    fuzz(&Target {
        name: "dns",
        dictionary: &dictionary,
        structured: None,
        cpu_limit: Duration::from_secs(2),
        check: &property,
    });
}

/// Property: a reply parses, matches its request and fits the size limit. Responses and incomplete headers get no
/// reply.
fn check_dns_reply(server: &Exchange, barrier: Barrier, protocol: Protocol, input: &[u8]) -> String {
    let origin = Origin { client: "192.0.2.7:4242".parse().unwrap(), protocol, server: None };
    let is_request = input.len() >= 12 && input[2] & 0x80 == 0;
    let Some(bytes) = server.reply(input.to_vec(), origin, barrier) else {
        return "ignored".to_owned();
    };
    assert!(is_request && bytes[..2] == input[..2] && bytes[2] & 0x80 != 0);
    let limit = if protocol == Protocol::Udp { 1232 } else { 65_535 };
    assert!(bytes.len() <= limit, "{} bytes", bytes.len());
    let message = Message::from_vec(&bytes).unwrap();
    let code = message.metadata.response_code;
    if protocol == Protocol::Udp && message.edns.is_none() {
        assert!(bytes.len() <= 512, "{} bytes without EDNS", bytes.len());
    }
    assert_eq!(message.metadata.id.to_be_bytes(), input[..2]);
    if matches!(code, ResponseCode::NoError | ResponseCode::NXDomain | ResponseCode::ServFail) {
        if let Ok(request) = Message::from_vec(input) {
            assert_eq!(message.edns.is_some(), request.edns.is_some());
            assert_eq!(message.queries, request.queries);
        }
        if matches!(barrier, Barrier::TooStale | Barrier::Overloaded) {
            assert!(code == ResponseCode::ServFail && message.answers.is_empty());
        }
    }
    let kind = message.queries.first().map(|query| query.query_type().to_string()).unwrap_or_default();
    let answers = if message.answers.is_empty() { "none" } else { "some" };
    format!("{code} {kind} {answers} {}", if message.metadata.truncation { "cut" } else { "whole" })
}

#[test]
fn join_tokens() {
    let property = |input: &[u8]| {
        let text = String::from_utf8_lossy(input);
        match text.parse::<JoinToken>() {
            Ok(token) => {
                assert_eq!(token.to_string(), text.trim());
                assert_eq!(token.to_string().parse::<JoinToken>(), Ok(token.clone()));
                assert!(!format!("{token:?}").contains(&token.secret));
                let hash = JoinToken::hash(&token.id, &token.secret);
                assert!(JoinToken::matches(&token.id, &token.secret, &hash));
                assert!(!JoinToken::matches(&token.id, &token.secret, &hash[1..]));
                "token".to_owned()
            }
            Err(error) => {
                assert!(text.len() < 8 || !error.to_string().contains(text.as_ref()));
                format!("parts {}", "i".repeat(text.split('.').count().min(6)))
            }
        }
    };
    let dictionary = ["fl1", ".", "0123456789abcdef", "A", " ", "\n", "é"];
    fuzz(&Target {
        name: "token",
        dictionary: &dictionary,
        structured: None,
        cpu_limit: Duration::from_millis(500),
        check: &property,
    });
}
