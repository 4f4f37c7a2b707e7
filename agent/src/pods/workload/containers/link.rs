//! What the tasks that scan container engines share with hold requests and with the pod network.
//!
//! A request asks for a scan and names the runs to treat as stopping. Each task answers with an [`Inventory`].

use super::networks::{EngineNetworks, NameSettings};
use crate::pods::workload::bound::BoundWorkloads;
use crate::pods::workload::container::PortBinding;
use crate::pods::workload::desired::Workload;
use crate::pods::workload::outcome::Outcome;
use fairlead_proto::model::workload::Source;
use fairlead_proto::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;

/// The inventory of each socket, by path.
pub(crate) type Inventories = BTreeMap<PathBuf, Inventory>;

/// Connects other tasks with those that scan container engines.
#[derive(Clone, Default)]
pub(crate) struct EngineLink {
    /// Every change triggers a full scan of each engine.
    pub requests: watch::Sender<Requests>,
    pub inventories: watch::Sender<Inventories>,
    /// What each rootful engine has last said about its networks, by the path of its socket.
    pub networks: watch::Sender<BTreeMap<PathBuf, EngineNetworks>>,
    /// Set once every engine has answered or failed.
    pub has_scanned: watch::Sender<bool>,
}

/// What hold requests and workload files want from the engines' tasks.
#[derive(Default)]
pub(crate) struct Requests {
    /// The number of the latest request.
    pub latest: u64,
    /// The holds, by run ID.
    pub holds: BTreeMap<String, Hold>,
    pub bound: Arc<BoundWorkloads>,
}

impl Requests {
    /// Returns whether the container with this run ID counts as stopping although it runs.
    pub fn is_held(&self, run: &str, now: Instant) -> bool {
        self.holds.get(run).is_some_and(|hold| hold.until > now)
    }
}

/// Keeps one run of a container out of its Services.
#[derive(Clone, Copy)]
pub(crate) struct Hold {
    /// The number of the request that made it.
    pub request: u64,
    pub until: Instant,
    /// Whether a command that replaces the container is running.
    pub has_command: bool,
}

/// The workloads behind one socket.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Inventory {
    /// The latest request that was made before the last scan or failure.
    pub request: u64,
    pub containers: Vec<ListedContainer>,
    /// Why the engine cannot be read. `containers` is then what was last known.
    pub error: Option<String>,
    /// Whether that is because the agent may not open the socket.
    pub is_denied: bool,
    pub claims: Vec<Claim>,
    pub running: Vec<RunningContainer>,
    /// The runs of the claims that may be outdated, because an inspection is pending.
    pub unconfirmed: BTreeSet<String>,
    /// How the containers in user-defined networks resolve names.
    pub names: Vec<NameSettings>,
    pub outcomes: Vec<ContainerOutcome>,
}

/// The state of a workload's container, whether it runs or not.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ContainerOutcome {
    pub source: Source,
    pub origin: String,
    pub name: String,
    /// The workloads that its labels and the files declare.
    pub workloads: Vec<ObjectMeta>,
    /// In milliseconds since the epoch.
    pub created_ms: u64,
    /// `None` until the container has been inspected, and if it was removed without having failed.
    pub outcome: Option<Outcome>,
    /// Whether the engine has removed the container when it ended.
    pub is_removed: bool,
}

/// How a container with a process, labelled or not, is connected.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RunningContainer {
    pub run: String,
    pub is_labelled: bool,
    /// Its addresses in all its networks; none if it is rootless.
    pub addresses: Vec<IpAddr>,
    /// Those of them in the networks through which its default route may lead.
    pub default_sources: Vec<IpAddr>,
    pub published: Vec<PortBinding>,
    /// The host's user as which it connects, if it has the host's network and that user is known. Otherwise empty.
    pub host_user: String,
    /// Its engine and its workload, if that gets no Pod object because other hosts could not reach it.
    pub unpublished: Option<(Source, Workload)>,
}

/// An engine's word that a container runs and has an address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Claim {
    /// The origin of the container's workload, if its pod depends on this address.
    pub workload: Option<String>,
    pub run: String,
    /// `None` for a workload without an address of its own.
    pub address: Option<IpAddr>,
}

/// A container that has Fairlead's labels, or that a file is bound to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedContainer {
    pub source: Source,
    pub origin: String,
    /// The container's name.
    pub name: String,
    /// The name of its workload.
    pub workload: String,
    /// Its Compose project, if it has one.
    pub project: Option<String>,
    pub run: String,
    /// Whether it has neither stopped nor begun to stop. A hold does not change this.
    pub is_running: bool,
    /// Whether an inspection is due, is in flight or has failed, so that `run` may be outdated.
    pub is_pending: bool,
}
