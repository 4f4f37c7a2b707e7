//! What is known about the containers behind one socket, from their list and from inspecting each. Does no I/O.
//!
//! Invariant: only the list removes a container. One that cannot be inspected keeps what was last known about it.

use super::client::{EngineError, Event};
use super::history::ContainerHistory;
use super::link::{Claim, ContainerOutcome, Inventory, ListedContainer, Requests, RunningContainer};
use super::networks::NameSettings;
use super::responses::{ContainerSummary, EngineInfo, parse_signal};
use crate::plan::published::PublishedPort;
use crate::pods::workload::bindings;
use crate::pods::workload::bound::{self, BoundWorkload, BoundWorkloads, Coverage};
use crate::pods::workload::container::{self, Container};
use crate::pods::workload::desired::{SourceSnapshot, Workload, WorkloadState};
use crate::pods::workload::sockets::Socket;
use crate::pods::workload::spec::ShortForm;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of containers that are tracked per socket.
const MAX_CONTAINERS: usize = 1_000;
/// Limit on the published ports of one socket that the data plane gets.
const MAX_PUBLISHED: usize = 16_384;
const SIGKILL: i64 = 9;
/// The label that Docker Compose and podman-compose put on a project's containers.
const PROJECT_LABEL: &str = "com.docker.compose.project";
/// The label with the name of a container's Compose service.
const SERVICE_LABEL: &str = "com.docker.compose.service";
/// Time beyond its stop timeout after which a container that received its stop signal counts as running again.
const STOP_MARGIN: Duration = Duration::from_secs(10);
/// Delay before a failed inspection is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of temporary containers that are remembered after their removal.
const MAX_REMOVED: usize = 32;

/// The containers behind one socket.
#[derive(Default)]
pub(super) struct Tracker {
    pub info: EngineInfo,
    /// Whether every container is inspected for the way in which it resolves names.
    pub wants_names: bool,
    /// The containers by ID.
    entries: BTreeMap<String, Entry>,
    /// What the files declared at the last list.
    bound: Arc<BoundWorkloads>,
    /// The [`bound::id_origin`] of every container with a process, tracked or not.
    running_ids: BTreeSet<String>,
    /// The temporary containers that the engine has removed, oldest first. Their last events can arrive after that.
    removed: VecDeque<Entry>,
    /// When the current event stream was opened, in milliseconds since the epoch.
    pub watched_since_ms: u64,
}

#[derive(Default)]
struct Entry {
    summary: ContainerSummary,
    container: Container,
    bound: Vec<BoundWorkload>,
    names: NameSettings,
    history: ContainerHistory,
    /// `Config.User`, such as `1000:1000`.
    user: String,
    /// Whether `container` comes from an inspection, and not only from `summary`.
    is_inspected: bool,
    /// Whether the container may have changed since its last inspection started.
    is_stale: bool,
    is_in_flight: bool,
    failure: Option<Failure>,
    /// If it received its stop signal: the start time of that run, and until when it counts as stopping.
    stopping: Option<(String, Instant)>,
}

/// The failure of a container's last inspection.
struct Failure {
    at: Instant,
    /// `None` if the container was probably removed just after it was listed.
    message: Option<String>,
}

/// A container that has to be inspected.
pub(super) struct Inspection {
    pub summary: ContainerSummary,
    /// Whether the previous inspection failed.
    pub is_retry: bool,
}

impl Tracker {
    /// Returns whether `summary` differs from the last list.
    pub fn is_new(&self, summary: &ContainerSummary) -> bool {
        self.entries.get(&summary.id).is_none_or(|entry| entry.summary != *summary)
    }

    pub fn has_workloads(&self) -> bool {
        self.entries.values().any(|entry| entry.summary.is_workload())
    }

    /// Returns the containers to track: the workloads, after them the others that publish a port, and last those on the
    /// pod network and those that resolve names through the engine.
    pub fn select(&mut self, mut all: Vec<ContainerSummary>, bound: Arc<BoundWorkloads>) -> Vec<ContainerSummary> {
        let running = all.iter().filter(|summary| container::has_process(&summary.state));
        self.running_ids = running.map(|summary| bound::id_origin(&summary.id)).collect();
        for summary in &mut all {
            summary.is_bound = !bound.of(summary.name()).is_empty();
        }
        self.bound = bound;
        all.retain(|summary| summary.is_workload() || summary.is_publishing() || summary.uses_resolver());
        all.sort_by_key(|summary| (!summary.is_workload(), !summary.is_publishing(), !summary.is_in_pod_network()));
        all.truncate(MAX_CONTAINERS);
        all
    }

    /// Records the container list. With `full_scan`, workloads are inspected again even if their entry is unchanged.
    pub fn record_list(&mut self, list: Vec<ContainerSummary>, full_scan: bool) {
        let mut previous = std::mem::take(&mut self.entries);
        for summary in list {
            let mut entry = previous.remove(&summary.id).unwrap_or_default();
            let (known, is_workload) = (&mut entry.container, summary.is_workload());
            // Podman 4.3 shows a change of health neither in the list nor as an event.
            let may_differ =
                full_scan || (self.info.is_podman && !known.health.is_empty() && known.status == "running");
            let has_changed = entry.summary != summary || known.status != summary.state;
            let is_reachable = !self.info.is_rootless && (summary.is_publishing() || summary.is_in_pod_network());
            let needs_details = is_workload || self.wants_names || (self.info.is_podman && is_reachable);
            let lacks_names = self.wants_names && !entry.is_inspected && !entry.is_in_flight && entry.failure.is_none();
            entry.is_stale |= needs_details && (has_changed || lacks_names || (is_workload && may_differ));
            if !entry.is_inspected {
                *known = summary.to_container(&Value::Null, &self.info);
            } else if summary.state != "running" || known.status == "paused" {
                // A start has to wait for the inspection, which identifies the new run.
                known.status.clone_from(&summary.state);
            }
            entry.bound = self.bound.of(summary.name()).to_vec();
            entry.history.record_status(&summary.state);
            entry.summary = summary;
            self.entries.insert(entry.summary.id.clone(), entry);
        }
        self.removed.extend(previous.into_values().filter(|entry| entry.is_replica() && entry.history.is_temporary()));
        self.removed.drain(..self.removed.len().saturating_sub(MAX_REMOVED));
    }

    /// Returns the inspections to start. A container has at most one in flight.
    pub fn take_due(&mut self, now: Instant) -> Vec<Inspection> {
        let is_due = |entry: &&mut Entry| {
            !entry.is_in_flight
                && entry.failure.as_ref().map_or(entry.is_stale, |failure| now >= failure.at + RETRY_DELAY)
        };
        let start = |entry: &mut Entry| {
            (entry.is_stale, entry.is_in_flight) = (false, true);
            Inspection { summary: entry.summary.clone(), is_retry: entry.failure.is_some() }
        };
        self.entries.values_mut().filter(is_due).map(start).collect()
    }

    /// Records the result of an inspection that started when the container's list entry was `summary`.
    pub fn record_inspection(&mut self, summary: &ContainerSummary, result: Result<Value, EngineError>, now: Instant) {
        let Some(entry) = self.entries.get_mut(&summary.id) else { return };
        entry.is_in_flight = false;
        match result {
            // The response may be older than the list.
            Ok(_) if entry.summary != *summary => (entry.failure, entry.is_stale) = (None, true),
            Ok(inspected) => {
                entry.container = summary.to_container(&inspected, &self.info);
                entry.names = NameSettings::new(&inspected);
                entry.history.record_inspection(&inspected);
                inspected["Config"]["User"].as_str().unwrap_or_default().clone_into(&mut entry.user);
                (entry.failure, entry.is_inspected) = (None, true);
            }
            Err(error) => {
                let is_removed = matches!(error, EngineError::Status(_, 404, _)) && entry.failure.is_none();
                entry.failure = Some(Failure { at: now, message: (!is_removed).then(|| error.to_string()) });
                // The list has most of what matters about other containers: their ports.
                entry.is_inspected &= summary.is_workload();
            }
        }
    }

    /// Records an event. Docker sends `kill` for a stop signal, but lists the container as running until it exits.
    pub fn record_event(&mut self, event: &Event, now: Instant) {
        let mut removed = self.removed.iter_mut().filter(|entry| entry.summary.id == event.actor.id);
        if let Some(entry) = self.entries.get_mut(&event.actor.id).or_else(|| removed.next()) {
            entry.history.record_event(event, entry.container.stop_signal);
        }
        let Some(entry) = self.entries.get_mut(&event.actor.id).filter(|_| event.action == "kill") else { return };
        let sent_signal = event.actor.attributes.get("signal").map(|text| Value::from(text.as_str()));
        let Container { stop_signal, stop_seconds, started, .. } = &entry.container;
        if parse_signal(sent_signal.as_ref()).is_some_and(|signal| signal == *stop_signal || signal == SIGKILL) {
            let timeout = Duration::from_secs(u64::try_from(*stop_seconds).unwrap_or_default());
            entry.stopping = Some((started.clone(), now + timeout + STOP_MARGIN));
        }
    }

    /// Returns what other tasks need to know about the containers.
    pub fn inventory(&self, socket: &Socket, now: Instant) -> Inventory {
        let entries = || self.entries.values();
        let pending = entries().filter(|entry| entry.is_pending());
        Inventory {
            containers: self.listed(socket, now),
            claims: entries().flat_map(|entry| entry.claims(socket, &self.info)).collect(),
            running: entries().filter_map(|entry| entry.running(socket, &self.info)).collect(),
            unconfirmed: pending.map(|entry| container::run_id(&entry.container)).collect(),
            names: entries().filter_map(|entry| entry.name_settings(&self.info)).collect(),
            outcomes: self.outcomes(socket),
            ..Inventory::default()
        }
    }

    fn outcomes(&self, socket: &Socket) -> Vec<ContainerOutcome> {
        let describe = |entry: &Entry, outcome, is_removed| ContainerOutcome {
            source: socket.source,
            origin: socket.origin(&entry.container.name),
            name: entry.container.name.clone(),
            workloads: entry.forms().filter_map(|form| form.ok()?.identity()).collect(),
            created_ms: entry.history.created_ms(),
            outcome,
            is_removed,
        };
        // One that has not failed is listed too, because it has replaced those before it.
        let removed = self
            .removed
            .iter()
            .map(|entry| describe(entry, entry.history.failure_before_removal(self.info.is_podman), true));
        let existing = self.entries.values().filter(|entry| entry.is_replica());
        removed
            .chain(existing.map(|entry| describe(entry, entry.history.outcome(self.watched_since_ms), false)))
            .collect()
    }

    /// Returns the workloads for hold requests to select from.
    fn listed(&self, socket: &Socket, now: Instant) -> Vec<ListedContainer> {
        let list = |entry: &Entry| {
            let known = &entry.container;
            ListedContainer {
                source: socket.source,
                origin: socket.origin(&known.name),
                name: known.name.clone(),
                workload: known
                    .labels
                    .get(container::NAME_LABEL)
                    .map_or(known.name.as_str(), |name| name.trim())
                    .to_owned(),
                project: known.labels.get(PROJECT_LABEL).cloned(),
                run: container::run_id(known),
                is_running: !entry.is_stopping(now) && matches!(container::state(known), WorkloadState::Running(_)),
                is_pending: entry.is_pending(),
            }
        };
        let has_no_pod = |entry: &Entry| {
            let is_known = !entry.is_pending() && container::has_process(&entry.container.status);
            is_known && entry.forms().all(|form| container::offers_no_port(form, &entry.container))
        };
        self.entries.values().filter(|entry| entry.is_replica() && !has_no_pod(entry)).map(list).collect()
    }

    pub fn snapshot(&self, socket: &Socket, requests: &Requests, now: Instant) -> SourceSnapshot {
        let mut snapshot = SourceSnapshot { alive: Some(BTreeSet::new()), ..SourceSnapshot::default() };
        for entry in self.entries.values().filter(|entry| entry.is_replica()) {
            entry.add_to_snapshot(socket.origin(&entry.container.name), requests, now, &mut snapshot);
        }
        if self.bound.coverage != Coverage::NoFiles {
            snapshot.alive.get_or_insert_default().extend(self.running_ids.iter().cloned());
        }
        if matches!(self.bound.coverage, Coverage::Pending | Coverage::Partial) {
            snapshot.unknown.extend(self.running_ids.iter().cloned());
        }
        if !self.info.is_rootless {
            let mut published = self.published();
            if published.len() > MAX_PUBLISHED {
                let message =
                    format!("more than {MAX_PUBLISHED} published ports: Services cannot reach the rest from this node");
                snapshot.problems.push((String::new(), message));
                published.truncate(MAX_PUBLISHED);
            }
            snapshot.published = Some(published);
        }
        snapshot
    }

    /// Returns the published ports in a stable order, those of workloads first.
    fn published(&self) -> Vec<PublishedPort> {
        let (mut labelled, mut others) = (BTreeSet::new(), BTreeSet::new());
        for Entry { summary, container, .. } in
            self.entries.values().filter(|entry| container::has_process(&entry.container.status))
        {
            if summary.is_workload() { &mut labelled } else { &mut others }
                .extend(bindings::forwarded_ports(container));
        }
        // The containers of a Podman pod all report the pod's ports.
        labelled.iter().chain(others.difference(&labelled)).copied().collect()
    }
}

impl Entry {
    fn is_replica(&self) -> bool {
        self.summary.is_workload() && !container::is_one_off(&self.container)
    }

    /// Returns what the labels declare, if there are any.
    fn labelled_form(&self) -> Option<Result<ShortForm, String>> {
        container::is_workload(&self.container.labels).then(|| container::parse_labels(&self.container))
    }

    /// Returns what the labels and the files declare.
    fn forms(&self) -> impl Iterator<Item = Result<ShortForm, String>> {
        self.labelled_form().into_iter().chain(self.bound.iter().map(|bound| Ok(bound.form.clone())))
    }

    /// Returns the workload that exists only for policies, if none of the container's can have a pod.
    fn unpublished_workload(&self, origin: &str) -> Option<Workload> {
        let convert = |form: Result<ShortForm, String>| {
            container::to_unpublished_workload(form.ok()?, &self.container, origin.to_owned())
        };
        self.forms().map(convert).collect::<Option<Vec<_>>>()?.into_iter().next()
    }

    fn name_settings(&self, engine: &EngineInfo) -> Option<NameSettings> {
        let known = &self.container;
        let mut settings = NameSettings {
            is_podman: engine.is_podman,
            networks: Some(self.summary.user_networks()).filter(|networks| !networks.is_empty())?,
            project: known.labels.get(PROJECT_LABEL).cloned(),
            workload: known.labels.get(container::NAME_LABEL).cloned(),
            ..self.names.clone()
        };
        let service = known.labels.get(SERVICE_LABEL).filter(|_| !container::is_one_off(known));
        settings.names.extend(service.into_iter().chain([&known.name]).map(|name| name.to_ascii_lowercase()));
        Some(settings)
    }

    /// Returns whether an inspection is due, is in flight or has failed.
    fn is_pending(&self) -> bool {
        self.is_stale || self.is_in_flight || self.failure.is_some()
    }

    fn running(&self, socket: &Socket, engine: &EngineInfo) -> Option<RunningContainer> {
        let known = &self.container;
        let host_user = match self.user.split(':').next().unwrap_or_default() {
            _ if !known.host_network || engine.is_rootless => "",
            "" | "0" | "root" => "root",
            id if id.parse::<u32>().is_ok() => id,
            // A name means something else on the host than in the image.
            _ => "",
        };
        container::has_process(&known.status).then(|| RunningContainer {
            run: container::run_id(known),
            is_labelled: self.summary.is_workload(),
            addresses: self.summary.all_addresses(engine),
            // podman adds a default route for each network.
            default_sources: if engine.is_podman {
                self.summary.all_addresses(engine)
            } else {
                known.addresses.clone()
            },
            published: known.published.clone(),
            host_user: host_user.to_owned(),
            unpublished: self
                .unpublished_workload(&socket.origin(&known.name))
                .filter(|_| self.is_inspected)
                .map(|workload| (socket.source, workload)),
        })
    }

    /// Returns the addresses on which the container's pod, its published ports and the policy rules rely.
    fn claims(&self, socket: &Socket, engine: &EngineInfo) -> Vec<Claim> {
        let known = &self.container;
        if !container::has_process(&known.status) {
            return Vec::new();
        }
        let workload = self.summary.is_workload().then(|| socket.origin(&known.name));
        let listed = known.labels.get(container::POD_ADDRESSES).into_iter().flat_map(|list| list.split(','));
        let in_pod_network: Vec<IpAddr> = listed.filter_map(|text| text.parse().ok()).collect();
        let of_pod = if in_pod_network.is_empty() { &known.addresses } else { &in_pod_network };

        let claim = |workload, address| Claim { workload, run: container::run_id(known), address };
        let mut claims = Vec::new();
        if workload.is_some() && of_pod.is_empty() {
            claims.push(claim(workload.clone(), None));
        } else if workload.is_some() {
            claims.extend(of_pod.iter().map(|address| claim(workload.clone(), Some(*address))));
        }
        let mut others: BTreeSet<IpAddr> = bindings::forwarded_ports(known).map(|port| port.container.ip()).collect();
        if workload.is_some() {
            others.extend(self.summary.all_addresses(engine).into_iter().filter(|address| !of_pod.contains(address)));
        } else {
            others.extend(&in_pod_network);
        }
        claims.extend(others.into_iter().map(|address| claim(None, Some(address))));
        claims
    }

    /// Returns whether the current run has received its stop signal.
    fn is_stopping(&self, now: Instant) -> bool {
        self.stopping.as_ref().is_some_and(|(started, until)| *started == self.container.started && *until > now)
    }

    fn add_to_snapshot(&self, origin: String, requests: &Requests, now: Instant, snapshot: &mut SourceSnapshot) {
        let mut container = Container { is_stopping: self.is_stopping(now), ..self.container.clone() };
        if container::state(&container) != WorkloadState::Stopped
            && requests.is_held(&container::run_id(&container), now)
        {
            "stopping".clone_into(&mut container.status);
        }
        let mut report = |message: &str| {
            snapshot.problems.push((origin.clone(), format!("{message} (its pods stay as they are)")));
        };
        if let Some(message) = self.failure.as_ref().and_then(|failure| failure.message.as_ref()) {
            report(&format!("cannot inspect the container: {message}"));
        }
        if !self.is_inspected {
            snapshot.unknown.insert(origin.clone());
        }
        let from_labels = self.labelled_form().map(|form| (form, container::to_workload(&container, origin.clone())));
        let from_files = self.bound.iter().map(|bound| {
            let workload = container::place(bound.form.clone(), &container, origin.clone());
            (Ok(bound.form.clone()), workload.map_err(|problem| bound.explain(&problem)))
        });
        for (form, workload) in from_labels.into_iter().chain(from_files).filter(|_| self.is_inspected) {
            match workload {
                Ok(workload) => snapshot.workloads.push(workload),
                // Docker reports no ports for a container without a process, which is not a mistake in its declaration.
                Err(_) if !container::has_process(&self.container.status) => return,
                Err(message) => {
                    if !container::offers_no_port(form, &container) {
                        report(&message);
                    }
                    snapshot.unknown.insert(origin.clone());
                }
            }
        }
        if container::state(&container) != WorkloadState::Stopped {
            snapshot.alive.get_or_insert_default().insert(origin);
        }
    }
}
