//! Tests the pod network in rounds, and publishes its condition.
//!
//! | Tests | Sent by | Modules |
//! |---|---|---|
//! | The tunnel or route to other nodes, with packets of full size | The host | `transport` |
//! | The ways from a container: to its gateway, other nodes, a ClusterIP and outside networks | A `station` on the bridge | `round`, with the `catcher` |
//! | The way to a container | Another node, on request | `callback` |
//!
//! The `prober` runs the rounds, and `health` judges their results.
//!
//! Invariants:
//! - No probe reaches an application, or a machine that is not a node.
//! - Each node tests the ways to and from its own bridge, so that a fault there is reported where it is.

mod callback;
pub(super) mod catcher;
mod health;
mod prober;
mod round;
mod station;
mod transport;

use super::Options;
use super::bridges::Bridge;
use super::plan::Intent;
use crate::cluster::view::shared::SharedView;
use crate::host::conditions::Reporter;
use crate::kernel::linux::EventLoop;
use crate::kernel::network::Network;
use fairlead_proto::model::pod_network::{CONDITION, VXLAN_PORT};
use fairlead_proto::v1::HostCondition;
use prober::Prober;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The port at which a node's tunnel address and its station answer a SYN with a reset. Nothing listens there.
pub(super) const TCP_PORT: u16 = VXLAN_PORT;
/// The pause after the probes' thread has failed.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The outcome of the last sync.
#[derive(Clone)]
pub(super) struct Applied {
    pub intent: Arc<Intent>,
    pub bridge: Option<Bridge>,
    /// What is known to be wrong without any probe.
    pub problem: Option<HostCondition>,
}

impl Applied {
    pub fn is_same_as(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.intent, &other.intent) && self.bridge == other.bridge && self.problem == other.problem
    }
}

/// What the probes need from the rest of the agent.
#[derive(Clone)]
pub(super) struct Context {
    pub options: Options,
    pub applied: watch::Receiver<Applied>,
    pub network: watch::Receiver<Network>,
    pub shared: Arc<SharedView>,
    pub reporter: Reporter,
}

/// Runs until cancelled. While the node is part of the network, the probes have a thread of their own.
pub(super) async fn run(mut context: Context, cancel: CancellationToken) {
    while !cancel.is_cancelled() {
        let Applied { intent, problem, .. } = context.applied.borrow_and_update().clone();
        if !matches!(*intent, Intent::On(_)) {
            context.reporter.set_or_remove(CONDITION, problem);
            if !matches!(cancel.run_until_cancelled(context.applied.changed()).await, Some(Ok(()))) {
                return;
            }
            continue;
        }
        let event_loop = EventLoop::new("pod probes", context.options.namespace.as_deref());
        let (own_context, own_cancel) = (context.clone(), cancel.clone());
        let probe = async move || {
            own_cancel.run_until_cancelled(Prober::new(own_context).run()).await;
            // Otherwise podman could not remove its bridge while the agent is stopped.
            station::remove_link()
        };
        if let Err(error) = event_loop.run(probe).await.flatten() {
            tracing::warn!(%error, "cannot probe the pod network");
            cancel.run_until_cancelled(tokio::time::sleep(RETRY_DELAY)).await;
        }
    }
}
