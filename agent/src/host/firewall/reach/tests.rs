//! Tests the verdicts on a node with a private and a public address.

use super::firewall::Firewall;
use super::judge::Judge;
use crate::host::firewall::programs::Rules;
use crate::host::ruleset::{Copies, Ruleset};
use crate::host::usage::tests::service;
use crate::kernel::catalog::{HOST_RULES_CHAIN, HOST_RULES_TABLE};
use crate::kernel::network::tests::{host, ips};
use crate::packet_path::marks::PASSED_MARK;
use crate::plan::NodeFacts;
use fairlead_proto::model::assignment;
use fairlead_proto::v1::{Audience, ExposedFrontend, ExposureAnswer, ExposureQuery, ServiceItem};
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView};
use serde_json::json;

const PUBLIC: &str = "203.0.113.11:30080";

/// A LoadBalancer Service with the NodePort 30080, an address that n1 announces, and an endpoint on another node.
fn load_balancer(change: impl FnOnce(&mut ServiceItem)) -> ServiceView {
    let plain = service(30080, &["10.0.0.12"]);
    let mut item =
        ServiceItem { r#type: "LoadBalancer".into(), load_balancer_ips: vec!["10.0.0.200".into()], ..plain.item() };
    item.annotations.insert(assignment::ITEM_KEY.into(), r#"[{"ip":"10.0.0.200","nodes":["n1"]}]"#.into());
    change(&mut item);
    ServiceView::new(&item, plain.endpoints)
}

/// Returns a firewall from the lines of its filter table and of its copies, in which `@` starts the copies' names.
fn firewall(filter: &str, copies: &str) -> Firewall {
    let mut firewall =
        Firewall { host: Rules { all: Ruleset::default(), native: Ruleset::default() }, copies: Copies::default() };
    firewall.host.all.add_iptables("iptables", false, &format!("*filter\n{filter}\nCOMMIT\n"));
    let mangle = format!(
        "*mangle\n:PREROUTING ACCEPT\n:@ -\n:@-INPUT -\n:@-PASS -\n-A PREROUTING -m conntrack --ctstate NEW -j @\n\
         -A @-PASS -j MARK --set-xmark PASSED\n{copies}\nCOMMIT\n"
    );
    let mangle = mangle.replace('@', HOST_RULES_CHAIN).replace("PASSED", &format!("{PASSED_MARK:#x}/{PASSED_MARK:#x}"));
    firewall.copies.add_iptables("iptables", false, &mangle);
    firewall
}

fn answer(firewall: &Firewall, service: ServiceView, query: ExposureQuery, has_time: bool) -> ExposureAnswer {
    let mut view = NodeView::default();
    view.services.insert(NamespacedName::new("default", "web"), service);
    let network = host(&[("eth0", "10.0.0.11/24"), ("eth1", "203.0.113.11/24"), ("docker0", "172.17.0.1/16")]);
    let node_ips = ips(&["10.0.0.11", "203.0.113.11", "172.17.0.1"]);
    let facts = NodeFacts { node_name: "n1".into(), node_ips, ..NodeFacts::default() };
    let query = ExposureQuery { services: vec!["default/web".into()], ..query };
    Judge::new(&view, &facts, &network, firewall, false).answer(&query, || has_time).unwrap()
}

fn frontends(firewall: &Firewall, service: ServiceView) -> Vec<ExposedFrontend> {
    answer(firewall, service, ExposureQuery::default(), true).frontends
}

fn at_public_address(firewall: &Firewall, service: ServiceView, client: &str) -> ExposedFrontend {
    let all = answer(firewall, service, ExposureQuery { client: client.into(), ..Default::default() }, true).frontends;
    all.into_iter().find(|frontend| frontend.address == PUBLIC).unwrap()
}

#[test]
fn lists_every_address_except_those_of_bridges_and_other_nodes() {
    let addresses = |service| -> Vec<(String, bool)> {
        frontends(&firewall("", ""), service).into_iter().map(|it| (it.address, it.is_public)).collect()
    };
    let expected = [("10.0.0.200:80".into(), false), ("10.0.0.11:30080".into(), false), (PUBLIC.into(), true)];
    assert_eq!(addresses(load_balancer(|_| {})), expected);
    let elsewhere = r#"[{"ip":"10.0.0.200","nodes":["n2"]}]"#;
    let moved = load_balancer(|item| drop(item.annotations.insert(assignment::ITEM_KEY.into(), elsewhere.into())));
    assert_eq!(addresses(moved), expected[1..]);
}

#[test]
fn source_ranges_are_not_blamed_for_the_clients_that_they_admit() {
    let restricted = load_balancer(|item| item.load_balancer_source_ranges = vec!["198.51.100.0/24".into()]);
    let found = at_public_address(&firewall(":FORWARD DROP", ""), restricted, "");
    assert!(found.audience() == Audience::Nobody && found.reason.contains("FORWARD"), "{found:?}");
}

#[test]
fn default_denial_leaves_the_allowed_network() {
    let firewall = firewall(
        ":INPUT DROP\n-A INPUT -s 198.51.100.0/24 -j ACCEPT",
        "-A @ -j @-INPUT\n-A @ -m mark ! --mark PASSED -j DROP\n-A @-INPUT -s 198.51.100.0/24 -g @-PASS",
    );
    let frontend = at_public_address(&firewall, load_balancer(|_| {}), "");
    assert_eq!((frontend.audience(), &frontend.exceptions[..]), (Audience::Some, &["198.51.100.0/24".to_owned()][..]));
    assert_eq!(frontend.reason, "the DROP policy of chain INPUT in iptables table filter");
    let query = ExposureQuery { only_open_public_node_ports: true, ..ExposureQuery::default() };
    assert_eq!(answer(&firewall, load_balancer(|_| {}), query, true).frontends, []);
}

#[test]
fn names_the_ban_and_not_the_default() {
    let firewall = firewall(
        ":INPUT DROP\n:FORWARD ACCEPT\n:DOCKER-USER -\n-A FORWARD -j DOCKER-USER\n-A DOCKER-USER -s 198.51.100.66/32 -j DROP",
        "-A @ -s 198.51.100.66/32 -j DROP",
    );
    let service = || load_balancer(|item| item.annotations.clear());
    let frontend = at_public_address(&firewall, service(), "");
    assert_eq!((frontend.audience(), &frontend.exceptions[..]), (Audience::Anyone, &["198.51.100.66".to_owned()][..]));
    let reason = at_public_address(&firewall, service(), "198.51.100.66").reason;
    assert_eq!(reason, "rule 1 of chain DOCKER-USER in iptables table filter (DROP)");
}

#[test]
fn rule_that_cannot_be_judged_is_named() {
    let rule = "-m set --match-set bans src -j DROP";
    let firewall = firewall(&format!(":INPUT ACCEPT\n-A INPUT {rule}"), &format!("-A @ {rule}"));
    let frontend = at_public_address(&firewall, load_balancer(|_| {}), "");
    assert_eq!(frontend.audience(), Audience::Unknown);
    assert_eq!(frontend.reason, "cannot judge rule 1 of chain INPUT in iptables table filter");
}

#[test]
fn named_set_of_nftables_is_judged_by_its_elements() {
    let (family, table) = ("inet", HOST_RULES_TABLE);
    let is_banned = json!({"op": "==", "left": {"payload": {"protocol": "ip", "field": "saddr"}}, "right": "@bans"});
    let listing = json!({"nftables": [
        {"table": {"family": family, "name": table}},
        {"set": {"family": family, "table": table, "name": "bans", "elem": ["198.51.100.66"]}},
        {"chain": {"family": family, "table": table, "name": "in", "type": "nat", "hook": "prerouting", "prio": -130}},
        {"rule": {"family": family, "table": table, "chain": "in", "expr": [{"match": is_banned}, {"drop": null}]}},
    ]});
    let mut firewall = firewall("", "");
    firewall.copies.add_nftables(&listing.to_string()).unwrap();
    let frontend = at_public_address(&firewall, load_balancer(|_| {}), "");
    assert_eq!((frontend.audience(), frontend.exceptions), (Audience::Anyone, vec!["198.51.100.66".to_owned()]));
}

#[test]
fn translated_packet_must_pass_too() {
    let frontend = at_public_address(&firewall(":INPUT ACCEPT\n:FORWARD DROP", ""), load_balancer(|_| {}), "");
    assert_eq!(frontend.audience(), Audience::Nobody);
    assert_eq!(frontend.reason, "the DROP policy of chain FORWARD in iptables table filter");
}

#[test]
fn source_ranges_restrict_all_but_external_addresses() {
    let service = load_balancer(|item| {
        item.load_balancer_source_ranges = vec!["10.0.0.0/24".into()];
        item.external_ips = vec!["192.0.2.1".into()];
    });
    let audiences: Vec<Audience> =
        frontends(&firewall("", ""), service).iter().map(ExposedFrontend::audience).collect();
    assert_eq!(audiences, [Audience::Some, Audience::Anyone, Audience::Some, Audience::Some]);
}

#[test]
fn local_policy_closes_a_node_without_an_endpoint() {
    let service = load_balancer(|item| item.external_local = true);
    assert_eq!(at_public_address(&firewall("", ""), service, "").audience(), Audience::Nobody);
}

#[test]
fn container_is_no_outside_client_and_a_late_service_is_left_out() {
    let query = ExposureQuery { client: "172.17.0.2".into(), ..ExposureQuery::default() };
    assert!(answer(&firewall("", ""), load_balancer(|_| {}), query, true).is_client_inside);
    let late = answer(&firewall("", ""), load_balancer(|_| {}), ExposureQuery::default(), false);
    assert_eq!(late.left_out, ["default/web"]);
}
