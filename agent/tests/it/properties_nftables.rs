//! Property tests of the nftables data plane. Operations planned from random views are executed by an in-memory kernel
//! model.

use crate::common::contract::node_facts;
use crate::common::strategies::{any_view, delta_between};
use fairlead_agent::plan::nftables::class::Class;
use fairlead_agent::plan::nftables::rules::PoolIdAllocator;
use fairlead_agent::plan::nftables::set::{CLASS_SHIFT, POOL_MASK};
use fairlead_agent::plan::nftables::{Bytes, Observed, Op, PackedRules, Rules, Set};
use fairlead_agent::plan::service::Protocol;
use fairlead_agent::plan::{DiffStyle, Family, NftablesPlane, NodeFacts, Plane, compile};
use fairlead_proto::v1::NodeDelta;
use fairlead_proto::view::NodeView;
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::sync::Arc;

type Desired = fairlead_agent::plan::Desired<NftablesPlane>;

/// An in-memory kernel. It panics on operations that a real kernel rejects, and checks invariants after every
/// transaction.
#[derive(Clone, Default)]
pub struct KernelModel(pub Observed);

impl KernelModel {
    pub fn execute(&mut self, ops: &[Op]) {
        for (position, transaction) in transactions(ops).into_iter().enumerate() {
            let before = self.0.clone();
            for op in &transaction {
                self.assert_valid_op(op);
                self.0.replay(std::slice::from_ref(op));
            }
            self.assert_no_dangling_references();
            if position > 0 {
                self.assert_in_flight_packets_find_endpoint(&before);
            }
        }
    }

    fn assert_valid_op(&self, op: &Op) {
        let has = |family: &Family, set: Set, key: &Bytes| {
            self.0.tables.get(family).is_some_and(|table| table.elements.contains_key(&(set, key.clone())))
        };
        match op {
            Op::Put { family, set, key, replaces, .. } => {
                let table = self.0.tables.get(family).expect("the table must exist before its elements");
                assert!(
                    table.structure.sets.contains_key(&set.name()),
                    "set {} must be declared before its elements",
                    set.name()
                );
                assert_eq!(has(family, *set, key), *replaces, "{op}");
            }
            Op::Remove { family, set, key } => assert!(has(family, *set, key), "removing a missing element: {op}"),
            _ => {}
        }
    }

    /// Asserts that every referenced pool, chain and endpoint slot exists.
    fn assert_no_dangling_references(&self) {
        for (family, table) in &self.0.tables {
            let number =
                |set: Set, key: &Bytes| table.elements.get(&(set, key.clone())).and_then(|data| data.number_at(0));
            for ((set, key), data) in &table.elements {
                match set {
                    Set::Frontends | Set::NodePorts | Set::Outside | Set::OutsideNodePorts => {
                        let pool = data.number_at(0).unwrap();
                        assert!(number(Set::Pools, &Bytes::number(pool)).is_some(), "pool {pool} of {key:?}");
                    }
                    Set::Pools => {
                        let pool_entry = data.number_at(0).unwrap();
                        assert_eq!(pool_entry & POOL_MASK, key.number_at(0).unwrap());
                        let class = u16::try_from(pool_entry >> CLASS_SHIFT).unwrap();
                        let chain = table.structure.picks.get(&class).expect("every class must have a chain");
                        assert!(table.structure.chains.contains_key(chain), "{chain}");
                        let class = Class::from_chain_name(chain).unwrap();
                        for slot in 0..class.guaranteed_slots() {
                            let key = Bytes::slot(pool_entry & POOL_MASK, slot);
                            let endpoint = table
                                .elements
                                .get(&(Set::Endpoints(class.protocol), key))
                                .expect("every slot must have an endpoint");
                            assert!(endpoint.to_endpoint(*family).is_some());
                        }
                    }
                    _ => {}
                }
            }
        }
    }

    /// Asserts that a packet that read a pool's entry before the transaction still finds an endpoint after it.
    fn assert_in_flight_packets_find_endpoint(&self, before: &Observed) {
        let protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
        for (family, table) in &before.tables {
            let Some(after) = self.0.tables.get(family) else { continue };
            for (set, key) in table.elements.keys().filter(|(set, _)| *set == Set::Pools) {
                let pool = key.number_at(0).unwrap();
                if after.elements.contains_key(&(*set, key.clone())) {
                    assert!(
                        protocols.iter().any(|protocol| after
                            .elements
                            .contains_key(&(Set::Endpoints(*protocol), Bytes::slot(pool, 0)))),
                        "slot 0 of pool {pool}"
                    );
                }
            }
        }
    }
}

/// Splits `ops` into the transactions that the kernel receives, in order.
fn transactions(ops: &[Op]) -> Vec<Vec<Op>> {
    let (mut declarations, mut element_updates, mut late_removals, mut teardown) = (vec![], vec![], vec![], vec![]);
    for op in ops.iter().cloned() {
        match &op {
            Op::Table { .. } | Op::DropTable { .. } | Op::Declare { .. } | Op::Chain { .. } | Op::Pick { .. } => {
                declarations.push(op)
            }
            Op::Put { .. } => element_updates.push(op),
            Op::Remove { set, .. } if set.is_removed_last() => late_removals.push(op),
            Op::Remove { .. } => element_updates.push(op),
            // A class number that is reassigned is replaced by the `Pick` itself.
            Op::Unpick { family, class }
                if ops.iter().any(
                    |other| matches!(other, Op::Pick { family: other_family, class: other_class, .. } if (other_family, other_class) == (family, class)),
                ) => {}
            _ => teardown.push(op),
        }
    }
    vec![declarations, element_updates, late_removals, teardown]
}

pub fn programmed(view: &NodeView, facts: &NodeFacts) -> (KernelModel, Desired) {
    let desired: Desired = compile(view, facts);
    let mut model = KernelModel::default();
    model.execute(&NftablesPlane::diff(&model.0, &desired, DiffStyle::Edit));
    (model, desired)
}

fn repairs(ops: &[Op]) -> Vec<&Op> {
    ops.iter().filter(|op| NftablesPlane::is_repair(op)).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    fn packed_rules_round_trip(view in any_view()) {
        let facts = node_facts();
        for service in view.services.values() {
            let rules = Rules::compile(service, (&facts, "a"), None, &mut PoolIdAllocator::default());
            prop_assert_eq!(PackedRules::from(&rules).unpack(), rules);
        }
    }

    #[test]
    fn applying_diff_converges(from in any_view(), to in any_view()) {
        let facts = node_facts();
        let (mut model, _) = programmed(&from, &facts);
        let mut desired: Desired = compile(&to, &facts);
        NftablesPlane::adopt(&mut desired, &model.0);
        model.execute(&NftablesPlane::diff(&model.0, &desired, DiffStyle::Edit));
        prop_assert_eq!(NftablesPlane::diff(&model.0, &desired, DiffStyle::Edit), vec![]);
    }

    #[test]
    fn incremental_updates_converge_and_restart_changes_nothing(views in prop::collection::vec(any_view(), 1..6)) {
        let facts = node_facts();
        let mut view = views[0].clone();
        let (mut model, mut desired) = programmed(&view, &facts);
        for (revision, next) in (2_u64..).zip(&views[1..]) {
            let touched = view.fold(&NodeDelta { digest: Vec::new(), ..delta_between(&view, next, revision - 1, revision) }).unwrap();
            let step = desired.update(&view, &touched.services);
            prop_assert!(step.complete);
            model.execute(&step.ops);
            let ops = NftablesPlane::diff(&model.0, &desired, DiffStyle::Edit);
            // Unused classes are removed by the next drift check, not by an incremental update.
            prop_assert!(repairs(&ops).iter().all(|op| matches!(op, Op::Unpick { .. } | Op::DropChain { .. } | Op::Undeclare { .. } | Op::Chain { .. })), "{ops:?}");
            let mut restarted: Desired = compile(next, &facts);
            NftablesPlane::adopt(&mut restarted, &model.0);
            let ops = NftablesPlane::diff(&model.0, &restarted, DiffStyle::Edit);
            let elements: Vec<_> = ops.iter().filter(|op| matches!(op, Op::Put { .. } | Op::Remove { .. })).collect();
            prop_assert!(elements.is_empty(), "{elements:?}");
        }
    }

    #[test]
    fn repairs_drift(view in any_view(), tampering in prop::collection::vec((0..400_usize, 0..3_u8), 1..6)) {
        let (mut model, desired) = programmed(&view, &node_facts());
        let intact = model.clone();
        for (index, kind) in tampering {
            let Some(table) = model.0.tables.values_mut().next() else { continue };
            match kind {
                0 => { let key = table.elements.keys().nth(index).cloned(); if let Some(key) = key { table.elements.remove(&key); } }
                1 => { table.elements.insert((Set::Frontends, Bytes::frontend([192, 0, 2, 1].into(), Protocol::Tcp, 9)), Bytes::number(77)); }
                _ => { let name = table.structure.chains.keys().nth(index % 20).cloned(); if let Some(name) = name { table.structure.chains.insert(name, vec!["drop".into()]); } }
            }
        }
        let ops = NftablesPlane::diff(&model.0, &desired, DiffStyle::Edit);
        model.0.replay(&ops);
        prop_assert!(model.0 == intact.0);
    }

    #[test]
    fn user_text_never_reaches_rules(name in ".{0,40}", port in ".{0,20}") {
        let mut item = crate::common::service("x", "10.96.0.1", &["80/TCP"]);
        (item.name, item.ports[0].name) = (name, port);
        let desired: Desired = compile(&crate::common::view(&[(item, vec![])]), &node_facts());
        let clean: Desired = compile(&crate::common::view(&[(crate::common::service("x", "10.96.0.1", &["80/TCP"]), vec![])]), &node_facts());
        let rendered = |desired: &Desired| { let mut model = KernelModel::default(); model.execute(&NftablesPlane::diff(&model.0, desired, DiffStyle::Edit)); model.0.render() };
        prop_assert_eq!(rendered(&desired), rendered(&clean));
    }
}

/// Replacing an endpoint costs at most four element operations, regardless of the number of frontends and Services.
#[test]
fn replacing_endpoint_takes_constant_ops() {
    let view_with_pods = |pods: &[u8]| {
        let mut item = crate::common::service("web", "10.96.0.10", &["http:80:30080/TCP"]);
        item.r#type = "LoadBalancer".into();
        item.load_balancer_ips = vec!["203.0.113.1".into(), "203.0.113.2".into()];
        let endpoints =
            pods.iter().map(|pod| crate::common::endpoint(&format!("10.244.0.{pod}"), "node2", &["http:8080/TCP"]));
        crate::common::view(&[(item, endpoints.collect())])
    };
    let (mut model, mut desired) = programmed(&view_with_pods(&[1, 2, 3]), &node_facts());
    let step = desired.update_all(&view_with_pods(&[1, 3, 4]));
    model.execute(&step.ops);
    let elements: usize = step
        .ops
        .iter()
        .map(|op| match op {
            Op::Put { replaces, .. } => 1 + usize::from(*replaces),
            Op::Remove { .. } => 1,
            _ => 0,
        })
        .sum();
    assert!(elements <= 4, "{:?}", step.ops);
    assert!(step.complete);
}

/// A packet that read a pool ID just before the pool was removed must not reach another Service's pods.
#[test]
fn pool_ids_are_not_reused_soon() {
    let view = |ip: &str| {
        crate::common::view(&[(
            crate::common::service("a", ip, &["80/TCP"]),
            vec![crate::common::endpoint("10.244.0.1", "node1", &["80/TCP"])],
        )])
    };
    let mut desired: Desired = compile(&view("10.96.0.1"), &node_facts());
    let mut pool_ids = BTreeSet::new();
    for _ in 0..50 {
        let pools = |packed: &Arc<PackedRules>| packed.unpack().pools().map(|pool| pool.id).collect::<Vec<_>>();
        pool_ids.extend(desired.services.values().flat_map(pools));
        desired.update_all(&NodeView::default());
        desired.update_all(&view("10.96.0.1"));
    }
    assert_eq!(pool_ids.len(), 50);
}
