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
pub use server::{Balance, Server, Virtual};
pub use set::{Element, Set};
pub use shared_resources::Book;

use crate::compile::{Changes, Desired};
use crate::ipvs::chain::Table;
use crate::plane::{Plane, Style};
use crate::trace::{Packet, Traced};
use crate::{Family, NodeFacts};
use fairlead_proto::view::ServiceView;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;

/// The network device that Fairlead's local routes use.
pub const DEVICE: &str = "fairlead-ipvs";

/// The IPVS data plane, which also uses ipsets and a few iptables rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IpvsPlane;

impl Plane for IpvsPlane {
    type Rules = Rules;
    type Book = Book;
    type Observed = Objects;
    type Op = Op;

    fn service(
        view: &ServiceView,
        place: (&NodeFacts, &str),
        (was, book): (Option<&Rules>, &mut Book),
    ) -> Option<Rules> {
        Some(Rules::compile(view, place, (was, &mut book.marks))).filter(|rules| !rules.frontends.is_empty())
    }

    fn step(changes: &Changes<Self>, facts: &NodeFacts, book: &mut Book) -> (Vec<Op>, bool) {
        book.step(changes, facts)
    }

    fn adopt(desired: &mut Desired<Self>, observed: &Objects) {
        diff::adopt(desired, observed);
    }

    fn diff(observed: &Objects, desired: &Desired<Self>, _: Style) -> Vec<Op> {
        diff::diff(observed, desired)
    }

    fn strays(desired: &Desired<Self>) -> Vec<Op> {
        diff::strays(desired)
    }

    fn uses(desired: &Desired<Self>, family: Family) -> bool {
        desired.book.uses(family)
    }

    fn replay(observed: &mut Objects, ops: &[Op]) {
        ops.iter().for_each(|op| observed.replay(op));
    }

    fn render(observed: &Objects, _: &NodeFacts) -> String {
        observed.render()
    }

    fn is_repair(op: &Op) -> bool {
        !matches!(op, Op::Forget(_) | Op::Foreign { .. })
    }

    fn trace(observed: &Objects, facts: &NodeFacts, packets: &[Packet]) -> Vec<Traced> {
        trace::trace(observed, facts, packets)
    }
}

/// The kernel objects of the IPVS data plane, either observed or desired.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Objects {
    /// Whether [`DEVICE`] exists and is up.
    pub device: bool,
    /// The ipsets and iptables rules of each family.
    pub families: BTreeMap<Family, Tables>,
    /// Ipsets that have Fairlead's prefix but are not a known [`Set`].
    pub strays: BTreeSet<String>,
    /// Fairlead's virtual servers.
    pub servers: BTreeMap<Virtual, Server>,
    /// Virtual servers that belong to other programs.
    pub foreign: BTreeSet<Virtual>,
    /// The local routes through [`DEVICE`], each with its preferred source address.
    pub routes: BTreeMap<IpNet, Option<IpAddr>>,
}

/// The ipsets and iptables rules of one address family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tables {
    /// The elements of each ipset, with their packet marks.
    pub sets: BTreeMap<Set, BTreeMap<Element, u32>>,
    /// The rules of Fairlead's chains.
    pub chains: BTreeMap<(Table, String), Vec<String>>,
    /// The rules in built-in chains that jump to Fairlead's chains.
    pub jumps: BTreeMap<(Table, String), Vec<String>>,
}

impl Objects {
    /// Returns `true` if the virtual server belongs to Fairlead: its frontend is in one of Fairlead's ipsets, its
    /// address is a ClusterIP, or its mark is in Fairlead's range.
    #[must_use]
    pub fn owns(&self, at: &Virtual) -> bool {
        match at {
            Virtual::Mark(_, mark) => server::number(*mark).is_some(),
            Virtual::Address(protocol, address) => {
                let element = Element::Port(address.ip(), *protocol, address.port());
                let tables = self.families.get(&Family::of(address.ip()));
                let has = |set: Set, element: &Element| {
                    tables.and_then(|tables| tables.sets.get(&set)).is_some_and(|set| set.contains_key(element))
                };
                let frontends = [
                    Set::Served,
                    Set::Refused,
                    Set::Dropped,
                    Set::OutsideDropped,
                    Set::Local,
                    Set::Masquerade,
                    Set::Guarded,
                ];
                has(Set::ClusterIps, &Element::Ip(address.ip())) || frontends.iter().any(|set| has(*set, &element))
            }
        }
    }

    fn put(&mut self, set: Set, element: Element, mark: u32) {
        self.tables(element.family()).sets.entry(set).or_default().insert(element, mark);
    }

    fn tables(&mut self, family: Family) -> &mut Tables {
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
                self.tables(*family).sets.entry(*set).or_default();
            }
            Op::Put { set, element, mark } => self.put(*set, *element, *mark),
            Op::Remove { set, element } => {
                if let Some(elements) = self.tables(element.family()).sets.get_mut(set) {
                    elements.remove(element);
                }
            }
            Op::Destroy { name } => {
                self.strays.remove(name);
                if let Some((family, set)) = Set::named(name) {
                    self.tables(family).sets.remove(&set);
                }
            }
            Op::Chain { family, table, name, lines } => {
                self.tables(*family).chains.insert((*table, name.clone()), lines.clone());
            }
            Op::DropChain { family, table, name } => {
                self.tables(*family).chains.remove(&(*table, name.clone()));
            }
            Op::Jump { family, table, chain, line } => {
                let lines = self.tables(*family).jumps.entry((*table, chain.clone())).or_default();
                lines.insert(0, line.clone());
            }
            Op::Unjump { family, table, chain, line } => self.unjump(*family, (*table, chain), line),
            Op::Add { at, balance } | Op::Edit { at, balance } => {
                let new = || Server { balance: balance.clone(), reals: BTreeMap::new() };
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
        self.families.retain(|_, tables| *tables != Tables::default());
    }

    fn unjump(&mut self, family: Family, (table, chain): (Table, &str), line: &str) {
        let jumps = &mut self.tables(family).jumps;
        if let Some(lines) = jumps.get_mut(&(table, chain.to_owned())) {
            if let Some(at) = lines.iter().position(|one| one == line) {
                lines.remove(at);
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
                for ((_, chain), lines) in tables.jumps.iter().chain(&tables.chains).filter(|((of, _), _)| *of == table)
                {
                    for line in lines {
                        let _ = writeln!(text, "-A {chain} {line}");
                    }
                }
            }
        }
        for (at, server) in &self.servers {
            let Balance { scheduler, flags, persistence } = &server.balance;
            let stays = if *persistence > 0 { format!(" -p {persistence}") } else { String::new() };
            let fallback =
                if flags & !server::PERSISTENT > 0 { format!(" -b {scheduler}-fallback") } else { String::new() };
            let at = at.option();
            let _ = writeln!(text, "-A {at} -s {scheduler}{stays}{fallback}");
            for (address, weight) in &server.reals {
                let _ = writeln!(text, "-a {at} -r {address} -m -w {weight}");
            }
        }
        text
    }
}
