//! Property tests of Services around and above the size from which they are updated endpoint by endpoint. The oracle is
//! the code that compiles a Service as a whole.

use crate::common::contract::node_facts;
use crate::common::{endpoint, endpoint_changes, service, view};
use crate::properties_nftables::programmed;
use fairlead_agent::plan::ejection::Candidates;
use fairlead_agent::plan::nftables::rules::PoolIdAllocator;
use fairlead_agent::plan::nftables::shared_resources::ServiceChange;
use fairlead_agent::plan::nftables::{Op, Rules, op};
use fairlead_agent::plan::published::PublishedPort;
use fairlead_agent::plan::release::ReleasedEndpoints;
use fairlead_agent::plan::service::{MAX_SMALL_SERVICE_ENDPOINTS, Protocol};
use fairlead_agent::plan::slow_start::{STEPS, SlowStartTracker};
use fairlead_agent::plan::{Desired, DiffStyle, NftablesPlane, Plane, compile};
use fairlead_proto::model::annotations;
use fairlead_proto::v1::{Endpoint, EndpointRef, NodeDelta, ServiceItem};
use fairlead_proto::view::{NamespacedName, NodeView, endpoint_id};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

const PORTS: [&str; 2] = ["http:8080/TCP", "dns:8053/UDP"];

#[derive(Clone, Debug)]
enum Edit {
    Upsert(Endpoint),
    Remove(Endpoint),
    Service(Box<ServiceItem>),
    /// Publishes a port of the node to the container with this number.
    Publish(u8),
}

fn web() -> NamespacedName {
    NamespacedName::new("default", "web")
}

fn any_item() -> impl Strategy<Value = ServiceItem> {
    let distribution = prop::sample::select(vec!["", "PreferSameZone", "PreferSameNode"]);
    (any::<[bool; 6]>(), distribution).prop_map(|([internal, external, sticky, slow, dual, ranges], distribution)| {
        let mut item = service("web", "10.96.0.10", &["http:80:30080/TCP", "dns:53:30053/UDP"]);
        (item.r#type, item.load_balancer_ips) = ("LoadBalancer".into(), vec!["203.0.113.1".into()]);
        (item.internal_local, item.external_local, item.affinity_seconds) =
            (internal, external, 60 * u32::from(sticky));
        item.traffic_distribution = distribution.into();
        item.annotations.extend(slow.then(|| (annotations::SLOW_START.into(), "10s".into())));
        item.cluster_ips.extend(dual.then(|| "fd00:96::10".into()));
        item.load_balancer_source_ranges.extend(ranges.then(|| "192.0.2.0/24".into()));
        item
    })
}

/// Several pods can share an address, which may be the node's own or that of one of the initial endpoints.
fn any_endpoint() -> impl Strategy<Value = Endpoint> {
    let node_ip = node_facts().node_ips[0].to_string();
    let addresses = ["10.244.0.0", "10.244.0.1", "10.244.0.77", "10.244.1.1", "10.244.1.2", "fd00:244::1", &node_ip];
    let address = prop::sample::select(addresses.map(str::to_owned).to_vec());
    let weight = prop::sample::select(vec![None, None, Some(0), Some(2), Some(1_000)]);
    (address, any::<[bool; 8]>(), weight).prop_map(|(address, flags, weight)| {
        let [is_second, is_local, in_zone, ready, serving, terminating, lost, has_udp] = flags;
        let mut endpoint =
            endpoint(&address, if is_local { "node1" } else { "node2" }, &PORTS[..=usize::from(has_udp)]);
        endpoint.pod_name.extend(is_second.then_some('2'));
        Endpoint { zone: if in_zone { "a" } else { "b" }.into(), ready, serving, terminating, lost, weight, ..endpoint }
    })
}

fn any_batches() -> impl Strategy<Value = Vec<Vec<Edit>>> {
    let edit = prop_oneof![
        12 => any_endpoint().prop_map(Edit::Upsert),
        10 => any_endpoint().prop_map(Edit::Remove),
        1 => any_item().prop_map(|item| Edit::Service(Box::new(item))),
        1 => (2..4_u8).prop_map(Edit::Publish),
    ];
    prop::collection::vec(prop::collection::vec(edit, 1..5), 1..14)
}

/// Generates a view whose large Service shares endpoints with a small one.
fn any_start() -> impl Strategy<Value = NodeView> {
    let size = MAX_SMALL_SERVICE_ENDPOINTS - 1..MAX_SMALL_SERVICE_ENDPOINTS + 18;
    (any_item(), size, prop::bool::weighted(0.75), 1..3_u32).prop_map(|(item, size, ready, weight)| {
        let initial =
            |host| Endpoint { ready, weight: Some(weight), ..endpoint(&format!("10.244.0.{host}"), "node2", &PORTS) };
        let small = service("small", "10.96.0.11", &["http:80/TCP"]);
        view(&[(item, (0..size).map(initial).collect()), (small, vec![initial(1)])])
    })
}

/// Applies an edit to the view, and returns the endpoint that it released.
fn fold(view: &mut NodeView, edit: &Edit) -> Vec<(NamespacedName, Endpoint)> {
    let mut delta = NodeDelta { from: Some(view.revision), to: view.revision + 1, ..NodeDelta::default() };
    match edit.clone() {
        Edit::Upsert(endpoint) => delta.endpoints = endpoint_changes("web", &[], &[endpoint]),
        Edit::Remove(Endpoint { address, pod_name, .. }) => {
            delta.endpoints = endpoint_changes("web", &[EndpointRef { address, pod_name, alive: true }], &[]);
        }
        Edit::Service(item) => delta.upsert_services.push(*item),
        Edit::Publish(_) => {}
    }
    view.fold(&delta).unwrap().released
}

fn sorted(ops: &[Op]) -> Vec<String> {
    let mut texts: Vec<String> = ops.iter().map(|op| format!("{op:?}")).collect();
    texts.sort();
    texts
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn incremental_steps_equal_full_compilation(mut view in any_start(), batches in any_batches(), restart_at in 0..14_usize) {
        let (mut model, mut desired) = programmed(&view, &node_facts());
        let mut candidates = Candidates::default();
        for (position, batch) in batches.iter().enumerate() {
            for edit in batch {
                fold(&mut view, edit);
                if let Edit::Publish(host) = edit {
                    let container = SocketAddr::from(([172, 17, 0, *host], 80));
                    let port = PublishedPort { protocol: Protocol::Tcp, host_address: None, host_port: 8080, container };
                    desired.facts.host.published = [port].into_iter().collect();
                }
            }
            let (old, mut resources, facts) = (desired.services[&web()].unpack(), desired.book.clone(), desired.facts.clone());
            let step = desired.update(&view, &BTreeSet::from([web()]));
            prop_assert!(step.complete);

            let (new, service) = (desired.services[&web()].unpack(), &view.services[&web()]);
            prop_assert_eq!(&new, &Rules::compile(service, (&facts, "a"), Some(&new), &mut PoolIdAllocator::default()));
            let mut expected = Vec::new();
            resources.apply_change(ServiceChange { name: &web(), old: Some(&old), new: Some(&new) }, &facts, &mut expected);
            prop_assert_eq!(sorted(&step.ops), sorted(&op::coalesce(expected)), "including affinity and conntrack deletions");

            model.execute(&step.ops);
            let mut restarted: Desired<NftablesPlane> = compile(&view, &facts);
            NftablesPlane::adopt(&mut restarted, &model.0);
            for desired in [&desired, &restarted] {
                let ops = NftablesPlane::diff(&model.0, desired, DiffStyle::Edit);
                prop_assert!(!ops.iter().any(|op| matches!(op, Op::Put { .. } | Op::Remove { .. })), "{ops:?}");
            }
            if position == restart_at {
                model.execute(&NftablesPlane::diff(&model.0, &restarted, DiffStyle::Edit));
                desired = restarted;
            }

            candidates = candidates.updated(service, &facts);
            let fresh = Candidates::default().updated(service, &facts);
            prop_assert_eq!(candidates.addresses(), fresh.addresses());
            let all_fail = || fresh.addresses().keys().copied().enumerate();
            prop_assert_eq!(candidates.select(all_fail()), fresh.select(all_fail()));
        }
    }

    #[test]
    fn released_endpoints_do_not_depend_on_observation(mut view in any_start(), batches in any_batches()) {
        let (mut observed, mut unobserved) = (ReleasedEndpoints::default(), ReleasedEndpoints::default());
        for (now_ms, batch) in (0..).step_by(150_000).zip(&batches) {
            let released: Vec<_> = batch.iter().flat_map(|edit| fold(&mut view, edit)).collect();
            for releases in [&mut observed, &mut unobserved] {
                releases.record(&released, now_ms);
                releases.expire(now_ms);
            }
            let service = &view.services[&web()];
            observed.observe(&web(), service);
            let [actual, expected] = [&observed, &unobserved].map(|releases| releases.add_to_service(&web(), Cow::Borrowed(service)));
            prop_assert_eq!(actual, expected);
        }
    }

    #[test]
    fn slow_start_weights_follow_the_time_since_readiness(mut view in any_start(), batches in any_batches()) {
        let mut item = service("web", "10.96.0.10", &["http:80/TCP"]);
        item.annotations.insert(annotations::SLOW_START.into(), "10s".into());
        fold(&mut view, &Edit::Service(Box::new(item)));
        let (mut tracker, mut ready_since_ms) = (SlowStartTracker::default(), BTreeMap::new());
        let first = &view.services[&web()];
        tracker.observe(&web(), Some(first), 0);
        ready_since_ms.extend(first.endpoints.values().filter(|endpoint| endpoint.ready).map(|endpoint| (endpoint_id(&endpoint), 0)));
        for (now_ms, batch) in (100_000..).step_by(1_700).zip(&batches) {
            for edit in batch.iter().filter(|edit| !matches!(edit, Edit::Service(_))) {
                fold(&mut view, edit);
            }
            let service = &view.services[&web()];
            let _ = tracker.changed_between(now_ms - 1_700, now_ms);
            tracker.observe(&web(), Some(service), now_ms);
            let ready = service.endpoints.values().filter(|endpoint| endpoint.ready).map(|endpoint| endpoint_id(&endpoint));
            ready_since_ms = ready.map(|id| (id.clone(), ready_since_ms.get(&id).copied().unwrap_or(now_ms))).collect();
            let step = |since: &u64| u32::try_from((now_ms - since) / 1_000 + 1).unwrap().min(STEPS);
            let weights: Vec<Option<u32>> = tracker.apply_weights(&web(), service, now_ms).endpoints.values().map(|endpoint| endpoint.weight).collect();
            let is_scaled = service.endpoints.len() > MAX_SMALL_SERVICE_ENDPOINTS || ready_since_ms.values().any(|since| step(since) < STEPS);
            let expected = service.endpoints.values().map(|endpoint| {
                let step = ready_since_ms.get(&endpoint_id(&endpoint)).map_or(STEPS, step);
                if is_scaled { Some(endpoint.weight.unwrap_or(1) * step) } else { endpoint.weight }
            });
            prop_assert_eq!(weights, expected.collect::<Vec<_>>());
        }
    }
}
