//! Tests what users are told about policies. The host profiles compare the verdicts with real packets.

use super::model::Model;
use super::{add_answers, denials, explain, gaps};
use fairlead_proto::v1::policy_entry::Kind as Entry;
use fairlead_proto::v1::{
    ConnectionEnd, DataplaneAnswer, Denial, DenialReport, ExplainPolicyRequest, NodeDataplane, PodPlacement,
    PolicyMode, PolicyNode, PolicyNodeStatus, PolicyPod, PolicyPort, PolicySource, PolicyTarget,
};
use serde_json::json;

#[test]
fn lost_stamps_are_blamed_on_the_network_only_if_their_node_has_current_rules() {
    let node = |name: &str, problem: &str| PolicyNodeStatus {
        name: name.into(),
        problem: problem.into(),
        ..PolicyNodeStatus::default()
    };
    let answer = |name: &str, senders: &[&str]| {
        let stamps_lost_from = senders.iter().map(ToString::to_string).collect();
        let denials = Some(DenialReport { stamps_lost_from, ..DenialReport::default() });
        NodeDataplane { node: name.into(), answer: Some(DataplaneAnswer { denials, ..DataplaneAnswer::default() }) }
    };
    let mut nodes = [node("n1", ""), node("far", ""), node("lifted", "its rules were lifted"), node("away", "")];
    add_answers(&mut nodes, &[answer("n1", &["far", "lifted", "away"]), answer("far", &[]), answer("lifted", &[])]);
    assert_eq!(nodes[0].stamps_lost_from, ["far"]);
}

fn pod(name: &str, app: &str) -> PolicyPod {
    PolicyPod {
        namespace: "shop".into(),
        name: name.into(),
        node: "n1".into(),
        labels: [("app".into(), app.into())].into(),
        placement: PodPlacement::OnNode.into(),
        ..PolicyPod::default()
    }
}

/// Only `app=api` may reach `app=db`, whose port 5432 is published as 15432.
fn shop() -> Model {
    let app = |name: &str| json!({"matchLabels": {"app": name}});
    let rule = json!({"from": [{"podSelector": app("api")}], "ports": [{"port": 5432}]});
    let json = json!({"spec": {"podSelector": app("db"), "policyTypes": ["Ingress"], "ingress": [rule]}}).to_string();
    let port = PolicyPort { protocol: "TCP".into(), port: 5432, host_port: 15_432, ..PolicyPort::default() };
    let as_root = |pod| PolicyPod { user: "root".into(), node: "n2".into(), client_gap: "it is root".into(), ..pod };
    Model::from_iter([
        Entry::Mode(PolicyMode::Enforce.into()),
        Entry::Node(PolicyNode { name: "n1".into(), addresses: vec!["192.0.2.1".into()], ..PolicyNode::default() }),
        Entry::Policy(PolicySource { namespace: "shop".into(), name: "db".into(), json }),
        Entry::Workload(PolicyPod { ports: vec![port], ..pod("db", "db") }),
        Entry::Workload(PolicyPod { user_id: Some(1000), ..pod("api", "api") }),
        Entry::Workload(PolicyPod { user_id: Some(1000), ..pod("same-user", "other") }),
        Entry::Workload(PolicyPod { user_id: Some(1001), ..pod("other", "other") }),
        Entry::Workload(as_root(pod("root-api", "api"))),
        Entry::Workload(as_root(pod("root-other", "other"))),
        Entry::Pod(PolicyPod { placement: PodPlacement::Unregistered.into(), ..pod("by-hand", "db") }),
    ])
}

#[test]
fn verdict_follows_what_a_node_can_recognize() {
    let ingress = |client: &str, may_read: bool| {
        let targets = vec![PolicyTarget { address: "192.0.2.1:15432".into(), protocol: String::new() }];
        let request = ExplainPolicyRequest { client: client.into(), targets, node: String::new() };
        let decision = explain::explain(&shop(), &request, &|_| may_read)?.verdicts[0].ingress.clone().unwrap();
        Ok::<_, String>((decision.allowed, decision.policies.concat()))
    };
    for client in ["shop/api", "shop/same-user"] {
        assert_eq!(ingress(client, true), Ok((true, "shop/db".into())), "{client}");
    }
    for client in ["shop/other", "shop/root-api", "n1", "198.51.100.1"] {
        assert_eq!(ingress(client, true), Ok((false, "shop/db".into())), "{client}");
    }
    assert_eq!(ingress("n1", false), Ok((false, String::new())));
    assert!(ingress("shop/absent", true).unwrap_err().contains("shop/absent"));
}

#[test]
fn gaps_name_only_the_pods_that_a_policy_relies_on() {
    let model = shop();
    let policies: Vec<_> = model.policies.values().collect();
    let expected = [
        "pod shop/root-api cannot be told from its neighbours as a client: it is root",
        "pod shop/by-hand is not isolated: no agent has registered it",
    ];
    assert_eq!(gaps::find(&model, &policies, &|_| true), expected);
    assert!(gaps::find(&model, &policies, &|_| false).is_empty());
}

#[test]
fn callers_that_the_user_may_not_read_become_one() {
    let from = |pod: &str, seconds_since_last| Denial {
        caller: Some(ConnectionEnd { namespace: "secret".into(), pod: pod.into(), ..ConnectionEnd::default() }),
        attempts: 2,
        seconds_since_last,
        ..Denial::default()
    };
    let both = vec![from("a", 9), from("b", 3)];
    assert_eq!(denials::add_up(both.clone(), &|_| true), both);
    let hidden = Denial { caller: Some(ConnectionEnd::default()), attempts: 4, ..from("", 3) };
    assert_eq!(denials::add_up(both, &|_| false), [hidden]);
}

#[test]
fn selectors_without_a_pod_are_named() {
    let messages_without = |app: &str| {
        let mut model = shop();
        model.pods.retain(|pod| pod.labels["app"] != app);
        Vec::from_iter(gaps::unmatched_selectors(&model, &|_| true).into_iter().map(|it| it.message)).concat()
    };
    assert_eq!(messages_without("other"), "");
    assert_eq!(messages_without("db"), "NetworkPolicy shop/db isolates nothing: no pod matches app=db");
    assert_eq!(
        messages_without("api"),
        "NetworkPolicy shop/db allows connections from pods with app=api, but no pod matches that"
    );
}
