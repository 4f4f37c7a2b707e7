//! Checks that the work for one change does not grow with the Service or with the node's pods.
//!
//! Work is counted as heap allocations and kernel operations, never timed. These tests have their own binary because
//! counting replaces the allocator.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

use fairlead_agent::host::usage::Usage;
use fairlead_agent::kernel::{Kernel, KernelError};
use fairlead_agent::outlier::Ejections;
use fairlead_agent::plan::nftables::{Observed, Op};
use fairlead_agent::plan::{NftablesPlane, NodeFacts};
use fairlead_agent::probe::ProbeController;
use fairlead_agent::reconcile::Reconciler;
use fairlead_agent::reconcile::status::Progress;
use fairlead_agent::view::shared::SharedView;
use fairlead_agent::workload::sockets::Sockets;
use fairlead_agent::workload::systemd::Bus;
use fairlead_agent::workload::{Settings, WorkloadContext, WorkloadController};
use fairlead_proto::model::annotations;
use fairlead_proto::v1::{
    Endpoint, EndpointPort, EndpointRef, NodeDelta, ObjectMeta, Pod, PodSpec, ServiceEndpoints, ServiceItem,
    ServicePort,
};
use fairlead_proto::view::{NamespacedName, NodeView};
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Neither is near a size at which a pool changes its class.
const SIZES: [u32; 2] = [1_100, 20_000];

/// Starts empty and keeps the operations that it is given.
#[derive(Default)]
struct RecordingKernel(Mutex<Vec<Op>>);

impl Kernel<NftablesPlane> for RecordingKernel {
    fn mode(&self) -> &'static str {
        "recording"
    }

    fn observe(&self) -> Result<Observed, KernelError> {
        Ok(Observed::default())
    }

    fn execute(&self, ops: &[Op]) -> Result<(), KernelError> {
        *self.0.lock().unwrap() = ops.to_vec();
        Ok(())
    }
}

/// All tasks run on the calling thread, whose allocations are counted. The clock moves only while all are idle.
fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap()
}

fn facts() -> NodeFacts {
    NodeFacts { node_name: "here".into(), node_ips: vec![[192, 0, 2, 1].into()], ..NodeFacts::default() }
}

fn endpoint(number: u32) -> Endpoint {
    Endpoint {
        address: Ipv4Addr::from(0x0af4_0000 + number).to_string(),
        pod_name: format!("pod{number}"),
        node_name: "here".into(),
        ready: true,
        serving: true,
        ports: vec![EndpointPort { port: 8080, protocol: "TCP".into(), ..EndpointPort::default() }],
        ..Endpoint::default()
    }
}

fn upsert(endpoints: impl IntoIterator<Item = Endpoint>) -> ServiceEndpoints {
    let upsert = endpoints.into_iter().collect();
    ServiceEndpoints { namespace: "default".into(), service: "web".into(), upsert, remove: Vec::new() }
}

fn remove(numbers: impl IntoIterator<Item = u32>, alive: bool) -> ServiceEndpoints {
    let reference = |Endpoint { address, pod_name, .. }| EndpointRef { address, pod_name, alive };
    ServiceEndpoints { remove: numbers.into_iter().map(endpoint).map(reference).collect(), ..upsert([]) }
}

/// Returns the allocations, the allocated bytes and the kernel operations of each kind of change.
fn work_per_change(size: u32, edit: fn(&mut ServiceItem), released: u32) -> Vec<(&'static str, [u64; 3])> {
    let ports = vec![ServicePort { port: 80, node_port: 30_080, protocol: "TCP".into(), ..ServicePort::default() }];
    let (namespace, name, cluster_ips) = ("default".into(), "web".into(), vec!["10.96.0.10".into()]);
    let mut item = ServiceItem { namespace, name, cluster_ips, ports, ..ServiceItem::default() };
    edit(&mut item);
    let (runtime, kernel) = (runtime(), Arc::new(RecordingKernel::default()));
    let _context = runtime.enter();
    let shared = Arc::new(SharedView::new(NodeView::default(), (&facts()).into()));
    let (sender, mut progress) = watch::channel(Progress::default());
    let reconciler = Reconciler::<NftablesPlane>::new(shared.clone(), kernel.clone(), facts(), sender);
    runtime.spawn(reconciler.with_ejections(Ejections::default()).run(CancellationToken::new()));
    let (mut usage, mut revision, web) = (Usage::default(), 0, NamespacedName::new("default", "web"));
    let mut apply = |upsert_services: Vec<ServiceItem>, endpoints: ServiceEndpoints| {
        let from = (revision > 0).then_some(revision);
        revision += 1;
        let delta =
            NodeDelta { from, to: revision, upsert_services, endpoints: vec![endpoints], ..NodeDelta::default() };
        kernel.0.lock().unwrap().clear();
        let counted = allocation_counter::measure(|| {
            shared.apply_update(&[delta]).unwrap();
            shared.publish();
            runtime.block_on(progress.wait_for(|progress| progress.applied == revision)).unwrap();
            shared.with_view(|view| usage.record(&web, view.services.get(&web), &facts()));
        });
        [counted.count_total, counted.bytes_total, kernel.0.lock().unwrap().len() as u64]
    };
    apply(vec![item], upsert((0..size + released).map(endpoint)));
    apply(Vec::new(), remove(size..size + released, true));
    let changes = [
        ("add", upsert([endpoint(50_000)])),
        ("become unready", upsert([Endpoint { ready: false, serving: false, ..endpoint(7) }])),
        ("become ready", upsert([endpoint(7)])),
        ("terminate", upsert([Endpoint { ready: false, terminating: true, ..endpoint(8) }])),
        ("remove", remove([9], false)),
        ("release", remove([10], true)),
        ("remove after a release", remove([11], false)),
    ];
    changes.into_iter().map(|(name, change)| (name, apply(Vec::new(), change))).collect()
}

fn assert_flat(edit: fn(&mut ServiceItem), released_per_ten: u32, max_ops: u64) {
    let [small, large] = SIZES.map(|size| work_per_change(size, edit, size * released_per_ten / 10));
    for ((change, small), (_, large)) in small.into_iter().zip(large) {
        println!("{change}: allocations, bytes and operations grow from {small:?} to {large:?}");
        // Linear growth would be a factor of 18. The trees gain a level.
        assert!(large[0] < 2 * small[0] && large[1] < 3 * small[1], "{change}: from {small:?} to {large:?}");
        assert!((1..=max_ops).contains(&large[2]), "{change}: {} kernel operations", large[2]);
    }
}

#[test]
fn endpoint_change_costs_the_same_in_a_large_service() {
    assert_flat(|_| {}, 0, 4);
}

#[test]
fn endpoint_change_costs_the_same_with_local_policy_and_affinity() {
    let edit = |item: &mut ServiceItem| {
        (item.r#type, item.external_local, item.affinity_seconds) = ("NodePort".into(), true, 60);
        item.traffic_distribution = "PreferSameNode".into();
    };
    assert_flat(edit, 0, 9);
}

#[test]
fn endpoint_change_costs_the_same_with_slow_start_and_released_endpoints() {
    // An endpoint at its full weight has ten slots.
    assert_flat(|item| drop(item.annotations.insert(annotations::SLOW_START.into(), "60s".into())), 5, 22);
}

/// Returns the allocations of the probe and workload controllers when one of `count` pods changes.
fn work_per_pod_change(count: u32) -> u64 {
    let pod = |number: u32, uid: &str| Pod {
        metadata: Some(ObjectMeta {
            namespace: "default".into(),
            name: format!("pod{number}"),
            uid: uid.into(),
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec { node_name: "here".into(), ..PodSpec::default() }),
        ..Pod::default()
    };
    let (runtime, dir) = (runtime(), tempfile::tempdir().unwrap());
    let _context = runtime.enter();
    let shared = Arc::new(SharedView::new(NodeView::default(), (&facts()).into()));
    let ((_connection, channel), (locals, mut scanned)) = (watch::channel(None), watch::channel(None));
    let (node, report, published) = ("here".into(), Arc::default(), watch::Sender::default());
    let context = WorkloadContext { node, shared: shared.clone(), channel, locals, report, published };
    let settings = Settings { dir: Some(dir.path().into()), systemd: Bus::Off, containers: Sockets::Off };
    runtime.spawn(WorkloadController::new(settings, context).unwrap().run(CancellationToken::new()));
    let node_ip = facts().node_ips[0];
    let probes = ProbeController::from_parts(shared.clone(), Arc::default(), node_ip, scanned.clone(), Bus::Off);
    runtime.spawn(probes.run(None, CancellationToken::new()));
    runtime.block_on(scanned.wait_for(Option::is_some)).unwrap();
    let apply = |delta: NodeDelta| {
        let counted = allocation_counter::measure(|| {
            shared.apply_update(&[delta]).unwrap();
            shared.publish();
            // Returns once every task is idle.
            runtime.block_on(tokio::time::sleep(Duration::from_millis(1)));
        });
        counted.count_total
    };
    apply(NodeDelta {
        to: 1,
        upsert_pods: (0..count).map(|number| pod(number, "a")).collect(),
        ..NodeDelta::default()
    });
    apply(NodeDelta { from: Some(1), to: 2, upsert_pods: vec![pod(7, "b")], ..NodeDelta::default() })
}

#[test]
fn pod_change_costs_the_same_on_a_node_with_many_pods() {
    let [few, many] = [100, 5_000].map(work_per_pod_change);
    assert!(many < 2 * few, "{few} allocations with 100 pods, and {many} with 5,000");
}
