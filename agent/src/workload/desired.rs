//! Merges the state of all workload sources into the set of pods that this node should have. Does no I/O.
//!
//! Invariants:
//! - The result depends only on what was scanned, never on the order of the scans.
//! - If running workloads have the same name, the first source wins, and among files or units the first origin. The
//!   others are reported as conflicts. Containers of one engine become replicas instead.
//! - A workload that is unreadable or invalid is *unknown*, which is never treated as removed.

#[doc(hidden)]
pub use crate::compat::desired;

use crate::plan::Family;
use crate::plan::published::PublishedPort;
use crate::workload::form::{Form, Place, place};
use crate::workload::replicas::{self, Owners};
use crate::workload::sockets;
use fairlead_proto::model::workload::Source;
use fairlead_proto::v1::Pod;
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of workloads on one node.
pub const MOST: usize = 500;
/// How long the last scan of an unreadable source stays valid, in milliseconds.
pub const PATIENCE_MS: u64 = 10 * 60 * 1_000;

/// The lifecycle state of a workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// The workload is running. If a reason is given, its pod is not ready regardless of its probes.
    Running(Option<String>),
    /// The workload is shutting down and finishing its work in flight.
    Stopping,
    /// The workload is not running.
    Stopped,
}

/// A workload that a source discovered.
#[derive(Clone, Debug, PartialEq)]
pub struct Workload {
    /// The name of the file, unit or container that declares it.
    pub origin: String,
    /// The workload's declaration.
    pub form: Form,
    /// The workload's state, as far as its source can determine it.
    pub state: State,
    /// The run ID, which changes when the workload restarts; empty if the source has none.
    pub run: String,
}

/// The status of a systemd unit that a workload may be bound to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unit {
    /// The unit's state.
    pub state: State,
    /// Further properties; `None` if they have not been fetched yet.
    pub details: Option<Details>,
}

/// Unit properties that are fetched only for units that workloads are bound to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Details {
    /// The unit's invocation ID, which serves as the run ID.
    pub run: String,
    /// The unit's `User=`; empty means root.
    pub user: String,
}

/// Everything that one scan of a source found.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Found {
    /// The source's workloads.
    pub workloads: Vec<Workload>,
    /// Problems, as pairs of origin and message.
    pub problems: Vec<(String, String)>,
    /// Origins whose workloads cannot be determined at the moment. Their pods are left unchanged.
    pub unknown: BTreeSet<String>,
    /// Origins that are running, whether or not they are still workloads, so that their pods can terminate gracefully.
    /// `None` means all origins.
    pub alive: Option<BTreeSet<String>>,
    /// Every unit, by name. Set only by the systemd source.
    pub units: BTreeMap<String, Unit>,
    /// Published ports of all containers, with or without labels; only for a rootful container engine.
    pub published: Option<Vec<PublishedPort>>,
    /// Scopes of the engine's sockets that cannot be read now. Their pods are left unchanged.
    pub unreadable_scopes: BTreeSet<String>,
}

/// The agent's state for one source: its last snapshot and whether it is readable.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Word {
    /// Whether the source is disabled, in which case it has no workloads.
    pub off: bool,
    /// Whether the source was configured explicitly, which makes a failure to read it a problem to report.
    pub asked: bool,
    /// The last successful scan.
    pub found: Option<Found>,
    /// The time, in milliseconds, since which the source has been unreadable, and the error. An empty error means that
    /// the first scan has not finished.
    pub unreadable: Option<(u64, String)>,
}

impl Word {
    /// Returns the state of a source that has not been scanned yet. `is_explicit` sets [`Self::asked`].
    #[must_use]
    pub fn unread(now_ms: u64, asked: bool) -> Self {
        Self { asked, unreadable: Some((now_ms, String::new())), ..Self::default() }
    }

    /// Returns the state of a disabled source.
    #[must_use]
    pub fn off() -> Self {
        Self { off: true, ..Self::default() }
    }

    /// Records the result of a scan. A failure keeps the previous snapshot.
    pub fn take(&mut self, read: Result<Found, String>, now_ms: u64) {
        match read {
            Ok(found) => {
                self.found = Some(found);
                self.unreadable = None;
            }
            Err(why) => {
                let since = self.unreadable.as_ref().map_or(now_ms, |(since, _)| *since);
                self.unreadable = Some((since, why));
            }
        }
    }

    /// Returns whether the source is enabled and its first scan has neither succeeded nor failed yet.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        !self.off && self.found.is_none() && self.unreadable.as_ref().is_some_and(|(_, why)| why.is_empty())
    }

    /// Returns whether the source is unreadable, but for less than [`UNREADABLE_GRACE_MS`].
    #[must_use]
    pub fn is_waited_for(&self, now_ms: u64) -> bool {
        self.unreadable.as_ref().is_some_and(|(since, _)| now_ms.saturating_sub(*since) < PATIENCE_MS)
    }

    /// Returns the last snapshot, unless the source is disabled or has been unreadable for too long.
    #[must_use]
    pub fn counts(&self, now_ms: u64) -> Option<&Found> {
        self.found.as_ref().filter(|_| !self.off && (self.unreadable.is_none() || self.is_waited_for(now_ms)))
    }
}

/// The state of every source.
pub type Words = BTreeMap<Source, Word>;

/// The desired pod of one workload.
#[derive(Clone, Debug, PartialEq)]
pub struct Wanted {
    /// The pod to write.
    pub pod: Pod,
    /// The source that declares the workload.
    pub source: Source,
    /// The name of the file, unit or container that declares the workload.
    pub origin: String,
    /// The workload's state.
    pub state: State,
    /// The workload's run ID.
    pub run: String,
    /// The user that its `exec` probes run as; empty if there is none.
    pub user: String,
    /// The systemd unit that declares the workload or that it is bound to.
    pub unit: Option<String>,
    /// The only address family in which its ports are published, if they are not published in both.
    pub family: Option<Family>,
}

/// A problem with a workload or source that an operator must fix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// The affected source.
    pub source: Source,
    /// The affected file, unit or container; empty if the problem is with the source itself.
    pub origin: String,
    /// A message that describes the problem and its consequence.
    pub what: String,
}

impl Problem {
    fn new(source: Source, origin: &str, what: impl Into<String>) -> Self {
        Self { source, origin: origin.to_owned(), what: what.into() }
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.origin.as_str() {
            "" => write!(f, "{}: {}", self.source, self.what),
            origin => write!(f, "{} {origin}: {}", self.source, self.what),
        }
    }
}

/// The reason why an existing pod has no workload, which decides what happens to the pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absent {
    /// The workload's state is unknown. The pod is left unchanged.
    Unknown,
    /// The workload is no longer declared but may still be running. The pod terminates gracefully.
    TakenOut,
    /// The unit or container has stopped or no longer exists. The pod is deleted immediately.
    Dead,
}

/// The desired pods of this node, with the problems found while computing them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Desired {
    /// The pod of each workload, including stopped workloads whose pods must not exist.
    pub pods: BTreeMap<NamespacedName, Wanted>,
    /// The problems to report.
    pub problems: Vec<Problem>,
    /// Sources that are unreadable but still within their grace period, with the error.
    pub unreadable: BTreeMap<Source, String>,
    unknown: BTreeSet<(Source, String)>,
    alive: BTreeMap<Source, BTreeSet<String>>,
    unreadable_scopes: BTreeSet<(Source, String)>,
}

impl Desired {
    /// Classifies an existing pod of this origin that is not in [`Self::pods`].
    #[must_use]
    pub fn absent(&self, source: Source, origin: &str) -> Absent {
        let named = (source, origin.to_owned());
        let scope = (source, sockets::scope_of(origin).to_owned());
        if self.unreadable.contains_key(&source) || self.unreadable_scopes.contains(&scope) {
            Absent::Unknown
        } else if self.alive.get(&source).is_some_and(|alive| !alive.contains(origin)) {
            // The origin is not running, so it does not matter whether its declaration is invalid.
            Absent::Dead
        } else if self.unknown.contains(&named) {
            Absent::Unknown
        } else {
            Absent::TakenOut
        }
    }

    /// Adds a workload's pod, or records why it cannot be added.
    fn add(&mut self, (source, workload): (Source, &Workload), (words, node, now_ms): (&Words, &str, u64)) {
        let origin = workload.origin.as_str();
        let resolved = match &workload.form.unit {
            None => Ok(Bound { state: workload.state.clone(), run: workload.run.clone(), user: None }),
            Some(unit) => bound(unit, words.get(&Source::Systemd), now_ms),
        };
        let bound = match resolved {
            Ok(bound) => bound,
            Err(trouble) => {
                self.problems.extend(trouble.map(|what| Problem::new(source, origin, what)));
                return self.leave(source, origin);
            }
        };
        let pod = match place(&workload.form, Place { node, source, origin, run: &bound.run }) {
            Ok(pod) => pod,
            Err(what) => {
                self.problems.push(Problem::new(source, origin, what));
                return self.leave(source, origin);
            }
        };
        let metadata = pod.metadata.clone().unwrap_or_default();
        let name = NamespacedName::new(metadata.namespace, metadata.name);
        // A recreated container can take the name of a stopped one. A stopping workload keeps its name until it has
        // stopped.
        let runs = |state: &State| *state != State::Stopped;
        if let Some(first) = self.pods.get(&name).filter(|first| runs(&first.state) || !runs(&bound.state)) {
            if matches!((&first.state, &bound.state), (State::Running(_), State::Running(_))) {
                let (of, other) = (first.source, &first.origin);
                let what = format!("pod name {name} is already used by {of} {other}: rename one of the workloads");
                self.problems.push(Problem::new(source, origin, what));
            }
            return;
        }
        if self.pods.len() >= MOST && !self.pods.contains_key(&name) {
            if self.pods.len() == MOST && !self.problems.iter().any(|problem| problem.what.contains(TOO_MANY)) {
                let what = format!("{TOO_MANY}: the limit is {MOST}, so this workload and later ones are ignored");
                self.problems.push(Problem::new(source, origin, what));
            }
            return self.leave(source, origin);
        }
        let user = workload.form.user.clone().or(bound.user).unwrap_or_default();
        let own = (source == Source::Systemd).then(|| origin.to_owned());
        let unit = workload.form.unit.clone().or(own);
        let (origin, family) = (origin.to_owned(), workload.form.family);
        let wanted = Wanted { pod, source, origin, state: bound.state, run: bound.run, user, unit, family };
        self.pods.insert(name, wanted);
    }

    fn leave(&mut self, source: Source, origin: &str) {
        self.unknown.insert((source, origin.to_owned()));
    }
}

const TOO_MANY: &str = "too many workloads on this node";

/// A workload's state, run ID and user, taken from its systemd unit if it is bound to one.
struct Bound {
    state: State,
    run: String,
    user: Option<String>,
}

/// Looks up the state of the unit that a workload is bound to. `Err(None)` means that the state is not known yet, which
/// is not a problem to report.
fn bound(unit: &str, systemd: Option<&Word>, now_ms: u64) -> Result<Bound, Option<String>> {
    let systemd = systemd.filter(|word| !word.off).ok_or_else(|| {
        Some(format!("cannot track unit {unit}: start the agent without --systemd off, or remove the `systemd` field"))
    })?;
    let found = systemd.counts(now_ms).filter(|_| systemd.unreadable.is_none());
    let Some(found) = found else {
        let why = systemd.unreadable.as_ref().map(|(_, why)| why.as_str()).unwrap_or_default();
        return Err((!why.is_empty()).then(|| format!("cannot read the state of unit {unit}: {why}")));
    };
    let Some(unit) = found.units.get(unit) else {
        return Ok(Bound { state: State::Stopped, run: String::new(), user: None });
    };
    let details = unit.details.clone().ok_or(None::<String>)?;
    Ok(Bound { state: unit.state.clone(), run: details.run, user: Some(details.user) })
}

/// Computes the desired pods of `node` from the state of all sources at `now_ms`. `owners` keeps the names of replicas
/// stable.
#[must_use]
pub fn with_owners(words: &Words, node: &str, now_ms: u64, owners: &Owners) -> Desired {
    let mut desired = Desired::default();
    for (source, word) in words {
        if let Some((_, why)) = word.unreadable.as_ref().filter(|_| !word.off && word.is_waited_for(now_ms)) {
            desired.unreadable.insert(*source, why.clone());
        }
        let trouble = word.unreadable.as_ref().filter(|(_, why)| word.asked && !word.off && !why.is_empty());
        if let Some((_, why)) = trouble {
            desired.problems.push(Problem::new(*source, "", format!("can't be read: {why}")));
        }
        let Some(found) = word.counts(now_ms) else {
            continue;
        };
        if let Some(alive) = &found.alive {
            desired.alive.insert(*source, alive.clone());
        }
        desired.unknown.extend(found.unknown.iter().map(|origin| (*source, origin.clone())));
        desired.unreadable_scopes.extend(found.unreadable_scopes.iter().map(|scope| (*source, scope.clone())));
        desired
            .problems
            .extend(found.problems.iter().map(|(origin, what)| Problem::new(*source, origin, what.as_str())));
        let mut sorted: Vec<&Workload> = found.workloads.iter().collect();
        sorted.sort_by(|one, other| one.origin.cmp(&other.origin));
        if sockets::ENGINES.contains(source) {
            for workload in replicas::assign_names((*source, &sorted), node, owners, &desired) {
                desired.add((*source, &workload), (words, node, now_ms));
            }
        } else {
            sorted.into_iter().for_each(|workload| desired.add((*source, workload), (words, node, now_ms)));
        }
    }
    desired.problems.sort();
    desired.problems.dedup();
    desired
}
