//! Packets traced through what the planes would have a kernel hold: the whole contract, what a break looks like, and that
//! a rule of somebody else's is never guessed at.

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
fn the_contract_traced_iptables() {
    let (wrong, count) = hold_intent::<IptablesPlane>();
    assert!(wrong.is_empty(), "{} of {count} cases:\n{}", wrong.len(), wrong.join("\n"));
    assert!(count >= 150, "{count}");
}

#[test]
fn the_contract_traced_nftables() {
    let (wrong, count) = hold_intent::<NftablesPlane>();
    assert!(wrong.is_empty(), "{} of {count} cases:\n{}", wrong.len(), wrong.join("\n"));
    assert!(count >= 150, "{count}");
}

#[test]
fn the_contract_traced_ipvs() {
    let (wrong, count) = hold_intent::<IpvsPlane>();
    assert!(wrong.is_empty(), "{} of {count} cases:\n{}", wrong.len(), wrong.join("\n"));
    assert!(count >= 150, "{count}");
}

/// What becomes of a packet where a kernel holds both: nftables rewrites at priority -100, IPVS takes at 98 what is still
/// for a local address, and the fixed rules of IPVS see whatever nftables left of the packet.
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

/// No test kernel has both. Tables of nftables come and go in one transaction; IPVS is built, and taken away, op by op.
#[test]
fn a_switch_between_ipvs_and_nftables_keeps_the_contract_at_every_step() {
    let services = view(&crate::common::traced::services());
    let nftables = held(&compile::<NftablesPlane>(&services, &node()));
    let ipvs = compile::<IpvsPlane>(&services, &node());
    let whole = held(&ipvs);
    let holds = |nftables: &<NftablesPlane as Plane>::Observed, ipvs: &<IpvsPlane as Plane>::Observed, when: &str| {
        let (wrong, count) = crate::common::traced::hold_by(|packet| follow_both((nftables, ipvs), packet));
        assert!(wrong.is_empty(), "{when}: {} of {count} cases:\n{}", wrong.len(), wrong.join("\n"));
    };
    let nothing = Default::default();
    holds(&nothing, &whole, "before nftables, and after it");
    let mut steps = 0;
    for (from, ops) in [
        (Default::default(), IpvsPlane::diff(&Default::default(), &ipvs, Style::Edit)),
        (whole.clone(), fairlead_agent::plan::ipvs::diff::cleanup(&whole)),
    ] {
        let mut now: <IpvsPlane as Plane>::Observed = from;
        // Ops of one rank may come in any order: half of them is a state like any other.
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
    // What the order is for: without nftables a half-built IPVS doesn't serve.
    let mut half = <IpvsPlane as Plane>::Observed::default();
    let ops = IpvsPlane::diff(&half, &ipvs, Style::Edit);
    fairlead_agent::kernel::ipvs_model::execute(&mut half, &ops[..ops.len() / 2]).unwrap();
    assert!(!crate::common::traced::hold_by(|packet| follow_both((&nothing, &half), packet)).0.is_empty());
}

#[test]
fn a_break_shows_in_ipvs() {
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

/// "10.244.1.2:8080 75" and the like.
fn outcome(traced: &Traced, to: &str) -> Vec<String> {
    let outcome = traced.outcome(to.parse().unwrap());
    outcome.into_iter().map(|(end, share)| format!("{end} {:.0}", share * 100.0)).collect()
}

fn effects(traced: &Traced) -> String {
    traced.steps.iter().map(|step| format!("{} {}: {}\n", step.hook, step.chain, step.effect)).collect()
}

#[test]
fn each_step_says_what_its_rule_did() {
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

/// What a flushed map or a half-applied change looks like.
#[test]
fn a_break_shows_in_nftables() {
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
    assert!((total - 1.0).abs() < 1e-9, "a draw of an empty slot falls back to slot 0: {:?}", traced.ends);
    assert!(traced.ends.keys().all(|end| matches!(end, End::Reaches { .. })), "{:?}", traced.ends);
    assert_eq!(
        outcome(&trace::<NftablesPlane>(&Default::default(), Asker::Pod1, "10.96.0.10:80"), "10.96.0.10:80"),
        ["unserved 100"]
    );
}

#[test]
fn a_rule_that_is_not_ours_is_never_guessed_at() {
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
        "a foreign rule is passed over, and said to be"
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

/// Long chains are looked up, not read: the same ends at many services.
#[test]
fn among_many_services_a_packet_still_finds_its_own() {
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
