//! Discovers containers through a Podman or Docker API socket: the workloads among them, and the published ports of
//! all.
//!
//! A full scan runs after every event and periodically. The container list alone is polled more often, because Podman
//! sends no event when a container begins to stop.
//!
//! Invariant: each container is inspected by a task of its own, and no scan waits for one that hangs.

mod activation;
mod api_version;
mod attachments;
mod client;
pub(super) mod departures;
mod history;
pub(crate) mod link;
pub(crate) mod lookup;
pub(crate) mod networks;
pub(crate) mod permission;
mod reconnection;
mod responses;
mod tracker;

pub use crate::pods::workload::sockets::Sockets;

use crate::pods::workload::ScanResult;
use crate::pods::workload::bound::Coverage;
use crate::pods::workload::desired::SourceSnapshot;
use crate::pods::workload::outcome::wall_clock_ms;
use crate::pods::workload::sockets::Socket;
use crate::pods::workload::systemd::Bus;
use activation::Activation;
use client::{EngineClient, EngineError};
use fairlead_proto::hangs;
use fairlead_proto::model::workload::Source;
use fairlead_proto::tasks::output_or_log;
use link::{EngineLink, Inventory, Requests};
use networks::EngineNetworks;
use reconnection::Reconnection;
use responses::{ContainerSummary, EngineInfo};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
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
/// A session that ends sooner than this has failed, however it ends.
const MIN_SESSION: Duration = Duration::from_secs(1);
/// How long the first scan of a session waits for the engine's networks.
const FIRST_NETWORKS_WAIT: Duration = Duration::from_secs(2);
/// Maximum number of concurrent inspections per socket, apart from slow ones and retries.
const MAX_INSPECTIONS: usize = 8;
/// An inspection that takes longer than this is slow: neither its scan nor other inspections wait for it.
const SLOW_INSPECTION: Duration = Duration::from_millis(100);
/// How long the first scan waits for its inspections. Probing starts after it.
const FIRST_SCAN_WAIT: Duration = Duration::from_secs(2);
/// How long the first scan waits for the files, which may be bound to containers.
const FILES_WAIT: Duration = Duration::from_secs(5);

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

    fn publish_inventory(&self, error: Option<&EngineError>) {
        let inventory = Inventory {
            request: self.answered_request,
            error: error.map(ToString::to_string),
            is_denied: error.is_some_and(EngineError::is_denial),
            ..self.tracker.inventory(&self.socket, Instant::now())
        };
        self.link.inventories.send_modify(|all| drop(all.insert(self.socket.path.clone(), inventory)));
    }

    /// Returns whether this is a Docker that has the pod network.
    fn wants_names(&self) -> bool {
        let networks = self.link.networks.borrow();
        networks.get(&self.socket.path).is_some_and(|known| !known.is_podman && known.pod_network.is_some())
    }

    fn scan_result(&self, snapshot: Result<SourceSnapshot, String>) -> ScanResult {
        ScanResult { source: self.socket.source, scope: self.socket.scope.clone(), found: snapshot }
    }

    /// Lists the containers, and inspects those that may have changed. With `full_scan`, that is every workload.
    async fn scan(&mut self, full_scan: bool, is_new_session: bool) -> Result<(), EngineError> {
        self.tracker.wants_names = self.wants_names();
        let bound = self.requests.borrow().bound.clone();
        let all = self.client.list_all().await?;
        let list = self.tracker.select(all, bound);
        let needs_networks = |summary: &ContainerSummary| {
            (summary.is_publishing() || summary.is_in_pod_network()) && (is_new_session || self.tracker.is_new(summary))
        };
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
            let is_podman = self.tracker.info.is_podman;
            self.inspections.spawn(async move {
                let id = summary.id.clone();
                let mut response = pin!(async {
                    if is_podman { client.inspect_in_podman(&id).await } else { client.inspect(&id).await }
                });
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
    watch_engine(socket, EngineLink::default(), Bus::Off, scan_sender).await;
}

/// Like [`watch_containers`], but also serves `link`. Over `bus` it asks systemd whether Docker has been stopped.
pub(super) async fn watch_engine(socket: Socket, link: EngineLink, bus: Bus, scan_sender: mpsc::Sender<ScanResult>) {
    let source = socket.source;
    // podman's API service is meant to be started by a connection, and starts no container.
    let activation = (source == Source::Docker).then(|| Arc::new(Activation::new(bus, &socket.path)));
    let mut reconnection = Reconnection::new(&socket.path);
    let mut engine = Engine {
        client: EngineClient::new(socket.path.clone(), activation),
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
    // Without the files, the first scan would lack workloads, and probing would start too early.
    let _ = timeout(FILES_WAIT, engine.requests.wait_for(|all| all.bound.coverage != Coverage::Pending)).await;
    let mut last_logged = String::new();
    loop {
        reconnection.prepare();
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
        let has_lasted = started_at.elapsed() > MIN_SESSION;
        let is_idle = has_stream_ended && has_lasted;
        let is_expected_back = engine.has_scanned && error.is_absence();
        if !is_idle {
            engine.answered_request = engine.requests.borrow_and_update().latest;
            engine.publish_inventory(Some(&error));
        }
        let error = error.to_string();
        if !is_idle && last_logged != error {
            tracing::info!(why = error, %source, "cannot scan containers; retrying");
            last_logged.clone_from(&error);
        }
        let result = if engine.hang.is_some() && engine.has_scanned {
            Ok(engine.snapshot().while_hung(&error))
        } else {
            Err(error)
        };
        if !is_idle && scan_sender.send(engine.scan_result(result)).await.is_err() {
            return;
        }
        if has_lasted {
            reconnection.reset();
        }
        tokio::select! {
            () = scan_sender.closed() => return,
            () = reconnection.wait(is_expected_back) => {}
            Ok(()) = engine.requests.changed() => {}
        }
    }
}

/// Reads an engine's networks. It runs beside the scans, so that a new container need not wait for it.
struct NetworkReader {
    client: EngineClient,
    /// The engine's response to `/info`.
    info: Value,
    is_podman: bool,
    path: PathBuf,
    link: EngineLink,
}

impl NetworkReader {
    /// After an error, what was read before stays valid. The scans report an engine that fails.
    async fn read(&self) {
        let response = if self.is_podman {
            self.client.optional_podman_json("/networks/json").await
        } else {
            self.client.optional_json("/networks").await
        };
        let Ok(list @ Value::Array(_)) = response else { return };
        let networks = if self.is_podman {
            EngineNetworks::from_podman(&list)
        } else {
            EngineNetworks::from_docker(&self.info, &list)
        };
        self.link.networks.send_if_modified(|all| all.insert(self.path.clone(), networks.clone()) != Some(networks));
    }

    async fn read_when_notified(self, is_due: Arc<Notify>) {
        loop {
            is_due.notified().await;
            self.read().await;
        }
    }
}

/// Scans containers for the lifetime of one event stream. Returns `Ok` if the receiver was dropped.
async fn run_session(engine: &mut Engine, scan_sender: &mpsc::Sender<ScanResult>) -> Result<(), EngineError> {
    // An upgrade or downgrade of the engine ends the event stream, so the version holds for one session.
    engine.client = engine.client.negotiate(permission::path_to_use(&engine.socket.path)).await?;
    let (event_sender, mut events) = mpsc::channel(1);
    let mut listener = JoinSet::new();
    listener.spawn(engine.client.clone().forward_events(event_sender));
    engine.tracker.watched_since_ms = wall_clock_ms();
    let info = engine.client.optional_json("/info").await?;
    engine.tracker.info = EngineInfo::new(&info);
    engine.tracker.info.is_podman |= info.is_null() && engine.socket.source == Source::Podman;
    let are_networks_due = Arc::new(Notify::new());
    let mut network_reader = JoinSet::new();
    if !engine.tracker.info.is_rootless {
        let reader = NetworkReader {
            client: engine.client.clone(),
            info,
            is_podman: engine.tracker.info.is_podman,
            path: engine.socket.path.clone(),
            link: engine.link.clone(),
        };
        // A node that joins again must tell the range of its network before the servers choose another.
        let _ = timeout(FIRST_NETWORKS_WAIT, reader.read()).await;
        network_reader.spawn(reader.read_when_notified(are_networks_due.clone()));
    }
    let mut networks = engine.link.networks.subscribe();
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
            // podman sends no event when a network is created or removed.
            if full_scan {
                are_networks_due.notify_one();
            }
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
            Ok(()) = networks.changed() => next_scan = Instant::now(),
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
