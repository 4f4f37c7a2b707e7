//! Tests data plane queries that run concurrently with the reconcile loop: diffs, packet traces and drift reports.

use crate::common::fake_kernel::FakeKernel;
use crate::common::{endpoint, endpoint_changes, facts, full_delta, service};
use fairlead_agent::diagnostics::inspect::Inspector;
use fairlead_agent::diagnostics::queries::DataplaneQueries;
use fairlead_agent::outlier::Ejections;
use fairlead_agent::plan::iptables::{FamilyTable, Table};
use fairlead_agent::plan::{Family, IptablesPlane};
use fairlead_agent::reconcile::Reconciler;
use fairlead_agent::reconcile::consistent_read::KernelReader;
use fairlead_agent::reconcile::drift_reports::DriftReports;
use fairlead_agent::reconcile::status::Progress;
use fairlead_agent::view::shared::SharedView;
use fairlead_proto::v1::{DataplaneAnswer, DataplaneQuery, NodeDelta, TraceQuery};
use fairlead_proto::view::NodeView;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

const NEVER: Duration = Duration::from_secs(3600);
const NAT: FamilyTable = FamilyTable::new(Family::V4, Table::Nat);

/// A reconcile loop and its query handler, without a connection to a server.
struct Fixture {
    shared: Arc<SharedView>,
    kernel: Arc<FakeKernel>,
    dataplane: Arc<DataplaneQueries>,
    progress: watch::Receiver<Progress>,
    cancel: CancellationToken,
}

impl Fixture {
    async fn start(check_interval: Duration) -> Self {
        let shared = Arc::new(SharedView::new(NodeView::default(), (&facts("node1")).into()));
        let kernel = Arc::new(FakeKernel::default());
        let (sender, progress) = watch::channel(Progress::default());
        let cancel = CancellationToken::new();
        let (request_sender, request_receiver) = mpsc::channel(4);
        let drifts: Arc<DriftReports> = Arc::default();
        let reconciler = Reconciler::new(shared.clone(), kernel.clone(), facts("node1"), sender);
        tokio::spawn(
            reconciler
                .with_check_interval(check_interval)
                .with_diagnostics(request_receiver, drifts.clone())
                .run(cancel.clone()),
        );
        let reader = KernelReader::<IptablesPlane> { kernel: kernel.clone(), asks: request_sender };
        let dataplane = Arc::new(DataplaneQueries {
            mode: "fake",
            inspect: Box::new(Inspector { reader, facts: facts("node1") }),
            drifts,
            facts: facts("node1"),
            shared: shared.clone(),
            namespace: None,
            progress: progress.clone(),
        });
        let mut fixture = Self { shared, kernel, dataplane, progress, cancel };
        let pod_endpoint = |number: u8| endpoint(&format!("10.244.{number}.2"), "node1", &["80/TCP"]);
        fixture.apply_delta(&full_delta(
            1,
            &[(service("web", "10.96.0.10", &["80/TCP"]), vec![pod_endpoint(1), pod_endpoint(2)])],
        ));
        fixture.wait_for_revision(1).await;
        fixture
    }

    fn apply_delta(&self, delta: &NodeDelta) {
        self.shared.apply_update(std::slice::from_ref(delta)).unwrap();
        self.shared.publish();
    }

    async fn wait_for_revision(&mut self, revision: u64) {
        let applied = self.progress.wait_for(|progress| progress.applied >= revision);
        tokio::time::timeout(Duration::from_secs(10), applied)
            .await
            .expect("timed out waiting for the revision")
            .unwrap();
    }

    async fn query(&self, query: DataplaneQuery) -> DataplaneAnswer {
        let dataplane = self.dataplane.clone();
        tokio::task::spawn_blocking(move || dataplane.answer_with_ejections(&query, &Ejections::default()))
            .await
            .unwrap()
    }

    /// Simulates another program deleting the rule that leads to the first of the two endpoints.
    fn remove_endpoint_rule(&self) {
        self.kernel.model.tamper(|tables| {
            let chains = tables.observed.chains.get_mut(&NAT).unwrap();
            let lines = chains.iter_mut().find(|(chain, _)| chain.starts_with("KUBE-SVC-")).unwrap().1;
            lines.retain(|line| line.rule.as_ref().is_none_or(|rule| rule.probability.is_none()));
        });
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

fn diff_query() -> DataplaneQuery {
    DataplaneQuery { query_id: 1, diff: true, ..DataplaneQuery::default() }
}

fn trace_query(source: &str, destination: &str, port: u32, protocol: &str) -> DataplaneQuery {
    let query = TraceQuery { source: source.into(), destination: destination.into(), port, protocol: protocol.into() };
    DataplaneQuery { query_id: 2, trace: Some(query), ..DataplaneQuery::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn diff_and_trace_reveal_drift() {
    let fixture = Fixture::start(NEVER).await;
    let response = fixture.query(diff_query()).await;
    let diff_result = response.diff.unwrap();
    assert_eq!((diff_result.count, diff_result.revision, response.error.as_str()), (0, 1, ""));
    let observed = DataplaneQuery { query_id: 3, observed: true, ..DataplaneQuery::default() };
    let frontend = fixture.query(observed.clone()).await.frontends.remove(0);
    assert_eq!((frontend.observed, frontend.drifted), (frontend.backends, false));

    fixture.remove_endpoint_rule();
    let diff_result = fixture.query(diff_query()).await.diff.unwrap();
    assert_eq!(diff_result.count, 1, "{:?}", diff_result.names);
    assert!(diff_result.names[0].contains("KUBE-SVC-"), "{:?}", diff_result.names);
    let frontend = fixture.query(observed).await.frontends.remove(0);
    assert_eq!(frontend.backends, ["10.244.1.2:80", "10.244.2.2:80"]);
    assert_eq!((frontend.observed, frontend.drifted), (vec!["10.244.2.2:80".to_owned()], true));
    let trace = fixture.query(trace_query("10.244.3.9", "10.96.0.10", 80, "")).await.trace.unwrap();
    assert_eq!((trace.service.as_str(), trace.revision), ("default/web", 1));
    let ends = |traced: fairlead_proto::v1::Traced| {
        traced.ends.into_iter().map(|end| (end.destination, end.share)).collect::<Vec<_>>()
    };
    let half = |text: &str| (text.to_owned(), 0.5);
    assert!(trace.intent.as_ref().is_some_and(|traced| traced.steps.len() > 4));
    assert_eq!(ends(trace.intent.unwrap()), [half("10.244.1.2:80"), half("10.244.2.2:80")]);
    assert_eq!(ends(trace.kernel.unwrap()), [("10.244.2.2:80".to_owned(), 1.0)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_trace_query_returns_one_line_error() {
    let fixture = Fixture::start(NEVER).await;
    for (query, expected_error) in [
        (trace_query("here", "10.96.0.10", 80, ""), "\"here\" is not an address"),
        (trace_query("10.0.0.1", "web", 80, ""), "\"web\" is not an address"),
        (trace_query("10.0.0.1", "fd00::1", 80, ""), "of different families"),
        (trace_query("10.0.0.1", "10.96.0.10", 70_000, ""), "70000 is not a port"),
        (trace_query("10.0.0.1", "10.96.0.10", 80, "ICMP"), "\"ICMP\" is not a protocol"),
    ] {
        let response = fixture.query(query).await;
        assert!(response.error.contains(expected_error) && response.error.lines().count() == 1, "{}", response.error);
        assert!(response.trace.is_none());
    }
    let non_service_trace = fixture.query(trace_query("10.0.0.1", "10.1.2.3", 80, "UDP")).await.trace.unwrap();
    assert_eq!(non_service_trace.service, "");
    assert_eq!(non_service_trace.kernel.unwrap().ends[0].destination, "10.1.2.3:80");
}

/// Updates that the agent applies while the kernel is being read must not be reported as drift.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_updates_are_not_reported_as_drift() {
    let mut fixture = Fixture::start(NEVER).await;
    fixture.kernel.observe_ms.store(300, Ordering::Relaxed);
    let pending_query = {
        let dataplane = fixture.dataplane.clone();
        tokio::task::spawn_blocking(move || dataplane.answer_with_ejections(&diff_query(), &Ejections::default()))
    };
    for from in 1..=20 {
        let endpoints = endpoint_changes("web", &[], &[endpoint(&format!("10.244.9.{from}"), "node1", &["80/TCP"])]);
        fixture.apply_delta(&NodeDelta { from: Some(from), to: from + 1, endpoints, ..NodeDelta::default() });
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let response = pending_query.await.unwrap();
    assert_eq!(response.diff.as_ref().map(|diff| diff.count), Some(0), "{response:?}");
    fixture.wait_for_revision(21).await;

    // A rejected batch may be partly applied, so a concurrent read is inconclusive and the query must fail.
    fixture.kernel.batches_to_reject.store(1, Ordering::Relaxed);
    fixture.kernel.observe_ms.store(2_000, Ordering::Relaxed);
    let reads_before = fixture.kernel.read_count.load(Ordering::Relaxed);
    let pending_query = {
        let dataplane = fixture.dataplane.clone();
        tokio::task::spawn_blocking(move || dataplane.answer_with_ejections(&diff_query(), &Ejections::default()))
    };
    while fixture.kernel.read_count.load(Ordering::Relaxed) == reads_before {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    fixture.apply_delta(&NodeDelta {
        from: Some(21),
        to: 22,
        remove_services: vec!["default/web".into()],
        ..NodeDelta::default()
    });
    let response = pending_query.await.unwrap();
    assert!(response.diff.is_none() && response.error.contains("try again"), "{response:?}");
    fixture.wait_for_revision(22).await;
    fixture.kernel.observe_ms.store(0, Ordering::Relaxed);
    assert_eq!(fixture.query(diff_query()).await.diff.unwrap().count, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_repaired_drift_by_name() {
    let fixture = Fixture::start(Duration::from_millis(50)).await;
    fixture.remove_endpoint_rule();
    tokio::time::timeout(Duration::from_secs(10), fixture.dataplane.drifts.changed())
        .await
        .expect("timed out waiting for a drift report");
    let report = fixture.dataplane.drifts.take().unwrap();
    assert_eq!(report.count, 1);
    assert!(report.names[0].contains("KUBE-SVC-"), "{:?}", report.names);
    assert_eq!(fixture.query(diff_query()).await.diff.unwrap().count, 0, "the drift must be repaired");
}
