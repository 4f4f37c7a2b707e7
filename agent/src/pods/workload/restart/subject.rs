//! Finds the programs and pods that a restart is about, and judges their state. Does no I/O.

use super::protocol::{Program, Target};
use crate::plan::internal::EndpointState;
use crate::pods::workload::containers::link::{Inventories, ListedContainer};
use crate::pods::workload::desired::{DesiredPods, WorkloadState};
use crate::pods::workload::hold::{ContainerSelector, Transition};
use crate::pods::workload::sockets;
use crate::pods::workload::unit_name::{self, Aliases};
use fairlead_proto::v1::Endpoint;
use fairlead_proto::view::{NamespacedName, NodeView};
use std::collections::BTreeSet;
use std::path::Path;

/// Maximum number of workloads that an error lists.
const MAX_LISTED: usize = 10;

/// What discovery knows about the host at one moment.
pub(super) struct Host<'a> {
    pub desired: &'a DesiredPods,
    pub inventories: &'a Inventories,
    pub aliases: &'a Aliases,
}

/// What is restarted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    /// A unit, by its main name.
    Unit(String),
    Containers(ContainerSelector),
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Unit(name) => f.write_str(name),
            Self::Containers(ContainerSelector::Name(name)) => write!(f, "container {name}"),
            Self::Containers(ContainerSelector::ComposeProject(name)) => write!(f, "Compose project {name}"),
        }
    }
}

/// A program of the subject, with one of its pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Part {
    pub program: Program,
    /// The name that a container shares with its replicas and its successors.
    pub workload: String,
    pub run: String,
    pub state: WorkloadState,
    /// `None` for a container whose declaration is invalid, or has not been read yet.
    pub pod: Option<NamespacedName>,
}

impl Part {
    pub fn is_running(&self) -> bool {
        matches!(self.state, WorkloadState::Running(_))
    }

    pub fn is_ready(&self, view: &NodeView) -> bool {
        let pod = self.pod.as_ref().and_then(|name| view.pods.get(name));
        self.is_running() && Transition::Start.is_done(pod, &self.run)
    }
}

impl Host<'_> {
    /// Returns what `target` names. Containers need not exist yet if `may_be_new`.
    pub fn resolve(&self, target: &Target, may_be_new: bool) -> Result<Subject, String> {
        let unit = |name: &str| unit_name::mangle(name).map(|name| Subject::Unit(self.main_name(&name).to_owned()));
        let container = |name: &str| Subject::Containers(ContainerSelector::Name(name.to_owned()));
        let project = |name: &str| Subject::Containers(ContainerSelector::ComposeProject(name.to_owned()));
        let (name, mut candidates) = match target {
            Target::Container(name) if may_be_new => return Ok(container(name)),
            Target::ComposeProject(name) if may_be_new => return Ok(project(name)),
            Target::Unit(name) => (name, vec![unit(name)?]),
            Target::Container(name) => (name, vec![container(name)]),
            Target::ComposeProject(name) => (name, vec![project(name)]),
            Target::Any(name) => (name, unit(name).into_iter().chain([project(name), container(name)]).collect()),
        };
        candidates.retain(|subject| !self.parts(subject).is_empty());
        candidates.dedup_by_key(|subject| self.parts(subject));
        match candidates.as_slice() {
            [only] => Ok(only.clone()),
            [] => Err(self.explain_absence(target, name)),
            [first, second, ..] => Err(format!(
                "{name} could be {first} or {second}; put `unit`, `container` or `compose` before the name"
            )),
        }
    }

    /// Returns the subject's programs and pods, running or not.
    pub fn parts(&self, subject: &Subject) -> Vec<Part> {
        match subject {
            Subject::Unit(unit) => self.parts_of_unit(unit),
            Subject::Containers(selector) => {
                let selected = self.containers().filter(|(_, container)| selector.matches(container));
                selected.flat_map(|(socket, container)| self.parts_of_container(socket, container)).collect()
            }
        }
    }

    fn main_name<'a>(&'a self, unit: &'a str) -> &'a str {
        self.aliases.get(unit).map_or(unit, String::as_str)
    }

    fn containers(&self) -> impl Iterator<Item = (&Path, &ListedContainer)> {
        let inventories = self.inventories.iter();
        inventories.flat_map(|(socket, inventory)| inventory.containers.iter().map(move |it| (socket.as_path(), it)))
    }

    fn parts_of_unit(&self, unit: &str) -> Vec<Part> {
        let mut parts = Vec::new();
        for (name, pod) in &self.desired.pods {
            if pod.unit.as_deref().is_some_and(|name| self.main_name(name) == unit) {
                let (program, workload) = (Program::Unit(unit.to_owned()), unit.to_owned());
                let (run, state) = (pod.run.clone(), pod.state.clone());
                parts.push(Part { program, workload, run, state, pod: Some(name.clone()) });
            }
        }
        parts
    }

    fn parts_of_container(&self, socket: &Path, container: &ListedContainer) -> Vec<Part> {
        let is_first_socket = sockets::scope_of(&container.origin).is_empty();
        let program = Program::Container {
            engine: container.source.name().to_owned(),
            socket: (!is_first_socket).then(|| socket.to_owned()),
            name: container.name.clone(),
        };
        let state = if container.is_running { WorkloadState::Running(None) } else { WorkloadState::Stopped };
        let part = Part { program, workload: container.workload.clone(), run: container.run.clone(), state, pod: None };
        let pods = self.desired.pods.iter().filter(|(_, pod)| !pod.run.is_empty() && pod.run == container.run);
        let parts: Vec<Part> = pods.map(|(name, _)| Part { pod: Some(name.clone()), ..part.clone() }).collect();
        if parts.is_empty() { vec![part] } else { parts }
    }

    /// Says that `target`, which has this `name`, is no workload, and what the user may have meant.
    fn explain_absence(&self, target: &Target, name: &str) -> String {
        let units = self.desired.pods.values().filter_map(|pod| pod.unit.as_deref());
        let units = units.map(|unit| self.main_name(unit).to_owned());
        let containers = self.containers().map(|(_, container)| format!("container {}", container.name));
        let names: BTreeSet<String> = units.chain(containers).collect();
        let listed: Vec<&str> = names.iter().take(MAX_LISTED).map(String::as_str).collect();
        let others = match names.len() - listed.len() {
            _ if names.is_empty() => "none".to_owned(),
            0 => listed.join(", "),
            more => format!("{} and {more} more", listed.join(", ")),
        };
        let to_create =
            |kind: &str| format!(" To create a missing one, run `fairlead restart {kind} {name} -- COMMAND`.");
        let (kind, advice) = match target {
            Target::Any(_) => ("unit or container", to_create("container")),
            Target::Unit(_) => ("unit", String::new()),
            Target::Container(_) => ("container", to_create("container")),
            Target::ComposeProject(_) => ("Compose project", to_create("compose")),
        };
        format!(
            "no {kind} named {name} is a workload on this host; it has {others}\n\
             To make a program a workload, see `fairlead expose --help`.{advice}"
        )
    }
}

/// Returns the names of the pods of `parts`.
pub(super) fn pods_of(parts: &[Part]) -> BTreeSet<NamespacedName> {
    parts.iter().filter_map(|part| part.pod.clone()).collect()
}

/// Returns the programs that a restart starts. A stopped container is left alone if it has a replica that runs, because
/// an earlier deployment may have left it behind.
pub(super) fn programs_of(parts: &[Part]) -> Vec<Program> {
    let has_running_replica =
        |part: &Part| parts.iter().any(|other| other.workload == part.workload && other.is_running());
    let current = parts.iter().filter(|part| part.is_running() || !has_running_replica(part));
    current.map(|part| part.program.clone()).collect::<BTreeSet<_>>().into_iter().collect()
}

/// How far a restarted subject has come.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// This part does not run. There is none if all containers were removed.
    Down(Option<Part>),
    /// This part runs, but is not ready.
    Starting(Part),
    Ready,
}

/// Judges a restarted subject. `expected` has the workloads that ran before. Any other may be a job that has ended.
pub(super) fn progress(parts: &[Part], expected: &BTreeSet<String>, is_ready: impl Fn(&Part) -> bool) -> Progress {
    let running = || parts.iter().filter(|part| part.is_running());
    let is_missing =
        |part: &&Part| expected.contains(&part.workload) && running().all(|it| it.workload != part.workload);
    if let Some(part) = parts.iter().find(is_missing) {
        return Progress::Down(Some(part.clone()));
    }
    if running().next().is_none() {
        return Progress::Down(parts.first().cloned());
    }
    running().find(|part| !is_ready(part)).map_or(Progress::Ready, |part| Progress::Starting(part.clone()))
}

/// Returns whether no other endpoint could take the place of `pods`, so that draining them would achieve nothing. That is
/// unknown for the pods of a headless Service, which is not in the view.
pub(super) fn is_only_copy(view: &NodeView, node: &str, pods: &BTreeSet<NamespacedName>) -> bool {
    let mut is_endpoint = false;
    for (name, service) in &view.services {
        let is_own = |endpoint: &Endpoint| pods.contains(&NamespacedName::new(&name.namespace, &endpoint.pod_name));
        if !service.endpoints.on_nodes(|name| name == node).any(|endpoint| is_own(&endpoint)) {
            continue;
        }
        let can_serve = |endpoint: &Endpoint| EndpointState::of(endpoint).is_healthy();
        if service.endpoints.values().any(|endpoint| !is_own(&endpoint) && can_serve(&endpoint)) {
            return false;
        }
        is_endpoint = true;
    }
    is_endpoint
}

pub(super) fn has_terminating_endpoint(view: &NodeView, node: &str, pods: &BTreeSet<NamespacedName>) -> bool {
    view.services.iter().any(|(name, service)| {
        let is_own = |endpoint: &Endpoint| pods.contains(&NamespacedName::new(&name.namespace, &endpoint.pod_name));
        let mut own = service.endpoints.on_nodes(|name| name == node).filter(is_own);
        own.any(|endpoint| EndpointState::of(&endpoint).is_terminating())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pods::workload::containers::link::Inventory;
    use crate::pods::workload::desired::DesiredPod;
    use fairlead_proto::model::workload::Source;
    use fairlead_proto::v1::Pod;

    fn container(name: &str, workload: &str, project: &str, is_running: bool) -> ListedContainer {
        ListedContainer {
            source: Source::Docker,
            origin: name.into(),
            name: name.into(),
            workload: workload.into(),
            project: Some(project.into()),
            run: format!("run of {name}"),
            is_running,
            is_pending: false,
        }
    }

    /// Calls `test` with a host that has the unit mariadb, which a file names by its alias, and `containers`.
    fn with_host<T>(containers: &[ListedContainer], test: impl FnOnce(&Host<'_>) -> T) -> T {
        let unit = DesiredPod {
            pod: Pod::default(),
            source: Source::File,
            origin: "db.yaml".into(),
            state: WorkloadState::Stopped,
            run: String::new(),
            user: String::new(),
            unit: Some("mysql.service".into()),
            family: None,
        };
        let mut desired = DesiredPods::default();
        desired.pods.insert(NamespacedName::new("default", "db-n1"), unit);
        let inventory = Inventory { containers: containers.to_vec(), ..Inventory::default() };
        let aliases = [("mysql.service".to_owned(), "mariadb.service".to_owned())].into();
        test(&Host {
            desired: &desired,
            inventories: &[("/run/docker.sock".into(), inventory)].into(),
            aliases: &aliases,
        })
    }

    #[test]
    fn name_is_resolved_only_if_it_means_one_thing() {
        let containers = [
            container("shop-web-1", "shop", "shop", true),
            container("shop-api-1", "api", "shop", true),
            container("blog-web-1", "blog", "blog", true),
        ];
        let any = |name: &str| Target::Any(name.into());
        for (target, may_be_new, expected) in [
            (any("mysql"), false, "mariadb.service"),
            (Target::Unit("mariadb".into()), false, "mariadb.service"),
            (any("api"), false, "container api"),
            (any("blog"), false, "Compose project blog"),
            (any("shop"), false, "shop could be Compose project shop or container shop"),
            (
                any("new"),
                true,
                "no unit or container named new is a workload on this host; it has container blog-web-1",
            ),
            (Target::Unit("new".into()), true, "no unit named new"),
            (Target::Container("new".into()), false, "no container named new"),
            (Target::Container("new".into()), true, "container new"),
            (Target::Unit("web*".into()), false, "\"web*\" is a pattern"),
        ] {
            let resolved = with_host(&containers, |host| host.resolve(&target, may_be_new));
            let text = resolved.map_or_else(|error| error, |subject| subject.to_string());
            assert!(text.starts_with(expected), "{target:?}: {text}");
        }
    }

    #[test]
    fn leftovers_and_ended_jobs_do_not_count_but_a_lost_workload_does() {
        let containers = [
            container("new", "web", "shop", true),
            container("old", "web", "shop", false),
            container("job", "job", "shop", false),
        ];
        let project = Subject::Containers(ContainerSelector::ComposeProject("shop".into()));
        let parts = with_host(&containers, |host| host.parts(&project));
        let programs: Vec<String> = programs_of(&parts).iter().map(ToString::to_string).collect();
        assert_eq!(programs, ["container job", "container new"]);

        let expected = |names: &[&str]| names.iter().map(ToString::to_string).collect();
        assert_eq!(progress(&parts, &expected(&["web", "removed"]), |_| true), Progress::Ready);
        assert_eq!(progress(&parts, &expected(&["web"]), |_| false), Progress::Starting(parts[0].clone()));
        assert_eq!(progress(&parts, &expected(&["web", "job"]), |_| true), Progress::Down(Some(parts[2].clone())));
        assert_eq!(progress(&[], &expected(&["web"]), |_| true), Progress::Down(None));
    }
}
