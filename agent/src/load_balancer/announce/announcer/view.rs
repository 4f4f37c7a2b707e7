//! How the announcer follows the assignments in the view, and has a server confirm them when they are in doubt.
//!
//! Invariant: an address is given up at once, but taken on only when its rules are in the kernel.

use super::Announcer;
use super::clock::now;
use super::confirmations::ServerEvent;
use super::view_sources::ViewEvent;
use crate::cluster::host_table::Verdicts;
use crate::load_balancer::announce::assignments::{Assignments, Changes};
use crate::load_balancer::announce::last_resort::{follows_verdicts, replaces_dead_nodes};
use crate::load_balancer::announce::role::Freshness;
use crate::load_balancer::announce::signature::NodeId;
use crate::load_balancer::announce::standby::{Hosts, Node};
use fairlead_proto::v1::AddressAssignment;
use fairlead_proto::view::NodeView;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// What the announcer knows of the cluster, and what follows from that for this node.
#[derive(Default)]
pub(super) struct ViewState {
    /// Whether a view has been read. Until then, whatever an earlier run has left in the kernel stays.
    pub is_known: bool,
    pub assignments: Assignments,
    pub hosts: Hosts,
    pub verdicts: Verdicts,
    /// The addresses that the view assigns to this node.
    assigned: BTreeSet<IpAddr>,
    /// The addresses that wait for their rules before the responder or the routes get them.
    pub pending: BTreeMap<IpAddr, Pending>,
}

/// An address in which the view gives this node a role, but whose rules may not be in the kernel yet.
#[derive(Clone, Copy)]
pub(super) struct Pending {
    /// The revision of the view that the data plane has to reach.
    revision: u64,
    freshness: Freshness,
}

/// What one reading of the view has found.
struct Reading {
    revision: u64,
    changes: Changes,
    /// The other hosts, if they may have changed.
    hosts: Option<Hosts>,
}

/// Assignments.
impl Announcer {
    pub(super) fn follow_view(&mut self, event: ViewEvent) {
        match event {
            ViewEvent::Changed => self.view_changed(),
            // The loop activates the addresses on its next pass.
            ViewEvent::Progressed => {}
            ViewEvent::Verdicts(verdicts) => {
                self.view.verdicts = verdicts;
                self.follow_verdicts();
            }
        }
    }

    fn view_changed(&mut self) {
        // A stream that has ended or started meanwhile may have brought old news. `doubt_view` is about to follow.
        let is_connected = self.confirmations.has_steady_stream();
        let now = self.wake();
        let has_just_resumed = self.wakes.has_just_resumed(now);
        let freshness = if is_connected && !has_just_resumed { Freshness::Fresh } else { Freshness::MayBeStale };
        self.read_view(freshness);
    }

    /// Acts on the changes of the view. Returns `false` if there is no view.
    pub(super) fn read_view(&mut self, freshness: Freshness) -> bool {
        let Some(Reading { revision, changes, hosts }) = self.take_changes() else { return false };
        if let Some(hosts) = hosts
            && hosts != self.view.hosts
        {
            self.view.hosts = hosts.clone();
            self.responder.set_hosts(hosts);
            self.publish_links();
        }
        for ip in &changes.addresses {
            self.follow_assignment(*ip, Pending { revision, freshness });
        }
        self.context.link.set_owns_addresses(!self.view.assigned.is_empty());

        let is_first = !self.view.is_known;
        if is_first {
            self.view.is_known = true;
            // The check removes what an earlier run has left, and this view does not call for.
            self.check_at = Some(now());
            // Otherwise the first filter would remove the handoffs that an earlier run has left.
            self.responder.refresh(now());
        }
        // Not waiting for the data plane: in IPVS mode the kernel answers ARP as soon as that has added its route.
        if is_first || changes.ports {
            self.publish_filter();
        }
        if !changes.addresses.is_empty() {
            self.publish_unserved();
            self.publish_hook();
            self.publish_links();
        }
        if self.view.assignments.is_empty() {
            self.responder.forget_segments();
        }
        true
    }

    /// Updates the indexes of the view while holding its lock. Returns `None` if there is no view.
    fn take_changes(&mut self) -> Option<Reading> {
        let own = &self.context.node_name;
        // This takes the same lock, so it cannot be read below.
        let servers = self.context.shared.cluster().servers;
        self.view_sources.subscription.take(|view, touched| {
            let changes = self.view.assignments.update(view, &touched);
            let hosts = if touched.all || touched.nodes { Some(other_hosts(view, own, &servers)) } else { None };
            Reading { revision: view.revision, changes, hosts }
        })
    }

    /// Takes or gives up the addresses for which this node stands in without servers, after a change of the verdicts.
    fn follow_verdicts(&mut self) {
        let own = &self.context.node_name;
        let succeeded = self.view.assignments.iter().filter(|it| it.assignment.successors.contains(own));
        let affected = succeeded.filter(|it| follows_verdicts(it.assignment));
        let addresses: Vec<IpAddr> = affected.map(|assigned| assigned.ip).collect();
        for ip in addresses {
            // No server is sending changes, so the rules of any revision are the current ones.
            self.follow_assignment(ip, Pending { revision: 1, freshness: Freshness::MayBeStale });
        }
        // One of this node's pods may have recovered.
        self.publish_unserved();
    }

    /// Returns the assignment of `ip` that this node acts on. That names it as the owner while it replaces dead nodes.
    fn acting_assignment(&self, ip: IpAddr) -> Option<AddressAssignment> {
        let own = &self.context.node_name;
        let mut assignment = self.view.assignments.get(ip)?.clone();
        if replaces_dead_nodes(own, &assignment, &self.view.assignments.unready_nodes(ip), &self.view.verdicts) {
            assignment.nodes = vec![own.clone()];
            assignment.successors.retain(|successor| successor != own);
        }
        Some(assignment)
    }

    /// Follows a change of the assignment of `ip`. What has to wait for its rules is recorded as `pending`.
    fn follow_assignment(&mut self, ip: IpAddr, pending: Pending) {
        let own = &self.context.node_name;
        let acting = self.acting_assignment(ip);
        let assignment = acting.as_ref();
        self.responder.set_local_sessions(ip, self.view.assignments.has_local_sessions(ip));
        let is_assigned = assignment.is_some_and(|assignment| assignment.nodes.contains(own));
        let is_successor = assignment.is_some_and(|assignment| assignment.successors.contains(own));
        let is_routed = assignment.is_some_and(|assignment| assignment.routed);
        // A successor may take over at any time, so it needs the rules too. One that had a role has them already.
        let is_new_successor = is_successor && !is_routed && !self.responder.has_role(ip);
        let needs_rules = is_assigned || is_new_successor;

        // For the responder, a Routed address is one to give up.
        if is_routed || !needs_rules {
            self.responder.assign(now(), ip, assignment, pending.freshness);
        }
        let needs_route = is_assigned && is_routed;
        if !needs_route {
            // A pending address may have a route from an earlier run.
            let was_pending = self.view.pending.remove(&ip).is_some();
            if was_pending || self.export.contains(ip) {
                self.export.set(ip, false);
            }
        }
        if needs_rules {
            self.view.pending.insert(ip, pending);
            self.responder.prepare(ip, assignment);
        }
        if is_assigned {
            self.view.assigned.insert(ip);
        } else {
            self.view.assigned.remove(&ip);
        }
    }

    /// Starts to announce, watch or export the addresses whose rules are in the kernel.
    pub(super) fn activate_programmed(&mut self) {
        if self.view.pending.is_empty() {
            return;
        }
        let applied = self.context.progress.borrow().applied;
        let now = now();
        for (ip, pending) in std::mem::take(&mut self.view.pending) {
            if pending.revision > applied {
                self.view.pending.insert(ip, pending);
                continue;
            }
            match self.acting_assignment(ip).as_ref() {
                Some(assignment) if assignment.routed => self.export.set(ip, true),
                assignment => self.responder.assign(now, ip, assignment, pending.freshness),
            }
        }
    }
}

/// Doubt and confirmation.
impl Announcer {
    pub(super) fn follow_server(&mut self, event: ServerEvent) {
        match event {
            ServerEvent::StreamChanged => self.doubt_view(),
            ServerEvent::Confirmed { asked_at } => self.confirm(asked_at),
            // The loop asks again if that is still needed.
            ServerEvent::Unconfirmed => {}
        }
    }

    /// Called whenever the stream starts or ends, because an end and the next start may be seen as one change.
    fn doubt_view(&mut self) {
        let now = now();
        self.doubt_pending();
        self.responder.modify_all(|ownership| ownership.disconnected(now));
    }

    /// Marks the assignments that wait for their rules, because this node may have missed a later one.
    pub(super) fn doubt_pending(&mut self) {
        for pending in self.view.pending.values_mut() {
            pending.freshness = Freshness::MayBeStale;
        }
    }

    /// A server has confirmed that the view holds all changes up to `asked_at`.
    fn confirm(&mut self, asked_at: Duration) {
        let now = self.wake();
        // The answer to a request from before a stall may have waited in a buffer.
        let has_stalled_since = self.wakes.has_stalled_since(asked_at);
        let freshness = if has_stalled_since { Freshness::MayBeStale } else { Freshness::Fresh };
        // The confirmed view may have taken addresses away, so it is read first.
        let has_view = self.read_view(freshness);
        if has_view {
            self.responder.modify_all(|ownership| ownership.confirmed(now, asked_at));
        }
    }
}

fn other_hosts(view: &NodeView, own: &str, servers: &[SocketAddr]) -> Hosts {
    let mut nodes = BTreeMap::new();
    for node in view.nodes.values() {
        if node.name == own {
            continue;
        }
        // Only IP addresses can be probed.
        let addresses = node.addresses.iter().filter_map(|address| address.parse().ok()).collect();
        nodes.insert(NodeId::new(&node.name), Node { name: node.name.clone(), addresses });
    }
    Hosts { nodes, servers: servers.iter().map(SocketAddr::ip).collect() }
}
