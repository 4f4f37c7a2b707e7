//! Decides what this node does with the segments of TCP connections that it does not know, after an address has moved.
//!
//! It passes them to the latest holder before it whose host responds. If there is none, the holder treats them like any
//! other packet, and a former holder resets them, once they have passed every node that could know them.

use super::Responder;
use crate::load_balancer::announce::handoff_rules::{Action, Handoff};
use crate::load_balancer::announce::history::History;
use crate::load_balancer::announce::ownership::State;
use crate::load_balancer::announce::segment::SegmentId;
use crate::load_balancer::announce::signature::{NodeId, Term};
use crate::load_balancer::announce::standby::WatchId;
use fairlead_proto::v1::AddressAssignment;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// A move waits at most this long for the rules of its handoff. They take milliseconds, but a second on an overloaded
/// host. New clients merely retry meanwhile, whereas a connection that is reset is gone.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// The histories of the addresses that this node holds, has held or may take over, and what follows from them.
#[derive(Default)]
pub(super) struct Handoffs {
    addresses: BTreeMap<IpAddr, Tracked>,
    wanted: BTreeMap<IpAddr, Vec<Handoff>>,
    /// Since when each address has lacked the handoffs that it wants.
    missing_since: BTreeMap<IpAddr, Duration>,
    installed: BTreeMap<IpAddr, Vec<Handoff>>,
}

#[derive(Default)]
struct Tracked {
    history: History,
    /// The interface names of its pool. A former holder may have no other record of them.
    names: Vec<String>,
}

/// This node's place among the holders of an address.
struct Place {
    /// The holders before it, the latest first.
    predecessors: Vec<NodeId>,
    /// The latest holder, unless that is this node.
    latest: Option<NodeId>,
}

impl Handoffs {
    /// Returns whether `ip` should not attract clients yet, because their connections would be reset.
    pub fn is_awaited(&self, ip: IpAddr, now: Duration) -> bool {
        self.missing_since.get(&ip).is_some_and(|since| now < *since + MAX_WAIT)
    }
}

/// For the announcer.
impl Responder {
    /// Returns the handoffs that should be in the kernel.
    pub fn handoffs(&self) -> &BTreeMap<IpAddr, Vec<Handoff>> {
        &self.handoffs.wanted
    }

    /// Plans the handoffs of an address whose assignment waits for the data plane. After a restart of the agent, they are
    /// still in use.
    pub fn prepare(&mut self, ip: IpAddr, assignment: Option<&AddressAssignment>) {
        self.follow_history(ip, assignment);
    }

    /// Takes the handoffs that are in the kernel, or could not be written.
    pub fn set_installed_handoffs(&mut self, installed: BTreeMap<IpAddr, Vec<Handoff>>) {
        let Handoffs { wanted, missing_since, .. } = &mut self.handoffs;
        missing_since.retain(|ip, _| wanted.get(ip) != installed.get(ip));
        self.handoffs.installed = installed;
    }
}

/// For the rest of the responder.
impl Responder {
    /// Follows the assignment of `ip`, or its end, after the address itself has done so.
    pub(super) fn follow_history(&mut self, ip: IpAddr, assignment: Option<&AddressAssignment>) {
        let earlier = self.handoffs.addresses.remove(&ip);
        self.is_outdated |= earlier.is_some();
        // A new address has no connections.
        let Some(assignment) = assignment.filter(|assignment| !assignment.routed && !assignment.probing) else {
            return;
        };
        let mut tracked = earlier.unwrap_or_default();
        tracked.history.follow(assignment);
        tracked.names.clone_from(&assignment.interfaces);
        if self.has_role(ip) || tracked.history.contains(NodeId::new(&self.node_name)) {
            self.handoffs.addresses.insert(ip, tracked);
            self.is_outdated = true;
        }
    }

    /// Records that a node, which may be this one, answers for `ip`.
    pub(super) fn record_holder(&mut self, ip: IpAddr, node: NodeId, term: Term) {
        if let Some(tracked) = self.handoffs.addresses.get_mut(&ip) {
            self.is_outdated |= tracked.history.record(node, term);
        }
    }

    /// Derives the handoffs again. Returns the former holders that they depend on, which have to be probed.
    pub(super) fn plan_handoffs(&mut self, now: Duration) -> BTreeSet<WatchId> {
        let mut wanted = BTreeMap::new();
        let mut former_holders = BTreeSet::new();
        for (ip, tracked) in &self.handoffs.addresses {
            let Some(place) = self.place(*ip, &tracked.history) else { continue };
            let is_former_holder = place.latest.is_some();
            let mut handoffs = Vec::new();
            // A segment keeps `ip` as its destination, so it can only go to a neighbor on the network that it came from.
            for attachment in self.interfaces.select(*ip, &tracked.names) {
                let segment = SegmentId::new(attachment.index, *ip);
                former_holders.extend(place.predecessors.iter().map(|holder| WatchId { segment, holder: *holder }));
                if let Some(action) = self.action(&place, segment)
                    && let Some(interface) = self.interfaces.name(attachment.index)
                {
                    handoffs.push(Handoff { interface: interface.to_owned(), action, is_former_holder });
                }
            }
            // Clients use this node until the new owner answers. If that is an earlier holder, its connections would
            // meanwhile depend on the oldest holder, which may have just resumed from a pause and have no rules yet.
            if self.state(*ip) == Some(State::HandingOver)
                && let Some(as_holder) = self.handoffs.wanted.get(ip)
            {
                handoffs.clone_from(as_holder);
            }
            if !handoffs.is_empty() {
                wanted.insert(*ip, handoffs);
            }
        }
        self.want_handoffs(now, wanted);
        former_holders
    }

    fn state(&self, ip: IpAddr) -> Option<State> {
        self.addresses.get(ip).map(|address| address.ownership.state())
    }

    /// Returns `None` if this node has nothing to do with the connections of other holders.
    fn place(&self, ip: IpAddr, history: &History) -> Option<Place> {
        let own = NodeId::new(&self.node_name);
        let mut holders = history.latest_first();
        let state = self.state(ip);
        // A node that probes will come after all others, and needs the rules by then.
        let is_latest = matches!(state, Some(State::Probing(_) | State::Holding)) || holders.first() == Some(&own);
        if is_latest {
            holders.retain(|holder| *holder != own);
            return (!holders.is_empty()).then_some(Place { predecessors: holders, latest: None });
        }
        let position = holders.iter().position(|holder| *holder == own)?;
        Some(Place { predecessors: holders.split_off(position + 1), latest: holders.first().copied() })
    }

    fn action(&self, place: &Place, segment: SegmentId) -> Option<Action> {
        for holder in &place.predecessors {
            let id = WatchId { segment, holder: *holder };
            if !self.silent.dead.contains(&id)
                && let Some(address) = self.standby.host_address(id, &self.interfaces)
            {
                return Some(Action::PassTo(address));
            }
        }
        let latest = self.standby.host_address(WatchId { segment, holder: place.latest? }, &self.interfaces);
        Some(latest.map_or(Action::Reset, Action::ReturnTo))
    }

    fn want_handoffs(&mut self, now: Duration, wanted: BTreeMap<IpAddr, Vec<Handoff>>) {
        let earlier = std::mem::take(&mut self.handoffs.missing_since);
        for (ip, handoffs) in &wanted {
            if self.handoffs.installed.get(ip) != Some(handoffs) {
                self.handoffs.missing_since.insert(*ip, earlier.get(ip).copied().unwrap_or(now));
            }
        }
        self.handoffs.wanted = wanted;
    }
}
