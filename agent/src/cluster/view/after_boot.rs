//! What a node must not believe of a view that was saved before its host booted.
//!
//! That view calls the node's pods ready, although their programs are only starting. A pod is therefore *unproven*
//! until its probes have passed once, and the node's rules leave it out. The servers then replace or update the pod,
//! which takes it out of its Services for another moment. An application on this host may connect at any of these
//! times, so for [`WAIT`] the Services of the node's pods let new connections wait rather than refuse them.

use crate::plan::internal::{EndpointState, Rank};
use fairlead_proto::v1::Endpoint;
use fairlead_proto::view::{NamespacedName, NodeView};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// How long after the agent's start the node expects its pods to return. Linux gives up a connection attempt soon after.
pub(crate) const WAIT: Duration = Duration::from_secs(120);

/// Shared by the probes, which prove pods, and the tasks that program the kernel.
pub(crate) struct AfterBoot {
    pub node: String,
    /// The endpoints of this node that were usable before the boot, by Service.
    pub endpoints: BTreeMap<NamespacedName, Vec<Endpoint>>,
    unproven: watch::Sender<BTreeSet<NamespacedName>>,
    can_wait: AtomicBool,
}

impl AfterBoot {
    /// Takes every pod of `node` in the saved `view` as unproven.
    pub fn new(view: &NodeView, node: &str) -> Self {
        let mut endpoints = BTreeMap::<_, Vec<_>>::new();
        for (name, service) in &view.services {
            for endpoint in service.endpoints.on_nodes(|other| other == node) {
                let has_pod = view.pods.contains_key(&NamespacedName::new(&name.namespace, &endpoint.pod_name));
                if has_pod && EndpointState::of(&endpoint).rank() != Rank::Unusable {
                    endpoints.entry(name.clone()).or_default().push(endpoint);
                }
            }
        }
        let unproven = watch::Sender::new(view.pods.keys().cloned().collect());
        Self { node: node.to_owned(), endpoints, unproven, can_wait: AtomicBool::new(true) }
    }

    /// Records that a pod's workload runs and passes its probes.
    pub fn prove(&self, pod: &NamespacedName) {
        self.unproven.send_if_modified(|unproven| unproven.remove(pod));
    }

    pub fn is_unproven(&self, pod: &NamespacedName) -> bool {
        self.unproven.borrow().contains(pod)
    }

    /// Returns a receiver of the unproven pods, which only become fewer.
    pub fn follow_unproven(&self) -> watch::Receiver<BTreeSet<NamespacedName>> {
        self.unproven.subscribe()
    }

    /// Records that the host lacks what it takes to let connections wait. It counts only before the first rules.
    pub fn set_unable_to_wait(&self) {
        self.can_wait.store(false, Ordering::Relaxed);
    }

    pub fn can_wait(&self) -> bool {
        self.can_wait.load(Ordering::Relaxed)
    }
}
