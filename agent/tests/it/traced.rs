//! Traces packets through the planned rules of each data plane. Covers the data plane contract, broken rules, and
//! foreign rules, whose effect the tracer must never guess.

use crate::common::cases::{Asker, node};
use crate::common::traced::{held, hold_intent, source};
use crate::common::{endpoint, service, view};
use fairlead_agent::plan::iptables::observed::Line;
use fairlead_agent::plan::iptables::{Space, Table};
use fairlead_agent::plan::nftables::Set;
use fairlead_agent::plan::service::Protocol;
use fairlead_agent::plan::trace::{End, Packet, Traced};
use fairlead_agent::plan::{Family, IptablesPlane, IpvsPlane, NftablesPlane, Plane, Style, compile};
use fairlead_proto::v1::{Endpoint, ServiceItem};

#[test]
fn iptables_rules_satisfy_contract() {
    let (wrong, count) = hold_intent::<IptablesPlane>();
    assert!(wrong.is_empty(), "{} of {count} cases:\n{}", wrong.len(), wrong.join("\n"));
    assert!(count >= 150, "{count}");
}

#[test]
fn nftables_rules_satisfy_contract() {
    let (wrong, count) = hold_intent::<NftablesPlane>();
    assert!(wrong.is_empty(), "{} of {count} cases:\n{}", wrong.len(), wrong.join("\n"));
    assert!(count >= 150, "{count}");
}

#[test]
fn ipvs_rules_satisfy_contract() {
    let (wrong, count) = hold_intent::<IpvsPlane>();
    assert!(wrong.is_empty(), "{} of {count} cases:\n{}", wrong.len(), wrong.join("\n"));
    assert!(count >= 150, "{count}");
}

/// Traces a packet through a kernel that has both nftables and IPVS rules. nftables translates it first, at priority
/// -100. IPVS, at priority 98, handles it if it is still addressed locally, and the static rules of the IPVS plane see
/// the translated packet.
fn follow_both(
    (nftables, ipvs): (&<NftablesPlane as Plane>::Observed, &<IpvsPlane as Plane>::Observed),
    packet: &Packet,
) -> Traced {
    let mut both = NftablesPlane::trace(nftables, &node(), std::slice::from_ref(packet)).remove(0);
    for (end, share) in std::mem::take(&mut both.ends) {
        let End::Reaches { destination, masqueraded } = end else {
            *both.ends.entry(end).or_default() += share;
            continue;
        };
        let next = Packet { destination, ..packet.clone() };
        let then = IpvsPlane::trace(ipvs, &node(), &[next]).remove(0);
        for (mut end, part) in then.ends {
            if let End::Reaches { masqueraded: by_ipvs, .. } = &mut end {
                *by_ipvs |= masqueraded;
            }
            *both.ends.entry(end).or_default() += share * part;
        }
        both.steps.extend(then.steps);
    }
    both
}

/// Uses the model, because no test kernel has both. nftables tables are added and removed in one transaction, whereas
/// IPVS state changes one operation at a time.
#[test]
fn contract_holds_throughout_switch_between_ipvs_and_nftables() {
    let services = view(&crate::common::traced::services());
    let nftables = held(&compile::<NftablesPlane>(&services, &node()));
    let ipvs = compile::<IpvsPlane>(&services, &node());
    let whole = held(&ipvs);
    let holds = |nftables: &<NftablesPlane as Plane>::Observed, ipvs: &<IpvsPlane as Plane>::Observed, when: &str| {
        let (wrong, count) = crate::common::traced::hold_by(|packet| follow_both((nftables, ipvs), packet));
        assert!(wrong.is_empty(), "{when}: {} of {count} cases:\n{}", wrong.len(), wrong.join("\n"));
    };
    let nothing = Default::default();
    holds(&nothing, &whole, "IPVS alone");
    let mut steps = 0;
    for (from, ops) in [
        (Default::default(), IpvsPlane::diff(&Default::default(), &ipvs, Style::Edit)),
        (whole.clone(), fairlead_agent::plan::ipvs::diff::cleanup(&whole)),
    ] {
        let mut now: <IpvsPlane as Plane>::Observed = from;
        // Operations of equal rank may run in any order, so check a state halfway through each group.
        for same in ops.chunk_by(|one, next| one.rank() == next.rank()) {
            let (first, second) = same.split_at(same.len().div_ceil(2));
            fairlead_agent::kernel::ipvs_model::execute(&mut now, first).unwrap();
            holds(&nftables, &now, &format!("after {}", first.last().unwrap()));
            fairlead_agent::kernel::ipvs_model::execute(&mut now, second).unwrap();
            steps += 1;
        }
        holds(&nftables, &now, "at the end");
    }
    assert!(steps >= 16, "{steps}");
    // Control: without nftables, half-built IPVS state violates the contract, which is why the order matters.
    let mut half = <IpvsPlane as Plane>::Observed::default();
    let ops = IpvsPlane::diff(&half, &ipvs, Style::Edit);
    fairlead_agent::kernel::ipvs_model::execute(&mut half, &ops[..ops.len() / 2]).unwrap();
    assert!(!crate::common::traced::hold_by(|packet| follow_both((&nothing, &half), packet)).0.is_empty());
}

#[test]
fn trace_reveals_broken_ipvs_state() {
    let whole = held(&compile::<IpvsPlane>(&view(&[web()]), &node()));
    let to = "10.96.0.10:80";
    assert_eq!(outcome(&trace::<IpvsPlane>(&whole, Asker::Out, to), to), ["10.244.1.2:8080 75", "10.244.2.2:8080 25"]);
    let mut broken = whole.clone();
    broken.servers.values_mut().for_each(|server| server.reals.values_mut().for_each(|weight| *weight = 0));
    assert_eq!(outcome(&trace::<IpvsPlane>(&broken, Asker::Out, to), to), ["rejected 100"]);
    let mut broken = whole.clone();
    broken.routes.clear();
    assert_eq!(outcome(&trace::<IpvsPlane>(&broken, Asker::Out, to), to), ["dropped 100"]);
    let mut broken = whole.clone();
    broken.families.values_mut().for_each(|tables| drop(tables.sets.remove(&fairlead_agent::plan::ipvs::Set::Served)));
    assert_eq!(outcome(&trace::<IpvsPlane>(&broken, Asker::Out, to), to), ["rejected 100"]);
    let mut strange = whole;
    let chains = strange.families.values_mut().flat_map(|tables| tables.chains.values_mut());
    chains.for_each(|lines| lines.insert(0, "-m set --match-set x src -j ACCEPT".into()));
    assert_eq!(outcome(&trace::<IpvsPlane>(&strange, Asker::Out, to), to), ["unknown 100"]);
}

fn web() -> (ServiceItem, Vec<Endpoint>) {
    let weighted = |pod: u8, weight| Endpoint {
        weight: Some(weight),
        ..endpoint(&format!("10.244.{pod}.2"), "node1", &["http:8080/TCP"])
    };
    (service("web", "10.96.0.10", &["http:80/TCP"]), vec![weighted(1, 3), weighted(2, 1)])
}

fn packet(from: Asker, to: &str) -> Packet {
    let source = source(from, Family::V4);
    Packet { source, destination: to.parse().unwrap(), protocol: Protocol::Tcp, remembered: None }
}

fn trace<P: Plane>(observed: &P::Observed, from: Asker, to: &str) -> Traced {
    P::trace(observed, &node(), &[packet(from, to)]).remove(0)
}

/// Formats each outcome with its probability in percent, such as "10.244.1.2:8080 75".
fn outcome(traced: &Traced, to: &str) -> Vec<String> {
    let outcome = traced.outcome(to.parse().unwrap());
    outcome.into_iter().map(|(end, share)| format!("{end} {:.0}", share * 100.0)).collect()
}

fn effects(traced: &Traced) -> String {
    traced.steps.iter().map(|step| format!("{} {}: {}\n", step.hook, step.chain, step.effect)).collect()
}

#[test]
fn trace_steps_describe_each_rule() {
    let services = [web()];
    let observed = held(&compile::<NftablesPlane>(&view(&services), &node()));
    let traced = trace::<NftablesPlane>(&observed, Asker::Out, "10.96.0.10:80");
    assert_eq!(outcome(&traced, "10.96.0.10:80"), ["10.244.1.2:8080 75", "10.244.2.2:8080 25"]);
    insta::assert_snapshot!("steps_nftables", effects(&traced));
    let observed = held(&compile::<IptablesPlane>(&view(&services), &node()));
    let traced = trace::<IptablesPlane>(&observed, Asker::Out, "10.96.0.10:80");
    assert_eq!(outcome(&traced, "10.96.0.10:80"), ["10.244.1.2:8080 75", "10.244.2.2:8080 25"]);
    insta::assert_snapshot!("steps_iptables", effects(&traced));
}

/// Simulates flushed maps and a half-applied update.
#[test]
fn trace_reveals_broken_nftables_state() {
    let whole = held(&compile::<NftablesPlane>(&view(&[web()]), &node()));
    for (set, end, says) in [
        (Set::Frontends, "rejected 100", "10.96.0.10 . tcp . 80 is not in frontends"),
        (Set::Pools, "rejected 100", "pool 1 is not in pools"),
        (Set::Endpoints(Protocol::Tcp), "rejected 100", "draws one of 4 slots of pool 1, nothing in 4"),
    ] {
        let mut broken = whole.clone();
        let table = broken.tables.get_mut(&Family::V4).unwrap();
        table.elements.retain(|(of, _), _| *of != set);
        let traced = trace::<NftablesPlane>(&broken, Asker::Pod1, "10.96.0.10:80");
        assert_eq!(outcome(&traced, "10.96.0.10:80"), [end], "{set:?}");
        assert!(effects(&traced).contains(says), "{says}: {}", effects(&traced));
    }
    let mut holed = whole.clone();
    let table = holed.tables.get_mut(&Family::V4).unwrap();
    let last = table.elements.keys().rfind(|(set, _)| matches!(set, Set::Endpoints(_))).unwrap().clone();
    table.elements.remove(&last);
    let traced = trace::<NftablesPlane>(&holed, Asker::Pod1, "10.96.0.10:80");
    let total: f64 = traced.ends.values().sum();
    assert!((total - 1.0).abs() < 1e-9, "an empty slot must fall back to slot 0: {:?}", traced.ends);
    assert!(traced.ends.keys().all(|end| matches!(end, End::Reaches { .. })), "{:?}", traced.ends);
    assert_eq!(
        outcome(&trace::<NftablesPlane>(&Default::default(), Asker::Pod1, "10.96.0.10:80"), "10.96.0.10:80"),
        ["unserved 100"]
    );
}

#[test]
fn trace_never_guesses_at_foreign_rules() {
    let whole = held(&compile::<NftablesPlane>(&view(&[web()]), &node()));
    let mut strange = whole.clone();
    let chains = &mut strange.tables.get_mut(&Family::V4).unwrap().structure.chains;
    chains.get_mut("services").unwrap().insert(1, "ip saddr 10.0.0.1 counter packets 0 bytes 0 drop".into());
    let traced = trace::<NftablesPlane>(&strange, Asker::Pod1, "10.96.0.10:80");
    assert_eq!(outcome(&traced, "10.96.0.10:80"), ["unknown 100"]);
    assert!(effects(&traced).contains("unknown rule"), "{}", effects(&traced));
    let mut strange = whole;
    let chains = &mut strange.tables.get_mut(&Family::V4).unwrap().structure.chains;
    chains
        .insert("odd".into(), vec!["type filter hook ingress device \"eth0\" priority filter; policy accept;".into()]);
    assert_eq!(
        outcome(&trace::<NftablesPlane>(&strange, Asker::Pod1, "10.96.0.10:80"), "10.96.0.10:80"),
        ["unknown 100"]
    );

    let whole = held(&compile::<IptablesPlane>(&view(&[web()]), &node()));
    let nat = Space::new(Family::V4, Table::Nat);
    let line = |text: &str| Line { rule: None, text: text.into() };
    let mut strange = whole.clone();
    let chains = strange.chains.get_mut(&nat).unwrap();
    chains.get_mut("PREROUTING").unwrap().insert(0, line("-m set --match-set x src -j DOCKER"));
    let traced = trace::<IptablesPlane>(&strange, Asker::Pod1, "10.96.0.10:80");
    assert_eq!(
        traced.outcome("10.96.0.10:80".parse().unwrap()).len(),
        2,
        "a foreign rule in a built-in chain must be skipped"
    );
    assert!(
        effects(&traced).starts_with("nat PREROUTING PREROUTING: not ours: not followed\n"),
        "{}",
        effects(&traced)
    );
    let chains = strange.chains.get_mut(&nat).unwrap();
    chains.get_mut("KUBE-SERVICES").unwrap().insert(0, line("-m set --match-set x src -j ACCEPT"));
    let traced = trace::<IptablesPlane>(&strange, Asker::Pod1, "10.96.0.10:80");
    assert_eq!(outcome(&traced, "10.96.0.10:80"), ["unknown 100"]);
}

/// The tracer looks rules up in long chains instead of scanning them, which must not change the outcome.
#[test]
fn traces_correctly_among_many_services() {
    let mut services = vec![web()];
    for n in 0..400 {
        let item = service(&format!("other{n}"), &format!("10.97.{}.{}", n / 200, n % 200 + 1), &["http:80/TCP"]);
        services.push((ServiceItem { r#type: "NodePort".into(), ..item }, vec![]));
        services.last_mut().unwrap().0.ports[0].node_port = 30_000 + n;
    }
    services[0].0.r#type = "NodePort".into();
    services[0].0.ports[0].node_port = 32_000;
    let observed = held(&compile::<IptablesPlane>(&view(&services), &node()));
    for (to, ends) in [
        ("10.96.0.10:80", &["10.244.1.2:8080 75", "10.244.2.2:8080 25"][..]),
        ("192.0.2.1:32000", &["10.244.1.2:8080 75", "10.244.2.2:8080 25"]),
        ("192.0.2.1:30399", &["rejected 100"]),
        ("10.97.1.5:80", &["rejected 100"]),
        ("10.96.9.9:80", &["dropped 100"]),
    ] {
        assert_eq!(outcome(&trace::<IptablesPlane>(&observed, Asker::Out, to), to), ends, "{to}");
    }
}
