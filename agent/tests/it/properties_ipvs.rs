//! Property tests of the IPVS data plane. Operations planned from random views are executed by an in-memory kernel
//! model.

use crate::common::contract::node_facts;
use crate::common::strategies::{any_view, delta_between};
use fairlead_agent::kernel::ipvs_model::execute;
use fairlead_agent::plan::ipvs::diff::cleanup;
use fairlead_agent::plan::ipvs::{Element, IpvsState, Op, SchedulerConfig, Set, VirtualServer, VirtualServerId};
use fairlead_agent::plan::service::Protocol;
use fairlead_agent::plan::{DiffStyle, Family, IpvsPlane, NodeFacts, Plane, compile};
use fairlead_proto::v1::{NodeDelta, ServiceItem};
use fairlead_proto::view::NodeView;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

type Desired = fairlead_agent::plan::Desired<IpvsPlane>;

fn diff(objects: &IpvsState, desired: &Desired) -> Vec<Op> {
    IpvsPlane::diff(objects, desired, DiffStyle::Edit)
}

fn converge(objects: &mut IpvsState, desired: &Desired) {
    let ops = diff(objects, desired);
    execute(objects, &ops).unwrap();
}

fn programmed(view: &NodeView, facts: &NodeFacts) -> (IpvsState, Desired) {
    let desired: Desired = compile(view, facts);
    let mut objects = foreign_objects();
    converge(&mut objects, &desired);
    (objects, desired)
}

/// Returns a kernel state with virtual servers that belong to other programs.
fn foreign_objects() -> IpvsState {
    let virtual_server = |text: &str| VirtualServerId::Address(Protocol::Tcp, text.parse().unwrap());
    IpvsState {
        foreign: BTreeSet::from([virtual_server("192.0.2.1:777"), virtual_server("10.1.1.1:80")]),
        ..IpvsState::default()
    }
}

fn facts(has_service_cidrs: bool) -> NodeFacts {
    let facts = node_facts();
    if has_service_cidrs { facts } else { NodeFacts { service_cidrs: Vec::new(), ..facts } }
}

fn repairs(ops: &[Op]) -> Vec<&Op> {
    ops.iter().filter(|op| IpvsPlane::is_repair(op)).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    fn applying_diff_converges(from in any_view(), to in any_view(), has_service_cidrs in any::<bool>()) {
        let facts = facts(has_service_cidrs);
        let (mut objects, _) = programmed(&from, &facts);
        let mut desired: Desired = compile(&to, &facts);
        IpvsPlane::adopt(&mut desired, &objects);
        converge(&mut objects, &desired);
        prop_assert_eq!(diff(&objects, &desired), vec![]);
        prop_assert_eq!(&objects.foreign, &foreign_objects().foreign);
    }

    #[test]
    fn incremental_updates_converge_and_restart_changes_nothing(views in prop::collection::vec(any_view(), 1..6), has_service_cidrs in any::<bool>()) {
        let facts = facts(has_service_cidrs);
        let mut view = views[0].clone();
        let (mut objects, mut desired) = programmed(&view, &facts);
        for (revision, next) in (2_u64..).zip(&views[1..]) {
            let touched = view.fold(&NodeDelta { digest: Vec::new(), ..delta_between(&view, next, revision - 1, revision) }).unwrap();
            let step = desired.update(&view, &touched.services);
            let ops = if step.complete { step.ops } else { diff(&objects, &desired) };
            execute(&mut objects, &ops).unwrap();
            prop_assert_eq!(diff(&objects, &desired), vec![]);
            let mut restarted: Desired = compile(next, &facts);
            IpvsPlane::adopt(&mut restarted, &objects);
            prop_assert_eq!(diff(&objects, &restarted), vec![]);
        }
    }

    #[test]
    fn late_service_cidrs_yield_same_rules(view in any_view()) {
        let (mut objects, mut desired) = programmed(&view, &facts(false));
        desired.facts = facts(true);
        converge(&mut objects, &desired);
        prop_assert!(objects == programmed(&view, &facts(true)).0);
    }

    #[test]
    fn cleanup_keeps_foreign_objects(view in any_view()) {
        let (mut objects, _) = programmed(&view, &node_facts());
        let ops = cleanup(&objects);
        execute(&mut objects, &ops).unwrap();
        prop_assert_eq!(objects, foreign_objects());
    }

    #[test]
    fn repairs_drift(view in any_view(), tampering in prop::collection::vec((0..400_usize, 0..7_u8), 1..6)) {
        let (mut objects, desired) = programmed(&view, &node_facts());
        let intact = objects.clone();
        for (index, kind) in tampering {
            tamper(&mut objects, index, kind);
        }
        let ops = diff(&objects, &desired);
        prop_assert_eq!(repairs(&ops).is_empty(), objects == intact);
        ops.iter().for_each(|op| objects.replay(op));
        prop_assert!(objects == intact, "{:?}", diff(&objects, &desired));
    }

    /// After a crash at any point in a batch, the agent still recognizes its virtual servers, and a restart converges.
    #[test]
    fn recovers_from_crash_mid_batch(from in any_view(), to in any_view(), percent in 0..100_usize) {
        let (mut objects, _) = programmed(&from, &node_facts());
        let mut desired: Desired = compile(&to, &node_facts());
        IpvsPlane::adopt(&mut desired, &objects);
        let ops = diff(&objects, &desired);
        execute(&mut objects, &ops[..ops.len() * percent / 100]).unwrap();
        prop_assert!(objects.servers.keys().all(|virtual_server| objects.owns(virtual_server)));
        let mut desired: Desired = compile(&to, &node_facts());
        IpvsPlane::adopt(&mut desired, &objects);
        converge(&mut objects, &desired);
        prop_assert_eq!(diff(&objects, &desired), vec![]);
    }

    #[test]
    fn user_text_never_reaches_rules(name in ".{0,40}", port in ".{0,20}") {
        let mut item = crate::common::service("x", "10.96.0.1", &["80/TCP"]);
        (item.name, item.ports[0].name) = (name, port);
        let rendered = |item: ServiceItem| programmed(&crate::common::view(&[(item, vec![])]), &node_facts()).0.render();
        prop_assert_eq!(rendered(item), rendered(crate::common::service("x", "10.96.0.1", &["80/TCP"])));
    }
}

fn tamper(objects: &mut IpvsState, index: usize, kind: u8) {
    let server = objects.servers.keys().nth(index % objects.servers.len().max(1)).copied();
    let tables = objects.families.get_mut(&Family::V4).unwrap();
    match (kind, server) {
        (0, Some(server)) => drop(objects.servers.remove(&server)),
        (1, Some(server)) => drop(objects.servers.get_mut(&server).unwrap().reals.pop_first()),
        (2, Some(server)) => objects.servers.get_mut(&server).unwrap().balance.scheduler = "lc".into(),
        (3, _) => {
            let set = *tables.sets.keys().nth(index % tables.sets.len()).unwrap();
            // Skip the sets that record who owns a virtual server, because the model does not recompute ownership.
            if set == Set::Hairpin {
                tables.sets.get_mut(&set).unwrap().clear();
            }
        }
        (4, _) => {
            let chain = tables.chains.keys().nth(index % tables.chains.len().max(1)).cloned();
            chain.map(|chain| tables.chains.insert(chain, vec!["-j ACCEPT".into()]));
        }
        (5, _) => drop(tables.jumps.pop_first()),
        _ => {
            (objects.device, objects.routes) = (false, BTreeMap::new());
        }
    }
}

/// Replacing an endpoint costs two real server operations per virtual server and two set elements, regardless of the
/// number of Services.
#[test]
fn replacing_endpoint_takes_constant_ops() {
    let view_with_pods = |pods: &[u8]| {
        let item = crate::common::service("web", "10.96.0.10", &["http:80/TCP"]);
        let others = (20..200).map(|number| {
            (crate::common::service(&format!("o{number}"), &format!("10.96.0.{number}"), &["80/TCP"]), vec![])
        });
        let endpoints =
            pods.iter().map(|pod| crate::common::endpoint(&format!("10.244.0.{pod}"), "node2", &["http:8080/TCP"]));
        let all_services: Vec<_> = others.chain([(item, endpoints.collect())]).collect();
        crate::common::view(&all_services)
    };
    let (mut objects, mut desired) = programmed(&view_with_pods(&[1, 2, 3]), &node_facts());
    let step = desired.update_all(&view_with_pods(&[1, 3, 4]));
    execute(&mut objects, &step.ops).unwrap();
    assert!(repairs(&step.ops).len() <= 4, "{:?}", step.ops);
    assert!(step.complete);
}

/// If two Services share a frontend, the first by name owns it. The other takes over when the first is deleted.
#[test]
fn first_service_by_name_owns_shared_frontend() {
    let service = |name: &str, ip: &str, pod: &str| {
        let mut item = crate::common::service(name, ip, &["http:80/TCP"]);
        item.external_ips = vec!["198.51.100.9".into()];
        (item, vec![crate::common::endpoint(pod, "node1", &["http:8080/TCP"])])
    };
    let (first, second) = (service("a", "10.96.0.1", "10.244.0.1"), service("b", "10.96.0.2", "10.244.0.2"));
    let virtual_server = VirtualServerId::Address(Protocol::Tcp, "198.51.100.9:80".parse().unwrap());
    let reals = |objects: &IpvsState| {
        objects.servers[&virtual_server].reals.keys().map(ToString::to_string).collect::<Vec<_>>()
    };
    let (mut objects, mut desired) = programmed(&crate::common::view(std::slice::from_ref(&second)), &node_facts());
    for (services, expected) in [
        (vec![first.clone(), second.clone()], "10.244.0.1:8080"),
        (vec![second.clone()], "10.244.0.2:8080"),
        (vec![second, first.clone()], "10.244.0.1:8080"),
        (vec![first], "10.244.0.1:8080"),
    ] {
        let step = desired.update_all(&crate::common::view(&services));
        execute(&mut objects, &step.ops).unwrap();
        assert_eq!(reals(&objects), [expected]);
        assert_eq!(diff(&objects, &desired), []);
    }
}

/// An object that one Service releases and another claims in the same update must still exist afterwards.
#[test]
fn services_can_swap_node_ports_and_endpoints() {
    let service = |name: &str, ip: &str, pod: &str, port: u16| {
        let mut item = crate::common::service(name, ip, &[&format!("http:80:{port}/TCP")]);
        item.r#type = "NodePort".into();
        (item, vec![crate::common::endpoint(pod, "node1", &["http:8080/TCP"])])
    };
    let original = [service("a", "10.96.0.1", "10.244.0.1", 30_001), service("b", "10.96.0.2", "10.244.0.2", 30_002)];
    let swapped = [service("a", "10.96.0.1", "10.244.0.2", 30_002), service("b", "10.96.0.2", "10.244.0.1", 30_001)];
    let (mut objects, mut desired) = programmed(&crate::common::view(&original), &node_facts());
    for services in [&swapped, &original] {
        let step = desired.update_all(&crate::common::view(services));
        execute(&mut objects, &step.ops).unwrap();
        assert_eq!(diff(&objects, &desired), []);
    }
}

/// Checks the scheduler, flags, persistence and weights that are programmed for a Service.
#[test]
fn maps_service_settings_to_virtual_server() {
    let program = |scheduler: &str, weights: [u32; 2], affinity: u32| {
        let mut item = crate::common::service("web", "10.96.0.10", &["http:80/TCP"]);
        item.affinity_seconds = affinity;
        if !scheduler.is_empty() {
            item.annotations.insert("fairlead.io/scheduler".into(), scheduler.into());
        }
        let endpoints = [1, 2].map(|pod| fairlead_proto::v1::Endpoint {
            weight: Some(weights[pod - 1]),
            ..crate::common::endpoint(&format!("10.244.0.{pod}"), "node1", &["http:8080/TCP"])
        });
        let (objects, _) = programmed(&crate::common::view(&[(item, endpoints.to_vec())]), &node_facts());
        let VirtualServer { balance: SchedulerConfig { scheduler, flags, persistence }, reals } =
            objects.servers.values().next().unwrap().clone();
        (scheduler.into_owned(), flags, persistence, reals.into_values().collect::<Vec<_>>())
    };
    for (scheduler, weights, affinity, expected) in [
        ("", [1, 1], 0, ("rr", 0, 0, [1, 1])),
        ("", [7, 7], 0, ("rr", 0, 0, [1, 1])),
        ("", [1, 3], 0, ("wrr", 0, 0, [1, 3])),
        ("lc", [1, 1], 0, ("lc", 0, 0, [1, 1])),
        ("lc", [2, 6], 0, ("wlc", 0, 0, [1, 3])),
        ("", [1, 1], 60, ("rr", 1, 60, [1, 1])),
        ("mh", [1, 1], 0, ("mh", 8, 0, [1, 1])),
        ("sh", [1, 0], 60, ("sh", 9, 60, [1, 0])),
        ("sed", [1, 2], 0, ("sed", 0, 0, [1, 2])),
    ] {
        let (name, flags, persistence, reals) = program(scheduler, weights, affinity);
        assert_eq!(
            (name.as_str(), flags, persistence, &reals[..]),
            (expected.0, expected.1, expected.2, &expected.3[..])
        );
    }
}

/// A frontend keeps its firewall mark across restarts, and a mark in use is never assigned to another frontend.
#[test]
fn marks_are_stable_and_unique() {
    let services: Vec<_> = (1..20)
        .map(|number| {
            let mut item = crate::common::service(
                &format!("s{number}"),
                &format!("10.96.0.{number}"),
                &[&format!("http:80:{}/TCP", 30_000 + number)],
            );
            (item.r#type, item.external_local) = ("NodePort".into(), true);
            (item, vec![crate::common::endpoint(&format!("10.244.0.{number}"), "node1", &["http:8080/TCP"])])
        })
        .collect();
    let marks =
        |objects: &IpvsState| -> BTreeMap<Element, u32> { objects.families[&Family::V4].sets[&Set::Local].clone() };
    let (objects, _) = programmed(&crate::common::view(&services), &node_facts());
    let before = marks(&objects);
    assert_eq!(before.values().collect::<BTreeSet<_>>().len(), 19);
    // Restart with fewer Services. The remaining ones must keep their marks.
    let mut desired: Desired = compile(&crate::common::view(&services[7..]), &node_facts());
    IpvsPlane::adopt(&mut desired, &objects);
    let mut objects = objects;
    converge(&mut objects, &desired);
    assert!(marks(&objects).iter().all(|(element, mark)| before[element] == *mark));
    desired.update_all(&crate::common::view(&services));
    converge(&mut objects, &desired);
    assert_eq!(marks(&objects).values().collect::<BTreeSet<_>>().len(), 19);
}
