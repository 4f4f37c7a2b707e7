//! Property tests of iptables compilation, diffing and incremental updates, over random views and sequences of views.

use crate::common::strategies::{any_view, delta_between};
use crate::common::{compile_iptables as compile, facts};
use fairlead_agent::kernel::model::Tables;
use fairlead_agent::plan::iptables::diff::{cleanup, diff};
use fairlead_agent::plan::iptables::observed::ObservedRule;
use fairlead_agent::plan::iptables::{FamilyTable, Op, Rule, Table, parse, restore};
use fairlead_agent::plan::{ChainNames, DiffStyle, Family, IptablesPlane, NodeFacts};
use fairlead_proto::v1::{NodeDelta, ServiceItem, ServicePort};
use fairlead_proto::view::{NodeView, ViewChanges};
use proptest::prelude::*;

type Desired = fairlead_agent::plan::Desired<IptablesPlane>;

fn programmed_tables(desired: &Desired) -> Tables {
    let mut tables = Tables::default();
    tables.execute(&diff(&tables.observed, desired, DiffStyle::Edit)).unwrap();
    tables
}

/// Returns the operations that `tables` still needs to match `desired`. Unlike a direct comparison, this ignores the
/// order of the per-Service entries in shared chains.
fn remaining_ops(tables: &Tables, desired: &Desired) -> Vec<Op> {
    diff(&tables.observed, desired, DiffStyle::Edit)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn applying_diff_converges(from in any_view(), to in any_view(), rewrite in any::<bool>()) {
        let facts = facts("node1");
        let mut tables = programmed_tables(&compile(&from, &facts));
        let desired = compile(&to, &facts);
        let style = if rewrite { DiffStyle::Rewrite } else { DiffStyle::Edit };
        let ops = diff(&tables.observed, &desired, style);
        tables.execute(&ops).unwrap();
        prop_assert_eq!(remaining_ops(&tables, &desired), vec![]);
        // The agent's chains must be the same as in a freshly programmed kernel.
        let fresh = programmed_tables(&desired);
        for space in FamilyTable::ALL {
            let chains = |tables: &Tables| tables.observed.chains.get(&space).map(|chains| chains.keys().filter(|chain| facts.names.owns(chain)).cloned().collect::<Vec<_>>()).unwrap_or_default();
            prop_assert_eq!(chains(&tables), chains(&fresh));
        }
    }

    #[test]
    fn incremental_updates_match_full_compile(views in prop::collection::vec(any_view(), 1..6)) {
        let facts = facts("node1");
        let mut view = NodeView::default();
        let mut desired: Option<Desired> = None;
        let mut tables = Tables::default();
        for (revision, next) in (1_u64..).zip(&views) {
            let delta = if revision == 1 { NodeDelta { from: None, to: 1, ..next.to_delta() } } else { delta_between(&view, next, revision - 1, revision) };
            let touched: ViewChanges = view.fold(&NodeDelta { digest: Vec::new(), ..delta }).unwrap();
            match &mut desired {
                None => {
                    let first = compile(&view, &facts);
                    tables = programmed_tables(&first);
                    desired = Some(first);
                }
                Some(desired) => {
                    let step = desired.update(&view, &touched.services);
                    if step.complete {
                        tables.execute(&step.ops).unwrap();
                    } else {
                        let ops = diff(&tables.observed, desired, DiffStyle::Edit);
                        tables.execute(&ops).unwrap();
                    }
                }
            }
            let from_scratch = compile(next, &facts);
            prop_assert_eq!(&desired.as_ref().unwrap().services, &from_scratch.services);
            prop_assert_eq!(remaining_ops(&tables, &from_scratch), vec![]);
        }
    }

    #[test]
    fn repairs_drift_without_touching_foreign_rules(view in any_view(), tampering in prop::collection::vec((0..40_usize, 0..4_u8), 1..6)) {
        let facts = facts("node1");
        let desired = compile(&view, &facts);
        let mut tables = programmed_tables(&desired);
        let space = FamilyTable::new(Family::V4, Table::Nat);
        let foreign: ObservedRule = Rule::commented("foreign").jump("DOCKER").into();
        let chains = tables.observed.chains.get_mut(&space).unwrap();
        chains.get_mut("PREROUTING").unwrap().insert(0, foreign.clone());
        for (index, kind) in tampering {
            let chain_names: Vec<String> = chains.keys().cloned().collect();
            let name = chain_names[index % chain_names.len()].clone();
            match kind {
                0 => { chains.get_mut(&name).unwrap().retain(|line| *line == foreign); }
                1 if facts.names.owns(&name) => { chains.remove(&name); }
                2 => { chains.get_mut(&name).unwrap().push(ObservedRule { rule: None, text: "-i eth9 -j KUBE-MARK-MASQ".into() }); }
                _ => { let copy = chains[&name].clone(); chains.get_mut(&name).unwrap().extend(copy.into_iter().filter(|line| *line != foreign)); }
            }
        }
        let ops = diff(&tables.observed, &desired, DiffStyle::Edit);
        tables.execute(&ops).unwrap();
        prop_assert_eq!(remaining_ops(&tables, &desired), vec![]);
        prop_assert_eq!(tables.observed.chain(space, "PREROUTING").iter().filter(|line| **line == foreign).count(), 1);
        let ops = cleanup(&tables.observed, &facts.names);
        tables.execute(&ops).unwrap();
        for (space, chains) in &tables.observed.chains {
            for (chain, lines) in chains {
                prop_assert!(!facts.names.owns(chain), "{} in {}", chain, space);
                prop_assert!(lines.iter().all(|line| *line == foreign));
            }
        }
        prop_assert_eq!(tables.observed.chain(space, "PREROUTING"), &[foreign]);
    }

    #[test]
    fn rules_round_trip_through_parser(view in any_view()) {
        let facts = facts("node1");
        let desired = compile(&view, &facts);
        for rules in desired.services.values().flat_map(|rules| Family::ALL.map(|family| rules.family(family))) {
            for rule in rules.chains.values().flatten().chain(rules.entries.iter().map(|(_, rule)| rule)) {
                let parsed = parse::parse_rule(&rule.to_string());
                prop_assert_eq!(parsed.as_ref(), Some(rule));
            }
        }
    }

    #[test]
    fn names_cannot_inject_restore_commands(name in ".{0,80}", port in ".{0,20}") {
        let item = ServiceItem { name, namespace: "n\n-A INPUT -j DROP".into(), cluster_ips: vec!["10.96.0.1".into()], ports: vec![ServicePort { name: port, port: 80, ..ServicePort::default() }], ..ServiceItem::default() };
        let desired = compile(&crate::common::view(&[(item, vec![])]), &facts("node1"));
        let text = restore::render(&diff(&Tables::default().observed, &desired, DiffStyle::Edit), Family::V4);
        for line in text.lines() {
            prop_assert!(line == "*nat" || line == "*filter" || line == "COMMIT" || line.starts_with(":KUBE-") || line.starts_with("-A KUBE-") || (line.starts_with("-I ") && line.contains("-j KUBE-")), "{}", line);
        }
    }
}

#[test]
fn chain_prefixes_are_independent() {
    let default_prefix = facts("node1");
    let other_prefix = NodeFacts { names: ChainNames::new("FLEAD").unwrap(), ..facts("node1") };
    let view = crate::common::view(&[(
        crate::common::service("a", "10.96.0.1", &["80/TCP"]),
        vec![crate::common::endpoint("10.244.0.1", "node1", &["80/TCP"])],
    )]);
    let mut tables = programmed_tables(&compile(&view, &default_prefix));
    let before = tables.clone();
    tables.execute(&diff(&tables.observed, &compile(&view, &other_prefix), DiffStyle::Edit)).unwrap();
    assert!(remaining_ops(&tables, &compile(&view, &default_prefix)).is_empty());
    tables.execute(&cleanup(&tables.observed, &other_prefix.names)).unwrap();
    assert_eq!(tables.observed, before.observed);
}

#[test]
fn deletes_exactly_the_stale_udp_flows_after_rule_changes() {
    let facts = facts("node1");
    let view_with_dns = |endpoints: &[&str]| {
        let endpoints =
            endpoints.iter().map(|address| crate::common::endpoint(address, "node1", &["53/UDP"])).collect();
        crate::common::view(&[
            (crate::common::service("dns", "10.96.0.53", &["53/UDP"]), endpoints),
            (
                crate::common::service("web", "10.96.0.80", &["80/TCP"]),
                vec![crate::common::endpoint("10.244.0.9", "node1", &["80/TCP"])],
            ),
        ])
    };
    let stale_flows = |from: &NodeView, to: &NodeView| {
        let mut tables = programmed_tables(&compile(from, &facts));
        let mut desired = compile(from, &facts);
        let step = desired.update_all(to);
        assert!(step.complete);
        let ops = step.ops;
        let full_diff = diff(&tables.observed, &compile(to, &facts), DiffStyle::Edit);
        let flows = |ops: &[Op]| {
            ops.iter()
                .filter_map(|op| if let Op::Forget(flows) = op { Some(flows.to_string()) } else { None })
                .collect::<Vec<_>>()
        };
        assert_eq!(flows(&ops), flows(&full_diff), "the incremental update and the full diff must agree");
        assert!(
            ops.iter().rev().skip_while(|op| matches!(op, Op::Forget(_))).all(|op| !matches!(op, Op::Forget(_))),
            "conntrack cleanup must come last"
        );
        tables.execute(&ops).unwrap();
        flows(&ops)
    };
    let stale_message = |endpoint: &str| format!("flows to UDP 10.96.0.53:53 answered by {endpoint} may be stale");
    assert_eq!(
        stale_flows(&view_with_dns(&["10.244.0.1", "10.244.0.2"]), &view_with_dns(&["10.244.0.2"])),
        [stale_message("10.244.0.1:53")]
    );
    assert_eq!(
        stale_flows(&view_with_dns(&["10.244.0.2"]), &view_with_dns(&[])),
        [stale_message("10.244.0.2:53")],
        "removing the last endpoint must delete its flows (kubernetes#139628)"
    );
    assert_eq!(
        stale_flows(&view_with_dns(&["10.244.0.2"]), &crate::common::view(&[])),
        [stale_message("10.244.0.2:53")],
        "deleting the Service must delete its flows (kubernetes#141275)"
    );
    assert_eq!(
        stale_flows(&view_with_dns(&[]), &view_with_dns(&["10.244.0.2"])),
        ["flows to UDP 10.96.0.53:53 from before there were rules may be stale"]
    );
    assert_eq!(
        stale_flows(&view_with_dns(&["10.244.0.2"]), &view_with_dns(&["10.244.0.2", "10.244.0.1"])),
        Vec::<String>::new()
    );
}
