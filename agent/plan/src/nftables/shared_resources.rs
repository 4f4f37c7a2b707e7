//! Resources that Services share in an nftables table: pool IDs, class numbers, hairpin elements, and frontends that
//! several Services claim.
//!
//! Invariant: a shared element exists while at least one Service needs it. If Services need different data for it, the
//! first by name wins, so the result is the same after a restart.

use crate::flows;
use crate::nftables::class::{Class, Classes};
use crate::nftables::diff;
use crate::nftables::op::Op;
use crate::nftables::rules::{Elements, PartialPools, PoolIdAllocator, Port, Rules, WHOLE_POOLS};
use crate::nftables::set::{Bytes, Set};
use crate::nftables::structure::{RequiredFeatures, Structure, desired_structure};
use crate::{Family, NodeFacts};
use fairlead_proto::view::{NamespacedName, shrink_map};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// One Service's rules before and after a change.
#[derive(Clone, Copy)]
pub struct ServiceChange<'a> {
    /// The Service's name.
    pub name: &'a NamespacedName,
    /// The previous rules, if any.
    pub old: Option<&'a Rules>,
    /// The new rules, if any.
    pub new: Option<&'a Rules>,
}

/// Tracks the resources that Services share in nftables mode.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SharedResources {
    /// The allocator of pool IDs.
    pub numbers: PoolIdAllocator,
    v4: FamilyResources,
    v6: FamilyResources,
}

/// The shared resources of one family's table.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FamilyResources {
    /// Whether a Service has needed the table since the resources were last rebuilt.
    pub in_use: bool,
    /// The pool classes and their numbers.
    pub classes: Classes,
    /// Whether a new class comes with the next smaller ones.
    adds_smaller_classes: bool,
    affinities: BTreeSet<u32>,
    ranges: BTreeSet<u8>,
    node_port_ranges: BTreeSet<u8>,
    /// The number of Services that need each hairpin element.
    hairpins: BTreeMap<Bytes, u32>,
    /// The data that each Service requests for an element of an external frontend.
    claims: BTreeMap<(Set, Bytes), BTreeMap<NamespacedName, Bytes>>,
}

impl SharedResources {
    /// Returns empty resources that add smaller classes in advance.
    pub(super) fn optimized() -> Self {
        let family = FamilyResources { adds_smaller_classes: true, ..FamilyResources::default() };
        Self { numbers: PoolIdAllocator::default(), v4: family.clone(), v6: family }
    }

    /// Returns empty resources of the same kind.
    pub(super) fn emptied(&self) -> Self {
        if self.v4.adds_smaller_classes { Self::optimized() } else { Self::default() }
    }

    /// Returns the resources of `family`.
    #[must_use]
    pub fn family(&self, family: Family) -> &FamilyResources {
        match family {
            Family::V4 => &self.v4,
            Family::V6 => &self.v6,
        }
    }

    /// Returns the resources of `family` for modification.
    pub fn family_mut(&mut self, family: Family) -> &mut FamilyResources {
        match family {
            Family::V4 => &mut self.v4,
            Family::V6 => &mut self.v6,
        }
    }

    /// Releases excess memory after many Services have been registered.
    pub fn shrink_to_fit(&mut self) {
        for family in Family::ALL {
            shrink_map(&mut self.family_mut(family).hairpins);
        }
    }

    /// Records one Service's change and appends the operations that apply it.
    ///
    /// Returns `false` if the class numbers are exhausted. A full diff is then required to free the unused ones.
    pub fn apply_change(&mut self, change: ServiceChange<'_>, facts: &NodeFacts, ops: &mut Vec<Op>) -> bool {
        self.apply_partial_change(change, [WHOLE_POOLS; 2], facts, ops)
    }

    /// Like [`Self::apply_change`], for old and new rules that have the `partial` pools.
    pub(super) fn apply_partial_change(
        &mut self,
        change: ServiceChange<'_>,
        partial: [&PartialPools; 2],
        facts: &NodeFacts,
        ops: &mut Vec<Op>,
    ) -> bool {
        let mut complete = true;
        for family in Family::ALL {
            let mut writer = OpWriter { resources: self.family_mut(family), family, facts, partial, ops };
            complete &= writer.apply_change(change);
        }
        let retained_ids: BTreeSet<u32> = change.new.into_iter().flat_map(Rules::pools).map(|pool| pool.id).collect();
        for pool in change.old.into_iter().flat_map(Rules::pools).filter(|pool| !retained_ids.contains(&pool.id)) {
            self.numbers.free(pool.id);
        }
        complete
    }

    /// Registers a new Service without generating operations, for use before a full diff.
    pub fn register(&mut self, name: &NamespacedName, rules: &Rules, facts: &NodeFacts) {
        let change = ServiceChange { name, old: None, new: Some(rules) };
        for family in Family::ALL.into_iter().filter(|family| !rules.family(*family).is_empty()) {
            let (partial, ops) = ([WHOLE_POOLS; 2], &mut Vec::new());
            let mut writer = OpWriter { resources: self.family_mut(family), family, facts, partial, ops };
            writer.extend_structure(change);
            let mut elements = writer.elements(change.new, WHOLE_POOLS);
            let shared = split_shared(&mut elements, rules.family(family), family);
            writer.diff_shared_elements(name, &Elements::new(), &shared);
        }
    }
}

impl FamilyResources {
    /// Returns the desired structure of the table: everything except its elements.
    #[must_use]
    pub fn structure(&self, family: Family, facts: &NodeFacts) -> Structure {
        let required = RequiredFeatures {
            classes: self.classes.iter().map(|(class, number)| (number, class)).collect(),
            affinities: self.affinities.clone(),
            ranges: self.ranges.clone(),
            node_port_ranges: self.node_port_ranges.clone(),
        };
        desired_structure(family, facts, &required)
    }

    /// Assigns `class` the number that it has in the kernel, unless either is already assigned.
    pub fn adopt_class(&mut self, class: Class, number: u16) {
        if self.classes.adopt(class, number) {
            self.affinities.extend(class.affinity);
        }
    }

    /// Returns the shared elements, each with its effective data.
    pub fn shared_elements(&self) -> impl Iterator<Item = ((Set, &Bytes), &Bytes)> {
        const NONE: &Bytes = &Bytes::NONE;
        let hairpins = self.hairpins.keys().map(|key| ((Set::Hairpins, key), NONE));
        let claimed = self.claims.iter().filter_map(|((set, key), claims)| {
            let (_, data) = claims.first_key_value()?;
            Some(((*set, key), data))
        });
        hairpins.chain(claimed)
    }
}

/// Removes the elements that other Services may also need from `elements`, and returns them.
#[must_use]
pub fn split_shared(elements: &mut Elements, ports: &[Port], family: Family) -> Elements {
    let cluster_ips: BTreeSet<IpAddr> = ports.iter().flat_map(|port| port.plan.cluster_ips.iter().copied()).collect();
    let is_shared = |(set, key): &(Set, Bytes)| match set {
        Set::Hairpins => true,
        Set::Frontends
        | Set::Outside
        | Set::Masqueraded
        | Set::LocalPolicy
        | Set::Guarded
        | Set::Rejected
        | Set::Dropped
        | Set::Ranges(_) => key.to_address(family, 0).is_none_or(|address| !cluster_ips.contains(&address)),
        _ => false,
    };
    // Building a map from sorted elements is much faster than inserting or removing them one by one.
    let (shared, own): (Vec<_>, Vec<_>) = std::mem::take(elements).into_iter().partition(|(key, _)| is_shared(key));
    *elements = own.into_iter().collect();
    shared.into_iter().collect()
}

/// Applies a [`ServiceChange`] to one family's resources and appends the resulting operations.
struct OpWriter<'a> {
    resources: &'a mut FamilyResources,
    family: Family,
    facts: &'a NodeFacts,
    /// The partial pools of the old and of the new rules.
    partial: [&'a PartialPools; 2],
    ops: &'a mut Vec<Op>,
}

impl OpWriter<'_> {
    fn apply_change(&mut self, change: ServiceChange<'_>) -> bool {
        let ports = |rules: Option<&'_ Rules>| rules.map_or(0, |rules| rules.family(self.family).len());
        if ports(change.old) == 0 && ports(change.new) == 0 {
            return true;
        }
        let complete = self.extend_structure(change);
        let mut before = self.elements(change.old, self.partial[0]);
        let mut after = self.elements(change.new, self.partial[1]);
        self.delete_stale_flows(change);
        let split = |elements: &mut Elements, rules: Option<&Rules>| {
            split_shared(elements, rules.map_or(&[], |rules| rules.family(self.family)), self.family)
        };
        let (shared_before, shared_after) = (split(&mut before, change.old), split(&mut after, change.new));
        self.diff_shared_elements(change.name, &shared_before, &shared_after);
        self.diff_elements(&before, &after);
        self.purge_affinity(change);
        complete
    }

    fn elements(&self, rules: Option<&Rules>, partial: &PartialPools) -> Elements {
        let classes = &self.resources.classes;
        rules.map(|rules| rules.partial_elements(self.family, self.facts, classes, partial)).unwrap_or_default()
    }

    /// Creates the table, classes, sets and rules that the new version of the Service requires. Returns `false` if the
    /// class numbers are exhausted.
    fn extend_structure(&mut self, change: ServiceChange<'_>) -> bool {
        let Some(new) = change.new.filter(|new| !new.family(self.family).is_empty()) else {
            return true;
        };
        let mut required = RequiredFeatures::default();
        let classes = new.partial_classes(self.family, self.partial[1]);
        let mut missing: Vec<Class> = classes.filter(|class| self.resources.classes.number(*class).is_none()).collect();
        missing.sort_unstable();
        missing.dedup();
        for port in new.family(self.family) {
            required.affinities.extend(port.plan.affinity_seconds);
            if port.plan.has_endpoints {
                let lengths = port.plan.source_ranges.iter().map(ipnet::IpNet::prefix_len);
                required.node_port_ranges.extend(port.plan.node_port.into_iter().flat_map(|_| lengths.clone()));
                required.ranges.extend(lengths);
                // The node itself may connect with the load-balancer IP as its source, which needs a single-address
                // range.
                required.ranges.extend((!port.plan.source_ranges.is_empty()).then_some(host_prefix_len(self.family)));
            }
        }
        let resources = &mut *self.resources;
        let unchanged = resources.in_use
            && missing.is_empty()
            && required.affinities.is_subset(&resources.affinities)
            && required.ranges.is_subset(&resources.ranges)
            && required.node_port_ranges.is_subset(&resources.node_port_ranges);
        if unchanged {
            return true;
        }
        let before = if resources.in_use { resources.structure(self.family, self.facts) } else { Structure::default() };
        if !resources.in_use {
            self.ops.push(Op::Table { family: self.family });
        }
        resources.in_use = true;
        resources.affinities.append(&mut required.affinities);
        resources.ranges.append(&mut required.ranges);
        resources.node_port_ranges.append(&mut required.node_port_ranges);
        let complete = missing.iter().all(|class| resources.classes.add(*class));
        if resources.adds_smaller_classes {
            for class in missing {
                resources.classes.add_smaller(class);
            }
        }
        let after = resources.structure(self.family, self.facts);
        diff::build_structure(self.family, &before, &after, self.ops);
        complete
    }

    fn diff_elements(&mut self, before: &Elements, after: &Elements) {
        for ((set, key), data) in after {
            match before.get(&(*set, key.clone())) {
                Some(old) if old == data => {}
                old => self.put(*set, key, data, old.is_some()),
            }
        }
        for (set, key) in before.keys().filter(|key| !after.contains_key(*key)) {
            self.remove(*set, key);
        }
    }

    fn put(&mut self, set: Set, key: &Bytes, data: &Bytes, replaces: bool) {
        self.ops.push(Op::Put { family: self.family, set, key: key.clone(), data: data.clone(), replaces });
    }

    fn remove(&mut self, set: Set, key: &Bytes) {
        self.ops.push(Op::Remove { family: self.family, set, key: key.clone() });
    }

    fn diff_shared_elements(&mut self, name: &NamespacedName, before: &Elements, after: &Elements) {
        let is_changed = |key: &&(Set, Bytes)| before.get(*key) != after.get(*key);
        let keys: BTreeSet<_> = before.keys().chain(after.keys()).filter(is_changed).collect();
        for key in keys {
            if key.0 == Set::Hairpins {
                self.update_hairpin(&key.1, before.contains_key(key), after.contains_key(key));
            } else {
                self.update_claim(name, key, after.get(key));
            }
        }
    }

    fn update_hairpin(&mut self, key: &Bytes, was_needed: bool, is_needed: bool) {
        let count = self.resources.hairpins.get(key).copied().unwrap_or_default();
        let new_count = (count + u32::from(is_needed)).saturating_sub(u32::from(was_needed));
        if new_count == 0 {
            self.resources.hairpins.remove(key);
        } else {
            self.resources.hairpins.insert(key.clone(), new_count);
        }
        match (count, new_count) {
            (0, 1..) => self.put(Set::Hairpins, key, &Bytes::NONE, false),
            (1.., 0) => self.remove(Set::Hairpins, key),
            _ => {}
        }
    }

    fn update_claim(&mut self, name: &NamespacedName, key: &(Set, Bytes), data: Option<&Bytes>) {
        let claims = self.resources.claims.entry(key.clone()).or_default();
        let before = claims.first_key_value().map(|(_, data)| data.clone());
        match data {
            Some(data) => claims.insert(name.clone(), data.clone()),
            None => claims.remove(name),
        };
        let after = claims.first_key_value().map(|(_, data)| data.clone());
        if claims.is_empty() {
            self.resources.claims.remove(key);
        }
        match (before, after) {
            (before, Some(after)) if before.as_ref() != Some(&after) => {
                self.put(key.0, &key.1, &after, before.is_some());
            }
            (Some(_), None) => self.remove(key.0, &key.1),
            _ => {}
        }
    }

    /// Appends operations that delete the session affinity entries of endpoints that left their pool.
    fn purge_affinity(&mut self, change: ServiceChange<'_>) {
        let after: BTreeMap<u32, &[_]> =
            change.new.into_iter().flat_map(Rules::pools).map(|pool| (pool.id, pool.slots.as_slice())).collect();
        for port in change.old.into_iter().flat_map(|old| old.family(self.family)) {
            let Some(seconds) = port.plan.affinity_seconds else {
                continue;
            };
            for pool in port.cluster.iter().chain(&port.local) {
                let remaining: BTreeSet<_> = after.get(&pool.id).copied().unwrap_or_default().iter().collect();
                let removed: BTreeSet<_> = pool.slots.iter().filter(|endpoint| !remaining.contains(endpoint)).collect();
                let purge = |endpoint| Op::Purge { family: self.family, seconds, pool: pool.id, endpoint };
                self.ops.extend(removed.into_iter().copied().map(purge));
            }
        }
    }

    fn delete_stale_flows(&mut self, change: ServiceChange<'_>) {
        let bindings = |rules: Option<&Rules>| {
            flows::bindings(rules.into_iter().flat_map(|rules| rules.family(self.family)).map(|port| &port.plan))
        };
        let stale = flows::stale_flows(&bindings(change.old), &bindings(change.new), self.family, self.facts);
        self.ops.extend(stale.into_iter().map(Op::Forget));
    }
}

fn host_prefix_len(family: Family) -> u8 {
    match family {
        Family::V4 => 32,
        Family::V6 => 128,
    }
}
