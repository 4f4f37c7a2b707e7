//! Tests of the findings on test connections, and the values that the tests of `why` and the UI share.

use super::*;
use crate::client::diagnosis::findings::{Level, any_wrong};
use crate::client::diagnosis::health::{Health, first_problem};
use fairlead_proto::manifest;
use fairlead_proto::v1::PathKind::{ClusterIp, LoadBalancer, NodePort};
use fairlead_proto::v1::PathOutcome::{EndpointsFailed, NotTested, Passed, PathFailed};
use fairlead_proto::v1::{AddressAssignment, DataplaneAnswer, PathAnswer, UntestedReason};
use serde_json::{Value, json};

/// Returns a result for `shop/web` at the `address` that `node` translates.
pub fn result(kind: PathKind, address: &str, node: &str, outcome: PathOutcome) -> PathResult {
    let message = if outcome == Passed { "" } else { "the cause" }.into();
    let (service, address, node) = ("shop/web".into(), address.into(), node.into());
    PathResult { service, kind: kind.into(), address, node, outcome: outcome.into(), message, untested_reason: 0 }
}

/// Returns the response of `sender`.
pub fn answer(sender: &str, results: Vec<PathResult>, left_out: u32) -> NodeDataplane {
    let answer = DataplaneAnswer { paths: Some(PathAnswer { results, left_out }), ..DataplaneAnswer::default() };
    NodeDataplane { node: sender.into(), answer: Some(answer) }
}

fn service(overrides: Value) -> Service {
    let mut spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9"],
        "ports": [{"port": 80, "protocol": "TCP", "nodePort": 30080}]});
    overrides.as_object().unwrap().iter().for_each(|(key, value)| spec[key] = value.clone());
    let value = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": "shop"},
        "spec": spec, "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.200"}]}}});
    let assignment = AddressAssignment { ip: "192.0.2.200".into(), nodes: vec!["n1".into()], ..Default::default() };
    Service { assignments: vec![assignment], ..manifest::decode(&value).unwrap().object.as_service().unwrap().clone() }
}

fn nodes(count: usize) -> Vec<NodeProgress> {
    let node = |n| NodeProgress { name: format!("n{n}"), live: true, mode: "nftables".into(), ..Default::default() };
    (1..=count).map(node).collect()
}

/// Two nodes that have tested every path of one Service.
struct World {
    service: Service,
    nodes: Vec<NodeProgress>,
    answers: Vec<NodeDataplane>,
}

impl World {
    fn with(change: impl FnOnce(&mut Self)) -> Self {
        let own = |node| result(ClusterIp, "10.96.0.9:80", node, Passed);
        let first = vec![own("n1"), result(NodePort, "192.0.2.2:30080", "n2", Passed)];
        let address = result(LoadBalancer, "192.0.2.200:80", "n1", Passed);
        let second = vec![own("n2"), result(NodePort, "192.0.2.1:30080", "n1", Passed), address];
        let answers = vec![answer("n1", first, 0), answer("n2", second, 0)];
        let mut world = Self { service: service(json!({})), nodes: nodes(2), answers };
        change(&mut world);
        world
    }

    fn results(&mut self, node: usize) -> &mut Vec<PathResult> {
        &mut self.answers[node].answer.as_mut().unwrap().paths.as_mut().unwrap().results
    }

    fn why(&self) -> Vec<Finding> {
        PathTests::new(Ok(self.answers.clone())).evaluate_service(&self.service, &self.nodes)
    }

    fn check(&self) -> Vec<Finding> {
        PathTests::new(Ok(self.answers.clone())).evaluate_cluster(&[&self.service], &self.nodes)
    }
}

fn render(findings: &[Finding]) -> String {
    findings.iter().map(|finding| finding.render(true)).collect()
}

#[test]
fn success_says_what_passed() {
    let world = World::with(|_| {});
    let text = "test connections passed: ClusterIP on n1, n2; NodePort through n1, n2; LoadBalancer address through n1";
    assert_eq!(world.why(), [Finding::ok(text)]);
    assert_eq!(world.check(), [Finding::ok(format!("{text}, for 1 Service"))]);
}

#[test]
fn any_failed_connection_fails_why_and_check() {
    for (node, index) in [(0, 0), (0, 1), (1, 0), (1, 1), (1, 2)] {
        for outcome in [PathFailed, EndpointsFailed] {
            let world = World::with(|world| world.results(node)[index].set_outcome(outcome));
            assert!(any_wrong(world.why().iter()) && any_wrong(world.check().iter()), "{node} {index} {outcome:?}");
        }
    }
    let world = World::with(|world| world.results(1)[1] = result(NodePort, "192.0.2.1:30080", "n1", PathFailed));
    let failure = &world.why()[0];
    assert_eq!(failure.details[0], "from n2 through n1 to NodePort 192.0.2.1:30080 of shop/web: the cause");
    assert_eq!(failure.hint, "fairlead trace n2 192.0.2.1:30080/tcp --node n1");
    assert!(
        failure.details.iter().any(|line| line.contains("NetworkPolicy")),
        "a trace obeys policies, and probes do not"
    );
}

#[test]
fn unconfirmed_failure_is_a_warning_even_if_another_node_passes() {
    let world = World::with(|world| {
        let mut late = result(LoadBalancer, "192.0.2.200:80", "n1", NotTested);
        late.set_untested_reason(UntestedReason::Unconfirmed);
        world.nodes = nodes(3);
        world.answers.push(answer("n3", vec![result(ClusterIp, "10.96.0.9:80", "n3", Passed), late], 0));
    });
    let tests = PathTests::new(Ok(world.answers.clone()));
    let of_node = Vec::from_iter(tests.node_problem(&world.nodes[0]));
    let in_lists = tests.service_failures(&world.service, &world.nodes);
    assert_eq!(Health::of_traffic(&in_lists, &tests, &world.service, &world.nodes), Health::Unchecked);
    for findings in [world.why(), world.check(), of_node, in_lists] {
        let problem = first_problem(&findings).unwrap();
        assert_eq!(problem.level, Level::Warn);
        assert_eq!(
            problem.details,
            ["from n3 through n1 to LoadBalancer address 192.0.2.200:80 of shop/web: the cause"]
        );
    }
    assert_eq!(tests.node_problem(&world.nodes[1]), None);
}

#[test]
fn what_has_no_passed_result_is_reported_as_not_tested() {
    fn add_udp(world: &mut World) {
        let ports = json!([{"port": 80, "protocol": "TCP", "nodePort": 30080}, {"port": 53, "protocol": "UDP"}]);
        world.service = service(json!({"ports": ports}));
    }
    fn route(world: &mut World) {
        world.service.assignments[0].routed = true;
        world.results(1).pop();
    }
    // The change, whether it leaves the diagnosis incomplete, and what is said about it.
    type Case = (fn(&mut World), bool, &'static str);
    let cases: [Case; 12] = [
        (|it| it.results(0)[0].message = "no full-size packets".into(), false, "on n1: no full-size packets"),
        (add_udp, false, "port 53/UDP: only TCP is tested"),
        (route, false, "192.0.2.200: only a client behind the router"),
        (|it| drop(it.results(1).pop()), false, "192.0.2.200: no other node on its network segment"),
        (|it| drop(it.results(0).pop()), false, "NodePort 30080 (IPv4) on n2: no other node tested it"),
        (|it| it.results(0)[1] = result(NodePort, "192.0.2.2:30080", "n2", NotTested), false, "on n2: the cause"),
        (|it| it.results(0)[1].outcome = 99, false, "NodePort 30080 on n2"),
        (|it| it.service = service(json!({"externalIPs": ["192.0.2.7"]})), false, "external address 192.0.2.7"),
        (|it| it.service = service(json!({"clusterIPs": ["10.96.0.9", "fd::9"]})), false, "ClusterIP fd::9 on n1, n2"),
        (|it| it.answers[1].answer = None, true, "from n2: the agent did not respond"),
        (|it| it.answers[1].answer = Some(DataplaneAnswer::default()), true, "from n2: the agent or its server is too"),
        (|it| it.nodes = nodes(3), true, "from n3: the agent did not respond"),
    ];
    for (change, is_incomplete, expected) in cases {
        let world = World::with(change);
        let findings = world.why();
        let [passed, untested] = &findings[..] else { panic!("{expected}: {}", render(&findings)) };
        assert_eq!((passed.level, untested.incomplete), (Level::Ok, is_incomplete), "{expected}");
        assert!(untested.level != Level::Wrong && render(&findings).contains(expected), "{}", render(&findings));
        let checked = world.check();
        assert_eq!(checked.iter().any(|finding| finding.incomplete), is_incomplete, "{}", render(&checked));
        assert!(checked.len() > 1 && !any_wrong(checked.iter()), "{}", render(&checked));
    }
}

#[test]
fn nothing_is_claimed_unless_a_connection_passed() {
    let no_results = |it: &mut World| it.answers = vec![answer("n1", Vec::new(), 0), answer("n2", Vec::new(), 0)];
    let headless = World::with(|it| {
        no_results(it);
        it.service = service(json!({"clusterIP": "None", "clusterIPs": ["None"]}));
    });
    let declined =
        World::with(|it| (0..2).for_each(|n| it.results(n).iter_mut().for_each(|it| it.set_outcome(NotTested))));
    let (refused, world) = (PathTests::new(Err("refused".into())), World::with(no_results));
    let reports = [&headless, &declined, &world].into_iter().flat_map(|world| [world.why(), world.check()]);
    let errors = [refused.evaluate_service(&world.service, &world.nodes), refused.evaluate_cluster(&[], &world.nodes)];
    for findings in reports.chain(errors) {
        assert!(findings[0].incomplete, "{}", render(&findings));
        assert!(findings.iter().all(|it| !matches!(it.level, Level::Ok | Level::Wrong)), "{}", render(&findings));
    }
    assert!(render(&headless.why()).contains("headless"));
}

#[test]
fn an_address_on_a_node_that_is_gone_fails_unless_a_connection_passed() {
    for (is_live, expected) in [(true, "node n1, which does not respond"), (false, "node n1, which is not live")] {
        let mut world = World::with(|world| (world.answers[0].answer, world.nodes[0].live) = (None, is_live));
        assert!(!any_wrong(world.why().iter()), "{}", render(&world.why()));
        world.results(1).pop();
        for findings in [world.why(), world.check()] {
            assert!(findings[0].level == Level::Wrong && findings[0].details[0].ends_with(expected), "{findings:?}");
        }
    }
}

#[test]
fn a_silent_majority_fails_why() {
    assert!(!any_wrong(World::with(|world| world.nodes = nodes(4)).why().iter()));
    let findings = World::with(|world| world.nodes = nodes(5)).why();
    assert_eq!(findings[0].text, "3 of 5 live nodes do not respond, so their hosts may be down");
}

#[test]
fn output_is_bounded_and_counts_the_services_left_out() {
    let nodes = nodes(200);
    let failures = |node: &NodeProgress| {
        let failure = |index: usize| PathResult {
            service: format!("shop/s{index}"),
            ..result(ClusterIp, "10.96.0.9:80", &node.name, [PathFailed, EndpointsFailed][index % 2])
        };
        answer(&node.name, (0..64).map(failure).collect(), 1)
    };
    let tests = PathTests::new(Ok(nodes.iter().map(failures).collect()));
    let text = render(&tests.evaluate_cluster(&[&service(json!({}))], &nodes));
    assert!(text.lines().count() < 100 && text.contains("195 more nodes") && text.contains("27 more"), "{text}");
    assert!(text.contains("the sample left out 1 of 1 Service"), "{text}");
}

/// Returns whether `why` lists a node's result for a UDP port, which the line about the protocol should replace.
fn lists_udp_result(untested_reason: i32, message: &str) -> bool {
    let world = World::with(|world| {
        let ports = json!([{"port": 80, "protocol": "TCP", "nodePort": 30080}, {"port": 53, "protocol": "UDP"}]);
        world.service = service(json!({"ports": ports}));
        let untested = result(ClusterIp, "10.96.0.9:53", "n1", NotTested);
        world.results(0).push(PathResult { untested_reason, message: message.into(), ..untested });
    });
    render(&world.why()).contains("10.96.0.9:53 on n1")
}

#[test]
fn other_protocol_is_recognized_by_its_reason() {
    assert!(!lists_udp_result(UntestedReason::Protocol.into(), "other words"));
    assert!(lists_udp_result(UntestedReason::Other.into(), "only TCP Fast Open failed"));
    assert!(lists_udp_result(99, "only TCP Fast Open failed"));
}

#[test]
fn other_protocol_without_a_reason_is_recognized_by_the_released_words() {
    assert!(!lists_udp_result(0, "only TCP ports can be probed"));
    assert!(lists_udp_result(0, "other words"));
}
