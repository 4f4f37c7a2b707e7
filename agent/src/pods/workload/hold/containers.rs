//! Hold requests for containers.
//!
//! An engine has no hook that runs on the host before the stop signal. The request therefore comes first, and makes the
//! agent treat the containers' current runs as stopping. A new run is not held.
//!
//! Invariants:
//! - A request acts on a scan that began after it. An older one may show a container that has just been replaced.
//! - Every hold ends, so a container that was not replaced returns to its Services.
//! - No request takes over the hold of a running command. The hold would end with that request, before the command.

use super::{AVAILABILITY_TIMEOUT, HoldContext, MAX_LINE_BYTES, MAX_TIMEOUT, SHUTTING_DOWN, Transition, exchange};
use crate::cluster::view::subscription::Interest;
use crate::pods::workload::containers::link::{EngineLink, Hold, Inventories, Inventory, ListedContainer, Requests};
use fairlead_proto::model::workload::WorkloadAnnotations;
use fairlead_proto::v1::Pod;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;

/// How long a hold lasts if no connection keeps it.
const DETACHED_LIMIT: Duration = Duration::from_secs(5 * 60);
/// How long a connection can keep a hold.
const ATTACHED_LIMIT: Duration = Duration::from_secs(60 * 60);
/// How long a request waits for an engine that is not known to have any of its containers.
const UNRELATED_ENGINE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a restart waits for an engine that has some of its containers.
const RESCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of containers that an error names.
const MAX_NAMED: usize = 5;

/// Selects containers among those with Fairlead's labels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum ContainerSelector {
    /// The container with this name, and those of the workload with this name.
    Name(String),
    /// The containers of this Compose project.
    ComposeProject(String),
}

impl ContainerSelector {
    pub(in crate::pods::workload) fn matches(&self, container: &ListedContainer) -> bool {
        match self {
            Self::Name(name) => container.name == *name || container.workload == *name,
            Self::ComposeProject(project) => container.project.as_ref() == Some(project),
        }
    }
}

/// What a request does with the selected containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum ContainerAction {
    /// Drains them, and holds them for five minutes.
    Stop,
    /// Drains them, and holds them until the [`ContainerHold`] is dropped, for at most an hour.
    StopWhileConnected,
    /// Ends their holds, and waits until they receive traffic.
    Start,
}

/// A request, sent as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ContainerRequest {
    action: ContainerAction,
    selectors: Vec<ContainerSelector>,
    timeout: Duration,
}

impl ContainerRequest {
    /// Serves the request and writes the response to `stream`.
    pub async fn serve(&self, mut stream: UnixStream, context: &HoldContext, link: &EngineLink) {
        let number = trigger_scans(link);
        let (timeout, mut obstacles) = (self.timeout.min(MAX_TIMEOUT), Vec::new());
        let mut remark = String::new();
        let work = async {
            let containers = self.scan(context, link, number, &mut obstacles).await?;
            // That is no error, because the first deployment finds no container.
            let is_unmatched = |selector: &&ContainerSelector| !containers.iter().any(|it| selector.matches(it));
            if self.action != ContainerAction::Start
                && containers.iter().any(|container| container.is_running)
                && let Some(ContainerSelector::Name(name) | ContainerSelector::ComposeProject(name)) =
                    self.selectors.iter().find(is_unmatched)
            {
                remark = format!("; no container with fairlead.io/ labels matches {name:?}");
            }
            let mut updated = Ok(());
            link.requests.send_modify(|requests| updated = self.update_holds(requests, number, &containers));
            updated?;
            let (revision, pods) = self.wait_for_pods(context, link, &mut obstacles).await?;
            context.wait_programmed(revision, timeout).await.map(|()| pods)
        };
        let result = context.within(timeout, work).await.map_err(|error| {
            obstacles.truncate(MAX_NAMED);
            if obstacles.is_empty() { error } else { format!("{error}: {}", obstacles.join("; ")) }
        });
        super::respond(&mut stream, &result, &remark).await;
        if self.action == ContainerAction::StopWhileConnected {
            if result.is_ok() {
                let _ = tokio::time::timeout(ATTACHED_LIMIT, stream.read_u8()).await;
            }
            link.requests.send_modify(|requests| requests.holds.retain(|_, hold| hold.request != number));
        }
    }

    /// Holds or releases all of `containers` for request `number`, or none of them.
    fn update_holds(&self, requests: &mut Requests, number: u64, containers: &[ListedContainer]) -> Result<(), String> {
        let (holds, now) = (&mut requests.holds, Instant::now());
        holds.retain(|_, hold| hold.until > now);
        if self.action == ContainerAction::Start {
            holds.retain(|run, _| containers.iter().all(|container| container.run != *run));
            return Ok(());
        }
        if let Some(busy) = containers.iter().find(|it| holds.get(&it.run).is_some_and(|hold| hold.has_command)) {
            return Err(format!("another `fairlead agent hold` is running a command for {}", busy.name));
        }
        let has_command = self.action == ContainerAction::StopWhileConnected;
        let until = now + if has_command { ATTACHED_LIMIT } else { DETACHED_LIMIT };
        let hold = Hold { request: number, until, has_command };
        holds.extend(containers.iter().map(|container| (container.run.clone(), hold)));
        Ok(())
    }

    fn selected<'a>(&'a self, inventory: &'a Inventory) -> impl Iterator<Item = &'a ListedContainer> {
        inventory.containers.iter().filter(|container| self.selectors.iter().any(|it| it.matches(container)))
    }

    /// Waits for the scans that request `number` has triggered, and returns the selected containers.
    async fn scan(
        &self,
        context: &HoldContext,
        link: &EngineLink,
        number: u64,
        obstacles: &mut Vec<String>,
    ) -> Result<Vec<ListedContainer>, String> {
        let mut workloads = context.told.clone();
        if !matches!(tokio::time::timeout(AVAILABILITY_TIMEOUT, workloads.wait_for(Option::is_some)).await, Ok(Ok(_))) {
            return Err("the agent has not read all sources of workloads yet".to_owned());
        }
        let mut receiver = link.inventories.subscribe();
        let all_answered = receiver.wait_for(|all| all.values().all(|inventory| inventory.request >= number));
        let _ = tokio::time::timeout(UNRELATED_ENGINE_TIMEOUT, all_answered).await;
        let current = receiver.wait_for(|all| {
            *obstacles = all.values().filter_map(|inventory| self.scan_obstacle(inventory, number)).collect();
            obstacles.is_empty()
        });
        let inventories = current.await.map_err(|_| SHUTTING_DOWN)?;
        Ok(inventories.values().flat_map(|inventory| self.selected(inventory)).cloned().collect())
    }

    /// Describes why the selected containers of `inventory` may be older than request `number`.
    fn scan_obstacle(&self, inventory: &Inventory, number: u64) -> Option<String> {
        let is_old = inventory.request < number || inventory.error.is_some();
        let container = self.selected(inventory).find(|container| is_old || container.is_pending)?;
        let reason = inventory.error.as_deref().unwrap_or("the engine has not described it");
        Some(format!("the state of {} is unknown: {reason}", container.name))
    }

    /// Waits until the view shows the awaited state, and returns its revision and the number of running containers.
    /// `obstacles` has what is still awaited.
    async fn wait_for_pods(
        &self,
        context: &HoldContext,
        link: &EngineLink,
        obstacles: &mut Vec<String>,
    ) -> Result<(u64, usize), String> {
        let mut view = context.shared.follow(Interest::Revision);
        let mut receiver = link.inventories.subscribe();
        loop {
            view.mark_seen();
            let inventories: Inventories = receiver.borrow_and_update().clone();
            let selected: Vec<_> = inventories.values().flat_map(|inventory| self.selected(inventory)).collect();
            let revision = context.shared.with_view(|view| {
                *obstacles = self.obstacles(&selected, &view.pods.values().collect::<Vec<_>>());
                view.revision
            });
            if obstacles.is_empty() {
                return Ok((revision, selected.iter().filter(|container| container.is_running).count()));
            }
            let changed = tokio::select! {
                () = view.changed() => Ok(()),
                changed = receiver.changed() => changed,
            };
            changed.map_err(|_| SHUTTING_DOWN)?;
        }
    }

    /// Describes what keeps the request from completing, given the `selected` containers and the node's pods.
    fn obstacles(&self, selected: &[&ListedContainer], pods: &[&Pod]) -> Vec<String> {
        if self.action != ContainerAction::Start {
            let is_served = |container: &ListedContainer| {
                pods.iter().any(|&pod| belongs_to(pod, container) && !Transition::Stop.is_done(Some(pod), ""))
            };
            let served = selected.iter().filter(|container| is_served(container));
            return served.map(|container| format!("the pod of {} is not terminating", container.name)).collect();
        }
        let mut obstacles = Vec::new();
        for selector in &self.selectors {
            let (ContainerSelector::Name(name) | ContainerSelector::ComposeProject(name)) = selector;
            if !selected.iter().any(|container| selector.matches(container)) {
                obstacles.push(format!("no container with fairlead.io/ labels matches {name}"));
            }
        }
        let running = || selected.iter().filter(|container| container.is_running);
        // A stopped container may be left over from an earlier deployment, so one replica that runs is enough.
        let mut stopped: BTreeSet<&String> = selected.iter().map(|container| &container.workload).collect();
        stopped.retain(|&workload| running().all(|container| container.workload != *workload));
        obstacles.extend(stopped.into_iter().map(|workload| format!("no container of {workload} is running")));
        let is_ready = |container: &ListedContainer| {
            // Files can give a container several pods. One that terminates has lost its file.
            let own =
                pods.iter().filter(|&&pod| belongs_to(pod, container) && !Transition::Stop.is_done(Some(pod), ""));
            own.clone().next().is_some() && own.clone().all(|&pod| Transition::Start.is_done(Some(pod), &container.run))
        };
        let unready = running().filter(|container| !is_ready(container));
        obstacles.extend(unready.map(|container| format!("{} has no ready pod", container.name)));
        obstacles
    }
}

/// Makes each engine's task scan it, and returns the number of that request.
fn trigger_scans(link: &EngineLink) -> u64 {
    let mut number = 0;
    link.requests.send_modify(|requests| {
        requests.latest += 1;
        number = requests.latest;
    });
    number
}

/// Waits until the inventories show the selected containers as they are now.
pub(in crate::pods::workload) async fn rescan(
    selectors: Vec<ContainerSelector>,
    context: &HoldContext,
    link: &EngineLink,
) -> Result<(), String> {
    let request = ContainerRequest { action: ContainerAction::Start, selectors, timeout: RESCAN_TIMEOUT };
    let mut obstacles = Vec::new();
    let scan = request.scan(context, link, trigger_scans(link), &mut obstacles);
    match tokio::time::timeout(request.timeout, scan).await {
        Ok(containers) => containers.map(drop),
        Err(_) => Err(obstacles.into_iter().next().unwrap_or_else(|| "a container engine does not answer".to_owned())),
    }
}

fn belongs_to(pod: &Pod, container: &ListedContainer) -> bool {
    let annotations = pod.metadata.as_ref().and_then(|metadata| WorkloadAnnotations::parse(&metadata.annotations));
    annotations
        .is_some_and(|annotations| annotations.source == container.source && annotations.origin == container.origin)
}

/// The connection of a request that succeeded.
#[derive(Debug)]
pub struct ContainerHold {
    stream: UnixStream,
    response: String,
}

impl ContainerHold {
    /// Sends a request to the agent that owns `state_dir`.
    ///
    /// # Errors
    /// Returns an error if the agent is unreachable, or if it cannot confirm within `timeout` that every live node has
    /// programmed the change.
    pub async fn request(
        state_dir: &Path,
        action: ContainerAction,
        selectors: &[ContainerSelector],
        timeout: Duration,
    ) -> io::Result<Self> {
        let line = serde_json::to_string(&ContainerRequest { action, selectors: selectors.to_vec(), timeout })?;
        if line.len() as u64 >= MAX_LINE_BYTES {
            let message = format!("the names do not fit in a request of {MAX_LINE_BYTES} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        let (stream, response) = exchange(state_dir, &line, timeout).await?;
        Ok(Self { stream, response })
    }

    /// Returns the agent's response, such as `held: 2 pods`.
    #[must_use]
    pub fn response(&self) -> &str {
        &self.response
    }

    /// Returns whether the agent has closed the connection, which ends a [`ContainerAction::StopWhileConnected`].
    #[must_use]
    pub fn is_closed(&self) -> bool {
        !self.stream.try_read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::pod;
    use super::*;
    use fairlead_proto::model::workload::Source;

    fn container(name: &str, workload: &str, is_running: bool) -> ListedContainer {
        ListedContainer {
            source: Source::Docker,
            origin: name.into(),
            name: name.into(),
            workload: workload.into(),
            project: Some("shop".into()),
            run: "r2".into(),
            is_running,
            is_pending: false,
        }
    }

    fn obstacles(action: ContainerAction, name: &str, containers: &[ListedContainer], pods: &[Pod]) -> String {
        let selector = if name == "shop" {
            ContainerSelector::ComposeProject(name.into())
        } else {
            ContainerSelector::Name(name.into())
        };
        let request = ContainerRequest { action, selectors: vec![selector], timeout: MAX_TIMEOUT };
        let inventory = Inventory { containers: containers.to_vec(), ..Inventory::default() };
        let selected: Vec<_> = request.selected(&inventory).collect();
        request.obstacles(&selected, &pods.iter().collect::<Vec<_>>()).join("; ")
    }

    #[test]
    fn stop_waits_for_the_pods_of_selected_containers() {
        let containers = [container("a", "web", true), container("b", "web", true), container("c", "db", true)];
        let pods = [pod("docker", "a", "r2", "True", "now"), pod("docker", "b", "r1", "False", "")];
        for (name, expected) in [
            ("a", ""),
            ("db", ""),
            ("unknown", ""),
            ("b", "the pod of b is not terminating"),
            ("web", "the pod of b is not terminating"),
            ("shop", "the pod of b is not terminating"),
        ] {
            assert_eq!(obstacles(ContainerAction::Stop, name, &containers, &pods), expected, "{name}");
        }
        assert_eq!(obstacles(ContainerAction::Stop, "b", &containers, &[pod("podman", "b", "r2", "True", "")]), "");
    }

    #[test]
    fn only_an_engine_with_selected_containers_must_be_current() {
        let selectors = vec![ContainerSelector::Name("web".into())];
        let request = ContainerRequest { action: ContainerAction::Start, selectors, timeout: MAX_TIMEOUT };
        for (answered, is_pending, error, is_awaited) in
            [(2, false, None, false), (1, false, None, true), (2, true, None, true), (2, false, Some("down"), true)]
        {
            for workload in ["web", "db"] {
                let containers = vec![ListedContainer { is_pending, ..container("a", workload, true) }];
                let inventory = Inventory {
                    request: answered,
                    containers,
                    error: error.map(str::to_owned),
                    ..Inventory::default()
                };
                let obstacle = request.scan_obstacle(&inventory, 2);
                assert_eq!(obstacle.is_some(), is_awaited && workload == "web", "{inventory:?}");
            }
        }
    }

    #[test]
    fn start_needs_a_ready_pod_for_each_current_run() {
        let containers = [container("a", "web", true), container("old", "web", false), container("c", "db", false)];
        for (name, run, deleted, expected) in [
            ("web", "r2", "", ""),
            ("web", "r1", "", "a has no ready pod"),
            ("web", "r2", "now", "a has no ready pod"),
            ("shop", "r2", "", "no container of db is running"),
            ("typo", "r2", "", "no container with fairlead.io/ labels matches typo"),
        ] {
            let pods = [pod("docker", "a", run, "True", deleted)];
            assert_eq!(obstacles(ContainerAction::Start, name, &containers, &pods), expected, "{name} {run}");
        }
    }
}
