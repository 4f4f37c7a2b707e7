//! Workloads in systemd units: every service with a section `[X-Fairlead]`, and the state of those that files name. Read
//! whole every so often; signals bring a unit's state at once.
//!
//! INVARIANT: a stream of signals is always read, and kept as the newest state of each unit, so that it is bounded.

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

/// Units of our own probes begin so: they come and go, and are no news. D-Bus has no `-` in its paths.
pub const PROBE: &str = "fairlead-probe-";
const PROBE_PATH: &str = "/fairlead_2dprobe_2d";
/// Between two readings of everything.
const EVERY: Duration = Duration::from_secs(30);
/// New units come in crowds.
const TOGETHER: Duration = Duration::from_millis(100);
/// First and longest wait before a lost bus is tried again.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Units whose news are kept between two looks; more are a reason to read everything.
const NEWS: usize = 1_024;
/// Bytes of a unit's file that are read, and files of one unit.
const FILE_BYTES: u64 = 256 * 1024;
const FILES: usize = 64;

/// What signals said since the last look.
#[derive(Default)]
struct News {
    inner: Mutex<Fresh>,
    came: Notify,
}

/// A unit's state, as one signal tells it.
struct Change {
    active: String,
    sub: String,
    /// Hex; `None`: it was not told.
    invocation: Option<String>,
}

#[derive(Default)]
struct Fresh {
    /// The newest of each unit, by its path.
    changes: BTreeMap<String, Change>,
    /// Units came or went, or there is too much news.
    all: bool,
    /// Units' files were read anew.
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

    /// A unit's properties changed.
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
            // True: it begins. False: it is done.
            "Reloading" if body.deserialize::<bool>().is_ok_and(|begins| !begins) => {
                news.note(|fresh| (fresh.all, fresh.reloaded) = (true, true));
            }
            _ => {}
        }
    }
}

/// What is known of a unit.
struct Known {
    told: Told,
    path: String,
    /// Its section; `None`: it has none. Read once, and anew when systemd reads the files anew.
    pairs: Option<Pairs>,
    /// It, or a file, asks for more than its state.
    detailed: bool,
}

/// The units of a host, as they are read.
struct Units {
    manager: Systemd,
    named: watch::Receiver<BTreeSet<String>>,
    units: BTreeMap<String, Known>,
    /// Units that files name, and that aren't there.
    missing: BTreeSet<String>,
    /// Their files may say something else now.
    reloaded: bool,
}

impl Units {
    /// Reads everything.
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

    /// Takes what signals said; true: there is more to it, which only a whole reading tells.
    fn take(&mut self, fresh: Fresh) -> bool {
        self.reloaded |= fresh.reloaded;
        let mut whole = fresh.all;
        for (path, change) in fresh.changes {
            let Some(unit) = self.units.values_mut().find(|unit| unit.path == path) else {
                // Slices, sockets and the like: only a service that is news is a reason to read.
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
        let missing = |name: &String| (name.clone(), "a file names this unit, and there is none".to_owned());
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

/// The section of a unit, if it has one. A unit that is gone meanwhile has none.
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

/// Reads what a list doesn't say of a unit. One that is gone meanwhile is told by the next list.
async fn detail(manager: &Systemd, unit: &mut Known) -> Result<(), Unread> {
    let at = unit.path.as_str();
    let invocation = manager.property(at, (UNIT, "InvocationID")).await?.map(Vec::<u8>::try_from);
    let user = manager.property(at, (SERVICE, "User")).await?.map(String::try_from);
    let stop = manager.property(at, (SERVICE, "TimeoutStopUSec")).await?.map(u64::try_from);
    unit.told.invocation = HEXLOWER.encode(&invocation.and_then(Result::ok).unwrap_or_default());
    unit.told.user = user.and_then(Result::ok).unwrap_or_default();
    let seconds = stop.and_then(Result::ok).unwrap_or_default().div_ceil(1_000_000);
    // Without an end, an hour is one.
    unit.told.stop_seconds = i64::try_from(seconds).unwrap_or(i64::MAX).clamp(1, 3_600);
    Ok(())
}

fn text(path: &str) -> Option<String> {
    let mut text = String::new();
    File::open(path).ok()?.take(FILE_BYTES).read_to_string(&mut text).ok()?;
    Some(text)
}

/// Reads units until nobody listens any more. `named`: units that files name.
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
            tracing::info!(why, "units are not looked at");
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

/// One connection, to its end. `Ok`: nobody listens any more.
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
            // What is known doesn't wait for what is to be read.
            if readings.send(Reading::new(Source::Systemd, Ok(units.found()))).await.is_err() {
                return Ok(());
            }
            tokio::time::sleep(TOGETHER).await;
            units.take(news.take());
        }
    }
}
