//! Discovers workloads in systemd: every service with an `[X-Fairlead]` section, and the state of the units that
//! workload files refer to. A full scan runs periodically, and signals update a unit's state immediately.
//!
//! Invariant: signal streams are always drained, and only the latest state of each unit is kept, so memory is bounded.

use crate::workload::Reading;
use crate::workload::desired::{Details, Found, State, Unit};
use crate::workload::section::{self, Pairs, Told};
use crate::workload::systemd::{Bus, SERVICE, Systemd, UNIT, Unread};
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

/// The name prefix of the transient units that run `exec` probes. Discovery ignores them.
pub const PROBE: &str = "fairlead-probe-";
/// [`PROBE_UNIT_PREFIX`] as it appears in D-Bus object paths, where `-` is escaped.
const PROBE_PATH: &str = "/fairlead_2dprobe_2d";
/// Interval between full scans.
const EVERY: Duration = Duration::from_secs(30);
/// Delay before a full scan, because new units appear in bursts.
const TOGETHER: Duration = Duration::from_millis(100);
/// Initial and maximum delay before reconnecting to the bus.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Maximum number of units with buffered changes. Any more trigger a full scan.
const NEWS: usize = 1_024;
/// Maximum number of bytes read from a unit file or drop-in.
const FILE_BYTES: u64 = 256 * 1024;
/// Maximum number of files read for one unit.
const FILES: usize = 64;

/// Buffers the changes from signals until the scanner takes them.
#[derive(Default)]
struct News {
    inner: Mutex<Fresh>,
    came: Notify,
}

/// A unit's state from one `PropertiesChanged` signal.
struct Change {
    active: String,
    sub: String,
    /// The invocation ID in hexadecimal; `None` if the signal did not include it.
    invocation: Option<String>,
}

#[derive(Default)]
struct Fresh {
    /// The latest change of each unit, by object path.
    changes: BTreeMap<String, Change>,
    /// Whether a full scan is needed: units were added or removed, or the buffer overflowed.
    all: bool,
    /// Whether systemd reloaded its unit files.
    reloaded: bool,
}

impl News {
    fn lock(&self) -> MutexGuard<'_, Fresh> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self) -> Fresh {
        std::mem::take(&mut *self.lock())
    }

    fn note(&self, change: impl FnOnce(&mut Fresh)) {
        change(&mut self.lock());
        self.came.notify_one();
    }

    /// Records a `PropertiesChanged` signal of the unit at `path`.
    fn state(&self, path: &str, changed: &BTreeMap<String, OwnedValue>) {
        let text = |name: &str| changed.get(name).and_then(|value| String::try_from(value.clone()).ok());
        let Some(active) = text("ActiveState").filter(|_| !path.contains(PROBE_PATH)) else { return };
        let invocation = changed.get("InvocationID").and_then(|value| Vec::try_from(value.clone()).ok());
        let invocation = invocation.map(|id: Vec<u8>| HEXLOWER.encode(&id));
        self.note(|fresh| {
            if fresh.changes.len() < NEWS || fresh.changes.contains_key(path) {
                let change = Change { active, sub: text("SubState").unwrap_or_default(), invocation };
                fresh.changes.insert(path.to_owned(), change);
            } else {
                fresh.all = true;
            }
        });
    }
}

/// Reads signals until the connection ends.
async fn listen(mut stream: MessageStream, news: Arc<News>) {
    while let Some(Ok(message)) = stream.next().await {
        let header = message.header();
        let (Some(path), Some(member)) = (header.path(), header.member()) else { continue };
        let body = message.body();
        match member.as_str() {
            "PropertiesChanged" => {
                let said = body.deserialize::<(String, BTreeMap<String, OwnedValue>, Vec<String>)>();
                if let Ok((interface, changed, _)) = said
                    && interface == UNIT
                {
                    news.state(path.as_str(), &changed);
                }
            }
            "UnitNew" | "UnitRemoved" => {
                let said = body.deserialize::<(String, OwnedObjectPath)>();
                if said.is_ok_and(|(name, _)| name.ends_with(".service") && !name.starts_with(PROBE)) {
                    news.note(|fresh| fresh.all = true);
                }
            }
            // The argument is true when a reload starts and false when it finishes.
            "Reloading" if body.deserialize::<bool>().is_ok_and(|begins| !begins) => {
                news.note(|fresh| (fresh.all, fresh.reloaded) = (true, true));
            }
            _ => {}
        }
    }
}

/// The cached state of one unit.
struct Known {
    told: Told,
    path: String,
    /// The unit's `[X-Fairlead]` section, if it has one. It is reread only when systemd reloads its unit files.
    pairs: Option<Pairs>,
    /// Whether the unit's details are fetched, because it has a section or a workload file refers to it.
    detailed: bool,
}

/// Scans and caches the host's service units.
struct Units {
    manager: Systemd,
    named: watch::Receiver<BTreeSet<String>>,
    units: BTreeMap<String, Known>,
    /// Units that workload files refer to but that do not exist.
    missing: BTreeSet<String>,
    /// Whether systemd has reloaded since the last full scan, so that the cached sections are stale.
    reloaded: bool,
}

impl Units {
    /// Runs a full scan.
    async fn read(&mut self) -> Result<(), Unread> {
        let named = self.named.borrow_and_update().clone();
        let mut units = BTreeMap::new();
        for (name, _, load, active, sub, _, path, ..) in self.manager.services().await? {
            if name.starts_with(PROBE) || (load != "loaded" && active == "inactive") {
                continue;
            }
            let path = path.as_str().to_owned();
            let pairs = match self.units.remove(&name) {
                Some(old) if !self.reloaded => old.pairs,
                _ => section_of(&self.manager, &path).await?,
            };
            let detailed = pairs.is_some() || named.contains(&name);
            let told = Told { name: name.clone(), active, sub, ..Told::default() };
            let mut unit = Known { told, path, pairs, detailed };
            if detailed {
                detail(&self.manager, &mut unit).await?;
            }
            units.insert(name, unit);
        }
        self.missing.clear();
        for name in named.into_iter().filter(|name| !units.contains_key(name)) {
            if !self.manager.has_file(&name).await? {
                self.missing.insert(name);
            }
        }
        (self.units, self.reloaded) = (units, false);
        Ok(())
    }

    /// Applies buffered changes. Returns whether a full scan is needed.
    fn take(&mut self, fresh: Fresh) -> bool {
        self.reloaded |= fresh.reloaded;
        let mut whole = fresh.all;
        for (path, change) in fresh.changes {
            let Some(unit) = self.units.values_mut().find(|unit| unit.path == path) else {
                // An unknown unit needs a full scan only if it is a service, not a slice, socket or the like.
                whole |= path.ends_with("_2eservice");
                continue;
            };
            (unit.told.active, unit.told.sub) = (change.active, change.sub);
            match change.invocation {
                Some(invocation) => unit.told.invocation = invocation,
                None => whole = true,
            }
        }
        whole
    }

    fn found(&self) -> Found {
        let mut found = Found::default();
        let missing =
            |name: &String| (name.clone(), "a workload file refers to this unit, but it does not exist".to_owned());
        found.problems.extend(self.missing.iter().map(missing));
        let mut alive = BTreeSet::new();
        for (name, unit) in &self.units {
            let told = &unit.told;
            let state = section::state(&told.active, &told.sub);
            if state != State::Stopped {
                alive.insert(name.clone());
            }
            let details = unit.detailed.then(|| Details { run: told.invocation.clone(), user: told.user.clone() });
            found.units.insert(name.clone(), Unit { state, details });
            match unit.pairs.as_ref().map(|pairs| section::workload(told, pairs)) {
                None => {}
                Some(Ok(workload)) => found.workloads.push(workload),
                Some(Err(what)) => {
                    found.problems.push((name.clone(), format!("[X-Fairlead]: {what} (its pods stay as they are)")));
                    found.unknown.insert(name.clone());
                }
            }
        }
        found.alive = Some(alive);
        found
    }
}

/// Reads a unit's `[X-Fairlead]` section. Returns `None` if it has none or the unit no longer exists.
async fn section_of(manager: &Systemd, path: &str) -> Result<Option<Pairs>, Unread> {
    let fragment = manager.property(path, (UNIT, "FragmentPath")).await?.map(String::try_from);
    let dropins = manager.property(path, (UNIT, "DropInPaths")).await?.map(Vec::<String>::try_from);
    let mut paths: Vec<String> = fragment.and_then(Result::ok).into_iter().collect();
    paths.extend(dropins.and_then(Result::ok).into_iter().flatten());
    paths.retain(|path| path.starts_with('/'));
    let texts = tokio::task::spawn_blocking(move || {
        paths.iter().take(FILES).filter_map(|path| text(path)).collect::<Vec<String>>()
    });
    Ok(section::read(&texts.await.unwrap_or_default()))
}

/// Fetches the properties that the unit list lacks. If the unit no longer exists, the next full scan removes it.
async fn detail(manager: &Systemd, unit: &mut Known) -> Result<(), Unread> {
    let at = unit.path.as_str();
    let invocation = manager.property(at, (UNIT, "InvocationID")).await?.map(Vec::<u8>::try_from);
    let user = manager.property(at, (SERVICE, "User")).await?.map(String::try_from);
    let stop = manager.property(at, (SERVICE, "TimeoutStopUSec")).await?.map(u64::try_from);
    unit.told.invocation = HEXLOWER.encode(&invocation.and_then(Result::ok).unwrap_or_default());
    unit.told.user = user.and_then(Result::ok).unwrap_or_default();
    let seconds = stop.and_then(Result::ok).unwrap_or_default().div_ceil(1_000_000);
    // Cap the stop timeout, which may be infinite, at one hour.
    unit.told.stop_seconds = i64::try_from(seconds).unwrap_or(i64::MAX).clamp(1, 3_600);
    Ok(())
}

fn text(path: &str) -> Option<String> {
    let mut text = String::new();
    File::open(path).ok()?.take(FILE_BYTES).read_to_string(&mut text).ok()?;
    Some(text)
}

/// Scans units and sends the results until the receiver is dropped. Reconnects after errors. `referenced` has the units
/// that workload files refer to.
pub async fn run(bus: Bus, named: watch::Receiver<BTreeSet<String>>, readings: mpsc::Sender<Reading>) {
    let (mut wait, mut said) = (BACKOFF.0, String::new());
    loop {
        let mut lasted = false;
        let ended = tokio::select! {
            () = readings.closed() => return,
            ended = session(&bus, named.clone(), (&readings, &mut lasted)) => ended,
        };
        let Err(why) = ended.map_err(|why| why.to_string()) else { return };
        if lasted || said != why {
            tracing::info!(why = why, "cannot scan systemd units; retrying");
            said.clone_from(&why);
        }
        if readings.send(Reading::new(Source::Systemd, Err(why))).await.is_err() {
            return;
        }
        wait = if lasted { BACKOFF.0 } else { (wait * 2).min(BACKOFF.1) };
        tokio::select! {
            () = readings.closed() => return,
            () = tokio::time::sleep(wait) => {}
        }
    }
}

/// Scans units for the lifetime of one connection, and sets `has_scanned` after the first scan. Returns `Ok` if the
/// workload task has stopped.
async fn session(
    bus: &Bus,
    named: watch::Receiver<BTreeSet<String>>,
    (readings, lasted): (&mpsc::Sender<Reading>, &mut bool),
) -> Result<(), Unread> {
    let manager = Systemd::connect(bus).await?;
    let news = Arc::new(News::default());
    let mut listeners = JoinSet::new();
    for stream in manager.changes().await? {
        listeners.spawn(listen(stream, news.clone()));
    }
    let mut units = Units { manager, named, units: BTreeMap::new(), missing: BTreeSet::new(), reloaded: false };
    let mut every = tokio::time::interval_at(tokio::time::Instant::now() + EVERY, EVERY);
    let mut whole = true;
    loop {
        if whole {
            units.read().await?;
        }
        *lasted = true;
        if readings.send(Reading::new(Source::Systemd, Ok(units.found()))).await.is_err() {
            return Ok(());
        }
        whole = tokio::select! {
            _ = every.tick() => true,
            _ = listeners.join_next() => return Err(Unread::Ended),
            () = news.came.notified() => units.take(news.take()),
            changed = units.named.changed() => {
                if changed.is_err() {
                    return Ok(());
                }
                true
            }
        };
        if whole {
            // Send the changes known so far without waiting for the full scan.
            if readings.send(Reading::new(Source::Systemd, Ok(units.found()))).await.is_err() {
                return Ok(());
            }
            tokio::time::sleep(TOGETHER).await;
            units.take(news.take());
        }
    }
}
