//! Tests a Service with many pods through the APIs, a restart and a backup.

use crate::common::{Cluster, eventually};
use serde_json::Value;
use std::collections::BTreeSet;

const PODS: usize = 250;

fn pod(number: usize, app: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: web-{number}, labels: {{app: {app}, tier: front}}}}\n\
         spec: {{containers: [{{name: main, image: web}}]}}\n\
         status: {{phase: Running, podIP: 10.244.{}.{}, conditions: [{{type: Ready, status: 'True'}}]}}\n",
        number / 200,
        number % 200 + 1
    )
}

fn json(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_str(&cluster.ok(&[args, &["-o", "json"]].concat(), "")).unwrap()
}

fn ready_addresses(endpoints: &Value) -> BTreeSet<String> {
    let addresses = endpoints["subsets"][0]["addresses"].as_array().unwrap();
    addresses.iter().map(|address| address["ip"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn large_service_reads_the_same_after_restart_and_restore() {
    let mut cluster = Cluster::start(1);
    let service =
        "apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec: {selector: {app: web}, ports: [{port: 80}]}\n";
    let pods: String = (0..PODS).map(|number| pod(number, "web")).collect();
    cluster.ok(&["apply", "-f", "-"], &format!("{service}{pods}"));
    let full = json(&cluster, &["get", "endpoints", "web"]);
    assert_eq!(ready_addresses(&full).len(), PODS);

    cluster.ok(&["apply", "-f", "-"], &[pod(7, "other"), pod(8, "other")].concat());
    let reduced = json(&cluster, &["get", "endpoints", "web"]);
    let removed = &ready_addresses(&full) - &ready_addresses(&reduced);
    assert_eq!(Vec::from_iter(removed), ["10.244.0.8", "10.244.0.9"]);
    assert_eq!(json(&cluster, &["get", "pods", "-l", "tier=front,app=other"])["items"].as_array().unwrap().len(), 2);
    assert!(cluster.ok(&["events"], "").contains("249 ready endpoints became 248"));

    let slices = json(&cluster, &["get", "endpointslices", "-l", "kubernetes.io/service-name=web"]);
    let slices = slices["items"].as_array().unwrap();
    assert_eq!(slices.iter().map(|slice| slice["endpoints"].as_array().unwrap().len()).sum::<usize>(), PODS - 2);
    let name = slices[1]["metadata"]["name"].as_str().unwrap();
    assert_eq!(json(&cluster, &["get", "endpointslice", name]), slices[1]);

    let full_revision = full["metadata"]["resourceVersion"].as_str().unwrap();
    cluster.servers[0].as_mut().unwrap().kill_9();
    cluster.start_server(0);
    cluster.wait_ready();
    assert_eq!(json(&cluster, &["get", "endpoints", "web"]), reduced);
    assert_eq!(json(&cluster, &["get", "endpoints", "web", "--revision", full_revision]), full);

    let backup = cluster.backup();
    cluster.restore(&backup);
    assert_eq!(json(&cluster, &["get", "endpoints", "web"]), reduced);
    cluster.ok(&["apply", "-f", "-"], &[pod(7, "web"), pod(8, "web")].concat());
    eventually("the endpoints are back", || {
        (ready_addresses(&json(&cluster, &["get", "endpoints", "web"])) == ready_addresses(&full)).then_some(())
    });
}
