//! Discovers containers through a Podman or Docker API socket: the workloads among them, and the published ports of
//! all.
//!
//! A full scan runs after every event and periodically. The container list alone is polled more often, because Podman
//! sends no event when a container begins to stop.
//!
//! Invariant: each container is inspected by a task of its own, and no scan waits for one that hangs.

mod api_version;
mod client;
pub(crate) mod link;
mod responses;
mod tracker;

pub use crate::workload::sockets::Sockets;

use crate::workload::ScanResult;
use crate::workload::desired::SourceSnapshot;
use crate::workload::sockets::Socket;
use client::{EngineClient, EngineError};
use fairlead_proto::hangs;
use fairlead_proto::model::workload::Source;
use fairlead_proto::tasks::output_or_log;
use link::{EngineLink, Inventory, Requests};
use responses::{ContainerSummary, EngineInfo};
use serde_json::Value;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep_until, timeout, timeout_at};
use tracker::{Inspection, Tracker};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::containers::*;

/// Interval between full scans.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// Interval at which the container list is polled while any container is a workload.
const LIST_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after an event, so that a burst of events causes one scan.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// Initial and maximum delay before reconnecting to a socket.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Maximum number of concurrent inspections per socket, apart from slow ones and retries.
const MAX_INSPECTIONS: usize = 8;
/// An inspection that takes longer than this is slow: neither its scan nor other inspections wait for it.
const SLOW_INSPECTION: Duration = Duration::from_millis(100);
/// How long the first scan waits for its inspections. Probing starts after it.
const FIRST_SCAN_WAIT: Duration = Duration::from_secs(2);

/// Scans the containers behind one socket.
struct Engine {
    socket: Socket,
    client: EngineClient,
    tracker: Tracker,
    inspections: JoinSet<(ContainerSummary, Result<Value, EngineError>)>,
    permits: Arc<Semaphore>,
    has_scanned: bool,
    /// Set from a request that timed out until the next successful scan.
    hang: Option<hangs::Call>,
    link: EngineLink,
    requests: watch::Receiver<Requests>,
    /// The latest hold request that was made before the last scan or failure.
    answered_request: u64,
}

impl Engine {
    fn snapshot(&self) -> SourceSnapshot {
        self.tracker.snapshot(&self.socket, &self.requests.borrow(), Instant::now())
    }

    fn publish_inventory(&self, error: Option<String>) {
        let containers = self.tracker.listed(&self.socket, Instant::now());
        let inventory = Inventory { request: self.answered_request, containers, error };
        self.link.inventories.send_modify(|all| drop(all.insert(self.socket.path.clone(), inventory)));
    }

    fn scan_result(&self, snapshot: Result<SourceSnapshot, String>) -> ScanResult {
        ScanResult { source: self.socket.source, scope: self.socket.scope.clone(), found: snapshot }
    }

    /// Lists the containers, and inspects those that may have changed. With `full_scan`, that is every workload.
    async fn scan(&mut self, full_scan: bool, is_new_session: bool) -> Result<(), EngineError> {
        let list = self.client.list().await?;
        let needs_networks =
            |summary: &ContainerSummary| summary.is_publishing() && (is_new_session || self.tracker.is_new(summary));
        if !self.tracker.info.is_rootless && list.iter().any(needs_networks) {
            self.tracker.info.set_networks(&self.client.optional_json("/networks").await?);
        }
        self.tracker.record_list(list, full_scan);
        // Wait briefly, so that a scan normally has one result.
        let deadline = Instant::now() + if self.has_scanned { SLOW_INSPECTION } else { FIRST_SCAN_WAIT };
        let mut awaited = self.start_inspections();
        while !awaited.is_empty()
            && let Ok(Some(id)) = timeout_at(deadline.into(), self.finish_inspection()).await
        {
            awaited.remove(&id);
        }
        (self.has_scanned, self.hang) = (true, None);
        Ok(())
    }

    /// Starts the inspections that are due. Returns the IDs of their containers, except for retries.
    fn start_inspections(&mut self) -> BTreeSet<String> {
        let mut ids = BTreeSet::new();
        for Inspection { summary, is_retry } in self.tracker.take_due(Instant::now()) {
            ids.extend((!is_retry).then(|| summary.id.clone()));
            let (client, permits) = (self.client.clone(), self.permits.clone());
            self.inspections.spawn(async move {
                let id = summary.id.clone();
                let mut response = pin!(client.inspect(&id));
                if !is_retry {
                    let _permit = permits.acquire().await;
                    if let Ok(result) = timeout(SLOW_INSPECTION, &mut response).await {
                        return (summary, result);
                    }
                }
                (summary, response.await)
            });
        }
        ids
    }

    /// Records the next inspection that finishes, and returns its container's ID, or `None` if none is in flight.
    /// Cancel safe.
    async fn finish_inspection(&mut self) -> Option<String> {
        let (summary, result) = output_or_log("container inspection", self.inspections.join_next().await?)?;
        self.tracker.record_inspection(&summary, result, Instant::now());
        Some(summary.id)
    }
}

/// Scans the containers behind `socket` and sends the results until the receiver is dropped. Reconnects after errors.
pub async fn watch_containers(socket: Socket, scan_sender: mpsc::Sender<ScanResult>) {
    watch_engine(socket, EngineLink::default(), scan_sender).await;
}

/// Like [`watch_containers`], but also answers the hold requests of `link`.
pub(super) async fn watch_engine(socket: Socket, link: EngineLink, scan_sender: mpsc::Sender<ScanResult>) {
    let source = socket.source;
    let mut engine = Engine {
        client: EngineClient::new(socket.path.clone()),
        socket,
        tracker: Tracker::default(),
        inspections: JoinSet::new(),
        permits: Arc::new(Semaphore::new(MAX_INSPECTIONS)),
        has_scanned: false,
        hang: None,
        requests: link.requests.subscribe(),
        link,
        answered_request: 0,
    };
    let (mut backoff, mut last_logged) = (BACKOFF.0, String::new());
    loop {
        let started_at = Instant::now();
        let result = tokio::select! {
            () = scan_sender.closed() => return,
            result = run_session(&mut engine, &scan_sender) => result,
        };
        let Err(error) = result else { return };
        let track = || hangs::track(format!("a request to the container engine at {}", engine.client.name()));
        engine.hang = matches!(error, EngineError::Timeout(..)).then(|| engine.hang.take().unwrap_or_else(track));
        // Podman's API service exits when idle. That does not invalidate the last scan.
        let has_stream_ended = matches!(error, EngineError::EventStreamEnded(_) | EngineError::EventStreamFailed(..));
        let is_idle = has_stream_ended && started_at.elapsed() > BACKOFF.0;
        let error = error.to_string();
        if !is_idle && last_logged != error {
            tracing::info!(why = error, %source, "cannot scan containers; retrying");
            last_logged.clone_from(&error);
        }
        if !is_idle {
            engine.answered_request = engine.requests.borrow_and_update().latest;
            engine.publish_inventory(Some(error.clone()));
        }
        let result = if engine.hang.is_some() && engine.has_scanned {
            Ok(engine.snapshot().while_hung(&error))
        } else {
            Err(error)
        };
        if !is_idle && scan_sender.send(engine.scan_result(result)).await.is_err() {
            return;
        }
        backoff = if started_at.elapsed() > FULL_SCAN_INTERVAL { BACKOFF.0 } else { (backoff * 2).min(BACKOFF.1) };
        tokio::select! {
            () = scan_sender.closed() => return,
            () = tokio::time::sleep(backoff) => {}
            Ok(()) = engine.requests.changed() => {}
        }
    }
}

/// Scans containers for the lifetime of one event stream. Returns `Ok` if the receiver was dropped.
async fn run_session(engine: &mut Engine, scan_sender: &mpsc::Sender<ScanResult>) -> Result<(), EngineError> {
    // An upgrade or downgrade of the engine ends the event stream, so the version holds for one session.
    engine.client = EngineClient::negotiate(engine.socket.path.clone()).await?;
    let (event_sender, mut events) = mpsc::channel(1);
    let mut listener = JoinSet::new();
    listener.spawn(engine.client.clone().forward_events(event_sender));
    let info = engine.client.optional_json("/info").await?;
    engine.tracker.info = EngineInfo::new(&info);
    engine.tracker.info.is_podman |= info.is_null() && engine.socket.source == Source::Podman;
    let mut requests = engine.requests.clone();
    let (mut next_scan, mut next_full_scan, mut is_new_session) = (Instant::now(), Instant::now(), true);
    loop {
        if Instant::now() >= next_scan {
            let full_scan = Instant::now() >= next_full_scan;
            let mut request = engine.answered_request;
            if full_scan {
                request = engine.requests.borrow_and_update().latest;
                next_full_scan = Instant::now() + FULL_SCAN_INTERVAL;
            }
            engine.scan(full_scan, std::mem::take(&mut is_new_session)).await?;
            engine.answered_request = request;
            let interval = if engine.tracker.has_workloads() { LIST_POLL_INTERVAL } else { FULL_SCAN_INTERVAL };
            next_scan = Instant::now() + interval;
        }
        engine.publish_inventory(None);
        let snapshot = engine.snapshot();
        if scan_sender.send(engine.scan_result(Ok(snapshot))).await.is_err() {
            return Ok(());
        }
        // A container may have changed while its inspection was in flight.
        engine.start_inspections();
        tokio::select! {
            () = sleep_until(next_scan.into()) => {}
            Ok(()) = requests.changed() => (next_scan, next_full_scan) = (Instant::now(), Instant::now()),
            Some(_) = engine.finish_inspection() => {
                let others = async { while engine.finish_inspection().await.is_some() {} };
                let _ = timeout(DEBOUNCE, others).await;
            }
            event = events.recv() => {
                let Some(event) = event else {
                    return Err(match listener.join_next().await {
                        Some(Ok(Err(cause))) => EngineError::EventStreamFailed(engine.client.name(), cause),
                        Some(Err(panic)) => EngineError::EventStreamFailed(engine.client.name(), panic.to_string()),
                        Some(Ok(Ok(()))) | None => EngineError::EventStreamEnded(engine.client.name()),
                    });
                };
                engine.tracker.record_event(&event, Instant::now());
                tokio::time::sleep(DEBOUNCE).await;
                while let Ok(event) = events.try_recv() {
                    engine.tracker.record_event(&event, Instant::now());
                }
                (next_scan, next_full_scan) = (Instant::now(), Instant::now());
            }
        }
    }
}
