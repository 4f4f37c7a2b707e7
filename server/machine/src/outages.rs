//! Executes the ExpireNode command: ends a lease, and records the kind of outage in the Node and its pods.
//!
//! | Outage | Pods | Established connections |
//! |---|---|---|
//! | agent silent | unchanged | kept |
//! | host unreachable | not ready, but used if there is no other endpoint | kept |
//! | shutdown | not ready | kept |
//! | lost | not ready | cut |
//!
//! The pod of a machine outside the cluster never gets further than "host unreachable".
//!
//! Within one lease epoch an outage only moves down this table. Only NodeUp ends it.
//!
//! A host that *may return* is silent and not yet dead. It keeps its Routed addresses, and a Service's single active
//! endpoint stays on it. A second command with the same outage declares it dead.

use crate::conflicts::set_condition;
use crate::derive::{self, AGENT_NOT_RESPONDING, HOST_UNREACHABLE, NODE_SHUTDOWN};
use crate::nodes::condition;
use crate::outcome::CommandResult;
use crate::outside_machines;
use crate::transaction::Transaction;
use fairlead_proto::internal::v1::{ExpireNode, LeaseEpoch, NodeOutage};
use fairlead_proto::model::ObjectRef;
use fairlead_proto::model::READY;
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::v1::{Condition, WriteEffect};

/// Expires a lease or makes its outage more severe. Does nothing unless the current lease is the one that the proposer
/// observed.
pub(super) fn expire_node(txn: &mut Transaction<'_>, expire: &ExpireNode) -> CommandResult {
    let outage = expire.outage();
    let previous = txn.state.outage(&expire.node);
    let lease = txn.state.lease(&expire.node).filter(|lease| lease.epoch == expire.observed_lease);
    let was_dead = !txn.state.may_return(&expire.node);
    let old_severity = previous.map(|previous| (severity(previous), was_dead));
    let is_worse = old_severity < Some((severity(outage), !expire.may_return));
    let Some(lease) = lease.filter(|_| is_worse).cloned() else {
        return CommandResult::effect(WriteEffect::Unchanged);
    };
    txn.prefer_owners(&expire.witnesses);
    txn.put_lease(LeaseEpoch { expired: true, outage: outage.into(), may_return: expire.may_return, ..lease });
    let now = txn.now();
    if let Some(mut node) = txn.state.node(&expire.node).cloned() {
        set_condition(&mut node.status.get_or_insert_default().conditions, node_condition(outage, &now));
        txn.write(node.into());
    }
    if let Some(not_ready) = pod_condition(&expire.node, outage, &now)
        && !mutant::is_on(Mutant::DeadNodeServes)
    {
        let replaced = previous.and_then(|previous| pod_condition(&expire.node, previous, &now));
        mark_pods(txn, &expire.node, &not_ready, replaced.as_ref());
    }
    CommandResult::effect(WriteEffect::Configured)
}

fn severity(outage: NodeOutage) -> u8 {
    match outage {
        NodeOutage::AgentSilent => 0,
        NodeOutage::HostUnreachable | NodeOutage::Shutdown => 1,
        NodeOutage::Lost => 2,
    }
}

/// Marks a node's pods as not ready. A pod that is not ready already keeps its reason, unless that is the one that
/// the `replaced` outage gave it.
fn mark_pods(txn: &mut Transaction<'_>, node: &str, not_ready: &Condition, replaced: Option<&Condition>) {
    let has_own_reason = |existing: &Condition| {
        existing.is_readiness()
            && existing.status == "False"
            && replaced.is_none_or(|replaced| replaced.reason != existing.reason)
    };
    let message =
        format!("node {node:?} is down, so nothing probes this machine; it is used if no other endpoint is ready");
    let not_probed = condition(READY, "False", HOST_UNREACHABLE, &message, &not_ready.last_transition_time);
    let pods: Vec<ObjectRef> = txn.state.pods_on_node(node).collect();
    for pod in pods.iter().filter_map(|object| object.as_pod()).filter(|pod| !derive::is_finished(pod)) {
        let is_outside = outside_machines::is_outside(txn.state, pod);
        // A machine that has never been in service does not become a last resort.
        if is_outside && !outside_machines::has_readiness(pod) {
            continue;
        }
        let mut pod = pod.clone();
        let status = pod.status.get_or_insert_default();
        if !status.conditions.iter().any(has_own_reason) {
            set_condition(&mut status.conditions, if is_outside { not_probed.clone() } else { not_ready.clone() });
            txn.write(pod.into());
        }
    }
}

fn node_condition(outage: NodeOutage, now: &str) -> Condition {
    let (reason, message) = match outage {
        NodeOutage::AgentSilent => {
            (AGENT_NOT_RESPONDING, "the node's agent is not responding; its endpoints stay in service for now")
        }
        NodeOutage::HostUnreachable => (HOST_UNREACHABLE, "the node's host does not respond to the other hosts"),
        NodeOutage::Shutdown => (NODE_SHUTDOWN, "the node's host is shutting down"),
        NodeOutage::Lost => ("NodeStatusUnknown", "the node's agent stopped renewing its lease"),
    };
    condition(READY, "Unknown", reason, message, now)
}

/// Returns the Ready condition that an outage gives to the node's pods, or `None` if they stay as they are.
fn pod_condition(node: &str, outage: NodeOutage, now: &str) -> Option<Condition> {
    let (reason, message) = match outage {
        NodeOutage::AgentSilent => return None,
        NodeOutage::HostUnreachable => (HOST_UNREACHABLE, format!("the host of node {node:?} is unreachable")),
        NodeOutage::Shutdown => (NODE_SHUTDOWN, format!("the host of node {node:?} is shutting down")),
        NodeOutage::Lost => ("NodeLost", format!("node {node:?} is silent: its pods are not known to be ready")),
    };
    Some(condition(READY, "False", reason, &message, now))
}
