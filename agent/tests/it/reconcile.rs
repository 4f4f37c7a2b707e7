//! Tests the reconcile loop against a fake kernel: coalescing, retries, drift repair, and reads that race with updates.

use crate::common::moody::Moody;
use crate::common::{changed, endpoint, facts, full, service};
use fairlead_agent::plan::iptables::diff::diff;
use fairlead_agent::plan::iptables::{Op, Space, Table};
use fairlead_agent::plan::{Family, Style};
use fairlead_agent::reconcile::Reconcile;
use fairlead_agent::reconcile::status::Progress;
use fairlead_agent::reconcile::status::Standing;
use fairlead_agent::view::shared::Shared;
use fairlead_proto::v1::NodeDelta;
use fairlead_proto::view::NodeView;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

struct Rig {
    shared: Arc<Shared>,
    kernel: Arc<Moody>,
    progress: watch::Receiver<Progress>,
    standing: Arc<Standing>,
    cancel: CancellationToken,
}

impl Rig {
    fn start(kernel: Moody, audit: Duration) -> Self {
        let shared = Arc::new(Shared::new(NodeView::default(), (&facts("node1")).into()));
        let kernel = Arc::new(kernel);
        let (sender, progress) = watch::channel(Progress::default());
        let cancel = CancellationToken::new();
        let standing: Arc<Standing> = Arc::default();
        let reconcile = Reconcile::new(shared.clone(), kernel.clone(), facts("node1"), sender).audit_every(audit);
        tokio::spawn(reconcile.tells(standing.clone()).run(cancel.clone()));
        Self { shared, kernel, progress, standing, cancel }
    }

    fn give(&self, delta: &NodeDelta) {
        self.shared.fold(std::slice::from_ref(delta)).unwrap();
        self.shared.announce();
    }

    async fn until(&mut self, wanted: impl FnMut(&Progress) -> bool) -> Progress {
        tokio::time::timeout(Duration::from_secs(10), self.progress.wait_for(wanted))
            .await
            .expect("timed out waiting for progress")
            .unwrap()
            .clone()
    }

    /// Returns the operations that the kernel still needs to match the view.
    fn left(&self) -> Vec<Op> {
        let desired = self.shared.look(|view| crate::common::iptables(view, &crate::common::facts("node1")));
        diff(&self.kernel.model.tables().observed, &desired, Style::Edit)
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

fn first() -> NodeDelta {
    full(1, &[(service("web", "10.96.0.10", &["80/TCP"]), vec![])])
}

fn add(from: u64) -> NodeDelta {
    let endpoints = changed("web", &[], &[endpoint(&format!("10.244.1.{from}"), "node1", &["80/TCP"])]);
    NodeDelta { from: Some(from), to: from + 1, endpoints, ..NodeDelta::default() }
}

const NEVER: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread")]
async fn coalesces_updates_and_acknowledges_after_programming() {
    let kernel = Moody::default();
    kernel.execute_ms.store(50, Ordering::Relaxed);
    let mut rig = Rig::start(kernel, NEVER);
    rig.give(&first());
    for from in 1..=20 {
        rig.give(&add(from));
        tokio::time::sleep(Duration::from_millis(2)).await;
        assert!(rig.progress.borrow().applied <= from + 1);
    }
    rig.until(|progress| progress.applied == 21).await;
    assert_eq!(rig.left(), []);
    let batches = rig.kernel.batches.lock().unwrap().len();
    assert!((2..=6).contains(&batches), "{batches}");
}

#[tokio::test(flavor = "multi_thread")]
async fn watchdog_sees_idle_or_busy_loop_as_alive_until_it_stops() {
    let kernel = Moody::default();
    kernel.execute_ms.store(1_500, Ordering::Relaxed);
    let mut rig = Rig::start(kernel, NEVER);
    let second = Duration::from_secs(1);
    for _ in 0..3 {
        assert_eq!(tokio::time::timeout(second, rig.standing.turns()).await, Ok(true), "idle, before the first view");
    }
    rig.give(&first());
    assert_eq!(tokio::time::timeout(second, rig.standing.turns()).await, Ok(true), "busy");
    rig.until(|progress| progress.applied == 1).await;
    assert_eq!(tokio::time::timeout(second, rig.standing.turns()).await, Ok(true), "idle after the update");
    assert_eq!(rig.kernel.readings.load(Ordering::Relaxed), 1, "a liveness check must not read the kernel");
    rig.cancel.cancel();
    let mut ended = rig.progress.clone();
    while ended.changed().await.is_ok() {}
    assert!(tokio::time::timeout(second, rig.standing.turns()).await.is_err());
}

#[tokio::test]
async fn incremental_update_writes_only_changes() {
    let mut rig = Rig::start(Moody::default(), NEVER);
    let many: Vec<_> = (0..200)
        .map(|n| {
            (
                service(&format!("s{n}"), &format!("10.96.1.{n}"), &["80/TCP"]),
                vec![endpoint("10.244.9.9", "node2", &["80/TCP"])],
            )
        })
        .collect();
    let mut services = many;
    services.push((service("web", "10.96.0.10", &["80/TCP"]), vec![]));
    rig.give(&full(1, &services));
    rig.until(|progress| progress.applied == 1).await;
    rig.give(&add(1));
    rig.until(|progress| progress.applied == 2).await;
    let last = rig.kernel.batches.lock().unwrap().last().unwrap().clone();
    // The Service chain, the endpoint chain, the dispatch rule, and the removal of the reject rule.
    assert_eq!(last.len(), 4, "{last:#?}");
    rig.give(&add(2));
    rig.until(|progress| progress.applied == 3).await;
    let last = rig.kernel.batches.lock().unwrap().last().unwrap().clone();
    assert_eq!(last.len(), 2, "{last:#?}");
    assert_eq!(rig.left(), []);
}

#[tokio::test]
async fn reports_and_retries_rejected_batch() {
    let kernel = Moody::default();
    kernel.refuse.store(1, Ordering::Relaxed);
    let mut rig = Rig::start(kernel, NEVER);
    rig.give(&first());
    let failed = rig.until(|progress| progress.failed.is_some()).await;
    assert_eq!((failed.applied, failed.failed), (0, Some((1, "not now".into()))));
    let done = rig.until(|progress| progress.applied == 1).await;
    assert_eq!(done.failed, None);
    // A newer view is applied without waiting for the retry delay.
    rig.kernel.refuse.store(1, Ordering::Relaxed);
    rig.give(&add(1));
    rig.until(|progress| progress.failed.is_some()).await;
    let begun = std::time::Instant::now();
    rig.give(&add(2));
    rig.until(|progress| progress.applied == 3).await;
    assert!(begun.elapsed() < Duration::from_millis(400));
    assert_eq!(rig.left(), []);
}

#[tokio::test]
async fn repairs_drift_under_churn() {
    let mut rig = Rig::start(Moody::default(), Duration::from_millis(100));
    rig.give(&first());
    rig.until(|progress| progress.applied == 1).await;
    let filter = Space::new(Family::V4, Table::Filter);
    rig.kernel
        .model
        .tamper(|tables| tables.observed.chains.get_mut(&filter).unwrap().get_mut("KUBE-SERVICES").unwrap().clear());
    assert!(!rig.left().is_empty());
    for from in 1..40 {
        rig.give(&add(from));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    rig.until(|progress| progress.applied == 40).await;
    rig.kernel
        .model
        .tamper(|tables| tables.observed.chains.get_mut(&filter).unwrap().get_mut("FORWARD").unwrap().clear());
    for _ in 0..100 {
        if rig.left().is_empty() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("{:#?}", rig.left());
}

#[tokio::test(start_paused = true)]
async fn reads_notifying_kernel_on_change_and_rarely_otherwise() {
    let mut rig = Rig::start(Moody { tells: true, ..Moody::default() }, Duration::from_secs(30));
    rig.give(&first());
    rig.until(|progress| progress.applied == 1).await;
    let kernel = rig.kernel.clone();
    let readings = async |seconds| {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        kernel.readings.swap(0, Ordering::Relaxed)
    };
    assert_eq!(readings(500).await, 2, "one read before programming and one after subscribing");
    assert_eq!(readings(500).await, 1, "one periodic read as a safeguard");
    assert!(kernel.notice.lock().unwrap().as_mut().unwrap()(true));
    assert_eq!(readings(1).await, 1, "one read after the notification");
    *kernel.notice.lock().unwrap() = None;
    assert!((9..=10).contains(&readings(300).await), "polling must resume when notifications stop");
}

#[tokio::test(start_paused = true)]
async fn logs_unreadable_kernel_once_per_outage() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let file = Arc::new(std::fs::File::create(&log).unwrap());
    let _guard = tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(file).finish());
    let mut rig = Rig::start(Moody::default(), Duration::from_secs(1));
    rig.give(&first());
    rig.until(|progress| progress.applied == 1).await;
    for times in 1..=2 {
        rig.kernel.unreadable.store(true, Ordering::Relaxed);
        rig.kernel.readings.store(0, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(rig.kernel.readings.load(Ordering::Relaxed) > 5);
        let text = std::fs::read_to_string(&log).unwrap();
        assert_eq!(text.matches("can't be read back").count(), times, "{text}");
        rig.kernel.unreadable.store(false, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
}

#[tokio::test]
async fn stale_read_does_not_undo_concurrent_updates() {
    let kernel = Moody::default();
    kernel.observe_ms.store(150, Ordering::Relaxed);
    let mut rig = Rig::start(kernel, Duration::from_millis(50));
    rig.give(&first());
    rig.until(|progress| progress.applied == 1).await;
    for from in 1..=50 {
        rig.give(&add(from));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    rig.until(|progress| progress.applied == 51).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(rig.left(), []);
    // Every batch came from an update; no drift check found anything to repair.
    let batches = rig.kernel.batches.lock().unwrap();
    assert_eq!(batches.len(), 51, "{:#?}", batches.last());
}

#[tokio::test]
async fn lost_view_and_shutdown_leave_kernel_unchanged() {
    let mut rig = Rig::start(Moody::default(), Duration::from_millis(50));
    rig.give(&first());
    rig.give(&add(1));
    rig.until(|progress| progress.applied == 2).await;
    let before = rig.kernel.model.tables();
    let gap = NodeDelta { from: Some(99), to: 100, ..NodeDelta::default() };
    rig.shared.fold(&[gap]).unwrap_err();
    assert_eq!(rig.shared.have(), (0, vec![]));
    rig.shared.announce();
    tokio::time::sleep(Duration::from_millis(200)).await;
    rig.cancel.cancel();
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(rig.kernel.model.tables(), before);
}

/// A slow-start step that is due while there is no valid view must wait for one without spinning.
#[tokio::test]
async fn slow_start_step_waits_idle_without_view() {
    let mut rig = Rig::start(Moody::default(), NEVER);
    let mut slow = full(1, &[(service("web", "10.96.0.10", &["80/TCP"]), vec![])]);
    slow.upsert_services[0].annotations.insert("fairlead.io/slow-start".into(), "5s".into());
    rig.give(&slow);
    rig.until(|progress| progress.applied == 1).await;
    rig.give(&add(1));
    rig.until(|progress| progress.applied == 2).await;
    rig.shared.fold(&[NodeDelta { from: Some(2), to: 3, digest: vec![1], ..NodeDelta::default() }]).unwrap_err();
    let used = || {
        let usage = nix::sys::resource::getrusage(nix::sys::resource::UsageWho::RUSAGE_THREAD).unwrap();
        usage.user_time().tv_sec() * 1_000 + usage.user_time().tv_usec() / 1_000
    };
    let before = used();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(used() - before < 500, "used {} ms of CPU time in 2000 ms", used() - before);
    let view = full(4, &[(service("web", "10.96.0.10", &["80/TCP"]), vec![])]);
    rig.give(&view);
    rig.until(|progress| progress.applied == 4).await;
    assert_eq!(rig.left(), []);
}
