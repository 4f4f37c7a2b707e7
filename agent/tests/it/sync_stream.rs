//! Tests the agent against a mock server: the sync protocol, restarts, reconnects and probes. The agent runs in dry-run
//! mode.

use crate::common::agent::assert_within;
use crate::common::mock_server::{accept_stream, start_server};
use crate::common::{endpoint, endpoint_changes, full_delta, service};
use fairlead_agent::shutdown::StopHandle;
use fairlead_agent::view::store::ViewStore;
use fairlead_agent::{Config, Mode, RunOptions, run_with};
use fairlead_proto::hangs;
use fairlead_proto::v1::{
    Condition, Container, DataplaneQuery, EndpointRef, ExecAction, Goodbye, HostCheckAnswer, HostCheckQuery,
    HttpGetAction, IntOrString, Leave, NodeDelta, ObjectMeta, Pod, PodReadiness, PodSpec, PodStatus, Probe,
    TcpSocketAction, Welcome, agent_message::Kind, int_or_string, server_message,
};
use fairlead_proto::view::NodeView;
use std::path::Path;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// An agent running as a task of the test's runtime.
struct Agent {
    cancel: CancellationToken,
    handle: StopHandle,
    task: tokio::task::JoinHandle<()>,
}

impl Agent {
    fn start(servers: &[&str], state_dir: &Path) -> Self {
        let config = Config {
            node_name: "node1".into(),
            servers: servers.iter().map(|server| (*server).to_owned()).collect(),
            mode: Mode::DryRun,
            state_dir: state_dir.to_owned(),
            node_ip: Some("127.0.0.1".parse().unwrap()),
            renew_seconds: 1,
            grace_seconds: 5,
            ..Config::default()
        };
        let cancel = CancellationToken::new();
        let options = RunOptions::default();
        let handle = options.stop.clone();
        let running = run_with(config, options, cancel.clone());
        Self { cancel, handle, task: tokio::spawn(async move { running.await.unwrap() }) }
    }

    async fn stop(self) {
        self.cancel.cancel();
        self.task.await.unwrap();
    }
}

fn example_view() -> NodeView {
    let mut view = NodeView::default();
    let endpoints = vec![endpoint("10.244.1.2", "node1", &["80/TCP"]), endpoint("10.244.2.2", "node2", &["80/TCP"])];
    view.fold(&full_delta(7, &[(service("web", "10.96.0.10", &["80/TCP"]), endpoints)])).unwrap();
    view
}

fn remove_endpoint(view: &mut NodeView, to: u64) -> NodeDelta {
    let removed = EndpointRef { address: "10.244.2.2".into(), ..EndpointRef::default() };
    let endpoints = endpoint_changes("web", &[removed], &[]);
    let mut delta = NodeDelta { from: Some(view.revision), to, endpoints, ..NodeDelta::default() };
    view.fold(&delta).unwrap();
    delta.digest = view.digest();
    delta
}

#[tokio::test]
async fn acknowledges_multi_part_delta_only_when_complete() {
    let (address, mut streams) = start_server().await;
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&[&address], state.path());
    let mut stream = accept_stream(&mut streams).await;
    assert_eq!(
        (stream.hello.node_name.as_str(), stream.hello.have, stream.hello.mode.as_str()),
        ("node1", 0, "dry-run")
    );
    assert_eq!((stream.hello.renew_seconds, stream.hello.grace_seconds, stream.hello.probes_pods), (1, 5, true));
    assert_eq!(stream.hello.node_ips, ["127.0.0.1"]);
    stream.send_welcome().await;

    let mut view = example_view();
    let full_delta = view.to_delta();
    let first_part = NodeDelta { endpoints: vec![], digest: vec![], more: true, ..full_delta.clone() };
    let last_part = NodeDelta {
        from: Some(0),
        to: 7,
        endpoints: full_delta.endpoints,
        digest: full_delta.digest,
        ..NodeDelta::default()
    };
    stream.send_delta(first_part).await;
    let early_ack = tokio::time::timeout(Duration::from_millis(200), stream.next_applied()).await;
    assert!(early_ack.is_err(), "a partial delta must not be acknowledged");
    stream.send_delta(last_part).await;
    assert_eq!(stream.next_applied().await, 7);

    stream.send_delta(remove_endpoint(&mut view, 9)).await;
    assert_eq!(stream.next_applied().await, 9);
    // An empty delta is acknowledged too, because its digest confirms the view.
    stream.send_delta(NodeDelta { from: Some(9), to: 9, digest: view.digest(), ..NodeDelta::default() }).await;
    assert_eq!(stream.next_applied().await, 9);

    stream
        .send(server_message::Kind::DataplaneQuery(DataplaneQuery {
            query_id: 4,
            rules: true,
            ..DataplaneQuery::default()
        }))
        .await;
    let response = loop {
        if let Kind::Dataplane(response) = stream.next().await {
            break response;
        }
    };
    assert_eq!(
        (response.query_id, response.revision, response.mode.as_str(), response.error.as_str()),
        (4, 9, "dry-run", "")
    );
    assert!(
        response.rules.contains("-A KUBE-SERVICES -d 10.96.0.10/32 -p tcp")
            && response.rules.contains("--to-destination 10.244.1.2:80"),
        "{}",
        response.rules
    );
    assert!(!response.rules.contains("10.244.2.2"));
    assert_eq!(response.frontends[0].backends, ["10.244.1.2:80"]);
    loop {
        if let Kind::Heartbeat(heartbeat) = stream.next().await
            && heartbeat.applied == 9
        {
            break;
        }
    }
    agent.stop().await;
}

#[tokio::test]
async fn resumes_on_another_server() {
    let ((first_address, mut first_streams), (second_address, mut second_streams)) =
        (start_server().await, start_server().await);
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&[&first_address, &second_address], state.path());
    let (mut first, mut other_streams) = tokio::select! {
        stream = accept_stream(&mut first_streams) => (stream, second_streams),
        stream = accept_stream(&mut second_streams) => (stream, first_streams),
    };
    let mut view = example_view();
    first.send_welcome().await;
    first.send_delta(view.to_delta()).await;
    assert_eq!(first.next_applied().await, 7);
    first.send(server_message::Kind::Goodbye(Goodbye { reason: "test".into() })).await;
    let mut second = accept_stream(&mut other_streams).await;
    assert_eq!((second.hello.have, &second.hello.digest, second.hello.cluster_id.as_str()), (7, &view.digest(), "c1"));
    second.send_welcome().await;
    second.send_delta(remove_endpoint(&mut view, 8)).await;
    assert_eq!(second.next_applied().await, 8);

    agent.stop().await;
}

#[tokio::test]
async fn abandons_unresponsive_server() {
    let unresponsive = crate::common::mock_server::start_unresponsive_server().await;
    let (address, mut streams) = start_server().await;
    let state = tempfile::tempdir().unwrap();
    // In either order, the agent tries the unresponsive server before it opens its second stream to the working one.
    let agent = Agent::start(&[&unresponsive, &address], state.path());
    for _ in 0..2 {
        let stream = accept_stream(&mut streams).await;
        stream.send(server_message::Kind::Goodbye(Goodbye::default())).await;
    }
    agent.stop().await;
}

#[tokio::test]
async fn resumes_from_saved_view_after_restart() {
    let (address, mut streams) = start_server().await;
    let state = tempfile::tempdir().unwrap();
    let mut view = example_view();
    let agent = Agent::start(&[&address], state.path());
    let mut first = accept_stream(&mut streams).await;
    first.send_welcome().await;
    first.send_delta(view.to_delta()).await;
    assert_eq!(first.next_applied().await, 7);
    first.send_delta(remove_endpoint(&mut view, 8)).await;
    assert_eq!(first.next_applied().await, 8);
    agent.stop().await;
    drop(first);
    let agent = Agent::start(&[&address], state.path());
    let mut second = accept_stream(&mut streams).await;
    assert_eq!((second.hello.have, &second.hello.digest, second.hello.cluster_id.as_str()), (8, &view.digest(), "c1"));
    second.send_welcome().await;
    second.send_delta(NodeDelta { from: Some(8), to: 8, digest: view.digest(), ..NodeDelta::default() }).await;
    assert_eq!(second.next_applied().await, 8);
    agent.stop().await;
}

#[tokio::test]
async fn programs_updates_while_the_state_directory_hangs_and_saves_them_later() {
    let (address, mut streams) = start_server().await;
    let state = tempfile::tempdir().unwrap();
    let mut view = example_view();
    let agent = Agent::start(&[&address], state.path());
    let mut stream = accept_stream(&mut streams).await;
    // Opening a FIFO blocks until it has a reader.
    let (log, fifo) = (state.path().join("deltas"), state.path().join("fifo"));
    std::fs::remove_file(&log).unwrap();
    nix::unistd::mkfifo(&log, nix::sys::stat::Mode::S_IRWXU).unwrap();
    stream.send_welcome().await;
    stream.send_delta(view.to_delta()).await;
    assert_eq!(stream.next_applied().await, 7);
    stream.send_delta(remove_endpoint(&mut view, 8)).await;
    assert_eq!(stream.next_applied().await, 8);
    assert!(hangs::older_than(Duration::ZERO).iter().any(|call| call.contains("saving the view")));

    std::fs::rename(&log, &fifo).unwrap();
    let mut file = std::fs::File::create(&log).unwrap();
    std::thread::spawn(move || std::io::copy(&mut std::fs::File::open(fifo)?, &mut file));
    let saved_revision = || {
        let copy = tempfile::tempdir().unwrap();
        for name in ["view", "deltas"] {
            std::fs::copy(state.path().join(name), copy.path().join(name)).ok()?;
        }
        Some(ViewStore::open(copy.path()).unwrap().1.view.revision)
    };
    assert_within("the view is saved", Duration::from_secs(20), || saved_revision() == Some(8)).await;
    agent.stop().await;
}

#[tokio::test]
async fn requests_full_view_after_digest_mismatch() {
    let (address, mut streams) = start_server().await;
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&[&address], state.path());
    let view = example_view();
    let mut first = accept_stream(&mut streams).await;
    first.send_welcome().await;
    first.send_delta(view.to_delta()).await;
    assert_eq!(first.next_applied().await, 7);
    first.send_delta(NodeDelta { from: Some(7), to: 8, digest: vec![1; 32], ..NodeDelta::default() }).await;
    let mut second = accept_stream(&mut streams).await;
    assert_eq!((second.hello.have, second.hello.digest.len()), (0, 0));
    // The programmed rules are kept in the meantime.
    second.send_welcome().await;
    second
        .send(server_message::Kind::DataplaneQuery(DataplaneQuery {
            query_id: 1,
            rules: true,
            ..DataplaneQuery::default()
        }))
        .await;
    let response = loop {
        if let Kind::Dataplane(response) = second.next().await {
            break response;
        }
    };
    assert!(response.rules.contains("10.244.2.2:80"), "{}", response.rules);
    second.send_delta(NodeDelta { to: 8, ..view.to_delta() }).await;
    assert_eq!(second.next_applied().await, 8);
    agent.stop().await;
}

#[tokio::test]
async fn rejects_server_of_another_cluster() {
    let (address, mut streams) = start_server().await;
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&[&address], state.path());
    let mut first = accept_stream(&mut streams).await;
    first.send_welcome().await;
    first.send_delta(example_view().to_delta()).await;
    assert_eq!(first.next_applied().await, 7);
    drop(first);
    let mut second = accept_stream(&mut streams).await;
    second.send(server_message::Kind::Welcome(Welcome { cluster_id: "c2".into(), ..Welcome::default() })).await;
    second.send_delta(NodeDelta { to: 99, ..NodeDelta::default() }).await;
    let third = accept_stream(&mut streams).await;
    assert_eq!((third.hello.have, third.hello.cluster_id.as_str()), (7, "c1"));
    while let Ok(message) = second.inbound.try_recv() {
        assert!(!matches!(message, Kind::Applied(_)));
    }
    agent.stop().await;
}

#[tokio::test]
async fn host_shutdown_waits_for_goodbye_and_does_not_reconnect() {
    let (address, mut streams) = start_server().await;
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&[&address], state.path());
    // The request is kept until a server has accepted a stream.
    let mut stream = accept_stream(&mut streams).await;
    agent.handle.shut_down_host();
    stream.send_welcome().await;
    stream.find(|message| (message == Kind::Leave(Leave { host_shutdown: true })).then_some(())).await;
    stream.send_delta(example_view().to_delta()).await;
    assert_eq!(stream.next_applied().await, 7, "the agent must keep working during the handover");
    stream.send(server_message::Kind::Goodbye(Goodbye::default())).await;
    agent.task.await.unwrap();
    assert!(streams.try_recv().is_err(), "a new stream would make the node ready again");
}

#[tokio::test]
async fn stop_for_an_unknown_reason_hands_nothing_over() {
    let (address, mut streams) = start_server().await;
    let state = tempfile::tempdir().unwrap();
    for stop in [|agent: &Agent| agent.handle.terminate(), |agent: &Agent| agent.cancel.cancel()] {
        let agent = Agent::start(&[&address], state.path());
        let mut stream = accept_stream(&mut streams).await;
        stream.send_welcome().await;
        stream.send_delta(example_view().to_delta()).await;
        assert_eq!(stream.next_applied().await, 7);
        stop(&agent);
        agent.task.await.unwrap();
        while let Some(message) = stream.inbound.recv().await {
            assert!(!matches!(message, Kind::Leave(_)));
        }
    }
}

#[tokio::test]
async fn dry_run_agent_answers_failover_queries_without_probing() {
    let (address, mut streams) = start_server().await;
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&[&address], state.path());
    let mut stream = accept_stream(&mut streams).await;
    stream.send_welcome().await;
    stream.send_delta(example_view().to_delta()).await;
    assert_eq!(stream.next_applied().await, 7);
    for endpoints in [vec![], vec![address.clone()]] {
        let host_check = Some(HostCheckQuery { endpoints, window_ms: 400, ..HostCheckQuery::default() });
        let answer = stream.query(DataplaneQuery { query_id: 1, host_check, ..DataplaneQuery::default() }).await;
        assert_eq!((answer.host_check, answer.frontends.len()), (Some(HostCheckAnswer::default()), 0));
    }
    let answer = stream.query(DataplaneQuery { query_id: 2, only_ejections: true, ..DataplaneQuery::default() }).await;
    assert_eq!((answer.revision, answer.frontends.len(), answer.ejections.len()), (7, 0, 0));
    agent.stop().await;
}

fn pod(name: &str, probe: Option<Probe>) -> Pod {
    Pod {
        metadata: Some(ObjectMeta {
            name: name.into(),
            namespace: "default".into(),
            uid: format!("uid-{name}"),
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec {
            node_name: "node1".into(),
            containers: vec![Container { name: "main".into(), readiness_probe: probe, ..Container::default() }],
            ..PodSpec::default()
        }),
        status: Some(PodStatus { pod_ip: "127.0.0.1".into(), ..PodStatus::default() }),
        ..Pod::default()
    }
}

fn pod_delta(from: Option<u64>, to: u64, pods: Vec<Pod>) -> NodeDelta {
    NodeDelta { from, to, upsert_pods: pods, ..NodeDelta::default() }
}

fn port(port: u16) -> Option<IntOrString> {
    Some(IntOrString { value: Some(int_or_string::Value::Int(port.into())) })
}

fn fast_probe(probe: Probe) -> Option<Probe> {
    Some(Probe { period_seconds: 1, failure_threshold: 1, ..probe })
}

#[tokio::test]
async fn probes_and_reports_pods_through_their_lifecycle() {
    let (address, mut streams) = start_server().await;
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&[&address], state.path());
    let mut first_stream = accept_stream(&mut streams).await;
    first_stream.send_welcome().await;
    let web = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let web_port = web.local_addr().unwrap().port();
    let tcp = pod(
        "tcp",
        fast_probe(Probe {
            tcp_socket: Some(TcpSocketAction { port: port(web_port), ..TcpSocketAction::default() }),
            ..Probe::default()
        }),
    );
    let http = pod(
        "http",
        fast_probe(Probe {
            http_get: Some(HttpGetAction { path: "/".into(), port: port(1), ..HttpGetAction::default() }),
            ..Probe::default()
        }),
    );
    let exec = pod("exec", Some(Probe { exec: Some(ExecAction { command: vec!["true".into()] }), ..Probe::default() }));
    let mut host = pod("host", None);
    host.spec.as_mut().unwrap().host_network = true;
    host.status = None;
    let mut finished = pod("done", None);
    finished.status.as_mut().unwrap().phase = "Succeeded".into();
    first_stream
        .send_delta(pod_delta(None, 1, vec![tcp.clone(), http, exec, host, pod("plain", None), finished]))
        .await;

    let mut reports: std::collections::BTreeMap<String, PodReadiness> = std::collections::BTreeMap::new();
    while !(reports.len() == 5
        && reports["tcp"].ready
        && reports["http"].message.contains("refused")
        && reports["exec"].message.contains("exec probes are only allowed for workloads in the node's own"))
    {
        if let Kind::PodStatus(report) = first_stream.next().await {
            reports.extend(report.pods.into_iter().map(|pod| (pod.name.clone(), pod)));
        }
    }
    assert!(reports["plain"].ready && reports["plain"].pod_ip.is_empty() && reports["plain"].uid == "uid-plain");
    assert!(reports["host"].ready && reports["host"].pod_ip == "127.0.0.1");
    assert!(!reports["http"].ready && reports["http"].reason == "ContainersNotReady");
    assert!(!reports["exec"].ready, "exec probes must run only for the node's own workloads");
    assert!(!reports.contains_key("done"), "a finished pod must not be reported");

    drop(web);
    let unready = first_stream.next_report("tcp", |pod| !pod.ready).await;
    assert!(unready.message.contains("container main: Readiness probe failed: dial tcp"), "{}", unready.message);
    let _web = TcpListener::bind(("127.0.0.1", web_port)).await.unwrap();
    first_stream.next_report("tcp", |pod| pod.ready).await;

    // Pods are reported again on a new stream.
    first_stream.send(server_message::Kind::Goodbye(Goodbye::default())).await;
    let mut second_stream = accept_stream(&mut streams).await;
    second_stream.send_welcome().await;
    second_stream.next_report("tcp", |pod| pod.ready && !pod.terminated).await;

    // A pod marked for deletion is still probed, and is reported as terminated after its grace period.
    let mut terminating = tcp;
    terminating.metadata.as_mut().unwrap().deletion_timestamp = "2026-01-01T00:00:00Z".into();
    terminating.metadata.as_mut().unwrap().deletion_grace_period_seconds = Some(1);
    second_stream.send_delta(pod_delta(Some(1), 2, vec![terminating])).await;
    let final_report = second_stream.next_report("tcp", |pod| pod.terminated).await;
    assert!(!final_report.ready && final_report.uid == "uid-tcp");
    agent.stop().await;
}

#[tokio::test]
async fn restart_does_not_mark_ready_pods_unready() {
    let (address, mut streams) = start_server().await;
    let state = tempfile::tempdir().unwrap();
    let agent = Agent::start(&[&address], state.path());
    let mut stream = accept_stream(&mut streams).await;
    stream.send_welcome().await;
    let web = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut ready_pod = pod("web", None);
    let probe = Probe {
        tcp_socket: Some(TcpSocketAction {
            port: port(web.local_addr().unwrap().port()),
            ..TcpSocketAction::default()
        }),
        initial_delay_seconds: 600,
        ..Probe::default()
    };
    ready_pod.spec.as_mut().unwrap().containers[0].readiness_probe = Some(probe);
    let condition = Condition { r#type: "Ready".into(), status: "True".into(), ..Condition::default() };
    ready_pod.status.as_mut().unwrap().conditions = vec![condition];
    stream.send_delta(pod_delta(None, 1, vec![ready_pod])).await;
    // The pod is already Ready, so the agent skips the initial delay, and its first report is the result of the first
    // probe.
    let first_report = stream.next_report("web", |_| true).await;
    assert!(first_report.ready, "{first_report:?}");
    agent.stop().await;
}
