//! Discovers workloads in systemd: every service with an `[X-Fairlead]` section, and the state of the units that
//! workload files refer to. A full scan runs periodically, and signals update a unit's state immediately.
//!
//! Invariant: signal streams are always drained, and only the latest state of each unit is kept, so memory is bounded.

mod history;
mod scanner;

use crate::pods::workload::ScanResult;
use crate::pods::workload::desired::SourceSnapshot;
use crate::pods::workload::outcome::Outcome;
use crate::pods::workload::systemd::{Bus, Systemd, SystemdError, UNIT_INTERFACE};
use crate::pods::workload::unit_name::{self, Aliases};
use data_encoding::HEXLOWER;
use fairlead_proto::hangs;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::model::workload::Source;
use fairlead_proto::tasks::output_or_log;
use history::UnitHistory;
use scanner::UnitScanner;
pub(super) use scanner::read_unit_file;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use zbus::MessageStream;
use zbus::zvariant::{OwnedObjectPath, OwnedValue};

#[cfg(not(without_compat))]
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

/// The outcome of each unit that is, or is bound to, a workload, by its name and by each alias.
pub(crate) type UnitOutcomes = BTreeMap<String, Outcome>;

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
    /// The properties that tell how each unit's last run ended, by object path.
    histories: BTreeMap<String, UnitHistory>,
    /// The types of the units that were added or removed.
    changed_types: BTreeSet<&'static str>,
    /// Whether a full scan is needed in any case, as after an overflow of the buffer.
    needs_full_scan: bool,
    /// Whether systemd reloaded its unit files.
    reloaded: bool,
}

impl ChangeBuffer {
    fn take(&self) -> PendingChanges {
        std::mem::take(&mut *self.inner.locked())
    }

    fn update(&self, change: impl FnOnce(&mut PendingChanges)) {
        change(&mut self.inner.locked());
        self.changed.notify_one();
    }

    /// Records a `PropertiesChanged` signal of any interface. The scanner is woken by that of the unit, which is last.
    fn record_history(&self, path: &str, changed: &BTreeMap<String, OwnedValue>) {
        if path.contains(PROBE_PATH_PREFIX) {
            return;
        }
        let mut pending = self.inner.locked();
        if pending.histories.len() < MAX_BUFFERED_CHANGES || pending.histories.contains_key(path) {
            pending.histories.entry(path.to_owned()).or_default().merge(UnitHistory::from_properties(changed));
        }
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
    while let Some(received) = stream.next().await {
        let message = match received {
            Ok(message) => message,
            Err(error) => {
                tracing::info!(%error, "failed to receive systemd's signals");
                return;
            }
        };
        let header = message.header();
        let (Some(path), Some(member)) = (header.path(), header.member()) else { continue };
        let body = message.body();
        match member.as_str() {
            "PropertiesChanged" => {
                let signal = body.deserialize::<(String, BTreeMap<String, OwnedValue>, Vec<String>)>();
                let Ok((interface, changed, _)) = signal else { continue };
                buffer.record_history(path.as_str(), &changed);
                if interface == UNIT_INTERFACE {
                    buffer.record_properties(path.as_str(), &changed);
                }
            }
            "UnitNew" | "UnitRemoved" => {
                let signal = body.deserialize::<(String, OwnedObjectPath)>();
                if let Ok((name, _)) = signal
                    && !name.starts_with(PROBE_UNIT_PREFIX)
                {
                    buffer.update(|pending| pending.changed_types.extend(unit_name::unit_type(&name)));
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

/// Scans units and sends the results until the receiver is dropped. Reconnects after errors. `referenced` has the units
/// that workload files refer to.
pub async fn run(bus: Bus, referenced: watch::Receiver<BTreeSet<String>>, scan_sender: mpsc::Sender<ScanResult>) {
    run_with_aliases(bus, referenced, watch::Sender::default(), watch::Sender::default(), scan_sender).await;
}

/// Like [`run`], and publishes the units' `aliases` and `outcomes` before each result.
pub(super) async fn run_with_aliases(
    bus: Bus,
    referenced: watch::Receiver<BTreeSet<String>>,
    aliases: watch::Sender<Aliases>,
    outcomes: watch::Sender<UnitOutcomes>,
    scan_sender: mpsc::Sender<ScanResult>,
) {
    let (mut backoff, mut last_logged) = (BACKOFF.0, String::new());
    // Set from a call that timed out until the next successful scan.
    let mut hang = None;
    let mut last_scan = None::<SourceSnapshot>;
    loop {
        let mut has_scanned = false;
        let on_scan = |scanner: &UnitScanner, snapshot: &SourceSnapshot| {
            (has_scanned, hang, last_scan) = (true, None, Some(snapshot.clone()));
            aliases.send_replace(scanner.aliases());
            outcomes.send_if_modified(|old| std::mem::replace(old, scanner.outcomes()) != *old);
        };
        let result = tokio::select! {
            () = scan_sender.closed() => return,
            result = run_session(&bus, referenced.clone(), &scan_sender, on_scan) => result,
        };
        let is_slow = matches!(result, Err(SystemdError::Slow));
        hang = is_slow.then(|| hang.take().unwrap_or_else(|| hangs::track("a D-Bus call to systemd")));
        let Err(error) = result.map_err(|error| error.to_string()) else { return };
        if has_scanned || last_logged != error {
            tracing::info!(why = error, "cannot scan systemd units; retrying");
            last_logged.clone_from(&error);
        }
        let result = last_scan.clone().filter(|_| is_slow).map(|snapshot| snapshot.while_hung(&error)).ok_or(error);
        if scan_sender.send(ScanResult::new(Source::Systemd, result)).await.is_err() {
            return;
        }
        backoff = if has_scanned { BACKOFF.0 } else { (backoff * 2).min(BACKOFF.1) };
        tokio::select! {
            () = scan_sender.closed() => return,
            () = tokio::time::sleep(backoff) => {}
        }
    }
}

/// Scans units for the lifetime of one connection, and calls `on_scan` before each result. Returns `Ok` if the
/// workload task has stopped.
async fn run_session(
    bus: &Bus,
    mut referenced: watch::Receiver<BTreeSet<String>>,
    scan_sender: &mpsc::Sender<ScanResult>,
    mut on_scan: impl FnMut(&UnitScanner, &SourceSnapshot),
) -> Result<(), SystemdError> {
    let systemd = Systemd::connect(bus).await?;
    let buffer = Arc::new(ChangeBuffer::default());
    let mut listeners = JoinSet::new();
    for stream in systemd.changes().await? {
        listeners.spawn(buffer_signals(stream, buffer.clone()));
    }
    let mut scanner = UnitScanner::new(systemd);
    let mut interval = tokio::time::interval_at(tokio::time::Instant::now() + FULL_SCAN_INTERVAL, FULL_SCAN_INTERVAL);
    let mut full_scan = true;
    loop {
        if full_scan {
            let names = referenced.borrow_and_update().clone();
            scanner.scan(&names).await?;
        }
        let snapshot = scanner.snapshot();
        on_scan(&scanner, &snapshot);
        if scan_sender.send(ScanResult::new(Source::Systemd, Ok(snapshot))).await.is_err() {
            return Ok(());
        }
        full_scan = tokio::select! {
            _ = interval.tick() => true,
            joined = listeners.join_next() => {
                if let Some(joined) = joined {
                    output_or_log("systemd signals", joined);
                }
                return Err(SystemdError::Ended);
            }
            () = buffer.changed.notified() => scanner.apply_changes(buffer.take()),
            changed = referenced.changed() => {
                if changed.is_err() {
                    return Ok(());
                }
                true
            }
        };
        if full_scan {
            // Send the changes known so far without waiting for the full scan.
            let snapshot = scanner.snapshot();
            on_scan(&scanner, &snapshot);
            if scan_sender.send(ScanResult::new(Source::Systemd, Ok(snapshot))).await.is_err() {
                return Ok(());
            }
            tokio::time::sleep(DEBOUNCE).await;
            scanner.apply_changes(buffer.take());
        }
    }
}
