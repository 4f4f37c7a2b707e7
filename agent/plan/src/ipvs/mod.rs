//! Rule planning for IPVS. Services become virtual servers and ipset elements, and a fixed set of iptables rules
//! matches on the ipsets. A change therefore touches only a few real servers and elements, regardless of the number of
//! Services.
//!
//! [`Rules`] holds one compiled Service, [`SharedResources`] tracks what Services share, [`chain`] defines the fixed
//! rules and [`diff`] compares the result with the kernel. A VIP is made local with a route rather than an interface
//! address, because adding an address gets slower as their number grows.
//!
//! Invariants: those of every [`Plane`], and a virtual server that Fairlead's ipsets and marks do not identify belongs
//! to another program.

pub mod chain;
pub mod diff;
pub mod op;
pub mod rules;
pub mod server;
pub mod set;
pub mod shared_resources;
pub mod trace;

pub use op::Op;
pub use rules::Rules;
pub use server::{SchedulerConfig, VirtualServer, VirtualServerId};
pub use set::{Element, Set};
pub use shared_resources::SharedResources;

use crate::compile::{Changes, Desired};
use crate::ipvs::chain::Table;
use crate::plane::{DiffStyle, Plane};
use crate::trace::{Packet, PacketTrace};
use crate::{Family, NodeFacts};
use fairlead_proto::view::ServiceView;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::ipvs::*;

/// The network device that Fairlead's local routes use.
pub const DEVICE: &str = "fairlead-ipvs";

/// The IPVS data plane, which also uses ipsets and a few iptables rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IpvsPlane;

impl Plane for IpvsPlane {
    type Rules = Rules;
    type Book = SharedResources;
    type Observed = IpvsState;
    type Op = Op;

    fn service(
        view: &ServiceView,
        node_and_zone: (&NodeFacts, &str),
        (previous, resources): (Option<&Rules>, &mut SharedResources),
    ) -> Option<Rules> {
        Some(Rules::compile(view, node_and_zone, (previous, &mut resources.marks)))
            .filter(|rules| !rules.frontends.is_empty())
    }

    fn step(changes: &Changes<Self>, facts: &NodeFacts, resources: &mut SharedResources) -> (Vec<Op>, bool) {
        resources.apply_changes(changes, facts)
    }

    fn adopt(desired: &mut Desired<Self>, observed: &IpvsState) {
        diff::adopt(desired, observed);
    }

    fn diff(observed: &IpvsState, desired: &Desired<Self>, _: DiffStyle) -> Vec<Op> {
        diff::diff(observed, desired)
    }

    fn strays(desired: &Desired<Self>) -> Vec<Op> {
        diff::stray_flow_ops(desired)
    }

    fn uses(desired: &Desired<Self>, family: Family) -> bool {
        desired.book.uses(family)
    }

    fn replay(observed: &mut IpvsState, ops: &[Op]) {
        ops.iter().for_each(|op| observed.replay(op));
    }

    fn render(observed: &IpvsState, _: &NodeFacts) -> String {
        observed.render()
    }

    fn is_repair(op: &Op) -> bool {
        !matches!(op, Op::Forget(_) | Op::Foreign { .. })
    }

    fn trace(observed: &IpvsState, facts: &NodeFacts, packets: &[Packet]) -> Vec<PacketTrace> {
        trace::trace(observed, facts, packets)
    }
}

/// The kernel objects of the IPVS data plane, either observed or desired.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IpvsState {
    /// Whether [`DEVICE`] exists and is up.
    pub device: bool,
    /// The ipsets and iptables rules of each family.
    pub families: BTreeMap<Family, FamilyState>,
    /// Ipsets that have Fairlead's prefix but are not a known [`Set`].
    pub strays: BTreeSet<String>,
    /// Fairlead's virtual servers.
    pub servers: BTreeMap<VirtualServerId, VirtualServer>,
    /// Virtual servers that belong to other programs.
    pub foreign: BTreeSet<VirtualServerId>,
    /// The local routes through [`DEVICE`], each with its preferred source address.
    pub routes: BTreeMap<IpNet, Option<IpAddr>>,
}

/// The ipsets and iptables rules of one address family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FamilyState {
    /// The elements of each ipset, with their packet marks.
    pub sets: BTreeMap<Set, BTreeMap<Element, u32>>,
    /// The rules of Fairlead's chains.
    pub chains: BTreeMap<(Table, String), Vec<String>>,
    /// The rules in built-in chains that jump to Fairlead's chains.
    pub jumps: BTreeMap<(Table, String), Vec<String>>,
}

impl IpvsState {
    /// Returns `true` if the virtual server belongs to Fairlead: its frontend is in one of Fairlead's ipsets, its
    /// address is a ClusterIP, or its mark is in Fairlead's range.
    #[must_use]
    pub fn owns(&self, id: &VirtualServerId) -> bool {
        match id {
            VirtualServerId::Mark(_, mark) => server::decode_mark(*mark).is_some(),
            VirtualServerId::Address(protocol, address) => {
                let element = Element::Port(address.ip(), *protocol, address.port());
                let tables = self.families.get(&Family::from_ip(address.ip()));
                let contains = |set: Set, element: &Element| {
                    tables.and_then(|tables| tables.sets.get(&set)).is_some_and(|set| set.contains_key(element))
                };
                let frontend_sets = [
                    Set::Served,
                    Set::Refused,
                    Set::Dropped,
                    Set::OutsideDropped,
                    Set::Local,
                    Set::Masquerade,
                    Set::Guarded,
                ];
                contains(Set::ClusterIps, &Element::Ip(address.ip()))
                    || frontend_sets.iter().any(|set| contains(*set, &element))
            }
        }
    }

    fn insert_element(&mut self, set: Set, element: Element, mark: u32) {
        self.family_mut(element.family()).sets.entry(set).or_default().insert(element, mark);
    }

    fn family_mut(&mut self, family: Family) -> &mut FamilyState {
        self.families.entry(family).or_default()
    }

    /// Updates the state as if the kernel had executed `op`. The state may already reflect the operation.
    pub fn replay(&mut self, op: &Op) {
        match op {
            Op::Device => self.device = true,
            Op::DropDevice => {
                self.device = false;
                self.routes.clear();
            }
            Op::Create { family, set } => {
                self.family_mut(*family).sets.entry(*set).or_default();
            }
            Op::Put { set, element, mark } => self.insert_element(*set, *element, *mark),
            Op::Remove { set, element } => {
                if let Some(elements) = self.family_mut(element.family()).sets.get_mut(set) {
                    elements.remove(element);
                }
            }
            Op::Destroy { name } => {
                self.strays.remove(name);
                if let Some((family, set)) = Set::from_name(name) {
                    self.family_mut(family).sets.remove(&set);
                }
            }
            Op::Chain { family, table, name, lines } => {
                self.family_mut(*family).chains.insert((*table, name.clone()), lines.clone());
            }
            Op::DropChain { family, table, name } => {
                self.family_mut(*family).chains.remove(&(*table, name.clone()));
            }
            Op::Jump { family, table, chain, line } => {
                let lines = self.family_mut(*family).jumps.entry((*table, chain.clone())).or_default();
                lines.insert(0, line.clone());
            }
            Op::Unjump { family, table, chain, line } => self.remove_jump(*family, *table, chain, line),
            Op::Add { at, balance } | Op::Edit { at, balance } => {
                let new = || VirtualServer { balance: balance.clone(), reals: BTreeMap::new() };
                self.servers.entry(*at).or_insert_with(new).balance = balance.clone();
            }
            Op::Delete { at } => drop(self.servers.remove(at)),
            Op::Real { at, address, weight, .. } => {
                if let Some(server) = self.servers.get_mut(at) {
                    server.reals.insert(*address, *weight);
                }
            }
            Op::Unreal { at, address } => {
                if let Some(server) = self.servers.get_mut(at) {
                    server.reals.remove(address);
                }
            }
            Op::Route { net, source } => drop(self.routes.insert(*net, *source)),
            Op::Unroute { net, source } => {
                if self.routes.get(net) == Some(source) {
                    self.routes.remove(net);
                }
            }
            Op::Forget(_) | Op::Foreign { .. } => {}
        }
        self.families.retain(|_, tables| *tables != FamilyState::default());
    }

    fn remove_jump(&mut self, family: Family, table: Table, chain: &str, line: &str) {
        let jumps = &mut self.family_mut(family).jumps;
        if let Some(lines) = jumps.get_mut(&(table, chain.to_owned())) {
            if let Some(index) = lines.iter().position(|existing| existing == line) {
                lines.remove(index);
            }
            if lines.is_empty() {
                jumps.remove(&(table, chain.to_owned()));
            }
        }
    }

    /// Renders the state in the syntax of `ip`, `ipset`, `iptables` and `ipvsadm`.
    #[must_use]
    pub fn render(&self) -> String {
        let mut text = String::new();
        // Writing to a String can't fail.
        for (net, source) in &self.routes {
            let source = source.map(|source| format!(" src {source}")).unwrap_or_default();
            let _ = writeln!(text, "local {net} dev {DEVICE}{source}");
        }
        for (family, tables) in &self.families {
            for (set, elements) in &tables.sets {
                let kind = if *family == Family::V4 { "inet" } else { "inet6" };
                let _ = writeln!(text, "create {} {} family {kind}", set.name(*family), set.kind());
                for (element, mark) in elements {
                    let mark = if set.has_marks() { format!(" skbmark {mark:#x}") } else { String::new() };
                    let _ = writeln!(text, "add {} {element}{mark}", set.name(*family));
                }
            }
            let _ = writeln!(text, "# {}", if *family == Family::V4 { "IPv4" } else { "IPv6" });
            for table in Table::ALL {
                let _ = writeln!(text, "*{}", table.name());
                for ((_, chain), lines) in
                    tables.jumps.iter().chain(&tables.chains).filter(|((chain_table, _), _)| *chain_table == table)
                {
                    for line in lines {
                        let _ = writeln!(text, "-A {chain} {line}");
                    }
                }
            }
        }
        for (id, server) in &self.servers {
            let SchedulerConfig { scheduler, flags, persistence } = &server.balance;
            let persistence_option = if *persistence > 0 { format!(" -p {persistence}") } else { String::new() };
            let fallback =
                if flags & !server::PERSISTENT > 0 { format!(" -b {scheduler}-fallback") } else { String::new() };
            let id = id.ipvsadm_option();
            let _ = writeln!(text, "-A {id} -s {scheduler}{persistence_option}{fallback}");
            for (address, weight) in &server.reals {
                let _ = writeln!(text, "-a {id} -r {address} -m -w {weight}");
            }
        }
        text
    }
}
