//! Released items whose successors work differently, so that a new name is not enough.

use crate::cluster::view::shared::SharedView;
use crate::diagnostics::connectivity::plan::Attempt;
use crate::diagnostics::inspect::Inspect;
use crate::kernel::KernelError;
use crate::kernel::keeper::Inventory;
use crate::kernel::linux::{Ipvs, RouteSocket, in_namespace, sysctl};
use crate::kernel::mode::Mode;
use crate::pods::workload::container::{self, Container};
use crate::pods::workload::desired::{self, DesiredPods, SourceStates, Workload};
use crate::pods::workload::local::LocalWorkloads;
use crate::pods::workload::replicas::Owners;
use crate::pods::workload::report::WorkloadReporter;
use crate::pods::workload::sockets::{Engines, Socket, Sockets};
use crate::pods::workload::{ScanResult, WorkloadContext, containers};
use crate::services::shared_table::SharedTable;
use crate::services::traffic::CounterTables;
use fairlead_proto::model::workload::Source;
use fairlead_proto::tasks;
use fairlead_proto::v1::ReachAnswer;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// [`sysctl::is_on`] in a network namespace.
#[must_use]
pub fn is_switched_on(namespace: Option<&Path>, path: &str) -> bool {
    in_namespace(namespace, || sysctl::is_on(path)).unwrap_or(false)
}

/// [`crate::diagnostics::connectivity::run_attempts`] without the check for stalled listeners.
///
/// # Errors
/// As that function.
pub fn answer(
    planned: (Vec<Attempt>, u32),
    inspect: &dyn Inspect,
    namespace: Option<&Path>,
) -> Result<ReachAnswer, String> {
    crate::diagnostics::connectivity::run_attempts(planned, &[], inspect, namespace)
}

/// [`container::to_workload`] for an engine's first socket.
///
/// # Errors
/// As that function.
pub fn workload(container: &Container) -> Result<Workload, String> {
    container::to_workload(container, container.name.clone())
}

/// [`desired::desired_pods`] without earlier owners.
#[must_use]
pub fn desired(words: &SourceStates, node: &str, now_ms: u64) -> DesiredPods {
    desired::desired_pods(words, node, now_ms, &Owners::default())
}

/// [`containers::watch_containers`] for an engine's first socket.
pub async fn run((source, path): (Source, PathBuf), readings: mpsc::Sender<ScanResult>) {
    containers::watch_containers(Socket { source, path, scope: String::new() }, readings).await;
}

/// [`WorkloadContext`] without a receiver for published ports.
pub struct Links {
    pub node: String,
    pub shared: Arc<SharedView>,
    pub channel: watch::Receiver<Option<tonic::transport::Channel>>,
    pub locals: watch::Sender<Option<Arc<LocalWorkloads>>>,
    pub report: Arc<WorkloadReporter>,
}

impl From<Links> for WorkloadContext {
    fn from(Links { node, shared, channel, locals, report }: Links) -> Self {
        Self { node, shared, channel, locals, report, published: watch::Sender::default() }
    }
}

impl Sockets {
    /// The first socket of each engine.
    ///
    /// # Errors
    /// As [`Engines::new`].
    #[doc(hidden)]
    pub fn engines(&self) -> Result<BTreeMap<Source, PathBuf>, String> {
        let engines = Engines::new(self)?;
        let first = engines.sockets().filter(|socket| socket.scope.is_empty());
        Ok(first.map(|socket| (socket.source, socket.path.clone())).collect())
    }
}

impl Ipvs {
    /// The node's addresses, except loopback and link-local ones.
    ///
    /// # Errors
    /// They cannot be read.
    #[doc(hidden)]
    pub fn addresses(&self) -> Result<Vec<IpAddr>, KernelError> {
        let read = in_namespace(self.namespace.as_deref(), || RouteSocket::open()?.read())?;
        let network = read.map_err(|source| KernelError::Netlink { what: "listing addresses".to_owned(), source })?;
        Ok(network.addresses.iter().map(|address| address.net.addr()).collect())
    }
}

/// Returns the mode that a released context names. Any other name needs no special rules, like iptables mode.
pub(super) fn parse_mode(name: &str) -> Mode {
    name.parse().unwrap_or(Mode::Iptables)
}

impl SharedTable {
    /// Returns the table for a feature that is started without the others.
    pub(super) fn standalone(mode: Mode) -> Self {
        Self::new(mode, Inventory::default(), CounterTables::default())
    }
}

/// [`tasks::Tasks`] for tasks that return no error.
pub struct Tasks(tasks::Tasks);

impl Tasks {
    pub fn new(cancel: CancellationToken) -> Self {
        Self(tasks::Tasks::new(cancel))
    }

    pub fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn_infallible(name, task);
    }

    pub fn spawn_apart(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.0.spawn_on_thread(name, task);
    }

    pub async fn until_end(&mut self) -> Result<(), tasks::Ended> {
        self.0.wait().await
    }

    pub async fn drain(self, limit: Duration) {
        self.0.drain(limit).await;
    }
}
