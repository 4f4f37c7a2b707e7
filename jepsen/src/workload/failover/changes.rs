//! Records every change of the Nodes' readiness, and of the endpoints and address owners of the failover workload's
//! Services. One watcher per kind stays with each server, so a change is seen as soon as any server has applied it.

use super::APP;
use crate::client::CALL_TIMEOUT;
use crate::hosts::Host;
use crate::workload::RunContext;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{Kind, Object, WatchRequest};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Status};

/// A watcher reconnects after this long without a message. Bookmarks arrive every ten seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(13);
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// The changes by revision.
pub type Changes = BTreeMap<u64, Change>;

/// The state of an object after a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// When the first watcher received it.
    pub seen: u64,
    /// The new state.
    pub state: State,
}

/// What matters of an object for failover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// A Node.
    Node {
        /// Its name.
        name: String,
        /// The reason why it is not ready; `None` if it is ready.
        outage: Option<String>,
    },
    /// The nodes that have a ready endpoint of the workload's Services.
    Endpoints(BTreeSet<String>),
    /// A LoadBalancer address.
    Address {
        /// The address.
        ip: String,
        /// The node that must answer for it.
        owner: Option<String>,
    },
}

/// The state of the cluster after a sequence of changes.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The Nodes that are not ready, with the reason.
    pub outages: BTreeMap<String, String>,
    /// The nodes that have a ready endpoint.
    pub serving: BTreeSet<String>,
    /// The owner of each address that has one.
    pub owners: BTreeMap<String, String>,
}

impl View {
    /// Returns the state after all changes.
    #[must_use]
    pub fn latest(changes: &Changes) -> Self {
        let mut view = Self::default();
        changes.values().for_each(|change| view.apply(&change.state));
        view
    }

    /// Applies one change.
    pub fn apply(&mut self, state: &State) {
        match state {
            State::Node { name, outage: Some(reason) } => drop(self.outages.insert(name.clone(), reason.clone())),
            State::Node { name, outage: None } => drop(self.outages.remove(name)),
            State::Endpoints(nodes) => self.serving.clone_from(nodes),
            State::Address { ip, owner: Some(owner) } => drop(self.owners.insert(ip.clone(), owner.clone())),
            State::Address { ip, owner: None } => drop(self.owners.remove(ip)),
        }
    }
}

/// Starts the watchers of one kind. They end when the run stops.
pub fn spawn_watchers(context: &Arc<RunContext>, kind: Kind) {
    for host in context.cluster.server_hosts() {
        let context = context.clone();
        tokio::spawn(async move {
            let mut revision = 0;
            while !context.is_stopped() {
                let result = read_stream(&context, host, kind, &mut revision).await;
                if result.is_err_and(|error| error.downcast_ref().map(Status::code) == Some(Code::OutOfRange)) {
                    revision = 0;
                }
                tokio::time::sleep(RECONNECT_DELAY).await;
            }
        });
    }
}

/// Records the changes after `revision`, or from the current state if that is 0, and keeps `revision` up to date.
async fn read_stream(context: &RunContext, host: Host, kind: Kind, revision: &mut u64) -> anyhow::Result<()> {
    let mut client = ObjectsClient::new(tokio::time::timeout(CALL_TIMEOUT, context.cluster.dial(host)).await??);
    let namespace = if kind == Kind::Node { "" } else { "default" }.to_owned();
    let request = WatchRequest { kind: kind as i32, namespace, from_revision: *revision, ..WatchRequest::default() };
    let mut stream = tokio::time::timeout(CALL_TIMEOUT, client.watch(request)).await??.into_inner();
    while let Some(message) = tokio::time::timeout(IDLE_TIMEOUT, stream.message()).await?? {
        // The backends stop with the run, which rightly moves an address with the `Local` policy.
        if context.is_stopped() {
            break;
        }
        if let Some(object) = &message.object
            && let Some(state) = state_of(object)
        {
            let change = Change { seen: context.now(), state };
            context.failover.changes.locked().entry(object.metadata().revision).or_insert(change);
        }
        if *revision > 0 || message.initial_events_end {
            *revision = message.revision;
        }
    }
    Ok(())
}

/// Returns the state of a Node, of a Service with an address, or of the endpoints of the Service [`APP`].
pub(super) fn state_of(object: &Object) -> Option<State> {
    let name = object.metadata().name.clone();
    if let Some(node) = object.as_node() {
        let ready = node.status.as_ref()?.conditions.iter().find(|condition| condition.r#type == "Ready")?;
        return Some(State::Node { name, outage: (ready.status != "True").then(|| ready.reason.clone()) });
    }
    if let Some(record) = object.as_endpoints().filter(|_| name == APP) {
        let ready = record.endpoints.iter().filter(|endpoint| endpoint.ready);
        return Some(State::Endpoints(ready.map(|endpoint| endpoint.node_name.clone()).collect()));
    }
    let assignment = object.as_service()?.assignments.first()?;
    Some(State::Address { ip: assignment.ip.clone(), owner: assignment.nodes.first().cloned() })
}
