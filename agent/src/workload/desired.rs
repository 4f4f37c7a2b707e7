//! Which pods this node should have: what all sources say, made into one answer. Pure.
//!
//! Laws: the answer depends on what was read, never on the order of reading; of several workloads with one name that run,
//! that of the first source counts, of files or units that with the first origin, and the others are named; containers of
//! one engine are replicas instead; what can't be read or is wrong is *unknown*, which is never the same as gone.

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

/// Workloads of one node.
pub const MOST: usize = 500;
/// How long what was read last counts while a source can't be read, milliseconds.
pub const PATIENCE_MS: u64 = 10 * 60 * 1_000;

/// What a workload does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// It runs; not ready, whatever its probe says, for the reason that is given.
    Running(Option<String>),
    /// It is being stopped, and ends what it has begun.
    Stopping,
    /// It doesn't run.
    Stopped,
}

/// One workload of one source.
#[derive(Clone, Debug, PartialEq)]
pub struct Workload {
    /// Name within its source: a file, a unit, a container.
    pub origin: String,
    /// How it is described.
    pub form: Form,
    /// What it does, as far as its source can tell.
    pub state: State,
    /// Which run of it this is; empty where nothing tells.
    pub run: String,
}

/// A unit that a workload may be bound to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unit {
    /// What it does.
    pub state: State,
    /// More of it; `None`: it was not asked for yet.
    pub details: Option<Details>,
}

/// What is asked for of units that workloads are bound to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Details {
    /// Its invocation.
    pub run: String,
    /// Its user; empty = root.
    pub user: String,
}

/// What was read of one source.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Found {
    /// Its workloads.
    pub workloads: Vec<Workload>,
    /// What is wrong, by origin.
    pub problems: Vec<(String, String)>,
    /// Origins whose workloads are not known at the moment: their pods stay as they are.
    pub unknown: BTreeSet<String>,
    /// Origins that run, as workloads or not (any more), so that their pods may end gracefully; `None` = all.
    pub alive: Option<BTreeSet<String>>,
    /// Every unit by its name; of systemd only.
    pub units: BTreeMap<String, Unit>,
    /// Published ports of all containers, with or without labels; only for a rootful container engine.
    pub published: Option<Vec<PublishedPort>>,
    /// Scopes of the engine's sockets that cannot be read now. Their pods stay as they are.
    pub unreadable_scopes: BTreeSet<String>,
}

/// What this agent has of one source.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Word {
    /// It is not to be looked at: nothing is found there.
    pub off: bool,
    /// Somebody asked for it, so that it is wrong if it can't be read.
    pub asked: bool,
    /// What was read last.
    pub found: Option<Found>,
    /// Since when it can't be read, milliseconds, and why; an empty reason: it was not read yet.
    pub unreadable: Option<(u64, String)>,
}

impl Word {
    /// Of a source that was not read yet.
    #[must_use]
    pub fn unread(now_ms: u64, asked: bool) -> Self {
        Self { asked, unreadable: Some((now_ms, String::new())), ..Self::default() }
    }

    /// Of a source that isn't looked at.
    #[must_use]
    pub fn off() -> Self {
        Self { off: true, ..Self::default() }
    }

    /// Takes what was read, or why nothing was.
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

    /// It is looked at, and neither was it read yet nor did that fail.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        !self.off && self.found.is_none() && self.unreadable.as_ref().is_some_and(|(_, why)| why.is_empty())
    }

    /// It can't be read, and what it said last still counts.
    #[must_use]
    pub fn is_waited_for(&self, now_ms: u64) -> bool {
        self.unreadable.as_ref().is_some_and(|(since, _)| now_ms.saturating_sub(*since) < PATIENCE_MS)
    }

    /// What counts of it.
    #[must_use]
    pub fn counts(&self, now_ms: u64) -> Option<&Found> {
        self.found.as_ref().filter(|_| !self.off && (self.unreadable.is_none() || self.is_waited_for(now_ms)))
    }
}

/// Words of all sources.
pub type Words = BTreeMap<Source, Word>;

/// A pod that should be there.
#[derive(Clone, Debug, PartialEq)]
pub struct Wanted {
    /// As it is to be written.
    pub pod: Pod,
    /// Where it was found.
    pub source: Source,
    /// Name within its source.
    pub origin: String,
    /// What the workload does.
    pub state: State,
    /// Which run of it this is.
    pub run: String,
    /// Who its exec probe runs as; empty = nobody.
    pub user: String,
    /// The unit that it is, or is bound to.
    pub unit: Option<String>,
    /// As in [`Form::family`].
    pub family: Option<Family>,
}

/// Something that somebody has to see to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// Where.
    pub source: Source,
    /// Name within the source; empty = the source itself.
    pub origin: String,
    /// What is wrong, and what becomes of it.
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

/// What becomes of a pod that no workload stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absent {
    /// Nothing is known: it stays.
    Unknown,
    /// What it stood for goes on: it ends gracefully.
    TakenOut,
    /// What it stood for is gone: so is it.
    Dead,
}

/// The answer.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Desired {
    /// Pods that should be there, or should not.
    pub pods: BTreeMap<NamespacedName, Wanted>,
    /// What is wrong.
    pub problems: Vec<Problem>,
    /// Sources that can't be read, with the reason.
    pub unreadable: BTreeMap<Source, String>,
    unknown: BTreeSet<(Source, String)>,
    alive: BTreeMap<Source, BTreeSet<String>>,
    unreadable_scopes: BTreeSet<(Source, String)>,
}

impl Desired {
    /// What becomes of a pod of this origin that isn't among those that should be there.
    #[must_use]
    pub fn absent(&self, source: Source, origin: &str) -> Absent {
        let named = (source, origin.to_owned());
        let scope = (source, sockets::scope_of(origin).to_owned());
        if self.unreadable.contains_key(&source) || self.unreadable_scopes.contains(&scope) {
            Absent::Unknown
        } else if self.alive.get(&source).is_some_and(|alive| !alive.contains(origin)) {
            // Whatever is wrong with how it was described.
            Absent::Dead
        } else if self.unknown.contains(&named) {
            Absent::Unknown
        } else {
            Absent::TakenOut
        }
    }

    /// Puts a workload in.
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
        // A container that was made anew has the name of one that ended. One that is ending keeps it until then.
        let runs = |state: &State| *state != State::Stopped;
        if let Some(first) = self.pods.get(&name).filter(|first| runs(&first.state) || !runs(&bound.state)) {
            if matches!((&first.state, &bound.state), (State::Running(_), State::Running(_))) {
                let (of, other) = (first.source, &first.origin);
                let what = format!("pod {name} is {of} {other}'s already: give one of them another name");
                self.problems.push(Problem::new(source, origin, what));
            }
            return;
        }
        if self.pods.len() >= MOST && !self.pods.contains_key(&name) {
            if self.pods.len() == MOST && !self.problems.iter().any(|problem| problem.what.contains(TOO_MANY)) {
                let what = format!("{TOO_MANY}: {MOST} are taken, from here on none");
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

const TOO_MANY: &str = "there are too many workloads on this node";

struct Bound {
    state: State,
    run: String,
    user: Option<String>,
}

/// What a unit does. An error that says nothing is told elsewhere.
fn bound(unit: &str, systemd: Option<&Word>, now_ms: u64) -> Result<Bound, Option<String>> {
    let systemd = systemd.filter(|word| !word.off).ok_or_else(|| {
        Some(format!("its unit {unit} is not looked at: start the agent without --systemd off, or take `systemd` out"))
    })?;
    let found = systemd.counts(now_ms).filter(|_| systemd.unreadable.is_none());
    let Some(found) = found else {
        let why = systemd.unreadable.as_ref().map(|(_, why)| why.as_str()).unwrap_or_default();
        return Err((!why.is_empty()).then(|| format!("its unit {unit} can't be looked at: {why}")));
    };
    let Some(unit) = found.units.get(unit) else {
        return Ok(Bound { state: State::Stopped, run: String::new(), user: None });
    };
    let details = unit.details.clone().ok_or(None::<String>)?;
    Ok(Bound { state: unit.state.clone(), run: details.run, user: Some(details.user) })
}

/// What should be on a node, of all that is known of it at a time. `owners` keeps the names of replicas stable.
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
