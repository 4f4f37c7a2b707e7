//! Deployments and the other record kinds, as `fairlead` and kubectl show them.

use crate::common::{Cluster, eventually, run, text};
use crate::kubectl::kubectl_dir;
use serde_json::{Value, json};
use std::process::Command;

const WARNING: &str = "Fairlead starts no containers";

fn app(kind: &str, name: &str, replicas: Option<u32>) -> String {
    let mut manifest = json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name, "labels": {"team": "a"}},
        "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": {"metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "main", "image": "nginx", "ports": [{"containerPort": 8080}]}]}}}});
    if let Some(replicas) = replicas {
        manifest["spec"]["replicas"] = replicas.into();
    }
    manifest.to_string()
}

fn register_pod(cluster: &Cluster, number: u8) {
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": format!("web-{number}"), "labels": {"app": "web"}},
        "spec": {"containers": [{"name": "main", "image": "nginx"}]},
        "status": {"phase": "Running", "podIP": format!("10.244.0.{number}"), "conditions": [{"type": "Ready", "status": "True"}]}});
    cluster.ok(&["apply", "-f", "-"], &pod.to_string());
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn wait_for_ready_column(cluster: &Cluster, expected: &str) {
    eventually(expected, || text(&cluster.run(&["get", "deploy", "web"], "").stdout).contains(expected).then_some(()));
}

#[test]
fn status_expose_and_why_follow_the_registered_pods() {
    let cluster = Cluster::start_secure(1, &[]);
    let (kubeconfig, _) = cluster.kubeconfigs("default");
    let program = kubectl_dir().join("1.34/kubectl");
    let kubectl = |line: &str, stdin: &str| {
        let mut command = Command::new(&program);
        command.arg("--kubeconfig").arg(&kubeconfig).args(words(line)).env("HOME", cluster.dir.path());
        let output = run(&mut command, stdin);
        (output.status.success(), text(&output.stdout) + &text(&output.stderr))
    };
    let warnings = |manifest: String| {
        let output = cluster.run(&["apply", "-f", "-"], &manifest);
        assert!(output.status.success(), "{}", text(&output.stderr));
        text(&output.stderr).matches(WARNING).count()
    };
    assert_eq!(warnings(app("Deployment", "web", Some(3))), 1);
    assert_eq!(warnings(app("Deployment", "web", Some(3))), 0);
    assert_eq!(warnings(app("DaemonSet", "log", None)), 1);
    for expected in [1, 0] {
        let (succeeded, output) = kubectl("apply -f -", &app("StatefulSet", "db", Some(3)));
        assert!(succeeded && output.matches(WARNING).count() == expected, "{output}");
    }

    let manifests = ["LimitRange", "PersistentVolume", "ConfigMap"]
        .map(|kind| format!("apiVersion: v1\nkind: {kind}\nmetadata: {{name: mixed}}\n"));
    let (succeeded, output) = kubectl("apply -f -", &manifests.join("---\n"));
    assert!(!succeeded && output.contains("configmap/mixed created"), "{output}");

    (1..=2).for_each(|number| register_pod(&cluster, number));
    wait_for_ready_column(&cluster, " 2/3 ");
    let (_, output) = kubectl("rollout status deployment/web --watch=false", "");
    assert!(output.contains("2 out of 3 new replicas"), "{output}");
    // The kind is shown even though only one of the requested types has objects.
    let first_cell = |table: String| words(&table)[0].to_owned();
    let line = "get deploy,ingress --no-headers";
    assert_eq!(first_cell(cluster.ok(&words(line), "")), first_cell(kubectl(line, "").1));
    assert!(!cluster.run(&words("wait deploy/web --for=condition=Available --timeout=0"), "").status.success());

    for flags in ["deployment web", "deployment web --port=80 --target-port=80", "deployment web --port=8080 --name=x"]
    {
        let line = format!("expose {flags} --dry-run=client -o json");
        let [ours, theirs] = [cluster.ok(&words(&line), ""), kubectl(&line, "").1]
            .map(|output| serde_json::from_str::<Value>(&output).expect(&output));
        assert_eq!((&ours["spec"], &ours["metadata"]["labels"]), (&theirs["spec"], &theirs["metadata"]["labels"]));
    }
    assert_eq!(cluster.ok(&words("expose deployment web --port=80"), ""), "service/web exposed\n");
    assert_eq!(cluster.ok(&words("expose sts db --cluster-ip=None"), ""), "service/db exposed\n");
    let why = text(&cluster.run(&["why", "web"], "").stdout);
    assert!(why.contains("Deployment web has 2 of 3 replicas ready; 1 replica is missing"), "{why}");
    assert!(!why.contains("not assigned to a node"), "a ready pod needs no node: {why}");
    let description = cluster.ok(&words("describe deploy web"), "");
    assert!(description.contains("3 desired | 2 registered | 2 ready | 2 available"), "{description}");

    register_pod(&cluster, 3);
    for line in [
        "rollout status deployment/web --timeout=60s",
        "rollout status statefulset/db --timeout=60s",
        "rollout status daemonset/log --timeout=60s",
        "wait deployment/web --for=condition=Available --timeout=60s",
    ] {
        let (succeeded, output) = kubectl(line, "");
        assert!(succeeded, "{line}: {output}");
    }
    cluster.ok(&words("wait deploy/web --for=condition=Available"), "");
}

#[test]
fn new_leader_continues_the_status() {
    let mut cluster = Cluster::start(3);
    eventually("the record kinds", || {
        cluster.run(&["apply", "-f", "-"], &app("Deployment", "web", Some(2))).status.success().then_some(())
    });
    register_pod(&cluster, 1);
    wait_for_ready_column(&cluster, " 1/2 ");
    let leader = cluster.leader();
    cluster.servers[leader].take().unwrap().kill_9();
    cluster.wait_ready();
    register_pod(&cluster, 2);
    wait_for_ready_column(&cluster, " 2/2 ");
}

#[test]
fn every_record_kind_can_be_listed_described_awaited_and_deleted() {
    let cluster = Cluster::start(1);
    let manifest = |api_version: &str, kind: &str, field: &str, content: Value| {
        json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "x"}, field: content}).to_string()
    };
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let rules = json!({"rules": [{"http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}]});
    let networking = "networking.k8s.io/v1";
    for (name, manifest, shown) in [
        ("deploy", app("Deployment", "x", None), "8080/TCP"),
        ("sts", app("StatefulSet", "x", None), "1 desired"),
        ("ds", app("DaemonSet", "x", None), "Node-Selector:"),
        ("cm", manifest("v1", "ConfigMap", "data", json!({"a.conf": "one\ntwo"})), "    two\n"),
        ("secret", manifest("v1", "Secret", "stringData", json!({"password": "hunter2"})), "7 bytes"),
        ("lease", manifest("coordination.k8s.io/v1", "Lease", "spec", json!({"holderIdentity": "anna"})), "anna"),
        ("ing", manifest(networking, "Ingress", "spec", rules), "web:80"),
        ("ingressclass", manifest(networking, "IngressClass", "spec", json!({"controller": "a.io/b"})), "a.io/b"),
    ] {
        eventually(name, || cluster.run(&["apply", "-f", "-"], &manifest).status.success().then_some(()));
        let table = cluster.ok(&["get", name, "-o", "wide"], "");
        assert!(table.starts_with("NAME ") && table.contains("\nx "), "{table}");
        let description = cluster.ok(&["describe", name, "x"], "");
        assert!(description.contains(shown), "{description}");
        assert!(!description.contains("hunter2") && !description.contains("aHVudGVyMg"), "{description}");
        cluster.ok(&["wait", name, "x", "--for=create"], "");
        cluster.ok(&["delete", name, "x"], "");
        cluster.ok(&["wait", name, "x", "--for=delete"], "");
    }
}
