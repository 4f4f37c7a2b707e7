//! Tests user-written EndpointSlices, from the manifest through to DNS answers and a node's desired rules.
//!
//! Requires dig.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, text};
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::Command;

/// A Service without a selector, with endpoints in two zones, and a headless Service. Each has one endpoint that is not
/// ready.
const MANIFESTS: &str = r"
apiVersion: v1
kind: Service
metadata: {name: db}
spec:
  trafficDistribution: PreferSameZone
  ports: [{name: pg, port: 5432}, {name: admin, port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: peers}
spec:
  clusterIP: None
  ports: [{name: raft, port: 7000}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: db-east, labels: {kubernetes.io/service-name: db}}
addressType: IPv4
ports: [{name: pg, port: 15432}, {name: other, port: 81}]
endpoints:
- {addresses: [192.0.2.1], zone: east}
- {addresses: [192.0.2.2], zone: east, conditions: {ready: false}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: db-west, labels: {kubernetes.io/service-name: db}}
addressType: IPv4
ports: [{name: pg, port: 15432}]
endpoints:
- {addresses: [192.0.2.3], zone: west}
- {addresses: [192.0.2.1], zone: east}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: peers-1, labels: {kubernetes.io/service-name: peers}}
addressType: IPv4
ports: [{name: raft, port: 7001}]
endpoints:
- {addresses: [192.0.2.11], hostname: peer-a}
- {addresses: [192.0.2.12]}
- {addresses: [192.0.2.13], hostname: peer-c, conditions: {ready: false}}
";

fn dig(cluster: &Cluster, name: &str, kind: &str) -> BTreeSet<String> {
    let port = cluster.dns_port(0).to_string();
    let name = format!("{name}.default.svc.cluster.local");
    let output =
        Command::new("dig").args(["+short", "+tries=1", "+time=2", "@127.0.0.1", "-p", &port, kind, &name]).output();
    text(&output.unwrap().stdout).lines().map(str::to_owned).collect()
}

fn set(texts: &[&str]) -> BTreeSet<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

/// Returns the node's desired backends for `port` of the Service `db`.
fn backends(cluster: &Cluster, port: u64) -> Option<BTreeSet<String>> {
    let dataplane: Value = serde_json::from_str(&cluster.ok(&["dataplane", "list", "-o", "json"], "")).unwrap();
    let frontends = dataplane.pointer("/nodes/0/frontends")?.as_array()?.clone();
    let frontend = frontends
        .iter()
        .find(|item| item["service"].as_str().unwrap().starts_with("default/db") && item["port"] == port)?;
    Some(frontend["backends"].as_array()?.iter().map(|item| item.as_str().unwrap().to_owned()).collect())
}

#[test]
fn custom_slice_endpoints_reach_dns_and_dataplane() {
    let cluster = Cluster::start(1);
    let mut agent = Command::new(FAIRLEAD);
    agent.args(["--insecure", "--server", &cluster.grpc(0), "agent", "--mode", "dry-run", "--node-name", "node1"]);
    agent.args(["--node-ip", "127.0.0.1", "--node-labels", "topology.kubernetes.io/zone=east", "--state-dir"]);
    let state = cluster.dir.path().join("agent");
    let _agent = Process::start(agent.arg(&state), cluster.dir.path().join("agent.log"));
    let applied = cluster.ok(&["apply", "-f", "-"], MANIFESTS);
    assert!(applied.contains("endpointslice.discovery.k8s.io/db-east created"), "{applied}");
    let reapplied = cluster.ok(&["apply", "-f", "-"], MANIFESTS);
    assert_eq!(reapplied.lines().filter(|line| line.ends_with(" unchanged")).count(), 5, "{reapplied}");
    // A Service port maps to slice ports of the same name. Only endpoints in the node's zone are used, each once even
    // if several slices list it.
    let wait_for_backends = |expected: &[&str]| {
        eventually(&format!("node1 to serve {expected:?}"), || {
            (backends(&cluster, 5432)? == set(expected)).then_some(())
        });
    };
    wait_for_backends(&["192.0.2.1:15432"]);
    assert_eq!(backends(&cluster, 80), Some(set(&[])), "no slice has a port named admin");
    // DNS serves ready endpoints' addresses, hostnames and ports.
    let wait_for_dns = |name: &str, kind: &str, expected: &[&str]| {
        eventually(&format!("{kind} of {name}"), || (dig(&cluster, name, kind) == set(expected)).then_some(()));
    };
    wait_for_dns("peers", "A", &["192.0.2.11", "192.0.2.12"]);
    wait_for_dns("peer-a.peers", "A", &["192.0.2.11"]);
    wait_for_dns("192-0-2-12.peers", "A", &["192.0.2.12"]);
    wait_for_dns("peer-c.peers", "A", &[]);
    let srv = |label: &str| format!("0 50 7001 {label}.peers.default.svc.cluster.local.");
    wait_for_dns("_raft._tcp.peers", "SRV", &[&srv("peer-a"), &srv("192-0-2-12")]);
    // Updating a slice, moving it to another Service and deleting it all take effect.
    let ready = MANIFESTS.replace("conditions: {ready: false}", "conditions: {ready: true}");
    cluster.ok(&["apply", "-f", "-"], &ready);
    wait_for_backends(&["192.0.2.1:15432", "192.0.2.2:15432"]);
    wait_for_dns("peer-c.peers", "A", &["192.0.2.13"]);
    cluster.ok(&["label", "endpointslice", "db-east", "kubernetes.io/service-name=peers", "--overwrite"], "");
    wait_for_backends(&["192.0.2.1:15432"]);
    wait_for_dns("peers", "A", &["192.0.2.1", "192.0.2.11", "192.0.2.12", "192.0.2.13", "192.0.2.2"]);
    let deleted = cluster.ok(&["delete", "endpointslice", "--all"], "");
    assert_eq!(deleted.lines().count(), 3, "{deleted}");
    wait_for_backends(&[]);
    wait_for_dns("peers", "A", &[]);
}

#[test]
fn cli_lists_custom_and_derived_slices_and_explains_errors() {
    let cluster = Cluster::start(1);
    cluster.ok(&["apply", "-f", "-"], MANIFESTS);
    cluster.ok(&["apply", "-f", "-"], &crate::common::service("web"));
    let names = |args: &[&str]| -> Vec<String> {
        let stdout = cluster.ok(&[&["get", "endpointslices", "-o", "name"], args].concat(), "");
        stdout.lines().map(|line| line.trim_start_matches("endpointslice.discovery.k8s.io/").to_owned()).collect()
    };
    let all_names = names(&[]);
    assert_eq!(all_names[..3], ["db-east", "db-west", "peers-1"]);
    assert!(all_names.len() == 4 && all_names[3].starts_with("web-fl-"), "{all_names:?}");
    assert_eq!(names(&["-l", "kubernetes.io/service-name=db"]), ["db-east", "db-west"]);
    assert_eq!(names(&["--field-selector", &format!("metadata.name={}", all_names[3])]), [all_names[3].as_str()]);
    assert_eq!(names(&[&all_names[3]]), [all_names[3].as_str()]);
    let described = cluster.ok(&["describe", "svc", "db"], "");
    assert!(described.contains("192.0.2.1:15432"), "{described}");
    // The Endpoints object shows the addresses of all slices, and cannot be deleted directly.
    let addresses = cluster.ok(&["get", "endpoints", "db", "-o", "jsonpath={.subsets[*].addresses[*].ip}"], "");
    assert_eq!(
        addresses, "192.0.2.1 192.0.2.1 192.0.2.3",
        "subsets are grouped by port set, so 192.0.2.1 appears twice"
    );
    for (args, fragment) in [
        (
            &["delete", "endpoints", "db"] as &[&str],
            "they are generated from EndpointSlices; delete or change those instead (db-east, db-west)",
        ),
        (&["delete", "endpointslice", &all_names[3]], "it is rendered from endpoints \"web\""),
        (&["delete", "endpointslice", "nope"], "endpointslices.discovery.k8s.io \"nope\" not found"),
        (&["get", "endpointslice", "web-fl-bbbbb"], "endpointslices.discovery.k8s.io \"web-fl-bbbbb\" not found"),
    ] {
        let rejected = cluster.run(args, "");
        assert!(!rejected.status.success(), "{args:?}");
        assert!(text(&rejected.stderr).contains(fragment), "{args:?}: {}", text(&rejected.stderr));
    }
    let why = text(&cluster.run(&["why", "db"], "").stdout);
    assert!(why.contains("Service port 80 needs an endpoint port named \"admin\" (TCP)"), "{why}");
    // A deleted slice can be restored from its history.
    cluster.ok(&["delete", "endpointslice", "peers-1"], "");
    let history = cluster.ok(&["history", "endpointslice", "peers-1", "--no-headers"], "");
    let first = history.split_whitespace().next().unwrap();
    cluster.ok(&["rollback", "endpointslice", "peers-1", "--to-revision", first], "");
    assert_eq!(names(&[]).len(), 4);
}
