//! Tests the reconcile loop against a fake kernel: coalescing, retries, drift repair, and reads that race with updates.

use crate::common::fake_kernel::FakeKernel;
use crate::common::{endpoint, endpoint_changes, facts, full_delta, service};
use fairlead_agent::plan::iptables::diff::diff;
use fairlead_agent::plan::iptables::{FamilyTable, Op, Table};
use fairlead_agent::plan::{DiffStyle, Family};
use fairlead_agent::reconcile::Reconciler;
use fairlead_agent::reconcile::status::AgentStatus;
use fairlead_agent::reconcile::status::Progress;
use fairlead_agent::view::shared::SharedView;
use fairlead_proto::v1::NodeDelta;
use fairlead_proto::view::NodeView;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

struct Fixture {
    shared: Arc<SharedView>,
    kernel: Arc<FakeKernel>,
    progress: watch::Receiver<Progress>,
    status: Arc<AgentStatus>,
    cancel: CancellationToken,
}

impl Fixture {
    fn start(kernel: FakeKernel, check_interval: Duration) -> Self {
        let shared = Arc::new(SharedView::new(NodeView::default(), (&facts("node1")).into()));
        let kernel = Arc::new(kernel);
        let (sender, progress) = watch::channel(Progress::default());
        let cancel = CancellationToken::new();
        let status: Arc<AgentStatus> = Arc::default();
        let reconciler =
            Reconciler::new(shared.clone(), kernel.clone(), facts("node1"), sender).with_check_interval(check_interval);
        tokio::spawn(reconciler.with_status(status.clone()).run(cancel.clone()));
        Self { shared, kernel, progress, status, cancel }
    }

    fn apply_delta(&self, delta: &NodeDelta) {
        self.shared.apply_update(std::slice::from_ref(delta)).unwrap();
        self.shared.publish();
    }

    async fn wait_for(&mut self, predicate: impl FnMut(&Progress) -> bool) -> Progress {
        tokio::time::timeout(Duration::from_secs(10), self.progress.wait_for(predicate))
            .await
            .expect("timed out waiting for progress")
            .unwrap()
            .clone()
    }

    /// Returns the operations that the kernel still needs to match the view.
    fn remaining_ops(&self) -> Vec<Op> {
        let desired =
            self.shared.with_view(|view| crate::common::compile_iptables(view, &crate::common::facts("node1")));
        diff(&self.kernel.model.tables().observed, &desired, DiffStyle::Edit)
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

fn initial_delta() -> NodeDelta {
    full_delta(1, &[(service("web", "10.96.0.10", &["80/TCP"]), vec![])])
}

fn add_endpoint(from: u64) -> NodeDelta {
    let endpoints = endpoint_changes("web", &[], &[endpoint(&format!("10.244.1.{from}"), "node1", &["80/TCP"])]);
    NodeDelta { from: Some(from), to: from + 1, endpoints, ..NodeDelta::default() }
}

const NEVER: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread")]
async fn coalesces_updates_and_acknowledges_after_programming() {
    let kernel = FakeKernel::default();
    let batch_ms = 50;
    kernel.execute_ms.store(batch_ms, Ordering::Relaxed);
    let mut fixture = Fixture::start(kernel, NEVER);
    fixture.apply_delta(&initial_delta());
    fixture.wait_for(|progress| progress.applied == 1).await;
    fixture.kernel.batches.lock().unwrap().clear();
    let started = Instant::now();
    for from in 1..=20 {
        fixture.apply_delta(&add_endpoint(from));
        tokio::time::sleep(Duration::from_millis(2)).await;
        assert!(fixture.progress.borrow().applied <= from + 1);
    }
    // Besides the batches that fit into this time, one may be running, and one more takes the remaining updates.
    let most_batches = started.elapsed().as_millis() as usize / batch_ms as usize + 2;
    fixture.wait_for(|progress| progress.applied == 21).await;
    assert_eq!(fixture.remaining_ops(), []);
    let batches = fixture.kernel.batches.lock().unwrap().len();
    assert!((1..=most_batches).contains(&batches), "{batches} batches, expected at most {most_batches}");
}

#[tokio::test(flavor = "multi_thread")]
async fn watchdog_sees_idle_or_busy_loop_as_alive_until_it_stops() {
    let kernel = FakeKernel::default();
    kernel.execute_ms.store(1_500, Ordering::Relaxed);
    let mut fixture = Fixture::start(kernel, NEVER);
    let timeout = Duration::from_secs(1);
    for _ in 0..3 {
        assert_eq!(
            tokio::time::timeout(timeout, fixture.status.is_alive()).await,
            Ok(true),
            "idle, before the first view"
        );
    }
    fixture.apply_delta(&initial_delta());
    assert_eq!(tokio::time::timeout(timeout, fixture.status.is_alive()).await, Ok(true), "busy");
    fixture.wait_for(|progress| progress.applied == 1).await;
    assert_eq!(tokio::time::timeout(timeout, fixture.status.is_alive()).await, Ok(true), "idle after the update");
    assert_eq!(fixture.kernel.read_count.load(Ordering::Relaxed), 1, "a liveness check must not read the kernel");
    fixture.cancel.cancel();
    let mut progress_receiver = fixture.progress.clone();
    while progress_receiver.changed().await.is_ok() {}
    assert!(tokio::time::timeout(timeout, fixture.status.is_alive()).await.is_err());
}

#[tokio::test]
async fn incremental_update_writes_only_changes() {
    let mut fixture = Fixture::start(FakeKernel::default(), NEVER);
    let other_services: Vec<_> = (0..200)
        .map(|index| {
            (
                service(&format!("s{index}"), &format!("10.96.1.{index}"), &["80/TCP"]),
                vec![endpoint("10.244.9.9", "node2", &["80/TCP"])],
            )
        })
        .collect();
    let mut services = other_services;
    services.push((service("web", "10.96.0.10", &["80/TCP"]), vec![]));
    fixture.apply_delta(&full_delta(1, &services));
    fixture.wait_for(|progress| progress.applied == 1).await;
    fixture.apply_delta(&add_endpoint(1));
    fixture.wait_for(|progress| progress.applied == 2).await;
    let last_batch = fixture.kernel.batches.lock().unwrap().last().unwrap().clone();
    // The Service chain, the endpoint chain, the dispatch rule, the removal of the reject rule, and that of earlier flows.
    assert_eq!(last_batch.len(), 5, "{last_batch:#?}");
    fixture.apply_delta(&add_endpoint(2));
    fixture.wait_for(|progress| progress.applied == 3).await;
    let last_batch = fixture.kernel.batches.lock().unwrap().last().unwrap().clone();
    assert_eq!(last_batch.len(), 2, "{last_batch:#?}");
    assert_eq!(fixture.remaining_ops(), []);
}

#[tokio::test]
async fn reports_and_retries_rejected_batch() {
    let kernel = FakeKernel::default();
    kernel.batches_to_reject.store(1, Ordering::Relaxed);
    let mut fixture = Fixture::start(kernel, NEVER);
    fixture.apply_delta(&initial_delta());
    let failed = fixture.wait_for(|progress| progress.failed.is_some()).await;
    assert_eq!((failed.applied, failed.failed), (0, Some((1, "not now".into()))));
    let done = fixture.wait_for(|progress| progress.applied == 1).await;
    assert_eq!(done.failed, None);
    // A newer view is applied without waiting for the retry delay.
    fixture.kernel.batches_to_reject.store(1, Ordering::Relaxed);
    fixture.apply_delta(&add_endpoint(1));
    fixture.wait_for(|progress| progress.failed.is_some()).await;
    let started = std::time::Instant::now();
    fixture.apply_delta(&add_endpoint(2));
    fixture.wait_for(|progress| progress.applied == 3).await;
    assert!(started.elapsed() < Duration::from_millis(400));
    assert_eq!(fixture.remaining_ops(), []);
}

#[tokio::test]
async fn repairs_drift_under_churn() {
    let mut fixture = Fixture::start(FakeKernel::default(), Duration::from_millis(100));
    fixture.apply_delta(&initial_delta());
    fixture.wait_for(|progress| progress.applied == 1).await;
    let filter = FamilyTable::new(Family::V4, Table::Filter);
    fixture
        .kernel
        .model
        .tamper(|tables| tables.observed.chains.get_mut(&filter).unwrap().get_mut("KUBE-SERVICES").unwrap().clear());
    assert!(!fixture.remaining_ops().is_empty());
    for from in 1..40 {
        fixture.apply_delta(&add_endpoint(from));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    fixture.wait_for(|progress| progress.applied == 40).await;
    fixture
        .kernel
        .model
        .tamper(|tables| tables.observed.chains.get_mut(&filter).unwrap().get_mut("FORWARD").unwrap().clear());
    for _ in 0..100 {
        if fixture.remaining_ops().is_empty() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("{:#?}", fixture.remaining_ops());
}

#[tokio::test(start_paused = true)]
async fn reads_notifying_kernel_on_change_and_rarely_otherwise() {
    let mut fixture =
        Fixture::start(FakeKernel { supports_watch: true, ..FakeKernel::default() }, Duration::from_secs(30));
    fixture.apply_delta(&initial_delta());
    fixture.wait_for(|progress| progress.applied == 1).await;
    let kernel = fixture.kernel.clone();
    let reads_during = async |seconds| {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        kernel.read_count.swap(0, Ordering::Relaxed)
    };
    assert_eq!(reads_during(500).await, 2, "one read before programming and one after subscribing");
    assert_eq!(reads_during(500).await, 1, "one periodic read as a safeguard");
    assert!(kernel.on_change.lock().unwrap().as_mut().unwrap()(true));
    assert_eq!(reads_during(1).await, 1, "one read after the notification");
    *kernel.on_change.lock().unwrap() = None;
    assert!((9..=10).contains(&reads_during(300).await), "polling must resume when notifications stop");
}

#[tokio::test(start_paused = true)]
async fn logs_unreadable_kernel_once_per_outage() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let file = Arc::new(std::fs::File::create(&log).unwrap());
    let _guard = tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(file).finish());
    let mut fixture = Fixture::start(FakeKernel::default(), Duration::from_secs(1));
    fixture.apply_delta(&initial_delta());
    fixture.wait_for(|progress| progress.applied == 1).await;
    for outages in 1..=2 {
        fixture.kernel.unreadable.store(true, Ordering::Relaxed);
        fixture.kernel.read_count.store(0, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(fixture.kernel.read_count.load(Ordering::Relaxed) > 5);
        let text = std::fs::read_to_string(&log).unwrap();
        assert_eq!(text.matches("failed to read the kernel rules").count(), outages, "{text}");
        fixture.kernel.unreadable.store(false, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
}

#[tokio::test]
async fn stale_read_does_not_undo_concurrent_updates() {
    let kernel = FakeKernel::default();
    kernel.observe_ms.store(150, Ordering::Relaxed);
    let mut fixture = Fixture::start(kernel, Duration::from_millis(50));
    fixture.apply_delta(&initial_delta());
    fixture.wait_for(|progress| progress.applied == 1).await;
    for from in 1..=50 {
        fixture.apply_delta(&add_endpoint(from));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    fixture.wait_for(|progress| progress.applied == 51).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(fixture.remaining_ops(), []);
    // Every batch came from an update; no drift check found anything to repair.
    let batches = fixture.kernel.batches.lock().unwrap();
    assert_eq!(batches.len(), 51, "{:#?}", batches.last());
}

#[tokio::test]
async fn lost_view_and_shutdown_leave_kernel_unchanged() {
    let mut fixture = Fixture::start(FakeKernel::default(), Duration::from_millis(50));
    fixture.apply_delta(&initial_delta());
    fixture.apply_delta(&add_endpoint(1));
    fixture.wait_for(|progress| progress.applied == 2).await;
    let before = fixture.kernel.model.tables();
    let gap = NodeDelta { from: Some(99), to: 100, ..NodeDelta::default() };
    fixture.shared.apply_update(&[gap]).unwrap_err();
    assert_eq!(fixture.shared.revision_and_digest(), (0, vec![]));
    fixture.shared.publish();
    tokio::time::sleep(Duration::from_millis(200)).await;
    fixture.cancel.cancel();
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(fixture.kernel.model.tables(), before);
}

/// A slow-start step that is due while there is no valid view must wait for one without spinning.
#[tokio::test]
async fn slow_start_step_waits_idle_without_view() {
    let mut fixture = Fixture::start(FakeKernel::default(), NEVER);
    let mut slow_start_delta = full_delta(1, &[(service("web", "10.96.0.10", &["80/TCP"]), vec![])]);
    slow_start_delta.upsert_services[0].annotations.insert("fairlead.io/slow-start".into(), "5s".into());
    fixture.apply_delta(&slow_start_delta);
    fixture.wait_for(|progress| progress.applied == 1).await;
    fixture.apply_delta(&add_endpoint(1));
    fixture.wait_for(|progress| progress.applied == 2).await;
    fixture
        .shared
        .apply_update(&[NodeDelta { from: Some(2), to: 3, digest: vec![1], ..NodeDelta::default() }])
        .unwrap_err();
    let cpu_time_ms = || {
        let usage = nix::sys::resource::getrusage(nix::sys::resource::UsageWho::RUSAGE_THREAD).unwrap();
        usage.user_time().tv_sec() * 1_000 + usage.user_time().tv_usec() / 1_000
    };
    let before = cpu_time_ms();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(cpu_time_ms() - before < 500, "used {} ms of CPU time in 2000 ms", cpu_time_ms() - before);
    let view = full_delta(4, &[(service("web", "10.96.0.10", &["80/TCP"]), vec![])]);
    fixture.apply_delta(&view);
    fixture.wait_for(|progress| progress.applied == 4).await;
    assert_eq!(fixture.remaining_ops(), []);
}
