//! Property tests of iptables compilation, diffing and incremental updates, over random views and sequences of views.

use crate::common::random::{any_view, between};
use crate::common::{facts, iptables as compile};
use fairlead_agent::kernel::model::Tables;
use fairlead_agent::plan::iptables::diff::{cleanup, diff};
use fairlead_agent::plan::iptables::observed::Line;
use fairlead_agent::plan::iptables::{Op, Rule, Space, Table, parse, restore};
use fairlead_agent::plan::{Family, IptablesPlane, Names, NodeFacts, Style};
use fairlead_proto::v1::{NodeDelta, ServiceItem, ServicePort};
use fairlead_proto::view::{NodeView, Touched};
use proptest::prelude::*;

type Desired = fairlead_agent::plan::Desired<IptablesPlane>;

fn programmed(desired: &Desired) -> Tables {
    let mut tables = Tables::default();
    tables.execute(&diff(&tables.observed, desired, Style::Edit)).unwrap();
    tables
}

/// Returns the operations that `tables` still needs to match `desired`. Unlike a direct comparison, this ignores the
/// order of the per-Service entries in shared chains.
fn content(tables: &Tables, desired: &Desired) -> Vec<Op> {
    diff(&tables.observed, desired, Style::Edit)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn applying_diff_converges(from in any_view(), to in any_view(), rewrite in any::<bool>()) {
        let facts = facts("node1");
        let mut tables = programmed(&compile(&from, &facts));
        let desired = compile(&to, &facts);
        let style = if rewrite { Style::Rewrite } else { Style::Edit };
        let ops = diff(&tables.observed, &desired, style);
        tables.execute(&ops).unwrap();
        prop_assert_eq!(content(&tables, &desired), vec![]);
        // The agent's chains must be the same as in a freshly programmed kernel.
        let fresh = programmed(&desired);
        for space in Space::ALL {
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
            let delta = if revision == 1 { NodeDelta { from: None, to: 1, ..next.to_delta() } } else { between(&view, next, (revision - 1, revision)) };
            let touched: Touched = view.fold(&NodeDelta { digest: Vec::new(), ..delta }).unwrap();
            match &mut desired {
                None => {
                    let first = compile(&view, &facts);
                    tables = programmed(&first);
                    desired = Some(first);
                }
                Some(desired) => {
                    let step = desired.update(&view, &touched.services);
                    if step.complete {
                        tables.execute(&step.ops).unwrap();
                    } else {
                        let ops = diff(&tables.observed, desired, Style::Edit);
                        tables.execute(&ops).unwrap();
                    }
                }
            }
            let scratch = compile(next, &facts);
            prop_assert_eq!(&desired.as_ref().unwrap().services, &scratch.services);
            prop_assert_eq!(content(&tables, &scratch), vec![]);
        }
    }

    #[test]
    fn repairs_drift_without_touching_foreign_rules(view in any_view(), harm in prop::collection::vec((0..40_usize, 0..4_u8), 1..6)) {
        let facts = facts("node1");
        let desired = compile(&view, &facts);
        let mut tables = programmed(&desired);
        let space = Space::new(Family::V4, Table::Nat);
        let foreign: Line = Rule::commented("foreign").jump("DOCKER").into();
        let chains = tables.observed.chains.get_mut(&space).unwrap();
        chains.get_mut("PREROUTING").unwrap().insert(0, foreign.clone());
        for (at, kind) in harm {
            let ours: Vec<String> = chains.keys().cloned().collect();
            let name = ours[at % ours.len()].clone();
            match kind {
                0 => { chains.get_mut(&name).unwrap().retain(|line| *line == foreign); }
                1 if facts.names.owns(&name) => { chains.remove(&name); }
                2 => { chains.get_mut(&name).unwrap().push(Line { rule: None, text: "-i eth9 -j KUBE-MARK-MASQ".into() }); }
                _ => { let copy = chains[&name].clone(); chains.get_mut(&name).unwrap().extend(copy.into_iter().filter(|line| *line != foreign)); }
            }
        }
        let ops = diff(&tables.observed, &desired, Style::Edit);
        tables.execute(&ops).unwrap();
        prop_assert_eq!(content(&tables, &desired), vec![]);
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
                let parsed = parse::rule(&rule.to_string());
                prop_assert_eq!(parsed.as_ref(), Some(rule));
            }
        }
    }

    #[test]
    fn names_cannot_inject_restore_commands(name in ".{0,80}", port in ".{0,20}") {
        let item = ServiceItem { name, namespace: "n\n-A INPUT -j DROP".into(), cluster_ips: vec!["10.96.0.1".into()], ports: vec![ServicePort { name: port, port: 80, ..ServicePort::default() }], ..ServiceItem::default() };
        let desired = compile(&crate::common::view(&[(item, vec![])]), &facts("node1"));
        let text = restore::render(&diff(&Tables::default().observed, &desired, Style::Edit), Family::V4);
        for line in text.lines() {
            prop_assert!(line == "*nat" || line == "*filter" || line == "COMMIT" || line.starts_with(":KUBE-") || line.starts_with("-A KUBE-") || (line.starts_with("-I ") && line.contains("-j KUBE-")), "{}", line);
        }
    }
}

#[test]
fn chain_prefixes_are_independent() {
    let mine = facts("node1");
    let other = NodeFacts { names: Names::new("FLEAD").unwrap(), ..facts("node1") };
    let view = crate::common::view(&[(
        crate::common::service("a", "10.96.0.1", &["80/TCP"]),
        vec![crate::common::endpoint("10.244.0.1", "node1", &["80/TCP"])],
    )]);
    let mut tables = programmed(&compile(&view, &mine));
    let before = tables.clone();
    tables.execute(&diff(&tables.observed, &compile(&view, &other), Style::Edit)).unwrap();
    assert!(content(&tables, &compile(&view, &mine)).is_empty());
    tables.execute(&cleanup(&tables.observed, &other.names)).unwrap();
    assert_eq!(tables.observed, before.observed);
}

#[test]
fn deletes_exactly_the_stale_udp_flows_after_rule_changes() {
    let facts = facts("node1");
    let udp = |endpoints: &[&str]| {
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
    let forgotten = |from: &NodeView, to: &NodeView| {
        let mut tables = programmed(&compile(from, &facts));
        let mut desired = compile(from, &facts);
        let step = desired.update_all(to);
        assert!(step.complete);
        let ops = step.ops;
        let whole = diff(&tables.observed, &compile(to, &facts), Style::Edit);
        let flows = |ops: &[Op]| {
            ops.iter()
                .filter_map(|op| if let Op::Forget(flows) = op { Some(flows.to_string()) } else { None })
                .collect::<Vec<_>>()
        };
        assert_eq!(flows(&ops), flows(&whole), "the incremental update and the full diff must agree");
        assert!(
            ops.iter().rev().skip_while(|op| matches!(op, Op::Forget(_))).all(|op| !matches!(op, Op::Forget(_))),
            "conntrack cleanup must come last"
        );
        tables.execute(&ops).unwrap();
        flows(&ops)
    };
    let gone = |endpoint: &str| format!("flows to UDP 10.96.0.53:53 answered by {endpoint} may be stale");
    assert_eq!(forgotten(&udp(&["10.244.0.1", "10.244.0.2"]), &udp(&["10.244.0.2"])), [gone("10.244.0.1:53")]);
    assert_eq!(
        forgotten(&udp(&["10.244.0.2"]), &udp(&[])),
        [gone("10.244.0.2:53")],
        "removing the last endpoint must delete its flows (kubernetes#139628)"
    );
    assert_eq!(
        forgotten(&udp(&["10.244.0.2"]), &crate::common::view(&[])),
        [gone("10.244.0.2:53")],
        "deleting the Service must delete its flows (kubernetes#141275)"
    );
    assert_eq!(
        forgotten(&udp(&[]), &udp(&["10.244.0.2"])),
        ["flows to UDP 10.96.0.53:53 from before there were rules may be stale"]
    );
    assert_eq!(forgotten(&udp(&["10.244.0.2"]), &udp(&["10.244.0.2", "10.244.0.1"])), Vec::<String>::new());
}
