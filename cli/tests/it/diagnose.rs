//! Runs `trace`, `why`, `check` and `dataplane diff` against mock servers. Covers the requests sent, the output, exit
//! codes and one-line error messages.

use crate::mock::{Mock, Reaction, fairlead};
use fairlead_proto::v1::*;
use serde_json::{Value, json};

fn objects() -> [Value; 4] {
    [
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": "default", "resourceVersion": "12"},
            "spec": {"type": "ClusterIP", "clusterIP": "10.96.0.10", "clusterIPs": ["10.96.0.10"], "selector": {"app": "web"},
                "ports": [{"name": "http", "port": 80, "protocol": "TCP", "targetPort": 8080}]}}),
        json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "web", "namespace": "default", "resourceVersion": "40"},
            "subsets": [{"addresses": [{"ip": "10.244.1.2", "targetRef": {"kind": "Pod", "name": "p", "namespace": "default"}}], "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}]}]}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "default", "uid": "u", "labels": {"app": "web"}},
            "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i", "ports": [{"containerPort": 8080}]}]},
            "status": {"podIP": "10.244.1.2", "podIPs": [{"ip": "10.244.1.2"}], "conditions": [{"type": "Ready", "status": "True"}]}}),
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"},
            "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}}),
    ]
}

fn progress(acknowledged: u64) -> NodeProgress {
    NodeProgress {
        name: "n1".into(),
        live: true,
        acknowledged,
        mode: "nftables".into(),
        server: "s1".into(),
        host_conditions: vec![HostCondition {
            r#type: "ForwardingEnabled".into(),
            state: HostConditionState::Ok.into(),
            ..HostCondition::default()
        }],
        ..NodeProgress::default()
    }
}

fn dataplane_response(change: impl FnOnce(&mut DataplaneAnswer)) -> DataplaneResponse {
    let mut answer = DataplaneAnswer { mode: "nftables".into(), revision: 41, ..DataplaneAnswer::default() };
    change(&mut answer);
    DataplaneResponse { nodes: vec![NodeDataplane { node: "n1".into(), answer: Some(answer) }] }
}

fn path_answer(outcome: PathOutcome) -> PathAnswer {
    let result = PathResult {
        service: "default/web".into(),
        kind: PathKind::ClusterIp.into(),
        address: "10.96.0.10:80".into(),
        node: "n1".into(),
        outcome: outcome.into(),
        message: "connections time out".into(),
        ..PathResult::default()
    };
    PathAnswer { results: vec![result], left_out: 0 }
}

fn diff_response(count: u64) -> DataplaneResponse {
    let names = (0..count).map(|n| format!("element missing in ip frontends: {n}")).collect();
    let lookup = |resolver: LookupResolver| NameLookup {
        resolver: resolver.into(),
        name: "web.default.svc.cluster.test".into(),
        outcome: LookupOutcome::Resolved.into(),
        addresses: vec!["10.96.0.10".into()],
        ..NameLookup::default()
    };
    dataplane_response(|answer| {
        answer.diff = Some(DataplaneDiff { names, count, revision: 41, settings: Vec::new() });
        answer.paths = Some(path_answer(PathOutcome::Passed));
        answer.resolve =
            Some(ResolveAnswer { lookups: [LookupResolver::NodeLocal, LookupResolver::Host].map(lookup).into() });
    })
}

fn trace_to(destination: &str) -> Traced {
    let end = TraceEnd { verdict: "reaches".into(), destination: destination.into(), masqueraded: true, share: 1.0 };
    let step = TraceStep {
        hook: "nat prerouting".into(),
        chain: "services".into(),
        rule: "meta priority set …".into(),
        effect: "in frontends maps to pool 1".into(),
        share: 1.0,
    };
    Traced { steps: vec![step], ends: vec![end], more: 0 }
}

async fn start_mock(dataplane: Option<DataplaneResponse>) -> Mock {
    let mock = Mock::start().await.with_objects(&objects());
    {
        let mut state = mock.state.lock().unwrap();
        let member = MemberStatus { name: "s1".into(), leader: true, voter: true, ..MemberStatus::default() };
        state.status = StatusResponse {
            revision: 41,
            members: vec![member],
            nodes: vec![progress(41)],
            cluster_domain: "cluster.test".into(),
            ..StatusResponse::default()
        };
        state.programmed = WaitProgrammedResponse { programmed: true, revision: 41, nodes: 1, laggards: Vec::new() };
        state.dataplane = dataplane;
    }
    mock
}

fn trace_response(kernel: &str) -> DataplaneResponse {
    dataplane_response(|answer| {
        answer.trace = Some(TraceAnswer {
            service: "default/web".into(),
            revision: 41,
            intent: Some(trace_to("10.244.1.2:8080")),
            kernel: Some(trace_to(kernel)),
            ..TraceAnswer::default()
        });
    })
}

#[tokio::test]
async fn trace_prints_addresses_ports_and_revisions() {
    let mock = start_mock(Some(trace_response("10.244.1.2:8080"))).await;
    let output = fairlead(&[&mock], &["trace", "default/p", "default/web:http"], "").await;
    assert_eq!(output.code, 0, "{}", output.stderr);
    for part in [
        "tcp 10.244.1.2 -> 10.96.0.10:80 on node n1 (nftables, applied revision 41)",
        "Service default/web is at revision 12; its endpoints are at revision 40.",
        "which matches the desired state at revision 41",
        "reaches 10.244.1.2:8080, with the node's address as its source",
    ] {
        assert!(output.stdout.contains(part), "{part}: {}", output.stdout);
    }
    let request = mock.state.lock().unwrap().dataplane_requests.pop().unwrap();
    let query =
        TraceQuery { source: "10.244.1.2".into(), destination: "10.96.0.10".into(), port: 80, protocol: "TCP".into() };
    assert_eq!((request.node.as_str(), request.trace), ("n1", Some(query)), "the node must default to the pod's node");

    let output = fairlead(&[&mock], &["trace", "n1", "10.96.0.10:53/udp", "-o", "json"], "").await;
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!(
        report["packet"],
        json!({"source": "192.0.2.1", "destination": "10.96.0.10", "port": 53, "protocol": "UDP"})
    );
    assert_eq!((report["agree"].as_bool(), report["serviceRevision"].as_u64()), (Some(true), Some(12)));
    assert_eq!(report["kernel"]["ends"][0]["destination"], "10.244.1.2:8080");

    mock.state.lock().unwrap().dataplane = Some(trace_response("10.96.0.10:80"));
    let output = fairlead(&[&mock], &["trace", "192.0.2.9", "10.96.0.10:80", "--node", "n1"], "").await;
    assert_eq!(output.code, 0);
    assert!(
        output.stdout.contains("Actual path through the kernel rules:")
            && output.stdout.contains("Next: fairlead dataplane diff --node n1")
    );
}

#[tokio::test]
async fn trace_and_diff_errors_are_one_line() {
    let disconnected = start_mock(None).await;
    let unresponsive =
        start_mock(Some(DataplaneResponse { nodes: vec![NodeDataplane { node: "n1".into(), answer: None }] })).await;
    let outdated = start_mock(Some(dataplane_response(|_| {}))).await;
    let failing =
        start_mock(Some(dataplane_response(|answer| answer.error = "netlink: Operation not permitted".into()))).await;
    for (mock, args, fragment) in [
        (&disconnected, &["trace", "n1", "10.96.0.10:80"][..], "is not connected to any server"),
        (&unresponsive, &["trace", "n1", "10.96.0.10:80"], "node n1 did not respond in time"),
        (&outdated, &["trace", "n1", "10.96.0.10:80"], "the agent on node n1 is too old to trace"),
        (&failing, &["trace", "n1", "10.96.0.10:80"], "node n1: netlink: Operation not permitted"),
        (&disconnected, &["trace", "192.0.2.9", "10.96.0.10:80"], "which node to trace on; pass --node NAME"),
        (&disconnected, &["trace", "n1", "10.96.0.10"], "expected DST:PORT"),
        (&disconnected, &["trace", "n1", "10.96.0.10:x"], "\"x\" is not a port"),
        (&disconnected, &["trace", "n1", "default/web:x"], "service default/web has no port named \"x\""),
        (&disconnected, &["trace", "n1", "[fd00::1]:80"], "have no IP family in common"),
        (&disconnected, &["trace", "nobody", "10.96.0.10:80"], "not found"),
        (&disconnected, &["trace", "default/nobody", "10.96.0.10:80"], "not found"),
        (&disconnected, &["dataplane", "diff", "--node", "x"], "is not connected to any server"),
        (&unresponsive, &["dataplane", "diff"], "node n1 did not respond in time"),
        (&outdated, &["dataplane", "diff"], "the agent on node n1 is too old to compare"),
    ] {
        let output = fairlead(&[mock], args, "").await;
        assert!(
            output.code == 1 && output.stderr.contains(fragment) && output.stderr.lines().count() == 1,
            "{args:?}: {} {}",
            output.code,
            output.stderr
        );
    }
}

#[tokio::test]
async fn dataplane_diff_exits_1_on_differences() {
    let mock = start_mock(Some(diff_response(0))).await;
    let output = fairlead(&[&mock], &["dataplane", "diff", "--node", "n1"], "").await;
    assert_eq!(
        (output.code, output.stdout.as_str()),
        (0, "node n1 (nftables) matches the desired state at revision 41\n")
    );
    mock.state.lock().unwrap().dataplane = Some(diff_response(2));
    let output = fairlead(&[&mock], &["dataplane", "diff", "--node", "n1"], "").await;
    assert_eq!((output.code, output.stderr.as_str()), (1, ""), "{}", output.stdout);
    assert!(
        output.stdout.contains("has 2 differences")
            && output.stdout.contains("\n  element missing in ip frontends: 1\n")
    );
    let output = fairlead(&[&mock], &["dataplane", "diff", "-o", "json"], "").await;
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!((output.code, report["nodes"][0]["count"].as_u64()), (1, Some(2)));
}

#[tokio::test]
async fn check_reports_failures_with_hints() {
    let mock = start_mock(Some(diff_response(0))).await;
    let output = fairlead(&[&mock], &["check"], "").await;
    assert!(output.code == 0 && output.stdout.ends_with("All is well.\n"), "{} {}", output.stdout, output.stderr);
    mock.state.lock().unwrap().dataplane = Some(diff_response(9));
    let output = fairlead(&[&mock], &["check"], "").await;
    assert_eq!(output.code, 1);
    assert!(
        output.stdout.contains("[wrong] another program changed the kernel rules: 9 differences"),
        "{}",
        output.stdout
    );
    assert!(output.stdout.contains("hint: ") && output.stdout.ends_with("Something is wrong.\n"), "{}", output.stdout);
    mock.state.lock().unwrap().status.nodes[0].error = "iptables is not installed: install the package iptables".into();
    let output = fairlead(&[&mock], &["check", "-o", "json"], "").await;
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!(
        (output.code, report["ok"].as_bool(), report["nodes"][0]["ok"].as_bool()),
        (1, Some(false), Some(false))
    );
    mock.state.lock().unwrap().status.nodes.clear();
    let output = fairlead(&[&mock], &["check"], "").await;
    assert!(output.code == 1 && output.stdout.contains("no node has an agent"), "{}", output.stdout);
    mock.state.lock().unwrap().status.members[0].leader = false;
    let output = fairlead(&[&mock], &["check", "-o", "json"], "").await;
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    let finding = &report["sections"][0]["findings"][1];
    assert_eq!(
        (finding["level"].as_str(), finding["text"].as_str()),
        (Some("wrong"), Some("the cluster has no leader")),
        "{report:#}"
    );
    assert_eq!(finding["see"], "CHECKS.md#leader");
}

#[tokio::test]
async fn check_and_why_follow_the_test_connections() {
    let mock = start_mock(None).await;
    for (outcome, code, summary, is_tested) in [
        (Some(PathOutcome::Passed), 0, "All is well.\n", true),
        (Some(PathOutcome::PathFailed), 1, "Something is wrong.\n", true),
        (Some(PathOutcome::EndpointsFailed), 1, "Something is wrong.\n", true),
        (Some(PathOutcome::NotTested), 0, "could not be completed.\n", false),
        (None, 0, "could not be completed.\n", false),
    ] {
        let mut response = diff_response(0);
        response.nodes[0].answer.as_mut().unwrap().paths = outcome.map(path_answer);
        mock.state.lock().unwrap().dataplane = Some(response);
        let output = fairlead(&[&mock], &["check"], "").await;
        assert!(output.code == code && output.stdout.ends_with(summary), "{outcome:?}: {output:?}");
        let tolerant = fairlead(&[&mock], &["check", "--tolerate-service-faults"], "").await;
        assert_eq!(tolerant.code, i32::from(outcome == Some(PathOutcome::PathFailed)), "{tolerant:?}");
        let output = fairlead(&[&mock], &["why", "web", "-o", "json"], "").await;
        let report: Value = serde_json::from_str(&output.stdout).unwrap();
        let verdict = (output.code, report["works"].as_bool(), report["trafficTested"].as_bool());
        assert_eq!(verdict, (code, Some(code == 0), Some(is_tested)), "{report:#}");
    }
    let requests = std::mem::take(&mut mock.state.lock().unwrap().dataplane_requests);
    let queries: Vec<_> = requests.into_iter().filter_map(|request| Some(request.paths?.services.join(","))).collect();
    assert_eq!(queries[..3], ["", "", "default/web"]);
}

#[tokio::test]
async fn check_reports_a_service_without_endpoints_and_fails_if_it_selects_a_pod() {
    let mock = start_mock(Some(diff_response(0))).await;
    for (removed, code, summary) in
        [(Kind::Endpoints, 1, "is wrong.\n"), (Kind::Pod, 0, "is down: it has no ready endpoint.\n")]
    {
        mock.state.lock().unwrap().objects.retain(|key, _| key.kind != removed);
        let output = fairlead(&[&mock], &["check"], "").await;
        assert!(output.code == code && output.stdout.ends_with(summary), "{output:?}");
        assert!(output.stdout.contains("no ready endpoint") && output.stdout.contains(" default/web\n"), "{output:?}");
    }
}

#[tokio::test]
async fn why_fails_without_waiting_for_a_read_that_needs_the_lost_quorum() {
    let mock = start_mock(None).await;
    // One read looks the name up, and one begins the diagnosis.
    mock.state.lock().unwrap().read_reactions.extend([Reaction::Hang, Reaction::Hang]);
    mock.state.lock().unwrap().status.members[0].leader = false;
    let output = fairlead(&[&mock], &["why", "web"], "").await;
    assert!(output.code == 1 && output.stdout.contains("[wrong] the servers have no quorum"), "{output:?}");
}

#[tokio::test]
async fn check_exits_2_when_it_cannot_run() {
    let mock = start_mock(None).await;
    let output = fairlead(&[&mock], &["check"], "").await;
    assert!(
        output.code == 2 && output.stdout.is_empty() && output.stderr.contains("not connected to any server"),
        "{} {}",
        output.stdout,
        output.stderr
    );
    let output = fairlead(&[&mock], &["check", "--role", "agent"], "").await;
    assert!(output.code == 1 && output.stderr.contains("--pre"), "{}", output.stderr);
}

#[tokio::test]
async fn check_pre_runs_without_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["check", "--pre", "--role", "server", "-o", "json", "--data-dir", dir.path().to_str().unwrap()];
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_fairlead"));
    let output = command.args(args).env_remove("FAIRLEAD_CONFIG").env_remove("FAIRLEAD_SERVER").output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let names: Vec<&str> =
        report["sections"].as_array().unwrap().iter().filter_map(|item| item["name"].as_str()).collect();
    assert_eq!(names, ["kernel", "privileges", "ports", "disk", "limits", "clock", "Service range"]);
    assert_eq!(output.status.code(), Some(if report["ok"] == true { 0 } else { 1 }), "{report:#}");
    let disk = report["sections"][3]["findings"].as_array().unwrap();
    assert!(disk.iter().any(|item| item["text"].as_str().unwrap().contains("ms (p99 of 50 writes)")), "{disk:#?}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn why_suggests_exactly_one_next_command() {
    let mock = start_mock(Some(diff_response(0))).await;
    let next_steps =
        |out: &str| out.lines().filter(|line| line.starts_with("Next: ")).map(str::to_owned).collect::<Vec<_>>();
    let output = fairlead(&[&mock], &["why", "web"], "").await;
    assert_eq!(output.code, 0, "{} {}", output.stdout, output.stderr);
    assert_eq!(next_steps(&output.stdout), ["Next: fairlead trace n1 default/web:80/tcp --node n1"]);
    assert!(output.stdout.contains("DNS on n1: the host's resolver resolves web.default."), "{}", output.stdout);

    let output = fairlead(&[&mock], &["why", "wbe"], "").await;
    assert_eq!(
        (output.code, next_steps(&output.stdout)),
        (1, vec!["Next: fairlead get services -n default".to_owned()])
    );
    assert!(output.stdout.contains("similar Services: default/web"), "{}", output.stdout);
    let output = fairlead(&[&mock], &["why", "web", "-n", "team"], "").await;
    assert_eq!(next_steps(&output.stdout), ["Next: fairlead why web -n default"]);

    mock.state.lock().unwrap().dataplane = Some(diff_response(1));
    let output = fairlead(&[&mock], &["why", "default/web", "-o", "json"], "").await;
    let report: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!(
        (output.code, report["works"].as_bool(), report["next"].as_str()),
        (1, Some(false), Some("fairlead check"))
    );
}
