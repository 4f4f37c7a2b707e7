//! Traces packets through the planned rules of each data plane. Covers the data plane contract, broken rules, and
//! foreign rules, whose effect the tracer must never guess.

use crate::common::contract::{Client, node_facts};
use crate::common::traced_contract::{client_address, simulate_programming, trace_planned_rules};
use crate::common::{endpoint, service, view};
use fairlead_agent::plan::iptables::observed::ObservedRule;
use fairlead_agent::plan::iptables::{FamilyTable, Table};
use fairlead_agent::plan::nftables::Set;
use fairlead_agent::plan::service::Protocol;
use fairlead_agent::plan::trace::{Packet, PacketTrace, TraceOutcome};
use fairlead_agent::plan::{DiffStyle, Family, IptablesPlane, IpvsPlane, NftablesPlane, Plane, compile};
use fairlead_proto::v1::{Endpoint, ServiceItem};

#[test]
fn iptables_rules_satisfy_contract() {
    let (failures, count) = trace_planned_rules::<IptablesPlane>();
    assert!(failures.is_empty(), "{} of {count} cases:\n{}", failures.len(), failures.join("\n"));
    assert!(count >= 150, "{count}");
}

#[test]
fn nftables_rules_satisfy_contract() {
    let (failures, count) = trace_planned_rules::<NftablesPlane>();
    assert!(failures.is_empty(), "{} of {count} cases:\n{}", failures.len(), failures.join("\n"));
    assert!(count >= 150, "{count}");
}

#[test]
fn ipvs_rules_satisfy_contract() {
    let (failures, count) = trace_planned_rules::<IpvsPlane>();
    assert!(failures.is_empty(), "{} of {count} cases:\n{}", failures.len(), failures.join("\n"));
    assert!(count >= 150, "{count}");
}

/// Traces a packet through a kernel that has both nftables and IPVS rules. nftables translates it first, at priority
/// -100. IPVS, at priority 98, handles it if it is still addressed locally, and the static rules of the IPVS plane see
/// the translated packet.
fn trace_both_planes(
    nftables: &<NftablesPlane as Plane>::Observed,
    ipvs: &<IpvsPlane as Plane>::Observed,
    packet: &Packet,
) -> PacketTrace {
    let mut combined = NftablesPlane::trace(nftables, &node_facts(), std::slice::from_ref(packet)).remove(0);
    for (end, share) in std::mem::take(&mut combined.ends) {
        let TraceOutcome::Reaches { destination, masqueraded } = end else {
            *combined.ends.entry(end).or_default() += share;
            continue;
        };
        let translated = Packet { destination, ..packet.clone() };
        let ipvs_trace = IpvsPlane::trace(ipvs, &node_facts(), &[translated]).remove(0);
        for (mut end, ipvs_share) in ipvs_trace.ends {
            if let TraceOutcome::Reaches { masqueraded: ipvs_masqueraded, .. } = &mut end {
                *ipvs_masqueraded |= masqueraded;
            }
            *combined.ends.entry(end).or_default() += share * ipvs_share;
        }
        combined.steps.extend(ipvs_trace.steps);
    }
    combined
}

/// Uses the in-memory model, because no test kernel has both IPVS and nftables. nftables tables are added and removed
/// in one transaction, whereas IPVS state changes one operation at a time.
#[test]
fn contract_holds_throughout_switch_between_ipvs_and_nftables() {
    let services = view(&crate::common::traced_contract::services());
    let nftables = simulate_programming(&compile::<NftablesPlane>(&services, &node_facts()));
    let ipvs = compile::<IpvsPlane>(&services, &node_facts());
    let intact = simulate_programming(&ipvs);
    let assert_contract =
        |nftables: &<NftablesPlane as Plane>::Observed, ipvs: &<IpvsPlane as Plane>::Observed, stage: &str| {
            let (failures, count) =
                crate::common::traced_contract::trace_cases(|packet| trace_both_planes(nftables, ipvs, packet));
            assert!(failures.is_empty(), "{stage}: {} of {count} cases:\n{}", failures.len(), failures.join("\n"));
        };
    let no_nftables = Default::default();
    assert_contract(&no_nftables, &intact, "IPVS alone");
    let mut steps = 0;
    for (initial, ops) in [
        (Default::default(), IpvsPlane::diff(&Default::default(), &ipvs, DiffStyle::Edit)),
        (intact.clone(), fairlead_agent::plan::ipvs::diff::cleanup(&intact)),
    ] {
        let mut current: <IpvsPlane as Plane>::Observed = initial;
        // Operations with the same `execution_order` may run in any order, so check halfway through each group.
        for group in ops.chunk_by(|op, next| op.execution_order() == next.execution_order()) {
            let (first, second) = group.split_at(group.len().div_ceil(2));
            fairlead_agent::kernel::ipvs_model::execute(&mut current, first).unwrap();
            assert_contract(&nftables, &current, &format!("after {}", first.last().unwrap()));
            fairlead_agent::kernel::ipvs_model::execute(&mut current, second).unwrap();
            steps += 1;
        }
        assert_contract(&nftables, &current, "at the end");
    }
    assert!(steps >= 16, "{steps}");
    // Control: without nftables, half-built IPVS state violates the contract, which is why the order matters.
    let mut half_built = <IpvsPlane as Plane>::Observed::default();
    let ops = IpvsPlane::diff(&half_built, &ipvs, DiffStyle::Edit);
    fairlead_agent::kernel::ipvs_model::execute(&mut half_built, &ops[..ops.len() / 2]).unwrap();
    assert!(
        !crate::common::traced_contract::trace_cases(|packet| trace_both_planes(&no_nftables, &half_built, packet))
            .0
            .is_empty()
    );
}

#[test]
fn trace_reveals_broken_ipvs_state() {
    let intact = simulate_programming(&compile::<IpvsPlane>(&view(&[web()]), &node_facts()));
    let destination = "10.96.0.10:80";
    assert_eq!(
        outcome(&trace::<IpvsPlane>(&intact, Client::Outside, destination), destination),
        ["10.244.1.2:8080 75", "10.244.2.2:8080 25"]
    );
    let mut broken = intact.clone();
    broken.servers.values_mut().for_each(|server| server.reals.values_mut().for_each(|weight| *weight = 0));
    assert_eq!(outcome(&trace::<IpvsPlane>(&broken, Client::Outside, destination), destination), ["rejected 100"]);
    let mut broken = intact.clone();
    broken.routes.clear();
    assert_eq!(outcome(&trace::<IpvsPlane>(&broken, Client::Outside, destination), destination), ["dropped 100"]);
    let mut broken = intact.clone();
    broken.families.values_mut().for_each(|tables| drop(tables.sets.remove(&fairlead_agent::plan::ipvs::Set::Served)));
    assert_eq!(outcome(&trace::<IpvsPlane>(&broken, Client::Outside, destination), destination), ["rejected 100"]);
    let mut with_foreign_rule = intact;
    let chains = with_foreign_rule.families.values_mut().flat_map(|tables| tables.chains.values_mut());
    chains.for_each(|lines| lines.insert(0, "-m set --match-set x src -j ACCEPT".into()));
    assert_eq!(
        outcome(&trace::<IpvsPlane>(&with_foreign_rule, Client::Outside, destination), destination),
        ["unknown 100"]
    );
}

fn web() -> (ServiceItem, Vec<Endpoint>) {
    let weighted = |pod: u8, weight| Endpoint {
        weight: Some(weight),
        ..endpoint(&format!("10.244.{pod}.2"), "node1", &["http:8080/TCP"])
    };
    (service("web", "10.96.0.10", &["http:80/TCP"]), vec![weighted(1, 3), weighted(2, 1)])
}

fn packet(from: Client, destination: &str) -> Packet {
    let source = client_address(from, Family::V4);
    Packet { source, destination: destination.parse().unwrap(), protocol: Protocol::Tcp, remembered: None }
}

fn trace<P: Plane>(observed: &P::Observed, from: Client, destination: &str) -> PacketTrace {
    P::trace(observed, &node_facts(), &[packet(from, destination)]).remove(0)
}

/// Formats each outcome with its probability in percent, such as "10.244.1.2:8080 75".
fn outcome(traced: &PacketTrace, destination: &str) -> Vec<String> {
    let outcome = traced.outcome(destination.parse().unwrap());
    outcome.into_iter().map(|(end, share)| format!("{end} {:.0}", share * 100.0)).collect()
}

fn effects(traced: &PacketTrace) -> String {
    traced.steps.iter().map(|step| format!("{} {}: {}\n", step.hook, step.chain, step.effect)).collect()
}

#[test]
fn trace_steps_describe_each_rule() {
    let services = [web()];
    let observed = simulate_programming(&compile::<NftablesPlane>(&view(&services), &node_facts()));
    let traced = trace::<NftablesPlane>(&observed, Client::Outside, "10.96.0.10:80");
    assert_eq!(outcome(&traced, "10.96.0.10:80"), ["10.244.1.2:8080 75", "10.244.2.2:8080 25"]);
    insta::assert_snapshot!("steps_nftables", effects(&traced));
    let observed = simulate_programming(&compile::<IptablesPlane>(&view(&services), &node_facts()));
    let traced = trace::<IptablesPlane>(&observed, Client::Outside, "10.96.0.10:80");
    assert_eq!(outcome(&traced, "10.96.0.10:80"), ["10.244.1.2:8080 75", "10.244.2.2:8080 25"]);
    insta::assert_snapshot!("steps_iptables", effects(&traced));
}

/// Simulates flushed maps and a half-applied update.
#[test]
fn trace_reveals_broken_nftables_state() {
    let intact = simulate_programming(&compile::<NftablesPlane>(&view(&[web()]), &node_facts()));
    for (set, verdict, expected_step) in [
        (Set::Frontends, "rejected 100", "10.96.0.10 . tcp . 80 is not in frontends"),
        (Set::Pools, "rejected 100", "pool 1 is not in pools"),
        (Set::Endpoints(Protocol::Tcp), "rejected 100", "randomly selects one of 4 slots of pool 1, 4 empty"),
    ] {
        let mut broken = intact.clone();
        let table = broken.tables.get_mut(&Family::V4).unwrap();
        table.elements.retain(|(element_set, _), _| *element_set != set);
        let traced = trace::<NftablesPlane>(&broken, Client::Pod1, "10.96.0.10:80");
        assert_eq!(outcome(&traced, "10.96.0.10:80"), [verdict], "{set:?}");
        assert!(effects(&traced).contains(expected_step), "{expected_step}: {}", effects(&traced));
    }
    let mut missing_slot = intact.clone();
    let table = missing_slot.tables.get_mut(&Family::V4).unwrap();
    let last = table.elements.keys().rfind(|(set, _)| matches!(set, Set::Endpoints(_))).unwrap().clone();
    table.elements.remove(&last);
    let traced = trace::<NftablesPlane>(&missing_slot, Client::Pod1, "10.96.0.10:80");
    let total: f64 = traced.ends.values().sum();
    assert!((total - 1.0).abs() < 1e-9, "an empty slot must fall back to slot 0: {:?}", traced.ends);
    assert!(traced.ends.keys().all(|verdict| matches!(verdict, TraceOutcome::Reaches { .. })), "{:?}", traced.ends);
    assert_eq!(
        outcome(&trace::<NftablesPlane>(&Default::default(), Client::Pod1, "10.96.0.10:80"), "10.96.0.10:80"),
        ["unserved 100"]
    );
}

#[test]
fn trace_never_guesses_at_foreign_rules() {
    let intact = simulate_programming(&compile::<NftablesPlane>(&view(&[web()]), &node_facts()));
    let mut with_foreign_rule = intact.clone();
    let chains = &mut with_foreign_rule.tables.get_mut(&Family::V4).unwrap().structure.chains;
    chains.get_mut("services").unwrap().insert(1, "ip saddr 10.0.0.1 counter packets 0 bytes 0 drop".into());
    let traced = trace::<NftablesPlane>(&with_foreign_rule, Client::Pod1, "10.96.0.10:80");
    assert_eq!(outcome(&traced, "10.96.0.10:80"), ["unknown 100"]);
    assert!(effects(&traced).contains("unknown rule"), "{}", effects(&traced));
    let mut with_foreign_rule = intact;
    let chains = &mut with_foreign_rule.tables.get_mut(&Family::V4).unwrap().structure.chains;
    chains
        .insert("odd".into(), vec!["type filter hook ingress device \"eth0\" priority filter; policy accept;".into()]);
    assert_eq!(
        outcome(&trace::<NftablesPlane>(&with_foreign_rule, Client::Pod1, "10.96.0.10:80"), "10.96.0.10:80"),
        ["unknown 100"]
    );

    let intact = simulate_programming(&compile::<IptablesPlane>(&view(&[web()]), &node_facts()));
    let nat = FamilyTable::new(Family::V4, Table::Nat);
    let line = |text: &str| ObservedRule { rule: None, text: text.into() };
    let mut with_foreign_rule = intact.clone();
    let chains = with_foreign_rule.chains.get_mut(&nat).unwrap();
    chains.get_mut("PREROUTING").unwrap().insert(0, line("-m set --match-set x src -j DOCKER"));
    let traced = trace::<IptablesPlane>(&with_foreign_rule, Client::Pod1, "10.96.0.10:80");
    assert_eq!(
        traced.outcome("10.96.0.10:80".parse().unwrap()).len(),
        2,
        "a foreign rule in a built-in chain must be skipped"
    );
    assert!(
        effects(&traced).starts_with("nat PREROUTING PREROUTING: skipped: not a Fairlead rule\n"),
        "{}",
        effects(&traced)
    );
    let chains = with_foreign_rule.chains.get_mut(&nat).unwrap();
    chains.get_mut("KUBE-SERVICES").unwrap().insert(0, line("-m set --match-set x src -j ACCEPT"));
    let traced = trace::<IptablesPlane>(&with_foreign_rule, Client::Pod1, "10.96.0.10:80");
    assert_eq!(outcome(&traced, "10.96.0.10:80"), ["unknown 100"]);
}

/// The tracer looks rules up in long chains instead of scanning them, which must not change the outcome.
#[test]
fn traces_correctly_among_many_services() {
    let mut services = vec![web()];
    for index in 0..400 {
        let item =
            service(&format!("other{index}"), &format!("10.97.{}.{}", index / 200, index % 200 + 1), &["http:80/TCP"]);
        services.push((ServiceItem { r#type: "NodePort".into(), ..item }, vec![]));
        services.last_mut().unwrap().0.ports[0].node_port = 30_000 + index;
    }
    services[0].0.r#type = "NodePort".into();
    services[0].0.ports[0].node_port = 32_000;
    let observed = simulate_programming(&compile::<IptablesPlane>(&view(&services), &node_facts()));
    for (destination, expected) in [
        ("10.96.0.10:80", &["10.244.1.2:8080 75", "10.244.2.2:8080 25"][..]),
        ("192.0.2.1:32000", &["10.244.1.2:8080 75", "10.244.2.2:8080 25"]),
        ("192.0.2.1:30399", &["rejected 100"]),
        ("10.97.1.5:80", &["rejected 100"]),
        ("10.96.9.9:80", &["dropped 100"]),
    ] {
        assert_eq!(
            outcome(&trace::<IptablesPlane>(&observed, Client::Outside, destination), destination),
            expected,
            "{destination}"
        );
    }
}
