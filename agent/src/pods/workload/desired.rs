//! Merges the state of all workload sources into the set of pods that this node should have. Does no I/O.
//!
//! Invariants:
//! - The result depends only on what was scanned, never on the order of the scans.
//! - If running workloads have the same name, the first source wins, and among files or units the first origin. The
//!   others are reported as conflicts. Containers of one engine become replicas instead.
//! - A workload that is unreadable or invalid is *unknown*, which is never treated as removed.

use crate::plan::Family;
use crate::plan::published::PublishedPort;
use crate::pods::workload::bound;
use crate::pods::workload::replicas::{self, Owners};
use crate::pods::workload::sockets;
use crate::pods::workload::spec::extension::{self, ProbeExtension};
use crate::pods::workload::spec::{Placement, WorkloadSpec, build_pod};
use fairlead_proto::model::workload::{Source, WorkloadAnnotations};
use fairlead_proto::v1::Pod;
use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::workload::desired::*;

/// Maximum number of workloads on one node.
pub const MAX_WORKLOADS: usize = 500;
/// How long the last scan of an unreadable source stays valid, in milliseconds.
pub const UNREADABLE_GRACE_MS: u64 = 10 * 60 * 1_000;

/// The lifecycle state of a workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkloadState {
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
    pub form: WorkloadSpec,
    /// The workload's state, as far as its source can determine it.
    pub state: WorkloadState,
    /// The run ID, which changes when the workload restarts; empty if the source has none.
    pub run: String,
}

/// The status of a systemd unit that a workload may be bound to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnitStatus {
    /// The unit's state.
    pub state: WorkloadState,
    /// Further properties; `None` if they have not been fetched yet.
    pub details: Option<UnitDetails>,
}

/// Unit properties that are fetched only for units that workloads are bound to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnitDetails {
    /// The unit's invocation ID, which serves as the run ID.
    pub run: String,
    /// The unit's `User=`; empty means root.
    pub user: String,
}

/// Everything that one scan of a source found.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SourceSnapshot {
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
    pub units: BTreeMap<String, UnitStatus>,
    /// Published ports of all containers, with or without labels; only for a rootful container engine.
    pub published: Option<Vec<PublishedPort>>,
    /// Scopes of the engine's sockets that cannot be read now. Their pods are left unchanged.
    pub unreadable_scopes: BTreeSet<String>,
}

/// The agent's state for one source: its last snapshot and whether it is readable.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SourceState {
    /// Whether the source is disabled, in which case it has no workloads.
    pub off: bool,
    /// Whether the source was configured explicitly, which makes a failure to read it a problem to report.
    pub asked: bool,
    /// The last successful scan.
    pub found: Option<SourceSnapshot>,
    /// The time, in milliseconds, since which the source has been unreadable, and the error. An empty error means that
    /// the first scan has not finished.
    pub unreadable: Option<(u64, String)>,
}

/// The meaning of [`SourceState::unreadable`].
enum LastScan<'a> {
    Pending,
    Failed(&'a str),
    Succeeded,
}

impl SourceSnapshot {
    /// Turns the last scan into the result for a source that hangs. Unlike one that is gone, it still runs its workloads.
    pub(super) fn while_hung(mut self, error: &str) -> Self {
        self.problems.push((String::new(), format!("can't be read: {error} (its pods stay as they are)")));
        self
    }
}

impl SourceState {
    /// Returns the state of a source that has not been scanned yet. `is_explicit` sets [`Self::asked`].
    #[must_use]
    pub fn pending(now_ms: u64, is_explicit: bool) -> Self {
        Self { asked: is_explicit, unreadable: Some((now_ms, String::new())), ..Self::default() }
    }

    /// Returns the state of a disabled source.
    #[must_use]
    pub fn disabled() -> Self {
        Self { off: true, ..Self::default() }
    }

    fn last_scan(&self) -> LastScan<'_> {
        match &self.unreadable {
            None => LastScan::Succeeded,
            Some((_, error)) if error.is_empty() => LastScan::Pending,
            Some((_, error)) => LastScan::Failed(error),
        }
    }

    /// Records the result of a scan. A failure keeps the previous snapshot.
    pub fn record_scan(&mut self, result: Result<SourceSnapshot, String>, now_ms: u64) {
        match result {
            Ok(snapshot) => {
                self.found = Some(snapshot);
                self.unreadable = None;
            }
            Err(error) => {
                let since = self.unreadable.as_ref().map_or(now_ms, |(since, _)| *since);
                self.unreadable = Some((since, error));
            }
        }
    }

    /// Returns whether the source is enabled and its first scan has neither succeeded nor failed yet.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        !self.off && self.found.is_none() && self.unreadable.as_ref().is_some_and(|(_, error)| error.is_empty())
    }

    /// Returns whether the source is unreadable, but for less than [`UNREADABLE_GRACE_MS`].
    #[must_use]
    pub fn is_in_grace_period(&self, now_ms: u64) -> bool {
        self.unreadable.as_ref().is_some_and(|(since, _)| now_ms.saturating_sub(*since) < UNREADABLE_GRACE_MS)
    }

    /// Returns why the source cannot be read, if that is a problem: it was configured explicitly, or has workloads.
    pub(super) fn failure(&self, now_ms: u64) -> Option<&str> {
        let has_workloads = self.valid_snapshot(now_ms).is_some_and(|snapshot| !snapshot.workloads.is_empty());
        let (_, error) = self.unreadable.as_ref().filter(|_| !self.off && (self.asked || has_workloads))?;
        Some(error.as_str()).filter(|error| !error.is_empty())
    }

    /// Returns the last snapshot, unless the source is disabled or has been unreadable for too long.
    #[must_use]
    pub fn valid_snapshot(&self, now_ms: u64) -> Option<&SourceSnapshot> {
        self.found.as_ref().filter(|_| !self.off && (self.unreadable.is_none() || self.is_in_grace_period(now_ms)))
    }
}

/// The state of every source.
pub type SourceStates = BTreeMap<Source, SourceState>;

/// The desired pod of one workload.
#[derive(Clone, Debug, PartialEq)]
pub struct DesiredPod {
    /// The pod to write.
    pub pod: Pod,
    /// The source that declares the workload.
    pub source: Source,
    /// The name of the file, unit or container that declares the workload.
    pub origin: String,
    /// The workload's state.
    pub state: WorkloadState,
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
    fn new(source: Source, origin: &str, message: impl Into<String>) -> Self {
        Self { source, origin: origin.to_owned(), what: message.into() }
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
pub enum AbsenceReason {
    /// The workload's state is unknown. The pod is left unchanged.
    Unknown,
    /// The workload is no longer declared but may still be running. The pod terminates gracefully.
    TakenOut,
    /// The unit or container has stopped or no longer exists. The pod is deleted immediately.
    Dead,
}

/// The desired pods of this node, with the problems found while computing them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DesiredPods {
    /// The pod of each workload, including stopped workloads whose pods must not exist.
    pub pods: BTreeMap<NamespacedName, DesiredPod>,
    /// The problems to report.
    pub problems: Vec<Problem>,
    /// Sources that are unreadable but still within their grace period, with the error.
    pub unreadable: BTreeMap<Source, String>,
    unknown: BTreeSet<(Source, String)>,
    alive: BTreeMap<Source, BTreeSet<String>>,
    unreadable_scopes: BTreeSet<(Source, String)>,
    /// The containers that are gone although their engine has not said so.
    departed: BTreeSet<(Source, String)>,
    probe_extensions: BTreeMap<NamespacedName, Vec<ProbeExtension>>,
    /// Set at the first workload beyond [`MAX_WORKLOADS`], which is the only one to be reported.
    is_over_limit: bool,
}

impl DesiredPods {
    /// Classifies an existing pod of this origin that is not in [`Self::pods`].
    #[must_use]
    pub fn absence_reason(&self, source: Source, origin: &str) -> AbsenceReason {
        let key = (source, origin.to_owned());
        let scope = (source, sockets::scope_of(origin).to_owned());
        if self.departed.contains(&key) {
            AbsenceReason::Dead
        } else if self.unreadable.contains_key(&source) || self.unreadable_scopes.contains(&scope) {
            AbsenceReason::Unknown
        } else if self.alive.get(&source).is_some_and(|alive| !alive.contains(origin)) {
            // The origin is not running, so it does not matter whether its declaration is invalid.
            AbsenceReason::Dead
        } else if self.unknown.contains(&key) {
            AbsenceReason::Unknown
        } else {
            AbsenceReason::TakenOut
        }
    }

    /// Like [`Self::absence_reason`], but also knows a container that still runs after it has lost its file.
    pub(super) fn absence_reason_of(&self, pod: WorkloadAnnotations<'_>) -> AbsenceReason {
        let by_name = self.absence_reason(pod.source, pod.origin);
        let is_departed = self.departed.contains(&(pod.source, pod.origin.to_owned()));
        if by_name == AbsenceReason::Unknown || is_departed || !sockets::ENGINES.contains(&pod.source) {
            return by_name;
        }
        let id = bound::id_origin(pod.run);
        let is_running = self.alive.get(&pod.source).is_some_and(|alive| alive.contains(&id));
        match (is_running, self.unknown.contains(&(pod.source, id))) {
            (false, _) => by_name,
            (true, true) => AbsenceReason::Unknown,
            (true, false) => AbsenceReason::TakenOut,
        }
    }

    /// Treats the containers with these origins as stopped.
    pub(super) fn mark_departed(&mut self, origins: &BTreeSet<(Source, String)>) {
        for pod in self.pods.values_mut().filter(|pod| origins.contains(&(pod.source, pod.origin.clone()))) {
            pod.state = WorkloadState::Stopped;
        }
        self.departed.clone_from(origins);
    }

    /// Treats the pods with these names and run IDs as stopping, if they run.
    pub(super) fn mark_stopping(&mut self, runs: &[(NamespacedName, String)]) {
        for (name, run) in runs {
            let pod = self.pods.get_mut(name).filter(|pod| pod.run == *run && pod.state != WorkloadState::Stopped);
            if let Some(pod) = pod {
                pod.state = WorkloadState::Stopping;
            }
        }
    }

    /// Returns the fields of a pod's probes that stay on this host.
    pub(crate) fn probe_extensions(&self, name: &NamespacedName) -> &[ProbeExtension] {
        self.probe_extensions.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    /// Adds a workload's pod, or records why it cannot be added.
    fn add(&mut self, source: Source, workload: &Workload, sources: &SourceStates, node: &str, now_ms: u64) {
        let origin = workload.origin.as_str();
        let resolved = match &workload.form.unit {
            None => Ok(Some(ResolvedState { state: workload.state.clone(), run: workload.run.clone(), user: None })),
            Some(unit) => resolve_unit(unit, sources.get(&Source::Systemd), now_ms),
        };
        let effective = match resolved {
            Ok(Some(effective)) => effective,
            Ok(None) => return self.mark_unknown(source, origin),
            Err(message) => {
                self.problems.push(Problem::new(source, origin, message));
                return self.mark_unknown(source, origin);
            }
        };
        let pod = match build_pod(&workload.form, Placement { node, source, origin, run: &effective.run }) {
            Ok(pod) => pod,
            Err(message) => {
                self.problems.push(Problem::new(source, origin, message));
                return self.mark_unknown(source, origin);
            }
        };
        let metadata = pod.metadata.clone().unwrap_or_default();
        let name = NamespacedName::new(metadata.namespace, metadata.name);
        // A recreated container can take the name of a stopped one. A stopping workload keeps its name until it has
        // stopped.
        let is_alive = |state: &WorkloadState| *state != WorkloadState::Stopped;
        if let Some(existing) =
            self.pods.get(&name).filter(|existing| is_alive(&existing.state) || !is_alive(&effective.state))
        {
            if matches!((&existing.state, &effective.state), (WorkloadState::Running(_), WorkloadState::Running(_))) {
                let (other_source, other_origin) = (existing.source, &existing.origin);
                let message = format!(
                    "pod name {name} is already used by {other_source} {other_origin}: rename one of the workloads"
                );
                self.problems.push(Problem::new(source, origin, message));
            }
            return;
        }
        if self.pods.len() >= MAX_WORKLOADS && !self.pods.contains_key(&name) {
            if !self.is_over_limit {
                self.is_over_limit = true;
                let message = format!(
                    "too many workloads on this node: the limit is {MAX_WORKLOADS}, so this workload and later ones are \
                     ignored"
                );
                self.problems.push(Problem::new(source, origin, message));
            }
            return self.mark_unknown(source, origin);
        }
        let user = workload.form.user.clone().or(effective.user).unwrap_or_default();
        let own_unit = (source == Source::Systemd).then(|| origin.to_owned());
        let unit = workload.form.unit.clone().or(own_unit);
        let (origin, family) = (origin.to_owned(), workload.form.family);
        let desired_pod =
            DesiredPod { pod, source, origin, state: effective.state, run: effective.run, user, unit, family };
        self.probe_extensions.insert(name.clone(), extension::attached(&workload.form.pod));
        self.pods.insert(name, desired_pod);
    }

    fn mark_unknown(&mut self, source: Source, origin: &str) {
        self.unknown.insert((source, origin.to_owned()));
    }
}

/// A workload's state, run ID and user, taken from its systemd unit if it is bound to one.
struct ResolvedState {
    state: WorkloadState,
    run: String,
    user: Option<String>,
}

/// Looks up the state of the unit that a workload is bound to. Returns `None` if it is not known yet, which is not a
/// problem to report.
fn resolve_unit(unit: &str, systemd: Option<&SourceState>, now_ms: u64) -> Result<Option<ResolvedState>, String> {
    let systemd = systemd.filter(|source_state| !source_state.off).ok_or_else(|| {
        format!("cannot track unit {unit}: start the agent without --systemd off, or remove the `systemd` field")
    })?;
    let snapshot = match systemd.last_scan() {
        LastScan::Failed(error) => return Err(format!("cannot read the state of unit {unit}: {error}")),
        LastScan::Pending => None,
        LastScan::Succeeded => systemd.valid_snapshot(now_ms),
    };
    Ok(snapshot.and_then(|snapshot| match snapshot.units.get(unit) {
        None => Some(ResolvedState { state: WorkloadState::Stopped, run: String::new(), user: None }),
        Some(unit) => {
            let details = unit.details.clone()?;
            Some(ResolvedState { state: unit.state.clone(), run: details.run, user: Some(details.user) })
        }
    }))
}

/// Computes the desired pods of `node` from the state of all sources at `now_ms`. `owners` keeps the names of replicas
/// stable.
#[must_use]
pub fn desired_pods(sources: &SourceStates, node: &str, now_ms: u64, owners: &Owners) -> DesiredPods {
    let mut desired = DesiredPods::default();
    for (source, source_state) in sources {
        if let Some((_, error)) =
            source_state.unreadable.as_ref().filter(|_| !source_state.off && source_state.is_in_grace_period(now_ms))
        {
            desired.unreadable.insert(*source, error.clone());
        }
        if let Some(error) = source_state.failure(now_ms) {
            desired.problems.push(Problem::new(*source, "", format!("can't be read: {error}")));
        }
        let Some(snapshot) = source_state.valid_snapshot(now_ms) else {
            continue;
        };
        if let Some(alive) = &snapshot.alive {
            desired.alive.insert(*source, alive.clone());
        }
        desired.unknown.extend(snapshot.unknown.iter().map(|origin| (*source, origin.clone())));
        desired.unreadable_scopes.extend(snapshot.unreadable_scopes.iter().map(|scope| (*source, scope.clone())));
        desired
            .problems
            .extend(snapshot.problems.iter().map(|(origin, message)| Problem::new(*source, origin, message.as_str())));
        let mut sorted: Vec<&Workload> = snapshot.workloads.iter().collect();
        sorted.sort_by(|left, right| left.origin.cmp(&right.origin));
        if sockets::ENGINES.contains(source) {
            for workload in replicas::assign_pod_names(*source, &sorted, node, owners, &desired) {
                desired.add(*source, &workload, sources, node, now_ms);
            }
        } else {
            for workload in sorted {
                let outside = owners.with_outside_run(workload, node).filter(|_| *source == Source::File);
                desired.add(*source, outside.as_ref().unwrap_or(workload), sources, node, now_ms);
            }
        }
    }
    desired.problems.sort();
    desired.problems.dedup();
    desired
}
