//! Resources that Services share in IPVS mode: frontends, ipset elements and packet marks.
//!
//! Invariants: if several Services claim a frontend, the first by name defines it. A shared element exists while at
//! least one Service needs it.

use crate::compile::Changes;
use crate::flows::{self, Bindings};
use crate::ipvs::IpvsPlane;
use crate::ipvs::op::{Op, server_ops};
use crate::ipvs::rules::{Frontend, Key, Rules};
use crate::ipvs::server::{MOST_MARKS, Virtual, number};
use crate::ipvs::set::{Element, Set};
use crate::{Family, NodeFacts};
use fairlead_proto::view::NamespacedName;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// Allocates mark numbers, which identify the virtual servers that are selected by packet mark.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    next: u32,
    taken: BTreeSet<u32>,
}

impl Marks {
    /// Allocates a free number, or returns `None` if all are in use. Numbers are issued in rotation, so a freed one is
    /// not reused soon.
    pub fn give(&mut self) -> Option<u32> {
        if self.taken.len() >= MOST_MARKS as usize {
            return None;
        }
        loop {
            let number = self.next % MOST_MARKS;
            self.next = number + 1;
            if self.taken.insert(number) {
                return Some(number);
            }
        }
    }

    /// Reserves `number`. Returns `false` if it is already in use.
    pub fn take(&mut self, number: u32) -> bool {
        self.next = self.next.max(number + 1);
        self.taken.insert(number)
    }
}

/// The Services that claim a frontend, each with its own definition of it.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Askers {
    One(Arc<NamespacedName>, Arc<Frontend>),
    Several(BTreeMap<Arc<NamespacedName>, Arc<Frontend>>),
}

/// Tracks the resources that Services share in IPVS mode.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Book {
    /// The allocator of mark numbers.
    pub marks: Marks,
    frontends: BTreeMap<Key, Askers>,
    shared: BTreeMap<(Set, Element), usize>,
    /// The number of IPv6 frontends.
    v6: usize,
}

impl Book {
    /// Returns `true` if objects are installed for `family`: always for IPv4, and for IPv6 only while a Service needs
    /// them.
    #[must_use]
    pub fn uses(&self, family: Family) -> bool {
        family == Family::V4 || self.v6 > 0
    }

    /// Returns every frontend with its effective definition.
    pub fn frontends(&self) -> impl Iterator<Item = (Key, &Arc<Frontend>)> {
        self.frontends.iter().filter_map(|(key, askers)| Some((*key, askers.first()?)))
    }

    /// Returns the shared ipset elements that at least one Service needs.
    pub fn shared(&self) -> impl Iterator<Item = (Set, Element)> {
        self.shared.keys().copied()
    }

    /// Returns `true` if at least one Service needs `element`.
    #[must_use]
    pub fn needs(&self, element: &(Set, Element)) -> bool {
        self.shared.contains_key(element)
    }

    /// Records `changes` and returns the operations that apply them, in execution order. The flag is `false` if IPv6
    /// came into or went out of use, which requires a full diff.
    pub fn step(&mut self, changes: &Changes<IpvsPlane>, facts: &NodeFacts) -> (Vec<Op>, bool) {
        let v6 = self.uses(Family::V6);
        let mut touched = Touched::default();
        for (name, change) in changes {
            self.change((name, change.old.as_deref(), change.new.as_deref()), &mut touched);
        }
        let mut ops = Vec::new();
        let (mut before, mut after) = (Bindings::new(), Bindings::new());
        for (key, was) in &touched.frontends {
            let is = self.frontends.get(key).and_then(Askers::first);
            frontend_ops(*key, (was.as_deref(), is.map(Arc::as_ref)), &mut ops);
            bind(*key, was.as_deref(), &mut before);
            bind(*key, is.map(Arc::as_ref), &mut after);
        }
        for (element, had) in touched.shared {
            let has = self.shared.contains_key(&element);
            if had != has {
                shared_ops(element, (facts, has), &mut ops);
            }
        }
        for family in Family::ALL {
            let stale = flows::stale(&of_family(&before, family), &of_family(&after, family), (family, facts));
            ops.extend(stale.into_iter().map(Op::Forget));
        }
        ops.sort_by_key(Op::rank);
        (ops, v6 == self.uses(Family::V6))
    }

    /// Records one Service's change, and saves the prior state of everything that it affects in `previous_state`.
    pub fn change(
        &mut self,
        (name, old, new): (&NamespacedName, Option<&Rules>, Option<&Rules>),
        touched: &mut Touched,
    ) {
        let none = Rules::default();
        let (old, new) = (old.unwrap_or(&none), new.unwrap_or(&none));
        let name = Arc::new(name.clone());
        for key in old.frontends.keys().chain(new.frontends.keys().filter(|key| !old.frontends.contains_key(*key))) {
            let (had, has) = (old.frontends.get(key), new.frontends.get(key));
            if had != has {
                let was = || self.frontends.get(key).and_then(Askers::first).cloned();
                touched.frontends.entry(*key).or_insert_with(was);
                self.put(*key, &name, has.cloned());
            }
        }
        for element in new.shared.difference(&old.shared) {
            touched.shared.entry(*element).or_insert_with(|| self.shared.contains_key(element));
            *self.shared.entry(*element).or_default() += 1;
        }
        for element in old.shared.difference(&new.shared) {
            touched.shared.entry(*element).or_insert_with(|| self.shared.contains_key(element));
            if let Some(count) = self.shared.get_mut(element) {
                *count = count.saturating_sub(1);
                if *count == 0 {
                    self.shared.remove(element);
                }
            }
        }
    }

    fn put(&mut self, key: Key, name: &Arc<NamespacedName>, frontend: Option<Arc<Frontend>>) {
        let is_new = frontend.is_some() && !self.frontends.contains_key(&key);
        let v6 = usize::from(Family::of(key.0) == Family::V6);
        let mut askers = match self.frontends.remove(&key) {
            None => BTreeMap::new(),
            Some(Askers::One(name, frontend)) => BTreeMap::from([(name, frontend)]),
            Some(Askers::Several(all)) => all,
        };
        let had = askers.remove(name);
        let given_up = had
            .as_ref()
            .and_then(|had| had.mark())
            .filter(|mark| frontend.as_ref().and_then(|frontend| frontend.mark()) != Some(*mark));
        if let Some(number) = given_up.and_then(number) {
            self.marks.taken.remove(&number);
        }
        if let Some(frontend) = frontend {
            askers.insert(name.clone(), frontend);
        }
        if is_new {
            self.v6 += v6;
        } else if askers.is_empty() && had.is_some() {
            self.v6 = self.v6.saturating_sub(v6);
        }
        if askers.len() > 1 {
            self.frontends.insert(key, Askers::Several(askers));
        } else if let Some((name, frontend)) = askers.pop_first() {
            self.frontends.insert(key, Askers::One(name, frontend));
        }
    }
}

/// The state of frontends and shared elements before a batch of changes. Several changes may affect the same object,
/// and only their net effect is written to the kernel.
#[derive(Debug, Default)]
pub struct Touched {
    frontends: BTreeMap<Key, Option<Arc<Frontend>>>,
    shared: BTreeMap<(Set, Element), bool>,
}

impl Askers {
    fn first(&self) -> Option<&Arc<Frontend>> {
        match self {
            Self::One(_, frontend) => Some(frontend),
            Self::Several(all) => all.values().next(),
        }
    }
}

/// Returns the local route that an ipset element requires, if it is a ClusterIP or an external address.
#[must_use]
pub fn route((set, element): (Set, Element), _facts: &NodeFacts) -> Option<IpNet> {
    matches!(set, Set::ClusterIps | Set::Addresses).then(|| IpNet::from(element.ip()))
}

/// Returns the source address for the node's own traffic to VIPs. Without one on the route, the kernel would use the
/// VIP itself as the source.
#[must_use]
pub fn source(family: Family, facts: &NodeFacts) -> Option<IpAddr> {
    facts.node_ips.iter().find(|ip| Family::of(**ip) == family).copied()
}

fn shared_ops((set, element): (Set, Element), (facts, needed): (&NodeFacts, bool), ops: &mut Vec<Op>) {
    let route = route((set, element), facts);
    let source = source(element.family(), facts);
    if needed {
        ops.push(Op::Put { set, element, mark: 0 });
        ops.extend(route.map(|net| Op::Route { net, source }));
    } else {
        ops.extend(route.map(|net| Op::Unroute { net, source }));
        ops.push(Op::Remove { set, element });
    }
}

/// Appends the operations that change a frontend from its previous definition to its current one.
fn frontend_ops(key: Key, (was, is): (Option<&Frontend>, Option<&Frontend>), ops: &mut Vec<Op>) {
    let elements = |frontend: Option<&Frontend>| frontend.map(|one| one.elements(key)).unwrap_or_default();
    let (old, new) = (elements(was), elements(is));
    for ((set, element), mark) in &new {
        if old.get(&(*set, *element)) != Some(mark) {
            ops.push(Op::Put { set: *set, element: *element, mark: *mark });
        }
    }
    let gone = old.keys().filter(|one| !new.contains_key(*one));
    ops.extend(gone.map(|(set, element)| Op::Remove { set: *set, element: *element }));
    let servers = |frontend: Option<&Frontend>| -> BTreeMap<Virtual, Arc<crate::ipvs::Server>> {
        frontend.into_iter().flat_map(|one| one.servers(key)).map(|(at, server)| (at, server.clone())).collect()
    };
    let (old, new) = (servers(was), servers(is));
    for at in old.keys().chain(new.keys().filter(|at| !old.contains_key(*at))) {
        server_ops(*at, (old.get(at).map(Arc::as_ref), new.get(at).map(Arc::as_ref)), ops);
    }
}

/// Returns the endpoints of every frontend in `family`.
#[must_use]
pub fn bindings(book: &Book, family: Family) -> Bindings {
    let mut bindings = Bindings::new();
    for (key, frontend) in book.frontends().filter(|(key, _)| Family::of(key.0) == family) {
        bind(key, Some(frontend), &mut bindings);
    }
    bindings
}

fn bind(key: Key, frontend: Option<&Frontend>, bindings: &mut Bindings) {
    if let Some(frontend) = frontend {
        let behind = bindings.entry(flow_frontend(key)).or_default();
        for (_, server) in frontend.servers(key) {
            behind.serves |= server.reals.values().any(|weight| *weight > 0);
            behind.living.extend(server.reals.keys());
        }
    }
}

/// Converts a frontend key to a [`flows::Frontend`].
#[must_use]
pub fn flow_frontend((ip, protocol, port): Key) -> flows::Frontend {
    flows::Frontend { protocol, address: Some(ip), port }
}

fn of_family(bindings: &Bindings, family: Family) -> Bindings {
    let of = |frontend: &flows::Frontend| frontend.address.is_some_and(|ip| Family::of(ip) == family);
    bindings.iter().filter(|(frontend, _)| of(frontend)).map(|(frontend, behind)| (*frontend, behind.clone())).collect()
}
