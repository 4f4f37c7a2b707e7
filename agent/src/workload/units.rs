//! Discovers workloads in systemd: every service with an `[X-Fairlead]` section, and the state of the units that
//! workload files refer to. A full scan runs periodically, and signals update a unit's state immediately.
//!
//! Invariant: signal streams are always drained, and only the latest state of each unit is kept, so memory is bounded.

use crate::workload::ScanResult;
use crate::workload::desired::{SourceSnapshot, UnitDetails, UnitStatus, WorkloadState};
use crate::workload::systemd::{Bus, SERVICE_INTERFACE, Systemd, SystemdError, UNIT_INTERFACE};
use crate::workload::unit_section::{self, Pairs, UnitProperties};
use data_encoding::HEXLOWER;
use fairlead_proto::model::workload::Source;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use zbus::MessageStream;
use zbus::zvariant::{OwnedObjectPath, OwnedValue};

#[doc(hidden)]
pub use crate::compat::workload::units::*;

/// The name prefix of the transient units that run `exec` probes. Discovery ignores them.
pub const PROBE_UNIT_PREFIX: &str = "fairlead-probe-";
/// [`PROBE_UNIT_PREFIX`] as it appears in D-Bus object paths, where `-` is escaped.
const PROBE_PATH_PREFIX: &str = "/fairlead_2dprobe_2d";
/// Interval between full scans.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before a full scan, because new units appear in bursts.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// Initial and maximum delay before reconnecting to the bus.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Maximum number of units with buffered changes. Any more trigger a full scan.
const MAX_BUFFERED_CHANGES: usize = 1_024;
/// Maximum number of bytes read from a unit file or drop-in.
const MAX_FILE_BYTES: u64 = 256 * 1024;
/// Maximum number of files read for one unit.
const MAX_FILES_PER_UNIT: usize = 64;

/// Buffers the changes from signals until the scanner takes them.
#[derive(Default)]
struct ChangeBuffer {
    inner: Mutex<PendingChanges>,
    changed: Notify,
}

/// A unit's state from one `PropertiesChanged` signal.
struct UnitChange {
    active: String,
    sub: String,
    /// The invocation ID in hexadecimal; `None` if the signal did not include it.
    invocation: Option<String>,
}

#[derive(Default)]
struct PendingChanges {
    /// The latest change of each unit, by object path.
    changes: BTreeMap<String, UnitChange>,
    /// Whether a full scan is needed: units were added or removed, or the buffer overflowed.
    needs_full_scan: bool,
    /// Whether systemd reloaded its unit files.
    reloaded: bool,
}

impl ChangeBuffer {
    fn lock(&self) -> MutexGuard<'_, PendingChanges> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self) -> PendingChanges {
        std::mem::take(&mut *self.lock())
    }

    fn update(&self, change: impl FnOnce(&mut PendingChanges)) {
        change(&mut self.lock());
        self.changed.notify_one();
    }

    /// Records a `PropertiesChanged` signal of the unit at `path`.
    fn record_properties(&self, path: &str, changed: &BTreeMap<String, OwnedValue>) {
        let text = |name: &str| changed.get(name).and_then(|value| String::try_from(value.clone()).ok());
        let Some(active) = text("ActiveState").filter(|_| !path.contains(PROBE_PATH_PREFIX)) else { return };
        let invocation = changed.get("InvocationID").and_then(|value| Vec::try_from(value.clone()).ok());
        let invocation = invocation.map(|id: Vec<u8>| HEXLOWER.encode(&id));
        self.update(|pending| {
            if pending.changes.len() < MAX_BUFFERED_CHANGES || pending.changes.contains_key(path) {
                let change = UnitChange { active, sub: text("SubState").unwrap_or_default(), invocation };
                pending.changes.insert(path.to_owned(), change);
            } else {
                pending.needs_full_scan = true;
            }
        });
    }
}

/// Reads signals until the connection ends.
async fn buffer_signals(mut stream: MessageStream, buffer: Arc<ChangeBuffer>) {
    while let Some(Ok(message)) = stream.next().await {
        let header = message.header();
        let (Some(path), Some(member)) = (header.path(), header.member()) else { continue };
        let body = message.body();
        match member.as_str() {
            "PropertiesChanged" => {
                let signal = body.deserialize::<(String, BTreeMap<String, OwnedValue>, Vec<String>)>();
                if let Ok((interface, changed, _)) = signal
                    && interface == UNIT_INTERFACE
                {
                    buffer.record_properties(path.as_str(), &changed);
                }
            }
            "UnitNew" | "UnitRemoved" => {
                let signal = body.deserialize::<(String, OwnedObjectPath)>();
                if signal.is_ok_and(|(name, _)| name.ends_with(".service") && !name.starts_with(PROBE_UNIT_PREFIX)) {
                    buffer.update(|pending| pending.needs_full_scan = true);
                }
            }
            // The argument is true when a reload starts and false when it finishes.
            "Reloading" if body.deserialize::<bool>().is_ok_and(|is_starting| !is_starting) => {
                buffer.update(|pending| (pending.needs_full_scan, pending.reloaded) = (true, true));
            }
            _ => {}
        }
    }
}

/// The cached state of one unit.
struct CachedUnit {
    properties: UnitProperties,
    path: String,
    /// The unit's `[X-Fairlead]` section, if it has one. It is reread only when systemd reloads its unit files.
    pairs: Option<Pairs>,
    /// Whether the unit's details are fetched, because it has a section or a workload file refers to it.
    has_details: bool,
}

/// Scans and caches the host's service units.
struct UnitScanner {
    systemd: Systemd,
    referenced: watch::Receiver<BTreeSet<String>>,
    units: BTreeMap<String, CachedUnit>,
    /// Units that workload files refer to but that do not exist.
    missing: BTreeSet<String>,
    /// Whether systemd has reloaded since the last full scan, so that the cached sections are stale.
    reloaded: bool,
}

impl UnitScanner {
    /// Runs a full scan.
    async fn scan(&mut self) -> Result<(), SystemdError> {
        let referenced = self.referenced.borrow_and_update().clone();
        let mut units = BTreeMap::new();
        for (name, _, load, active, sub, _, path, ..) in self.systemd.services().await? {
            if name.starts_with(PROBE_UNIT_PREFIX) || (load != "loaded" && active == "inactive") {
                continue;
            }
            let path = path.as_str().to_owned();
            let pairs = match self.units.remove(&name) {
                Some(old) if !self.reloaded => old.pairs,
                _ => read_section(&self.systemd, &path).await?,
            };
            let has_details = pairs.is_some() || referenced.contains(&name);
            let properties = UnitProperties { name: name.clone(), active, sub, ..UnitProperties::default() };
            let mut unit = CachedUnit { properties, path, pairs, has_details };
            if has_details {
                fetch_details(&self.systemd, &mut unit).await?;
            }
            units.insert(name, unit);
        }
        self.missing.clear();
        for name in referenced.into_iter().filter(|name| !units.contains_key(name)) {
            if !self.systemd.has_file(&name).await? {
                self.missing.insert(name);
            }
        }
        (self.units, self.reloaded) = (units, false);
        Ok(())
    }

    /// Applies buffered changes. Returns whether a full scan is needed.
    fn apply_changes(&mut self, pending: PendingChanges) -> bool {
        self.reloaded |= pending.reloaded;
        let mut full_scan = pending.needs_full_scan;
        for (path, change) in pending.changes {
            let Some(unit) = self.units.values_mut().find(|unit| unit.path == path) else {
                // An unknown unit needs a full scan only if it is a service, not a slice, socket or the like.
                full_scan |= path.ends_with("_2eservice");
                continue;
            };
            (unit.properties.active, unit.properties.sub) = (change.active, change.sub);
            match change.invocation {
                Some(invocation) => unit.properties.invocation = invocation,
                None => full_scan = true,
            }
        }
        full_scan
    }

    fn snapshot(&self) -> SourceSnapshot {
        let mut snapshot = SourceSnapshot::default();
        let missing =
            |name: &String| (name.clone(), "a workload file refers to this unit, but it does not exist".to_owned());
        snapshot.problems.extend(self.missing.iter().map(missing));
        let mut alive = BTreeSet::new();
        for (name, unit) in &self.units {
            let properties = &unit.properties;
            let state = unit_section::state(&properties.active, &properties.sub);
            if state != WorkloadState::Stopped {
                alive.insert(name.clone());
            }
            let details = unit
                .has_details
                .then(|| UnitDetails { run: properties.invocation.clone(), user: properties.user.clone() });
            snapshot.units.insert(name.clone(), UnitStatus { state, details });
            match unit.pairs.as_ref().map(|pairs| unit_section::to_workload(properties, pairs)) {
                None => {}
                Some(Ok(workload)) => snapshot.workloads.push(workload),
                Some(Err(error)) => {
                    snapshot
                        .problems
                        .push((name.clone(), format!("[X-Fairlead]: {error} (its pods stay as they are)")));
                    snapshot.unknown.insert(name.clone());
                }
            }
        }
        snapshot.alive = Some(alive);
        snapshot
    }
}

/// Reads a unit's `[X-Fairlead]` section. Returns `None` if it has none or the unit no longer exists.
async fn read_section(systemd: &Systemd, path: &str) -> Result<Option<Pairs>, SystemdError> {
    let fragment = systemd.property(path, (UNIT_INTERFACE, "FragmentPath")).await?.map(String::try_from);
    let dropins = systemd.property(path, (UNIT_INTERFACE, "DropInPaths")).await?.map(Vec::<String>::try_from);
    let mut paths: Vec<String> = fragment.and_then(Result::ok).into_iter().collect();
    paths.extend(dropins.and_then(Result::ok).into_iter().flatten());
    paths.retain(|path| path.starts_with('/'));
    let texts = tokio::task::spawn_blocking(move || {
        paths.iter().take(MAX_FILES_PER_UNIT).filter_map(|path| read_unit_file(path)).collect::<Vec<String>>()
    });
    Ok(unit_section::parse(&texts.await.unwrap_or_default()))
}

/// Fetches the properties that the unit list lacks. If the unit no longer exists, the next full scan removes it.
async fn fetch_details(systemd: &Systemd, unit: &mut CachedUnit) -> Result<(), SystemdError> {
    let path = unit.path.as_str();
    let invocation = systemd.property(path, (UNIT_INTERFACE, "InvocationID")).await?.map(Vec::<u8>::try_from);
    let user = systemd.property(path, (SERVICE_INTERFACE, "User")).await?.map(String::try_from);
    let stop_timeout = systemd.property(path, (SERVICE_INTERFACE, "TimeoutStopUSec")).await?.map(u64::try_from);
    unit.properties.invocation = HEXLOWER.encode(&invocation.and_then(Result::ok).unwrap_or_default());
    unit.properties.user = user.and_then(Result::ok).unwrap_or_default();
    let seconds = stop_timeout.and_then(Result::ok).unwrap_or_default().div_ceil(1_000_000);
    // Cap the stop timeout, which may be infinite, at one hour.
    unit.properties.stop_seconds = i64::try_from(seconds).unwrap_or(i64::MAX).clamp(1, 3_600);
    Ok(())
}

fn read_unit_file(path: &str) -> Option<String> {
    let mut bytes = Vec::new();
    File::open(path).ok()?.take(MAX_FILE_BYTES).read_to_end(&mut bytes).ok()?;
    // systemd runs a unit whose other sections are not UTF-8, so its workload must not disappear.
    Some(fairlead_proto::text::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned()))
}

/// Scans units and sends the results until the receiver is dropped. Reconnects after errors. `referenced` has the units
/// that workload files refer to.
pub async fn run(bus: Bus, referenced: watch::Receiver<BTreeSet<String>>, scan_sender: mpsc::Sender<ScanResult>) {
    let (mut backoff, mut last_logged) = (BACKOFF.0, String::new());
    loop {
        let mut has_scanned = false;
        let result = tokio::select! {
            () = scan_sender.closed() => return,
            result = run_session(&bus, referenced.clone(), &scan_sender, &mut has_scanned) => result,
        };
        let Err(error) = result.map_err(|error| error.to_string()) else { return };
        if has_scanned || last_logged != error {
            tracing::info!(why = error, "cannot scan systemd units; retrying");
            last_logged.clone_from(&error);
        }
        if scan_sender.send(ScanResult::new(Source::Systemd, Err(error))).await.is_err() {
            return;
        }
        backoff = if has_scanned { BACKOFF.0 } else { (backoff * 2).min(BACKOFF.1) };
        tokio::select! {
            () = scan_sender.closed() => return,
            () = tokio::time::sleep(backoff) => {}
        }
    }
}

/// Scans units for the lifetime of one connection, and sets `has_scanned` after the first scan. Returns `Ok` if the
/// workload task has stopped.
async fn run_session(
    bus: &Bus,
    referenced: watch::Receiver<BTreeSet<String>>,
    scan_sender: &mpsc::Sender<ScanResult>,
    has_scanned: &mut bool,
) -> Result<(), SystemdError> {
    let systemd = Systemd::connect(bus).await?;
    let buffer = Arc::new(ChangeBuffer::default());
    let mut listeners = JoinSet::new();
    for stream in systemd.changes().await? {
        listeners.spawn(buffer_signals(stream, buffer.clone()));
    }
    let mut scanner =
        UnitScanner { systemd, referenced, units: BTreeMap::new(), missing: BTreeSet::new(), reloaded: false };
    let mut interval = tokio::time::interval_at(tokio::time::Instant::now() + FULL_SCAN_INTERVAL, FULL_SCAN_INTERVAL);
    let mut full_scan = true;
    loop {
        if full_scan {
            scanner.scan().await?;
        }
        *has_scanned = true;
        if scan_sender.send(ScanResult::new(Source::Systemd, Ok(scanner.snapshot()))).await.is_err() {
            return Ok(());
        }
        full_scan = tokio::select! {
            _ = interval.tick() => true,
            _ = listeners.join_next() => return Err(SystemdError::Ended),
            () = buffer.changed.notified() => scanner.apply_changes(buffer.take()),
            changed = scanner.referenced.changed() => {
                if changed.is_err() {
                    return Ok(());
                }
                true
            }
        };
        if full_scan {
            // Send the changes known so far without waiting for the full scan.
            if scan_sender.send(ScanResult::new(Source::Systemd, Ok(scanner.snapshot()))).await.is_err() {
                return Ok(());
            }
            tokio::time::sleep(DEBOUNCE).await;
            scanner.apply_changes(buffer.take());
        }
    }
}
