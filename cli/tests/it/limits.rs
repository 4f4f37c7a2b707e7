//! Objects near the stated limits, in a seeded random order, against a server that has 1 GiB of memory.

use crate::common::{Cluster, Process, text};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};
use std::process::Command;

/// The manifests of one write, given whether it exceeds its limit by one (1) or not (0).
type Write = fn(usize) -> Vec<Value>;

const WRITES: [(&str, Write); 13] = [
    ("pods", |over| (0..100 + over).map(|index| pod(index, "media")).collect()),
    ("other pods", |_| (200..210).map(|index| pod(index, "other")).collect()),
    ("relabelled pods", |_| (200..210).map(|index| pod(index, "media")).collect()),
    ("ports times pods", |over| vec![service("a", 1_000 + over, json!({}))]),
    ("a port range", |_| vec![service("range", 10_000, json!({}))]),
    ("many Services", |over| (0..20 + over).map(|index| service(&format!("s{index}"), 100, json!({}))).collect()),
    ("ports times external IPs", |over| {
        vec![service("external", 100 + 900 * over, json!({"selector": null, "externalIPs": addresses(190)}))]
    }),
    ("Endpoints", |over| {
        let addresses: Vec<Value> = addresses(1_000).iter().map(|ip| json!({"ip": ip})).collect();
        vec![object(
            "v1",
            "Endpoints",
            "manual",
            json!({"subsets": [{"addresses": addresses, "ports": ports(20 + over)}]}),
        )]
    }),
    ("EndpointSlice", |over| {
        let endpoints: Vec<Value> = addresses(1_000).iter().map(|ip| json!({"addresses": [ip]})).collect();
        let content = json!({"addressType": "IPv4", "endpoints": endpoints, "ports": ports(20 + over)});
        let mut slice = object("discovery.k8s.io/v1", "EndpointSlice", "manual-1", content);
        slice["metadata"]["labels"] = json!({"kubernetes.io/service-name": "a"});
        vec![slice]
    }),
    ("data", |over| vec![object("v1", "ConfigMap", "data", json!({"data": {"a": "x".repeat((1 << 20) + over)}}))]),
    ("annotations", |over| {
        let mut map = object("v1", "ConfigMap", "annotated", json!({}));
        map["metadata"]["annotations"] = json!({"a": "x".repeat((256 << 10) - 1 + over)});
        vec![map]
    }),
    ("request size", |over| {
        vec![object("v1", "ConfigMap", "large", json!({"data": {"a": "x".repeat((3 << 20) - 200 + 400 * over)}}))]
    }),
    ("unknown fields", |_| {
        vec![object("v1", "ConfigMap", "unknown", (0..30_000).map(|index| (format!("f{index}"), 1)).collect())]
    }),
];

fn object(api_version: &str, kind: &str, name: &str, mut content: Value) -> Value {
    (content["apiVersion"], content["kind"]) = (api_version.into(), kind.into());
    content["metadata"] = json!({"name": name});
    content
}

fn addresses(count: usize) -> Vec<String> {
    (0..count).map(|index| format!("10.1.{}.{}", index / 250, index % 250 + 1)).collect()
}

fn ports(count: usize) -> Vec<Value> {
    (1..=count).map(|port| json!({"name": format!("p{port}"), "port": port})).collect()
}

fn pod(index: usize, app: &str) -> Value {
    let status = json!({"podIP": addresses(index + 1)[index], "conditions": [{"type": "Ready", "status": "True"}]});
    let content = json!({"spec": {"containers": [{"name": "c", "image": "x"}]}, "status": status});
    let mut pod = object("v1", "Pod", &format!("p{index}"), content);
    pod["metadata"]["labels"] = json!({"app": app});
    pod
}

fn service(name: &str, port_count: usize, mut spec: Value) -> Value {
    spec.as_object_mut().unwrap().entry("selector").or_insert_with(|| json!({"app": "media"}));
    spec["ports"] = ports(port_count).into();
    object("v1", "Service", name, json!({"spec": spec}))
}

fn start_capped(cluster: &mut Cluster) {
    cluster.servers[0] = None;
    let (server, mut capped) = (cluster.server_command(0), Command::new("prlimit"));
    capped.args([&format!("--data={}", 1 << 30), "--core=0"]).arg(server.get_program()).args(server.get_args());
    capped.envs(server.get_envs().filter_map(|(name, value)| Some((name, value?))));
    cluster.servers[0] = Some(Process::start(&mut capped, cluster.dir.path().join("n1.log")));
    cluster.wait_ready();
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2,
        max_shrink_iters: 0,
        failure_persistence: None,
        rng_seed: std::env::var("PROPTEST_RNG_SEED").map_or(RngSeed::Fixed(1), |seed| RngSeed::Fixed(seed.parse().unwrap())),
        ..ProptestConfig::default()
    })]

    #[test]
    fn objects_near_the_limits_are_stored_or_refused_and_the_server_restarts(
        order in Just(Vec::from_iter(0..WRITES.len())).prop_shuffle(),
        over in prop::collection::vec(0..2_usize, WRITES.len()),
    ) {
        let mut cluster = Cluster::prepare(1);
        cluster.flags.push("--external-ip-cidrs=10.1.0.0/16".into());
        start_capped(&mut cluster);
        for index in order {
            let (name, write) = WRITES[index];
            let manifests: Vec<String> = write(over[index]).iter().map(Value::to_string).collect();
            let output = cluster.run(&["apply", "--request-timeout=60s", "-f", "-"], &manifests.join("\n---\n"));
            let error = text(&output.stderr);
            let reasons = ["limit", "Too long", "Too many", "larger than", "unknown field"];
            let is_clear = reasons.iter().any(|reason| error.contains(reason));
            prop_assert!(output.status.success() || is_clear, "{name}: {error:.2000}\n{}", cluster.logs());
        }
        let list = |cluster: &Cluster| cluster.ok(&["get", "services,pods,endpoints,configmaps", "-o", "name"], "");
        let before = list(&cluster);
        start_capped(&mut cluster);
        prop_assert_eq!(list(&cluster), before);
        cluster.ok(&["delete", "pods,configmaps", "--all", "--request-timeout=60s"], "");
    }
}
