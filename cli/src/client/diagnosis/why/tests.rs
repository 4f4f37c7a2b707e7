//! Tests for the Service diagnosis. Most cases are table rows: a fault, the first failure reported and the next
//! command.

#![allow(clippy::too_many_lines, reason = "one table")]

use super::*;
use crate::client::diagnosis::paths::PathTests;
use fairlead_proto::manifest;
use fairlead_proto::v1::{
    DataplaneAnswer, EndpointPort, Endpoints, HostCondition, HostConditionState, LookupOutcome, LookupResolver,
    NameLookup, NodeProgress, ResolveAnswer, WaitProgrammedResponse,
};
use serde_json::{Value, json};

fn service(spec: Value) -> Service {
    let value = json!({"apiVersion": "v1", "kind": "Service",
        "metadata": {"name": "web", "namespace": "default", "resourceVersion": "50"}, "spec": spec});
    manifest::decode(&value).unwrap().object.as_service().unwrap().clone()
}

fn pod(name: &str, app: &str, ready: Value) -> Arc<Pod> {
    let value = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": "default", "labels": {"app": app, "tier": "front"}},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i", "ports": [{"name": "web", "containerPort": 8080}]}]},
        "status": {"podIP": "10.244.0.1", "podIPs": [{"ip": "10.244.0.1"}], "conditions": [ready]}});
    Arc::new(manifest::decode(&value).unwrap().object.as_pod().unwrap().clone())
}

fn ready_condition() -> Value {
    json!({"type": "Ready", "status": "True"})
}

fn probe_failed_condition() -> Value {
    json!({"type": "Ready", "status": "False", "reason": "ReadinessProbeFailed", "message": "GET http://10.244.0.1:8080/: \nconnection refused"})
}

fn endpoint(address: &str, ready: bool) -> Endpoint {
    Endpoint {
        address: address.into(),
        pod_name: "a".into(),
        node_name: "n1".into(),
        ready,
        serving: ready,
        ports: vec![EndpointPort { port: 8080, protocol: "TCP".into(), ..EndpointPort::default() }],
        ..Endpoint::default()
    }
}

/// Returns an endpoint from a manually managed EndpointSlice, with a port called `name`.
fn slice_endpoint(name: &str) -> Endpoint {
    let mut result = Endpoint { slice: "old-host".into(), pod_name: String::new(), ..endpoint("192.0.2.7", true) };
    result.ports[0].name = name.into();
    result
}

fn node(name: &str, acknowledged: u64) -> NodeProgress {
    NodeProgress { name: name.into(), live: true, acknowledged, mode: "nftables".into(), ..NodeProgress::default() }
}

fn cluster_ip_spec() -> Value {
    json!({"type": "ClusterIP", "clusterIP": "10.96.0.10", "clusterIPs": ["10.96.0.10"], "selector": {"app": "web"},
        "ports": [{"port": 80, "protocol": "TCP", "targetPort": 8080}]})
}

/// Returns the facts of a healthy Service.
fn healthy_facts() -> ServiceFacts {
    ServiceFacts {
        namespace: "default".into(),
        name: "web".into(),
        service: Some(service(cluster_ip_spec())),
        pods: vec![pod("a", "web", ready_condition())],
        endpoints: Some(Endpoints { endpoints: vec![endpoint("10.244.0.1", true)], ..Endpoints::default() }),
        nodes: vec![node("n1", 60), node("n2", 60)],
        domain: "cluster.test".into(),
        ..ServiceFacts::default()
    }
}

/// Returns the text and details of the first failure (empty if there is none), and the next command.
fn first_failure(facts: &ServiceFacts) -> (String, String, String) {
    let diagnosis = diagnose_service(facts);
    let failure = diagnosis.findings.iter().find(|finding| finding.level == Level::Wrong);
    (
        failure.map(|finding| finding.text.clone()).unwrap_or_default(),
        failure.map(|finding| finding.details.join("\n")).unwrap_or_default(),
        diagnosis.next_command,
    )
}

fn facts_with(change: impl FnOnce(&mut ServiceFacts)) -> ServiceFacts {
    let mut facts = healthy_facts();
    change(&mut facts);
    facts
}

fn facts_with_spec(overrides: Value) -> ServiceFacts {
    facts_with(|facts| {
        let mut spec = cluster_ip_spec();
        for (key, value) in overrides.as_object().unwrap() {
            spec[key] = value.clone();
        }
        facts.service = Some(service(spec));
    })
}

#[test]
fn fails_if_no_manually_managed_endpoint_is_ready() {
    let mut facts = facts_with_spec(json!({"selector": {}}));
    facts.endpoints.as_mut().unwrap().endpoints[0].ready = false;
    let (text, details, _) = first_failure(&facts);
    assert_eq!((&*text, &*details), ("none of the 1 endpoint is ready", "endpoint 10.244.0.1 is not ready"));
    facts.endpoints.as_mut().unwrap().endpoints.push(endpoint("10.244.0.2", true));
    assert_eq!(first_failure(&facts).0, "");
    assert!(check_backends(&facts).iter().any(|finding| finding.text == "1 of 2 endpoints are ready"));
}

#[test]
fn claims_no_drift_only_for_nodes_that_responded() {
    let mut facts = facts_with(|facts| facts.drift = [("n1".to_owned(), 0)].into());
    let finding = nodes::check_nodes(&facts, 50);
    assert_eq!(finding.text, "all nodes (2) have programmed revision 50");
    assert_eq!(finding.details, ["drift was not examined on n2"]);
    facts.drift.insert("n2".into(), 0);
    assert!(nodes::check_nodes(&facts, 50).text.ends_with("and none reports drift"));
}

#[test]
fn a_node_fails_only_once_a_change_is_due() {
    let mut facts = facts_with(|facts| (facts.nodes[1].acknowledged, facts.due_revision) = (40, Some(40)));
    assert_eq!(nodes::check_nodes(&facts, 50), Finding::note("1 of 2 nodes are still programming revision 50"));
    facts.due_revision = Some(41);
    assert_eq!(nodes::check_nodes(&facts, 50).level, Level::Wrong);
}

#[test]
fn a_user_of_one_namespace_learns_what_was_not_examined() {
    let mut facts = healthy_facts();
    let response = |laggards| WaitProgrammedResponse { revision: 60, nodes: 3, laggards, programmed: false };
    facts.set_laggards(response(vec![node("n3", 55)]));
    let diagnosis = diagnose_service(&facts);
    assert_eq!(diagnosis.findings.iter().filter(|finding| finding.incomplete).count(), 1);
    assert_eq!(diagnosis.findings.last().unwrap().text, "all nodes (3) have programmed revision 50");
    assert_eq!(diagnosis.next_command, "fairlead describe service web -n default");
    facts.set_laggards(response(vec![node("n3", 40)]));
    assert_eq!(first_failure(&facts).0, "1 of 3 nodes may not be serving the Service correctly");
}

#[test]
fn names_a_ready_pod_of_the_other_ip_family() {
    let mut facts = facts_with_spec(json!({"ipFamilies": ["IPv6"], "clusterIP": "fd00::a", "clusterIPs": ["fd00::a"]}));
    facts.endpoints = Some(Endpoints::default());
    assert_eq!(first_failure(&facts).1, "pod a: has no IPv6 address");
}

#[test]
fn reports_first_failure_and_next_command() {
    let named_port = || facts_with_spec(json!({"ports": [{"port": 80, "protocol": "TCP", "targetPort": "http"}]}));
    let dual_stack = || {
        facts_with_spec(
            json!({"clusterIPs": ["10.96.0.10", "fd00:96::a"], "ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": "PreferDualStack"}),
        )
    };
    let mark_unready =
        |facts: &mut ServiceFacts| facts.endpoints.as_mut().unwrap().endpoints[0] = endpoint("10.244.0.1", false);
    let rows: Vec<(ServiceFacts, &str, &str, &str)> = vec![
        (healthy_facts(), "", "", "fairlead trace n1 default/web:80/tcp --node n1"),
        (
            facts_with(|facts| {
                facts.service = None;
                facts.other_services = vec!["team/web".into(), "default/webb".into(), "default/db".into()];
            }),
            "Service web not found in namespace default",
            "similar Services: team/web, default/webb",
            "fairlead why web -n team",
        ),
        (
            facts_with(|facts| (facts.service, facts.namespace) = (None, "pod".into())),
            "Service web not found in namespace pod",
            "`why` diagnoses only Services, given as NAME or NAMESPACE/NAME",
            "fairlead describe pod web",
        ),
        (
            facts_with(|facts| facts.service = None),
            "Service web not found in namespace default",
            "",
            "fairlead get services -n default",
        ),
        (
            facts_with(|facts| {
                facts.pods = vec![pod("a", "webb", ready_condition()), pod("b", "db", ready_condition())]
            }),
            "selector app=web matches none of the 2 pods in namespace default",
            "closest match: pod a has app=webb instead of app=web",
            "fairlead get pods -n default --show-labels",
        ),
        (facts_with(|facts| facts.pods.clear()), "matches none of the 0 pods", "", "fairlead get pods -A -l app=web"),
        (
            facts_with(|facts| {
                facts.pods = vec![pod("a", "web", probe_failed_condition())];
                mark_unready(facts);
            }),
            "selector app=web matches 1 pod, but none is ready",
            "pod a: ReadinessProbeFailed: GET http://10.244.0.1:8080/: connection refused",
            "fairlead describe pod a -n default",
        ),
        (
            facts_with(|facts| {
                let endpoint = &mut facts.endpoints.as_mut().unwrap().endpoints[0];
                (endpoint.ready, endpoint.lost) = (false, true);
            }),
            "none is ready",
            "pod a: its node has stopped sending heartbeats",
            "fairlead describe node n1",
        ),
        (
            facts_with(|facts| {
                let endpoint = &mut facts.endpoints.as_mut().unwrap().endpoints[0];
                (endpoint.ready, endpoint.terminating) = (false, true);
            }),
            "none is ready",
            "pod a: its node is drained",
            "fairlead describe node n1",
        ),
        (
            facts_with(|facts| facts.endpoints.as_mut().unwrap().endpoints[0].weight = Some(0)),
            "all ready endpoints have weight 0",
            "",
            "fairlead annotate pods -n default -l app=web fairlead.io/weight-",
        ),
        (
            named_port(),
            "Service port 80 targets the named port \"http\" (TCP), which is missing from 1 of 1 selected \
                 pods; their named ports: web (TCP)",
            "",
            "fairlead describe pod a -n default",
        ),
        (
            dual_stack(),
            "no ready endpoint has an IPv6 address, so connections to fd00:96::a are refused",
            "",
            "fairlead get endpoints web -n default -o yaml",
        ),
        (facts_with_spec(json!({"selector": {}})), "", "", "fairlead trace n1 default/web:80/tcp --node n1"),
        (
            {
                let mut facts = facts_with_spec(json!({"selector": {}}));
                facts.endpoints = None;
                facts
            },
            "the Service has no selector, and no endpoints have been created for it",
            "",
            "fairlead describe service web -n default",
        ),
        (
            {
                let mut facts = facts_with_spec(json!({"selector": {}}));
                facts.endpoints.as_mut().unwrap().endpoints = vec![slice_endpoint("pg")];
                facts
            },
            "Service port 80 needs an endpoint port named \"\" (TCP); the endpoints' ports: \"pg\" (TCP)",
            "",
            "fairlead get endpointslices -n default -o yaml",
        ),
        (
            facts_with(|facts| {
                facts.pods.clear();
                facts.endpoints.as_mut().unwrap().endpoints = vec![slice_endpoint("")];
            }),
            "",
            "",
            "fairlead trace n1 default/web:80/tcp --node n1",
        ),
        (
            facts_with(|facts| facts.nodes[1].acknowledged = 40),
            "1 of 2 nodes may not be serving the Service correctly",
            "node n2 is at revision 40, but the Service last changed at revision 50",
            "fairlead check",
        ),
        (
            facts_with(|facts| facts.nodes[1].error = "Operation not permitted".into()),
            "1 of 2 nodes",
            "node n2: Operation not permitted",
            "fairlead check",
        ),
        (
            facts_with(|facts| facts.nodes[0].live = false),
            "1 of 2 nodes",
            "node n1 has stopped sending heartbeats and may still be using the rules of revision 60",
            "fairlead check",
        ),
        (
            facts_with(|facts| {
                facts.drift.insert("n1".into(), 3);
            }),
            "1 of 2 nodes",
            "node n1: another program changed the kernel rules (3 differences)",
            "fairlead check",
        ),
        (facts_with(|facts| facts.nodes.clear()), "no node has an agent", "", "fairlead check"),
    ];
    for (facts, text, details, next) in rows {
        let (actual_text, actual_details, actual_next) = first_failure(&facts);
        assert!(
            actual_text.contains(text) && actual_text.is_empty() == text.is_empty(),
            "{actual_text:?} for {text:?}"
        );
        assert_eq!(actual_details, details, "{actual_text}");
        assert_eq!(actual_next, next, "{actual_text}");
    }
}

#[test]
fn notes_are_not_failures() {
    let texts = |facts: &ServiceFacts| {
        diagnose_service(facts).findings.into_iter().map(|finding| finding.text).collect::<Vec<_>>().join("\n")
    };
    let local = facts_with_spec(
        json!({"type": "NodePort", "internalTrafficPolicy": "Local", "externalTrafficPolicy": "Local"}),
    );
    let output = texts(&local);
    assert!(output.contains("ClusterIP traffic is dropped on nodes without a ready endpoint (n2)"), "{output}");
    assert!(output.contains("external traffic is dropped on nodes without a ready endpoint (n2)"), "{output}");
    assert_eq!(first_failure(&local).0, "");
    let output = texts(&healthy_facts());
    assert!(output.contains("DNS: web.default.svc.cluster.test should resolve to 10.96.0.10"), "{output}");
    let half_ready = facts_with(|facts| facts.pods.push(pod("b", "web", probe_failed_condition())));
    assert!(texts(&half_ready).contains("1 of 2 selected pods are ready"), "{}", texts(&half_ready));
    let alias = facts_with_spec(
        json!({"type": "ExternalName", "externalName": "db.example.com", "clusterIP": "", "clusterIPs": [], "ports": []}),
    );
    assert!(texts(&alias).contains("is a DNS alias for db.example.com"), "{}", texts(&alias));
    assert_eq!(diagnose_service(&alias).next_command, "fairlead describe service web -n default");
    let headless = facts_with_spec(json!({"clusterIP": "None", "clusterIPs": ["None"]}));
    assert!(
        texts(&headless).contains("DNS: web.default.svc.cluster.test should resolve to 10.244.0.1"),
        "{}",
        texts(&headless)
    );
}

#[test]
fn failing_host_condition_applies_only_to_affected_services() {
    let facts_with_condition = |state: HostConditionState, services: Vec<String>| {
        let condition = HostCondition {
            r#type: "ServiceRouteAvailable".into(),
            state: state.into(),
            reason: "NoRoute".into(),
            message: "no route to 10.96.0.0/12".into(),
            fix: "ip route add 10.96.0.0/12 dev eth0".into(),
            services,
        };
        facts_with(|facts| facts.nodes[1].host_conditions = vec![condition])
    };
    let other_services = |count: usize| (0..count).map(|index| format!("team/s{index}")).collect::<Vec<_>>();
    for services in [Vec::new(), vec!["default/web".into()], other_services(100)] {
        let (text, _, next) = first_failure(&facts_with_condition(HostConditionState::Failing, services));
        assert_eq!(text, "ServiceRouteAvailable fails on node n2 (NoRoute): no route to 10.96.0.0/12");
        assert_eq!(next, "ip route add 10.96.0.0/12 dev eth0");
    }
    assert_eq!(first_failure(&facts_with_condition(HostConditionState::Failing, other_services(99))).0, "");
    assert_eq!(first_failure(&facts_with_condition(HostConditionState::Warning, Vec::new())).0, "");
    let unknown = diagnose_service(&facts_with_condition(HostConditionState::Unknown, Vec::new())).findings;
    assert!(
        unknown.iter().any(|finding| finding.level == Level::Warn && finding.text.ends_with("on n1, n2")),
        "{unknown:?}"
    );
}

#[test]
fn truncates_long_pod_lists() {
    let many = facts_with(|facts| {
        facts.pods = (0..9).map(|n| pod(&format!("p{n}"), "web", probe_failed_condition())).collect();
        facts.endpoints = None;
    });
    let (_, details, next) = first_failure(&many);
    assert_eq!(details.lines().count(), MAX_LISTED + 1, "{details}");
    assert!(details.ends_with("and 4 more"), "{details}");
    assert_eq!(next, "fairlead describe pod p0 -n default");
}

#[test]
fn dns_passes_only_on_nodes_that_resolved_the_name() {
    let response = |address: &str| {
        let lookup = NameLookup {
            resolver: LookupResolver::NodeLocal.into(),
            name: "web".into(),
            outcome: LookupOutcome::Resolved.into(),
            addresses: vec![address.into()],
            ..NameLookup::default()
        };
        DataplaneAnswer { resolve: Some(ResolveAnswer { lookups: vec![lookup] }), ..DataplaneAnswer::default() }
    };
    let facts = facts_with(|facts| {
        facts.nodes.extend([node("n3", 60), node("n4", 60)]);
        let answers = [("n1", "10.96.0.10"), ("n2", "10.96.0.10"), ("n3", "10.96.0.11")];
        facts.responses = answers.map(|(name, address)| (name.to_owned(), response(address))).into();
    });
    let diagnosis = diagnose_service(&facts);
    let dns = diagnosis.findings.iter().filter(|finding| finding.text.starts_with("DNS on"));
    let dns: Vec<_> = dns.map(|finding| (finding.level, finding.text.as_str())).take(3).collect();
    assert_eq!(
        dns,
        [
            (Level::Wrong, "DNS on n3: node-local DNS resolves web to 10.96.0.11; expected 10.96.0.10"),
            (Level::Warn, "DNS on n4: name resolution was not examined: the agent did not respond"),
            (Level::Ok, "DNS on n1, n2: node-local DNS resolves web"),
        ]
    );
    assert_eq!(diagnosis.next_command, "journalctl -u fairlead-agent");
}

fn load_balancer(status: Value) -> ServiceFacts {
    let mut facts = facts_with_spec(json!({"type": "LoadBalancer"}));
    facts.service.as_mut().unwrap().status = Some(serde_json::from_value(status).unwrap());
    facts
}

fn rendered(facts: &ServiceFacts) -> String {
    diagnose_service(facts).findings.iter().map(|finding| finding.render(false)).collect()
}

#[test]
fn explains_load_balancer_address() {
    let condition =
        |kind, status, reason, message| json!({"type": kind, "status": status, "reason": reason, "message": message});
    let pending = condition("AddressAssigned", "False", "PoolExhausted", "pool lan has no free address");
    let (text, _, next) = first_failure(&load_balancer(json!({"conditions": [pending]})));
    assert_eq!(text, "the LoadBalancer address is pending (PoolExhausted): pool lan has no free address");
    assert_eq!(next, "fairlead describe addresspools");

    let assigned = condition("AddressAssigned", "True", "Assigned", "192.0.2.200 from pool lan");
    let unannounced = condition("AddressAnnounced", "False", "NoEligibleNode", "no node for 192.0.2.200");
    let (text, ..) = first_failure(&load_balancer(json!({"conditions": [assigned, unannounced]})));
    assert_eq!(text, "the LoadBalancer address is not announced (NoEligibleNode): no node for 192.0.2.200");

    let announced = condition("AddressAnnounced", "True", "Announced", "192.0.2.200 from node n1");
    let working = load_balancer(json!({"conditions": [assigned, announced]}));
    assert_eq!(first_failure(&working).0, "");
    assert!(rendered(&working).contains("announced: 192.0.2.200 from node n1"), "{}", rendered(&working));

    let without_pool = load_balancer(json!({}));
    assert_eq!(first_failure(&without_pool).0, "", "its ClusterIP and NodePorts work");
    assert!(rendered(&without_pool).contains("no address pool serves"), "{}", rendered(&without_pool));
    let manual = load_balancer(json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}}));
    assert!(!rendered(&manual).contains("pool"), "{}", rendered(&manual));
}

#[test]
fn an_address_in_conflict_or_still_probed_fails_with_its_own_advice() {
    for (reason, advice) in [("AddressConflict", "fix: free the address"), ("AddressProbing", "its owner first")] {
        let condition = json!({"type": "AddressAnnounced", "status": "False", "reason": reason});
        let (text, details, _) = first_failure(&load_balancer(json!({"conditions": [condition]})));
        assert!(text.contains(reason) && details.starts_with(advice), "{text}: {details}");
    }
}

#[test]
fn a_known_cause_comes_before_failed_connections_and_those_before_their_condition() {
    use crate::client::diagnosis::paths::tests::{answer, result};
    use fairlead_proto::v1::{PathKind, PathOutcome, PathResult};
    let failing = |name: &str| HostCondition {
        r#type: name.into(),
        state: HostConditionState::Failing.into(),
        fix: format!("fix {name}"),
        ..HostCondition::default()
    };
    let mut facts = facts_with(|facts| facts.nodes[0].host_conditions = vec![failing("ServicePathAvailable")]);
    assert_eq!(first_failure(&facts).2, "fairlead describe node n1");
    let failure = result(PathKind::ClusterIp, "10.96.0.10:80", "n1", PathOutcome::PathFailed);
    let answers = vec![answer("n1", vec![PathResult { service: facts.path(), ..failure }], 0)];
    facts.paths = Some(Arc::new(PathTests::new(Ok(answers))));
    assert_eq!(first_failure(&facts).2, "fairlead trace n1 10.96.0.10:80/tcp --node n1");
    facts.nodes[0].host_conditions.push(failing("ServiceRouteAvailable"));
    assert_eq!(first_failure(&facts).2, "fix ServiceRouteAvailable");
}

#[test]
fn warns_about_ejected_endpoints_of_this_service() {
    let ejection = |service: &str, endpoint: &str| fairlead_proto::v1::Ejection {
        service: service.into(),
        endpoint: endpoint.into(),
        reason: "Refused".into(),
        duration_ms: 12_300,
    };
    let ejections = vec![ejection("default/web", "10.244.0.1:8080"), ejection("default/db", "10.244.0.2:5432")];
    let facts = facts_with(|facts| {
        let answer = DataplaneAnswer { ejections, ..DataplaneAnswer::default() };
        facts.responses = [("n1".into(), answer.clone()), ("n2".into(), answer)].into();
    });
    let finding = ejections::check_ejections(&facts).unwrap();
    assert_eq!(finding.level, Level::Warn);
    assert_eq!(finding.details, ["10.244.0.1:8080 is ejected on n1, n2 for 12s: connection refused"]);
    assert!(rendered(&facts).contains(&finding.details[0]));
    assert_eq!(ejections::check_ejections(&healthy_facts()), None);
}

#[test]
fn distinguishes_node_outages() {
    for (reason, expected) in [
        ("AgentNotResponding", "its endpoints stay in service"),
        ("HostUnreachable", "its host is unreachable"),
        ("NodeShutdown", "its host has shut down"),
        ("NodeStatusUnknown", "has stopped sending heartbeats"),
    ] {
        let facts = facts_with(|facts| {
            facts.nodes[1].live = false;
            facts.outages.insert("n2".into(), reason.into());
        });
        let (_, details, _) = first_failure(&facts);
        assert!(details.starts_with("node n2") && details.contains(expected), "{details}");
    }
}

#[test]
fn names_the_pod_that_holds_the_address() {
    let mut blocked = Arc::unwrap_or_clone(pod("a", "web", ready_condition()));
    let (r#type, status, message) = ("PodIPConflict".into(), "True".into(), "also that of pod team/b".into());
    let conflict = fairlead_proto::v1::Condition { r#type, status, message, ..Default::default() };
    blocked.status.as_mut().unwrap().conditions.push(conflict);
    let service = Some(service(json!({"selector": {"app": "web"}, "ports": [{"port": 80}]})));
    let findings = check_backends(&ServiceFacts { service, pods: vec![blocked.into()], ..ServiceFacts::default() });
    assert_eq!(findings[0].details, ["pod a: PodIPConflict: also that of pod team/b"]);
}

#[test]
fn says_for_how_long_clients_wait() {
    for (annotation, expected) in [("10s", true), ("0s", false)] {
        let mut facts = healthy_facts();
        let metadata = facts.service.as_mut().unwrap().metadata.as_mut().unwrap();
        metadata.annotations.insert("fairlead.io/wait-for-endpoint".into(), annotation.into());
        let findings = diagnose_service(&facts).findings;
        assert_eq!(findings.iter().any(|finding| finding.text.starts_with("for the first ")), expected, "{annotation}");
    }
}

#[test]
fn names_the_nodes_that_ignore_the_scheduler() {
    let notes = |scheduler: &str, modes: [&str; 2]| {
        let mut facts = healthy_facts();
        let metadata = facts.service.as_mut().unwrap().metadata.as_mut().unwrap();
        metadata.annotations.insert("fairlead.io/scheduler".into(), scheduler.into());
        for (node, mode) in facts.nodes.iter_mut().zip(modes) {
            node.mode = mode.into();
        }
        let texts = diagnose_service(&facts).findings.into_iter().map(|finding| finding.text);
        texts.filter(|text| text.starts_with("scheduler")).collect::<Vec<_>>()
    };
    assert_eq!(
        notes("lc", ["nftables", "iptables"]),
        ["scheduler lc needs IPVS mode, so connections are balanced at random on n1, n2"]
    );
    assert_eq!(
        notes("mh", ["nftables", "iptables"]),
        ["scheduler mh needs IPVS or nftables mode, so connections are balanced at random on n2"]
    );
    assert!(notes("mh", ["nftables", "ipvs"]).is_empty());
    assert!(notes("lc", ["ipvs", ""]).is_empty());
}
