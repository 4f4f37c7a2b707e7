//! End-to-end tests of what all record kinds share: storage, backups, the quota, and harmless Lease renewals.

use crate::common::{Cluster, eventually, run, service, text};
use crate::kubectl::kubectl_dir;
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;

const KINDS: &str = "deployments,statefulsets,daemonsets,configmaps,secrets,leases,ingresses,ingressclasses,\
                     sa,roles,clusterroles,rolebindings,clusterrolebindings,pdb,hpa,pvc,netpol";
const RBAC: &str = "rbac.authorization.k8s.io/v1";

fn manifest(api_version: &str, kind: &str, name: &str, (field, value): (&str, &Value)) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, field: value})
}

fn one_of_each_kind() -> String {
    let template = json!({"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "a", "image": "a"}]}});
    let workload = json!({"selector": {"matchLabels": {"app": "a"}}, "template": template});
    let ingress = json!({"defaultBackend": {"service": {"name": "a", "port": {"number": 80}}}});
    let rules = json!([{"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}]);
    let role = json!({"kind": "ClusterRole", "name": "system:a"});
    let autoscaler = json!({"scaleTargetRef": {"kind": "Deployment", "name": "a"}, "maxReplicas": 3});
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let items = [
        manifest("apps/v1", "Deployment", "a", ("spec", &workload)),
        manifest("apps/v1", "StatefulSet", "a", ("spec", &workload)),
        manifest("apps/v1", "DaemonSet", "a", ("spec", &workload)),
        manifest("v1", "ConfigMap", "a", ("data", &json!({"key": "value"}))),
        manifest("v1", "Secret", "a", ("stringData", &json!({"key": "value"}))),
        manifest("coordination.k8s.io/v1", "Lease", "a", ("spec", &json!({"holderIdentity": "first"}))),
        manifest("networking.k8s.io/v1", "Ingress", "a", ("spec", &ingress)),
        manifest("networking.k8s.io/v1", "IngressClass", "a", ("spec", &json!({"controller": "example.com/a"}))),
        manifest("v1", "ServiceAccount", "a", ("automountServiceAccountToken", &json!(true))),
        manifest(RBAC, "Role", "a", ("rules", &rules)),
        manifest(RBAC, "ClusterRole", "system:a", ("rules", &rules)),
        manifest(RBAC, "RoleBinding", "a", ("roleRef", &role)),
        manifest(RBAC, "ClusterRoleBinding", "a", ("roleRef", &role)),
        manifest("policy/v1", "PodDisruptionBudget", "a", ("spec", &json!({"minAvailable": 1}))),
        manifest("autoscaling/v2", "HorizontalPodAutoscaler", "a", ("spec", &autoscaler)),
        manifest("v1", "PersistentVolumeClaim", "a", ("spec", &claim)),
        manifest("networking.k8s.io/v1", "NetworkPolicy", "a", ("spec", &json!({"ingress": [{"ports": [{}]}]}))),
    ];
    json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string()
}

fn contents(cluster: &Cluster) -> Vec<[Value; 3]> {
    let list: Value = serde_json::from_str(&cluster.ok(&["get", KINDS, "-o", "json"], "")).unwrap();
    let content = |item: &Value| [&item["metadata"]["uid"], &item["spec"], &item["data"]].map(Value::clone);
    list["items"].as_array().unwrap().iter().map(content).collect()
}

/// Runs kubectl in the namespace `team`, and returns its output with single spaces between the words.
fn run_kubectl(cluster: &Cluster, kubeconfig: &Path, line: &str, stdin: &str) -> String {
    let mut command = Command::new(kubectl_dir().join("1.34/kubectl"));
    command.arg("--kubeconfig").arg(kubeconfig).args(["-n", "team"]).args(line.split(' '));
    let output = run(command.env("HOME", cluster.dir.path()), stdin);
    let printed = text(&output.stdout) + &text(&output.stderr);
    printed.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// kubectl sends these requests as protobuf.
#[test]
fn kubectl_creates_records_that_have_no_effect() {
    let cluster = Cluster::start_secure(1, &[]);
    cluster.ok(&["create", "namespace", "team"], "");
    let (kubeconfig, _) = cluster.kubeconfigs("default");
    let kubectl = |line: &str| run_kubectl(&cluster, &kubeconfig, line, "");
    let expect = |output: String, expected: &str| assert!(output.contains(expected), "{output}");
    expect(kubectl("create deployment a --image=a"), "created");
    for (create, get, expected) in [
        ("create serviceaccount a", "sa a", "a 0 "),
        ("create role a --verb=get --resource=pods", "role a -o json", r#""apiGroups": [ "" ]"#),
        ("create clusterrole a:b --verb=get --non-resource-url=/metrics", "clusterrole a:b -o yaml", "- /metrics"),
        ("create rolebinding a --role=a --serviceaccount=team:a", "rolebinding a -o wide", " team/a"),
        ("create clusterrolebinding a --clusterrole=a:b --user=bob", "clusterrolebinding a", "a ClusterRole/a:b "),
        ("create pdb a --selector=app=a --min-available=50%", "pdb a", "a 50% N/A 0 "),
        ("autoscale deployment a --max=3", "hpa a", "a Deployment/a cpu: <unknown>/80% 1 3 0 "),
    ] {
        expect(kubectl(create), "it has no effect");
        expect(kubectl(&format!("get {get}")), expected);
    }
    expect(kubectl("label clusterrole a:b changed=yes"), "nothing is granted or enforced");
}

#[test]
fn resource_quota_limits_kubectl_and_the_cli() {
    let cluster = Cluster::start_secure(1, &[]);
    cluster.ok(&["create", "namespace", "team"], "");
    let (kubeconfig, _) = cluster.kubeconfigs("default");
    let kubectl = |line: &str, stdin: &str| run_kubectl(&cluster, &kubeconfig, line, stdin);
    let expect = |output: String, expected: &str| assert!(output.contains(expected), "{output}");
    expect(kubectl("create quota counts --hard=services=1,pods=1000,cpu=2", ""), "does not count them: cpu");
    cluster.ok(&["apply", "-n", "team", "-f", "-"], &service("a"));
    let rejection = "exceeded quota: counts, requested: services=1, used: services=1, limited: services=1";
    expect(kubectl("create service clusterip b --tcp=80", ""), rejection);
    expect(text(&cluster.run(&["apply", "-n", "team", "-f", "-"], &service("b")).stderr), rejection);
    expect(kubectl("get quota", ""), "counts cpu: 0/2, pods: 0/1k, services: 1/1");
    expect(kubectl("describe quota counts", ""), "services 1 1");
    expect(cluster.ok(&["get", "quota", "-n", "team"], ""), "services: 1/1");
    expect(cluster.ok(&["describe", "quota", "counts", "-n", "team"], ""), "<not enforced>");

    let raised = manifest("v1", "ResourceQuota", "counts", ("spec", &json!({"hard": {"services": 2}}))).to_string();
    expect(kubectl("apply -f -", &raised), "resourcequota/counts configured");
    expect(kubectl("create service clusterip b --tcp=80", ""), "service/b created");
    cluster.ok(&["apply", "-n", "team", "-f", "-"], &raised);
    expect(cluster.ok(&["apply", "-n", "team", "-f", "-"], &raised), "unchanged");
}

#[test]
fn records_survive_restart_and_restore_and_count_towards_the_quota() {
    let mut cluster = Cluster::start_secure(1, &["--quota-mib", "1"]);
    let applied = cluster.run(&["apply", "-f", "-"], &one_of_each_kind());
    assert!(applied.status.success(), "{}", text(&applied.stderr));
    assert!(text(&applied.stderr).contains("starts no containers"), "{}", text(&applied.stderr));
    assert_eq!(cluster.ok(&["apply", "-f", "-"], &one_of_each_kind()).matches("unchanged").count(), 17);
    let stored = contents(&cluster);
    assert_eq!(stored.len(), 17);
    assert_eq!(text(&applied.stderr).matches("it has no effect").count(), 9, "{}", text(&applied.stderr));
    let description = cluster.ok(&["describe", "clusterrole", "system:a"], "");
    assert!(description.contains("nothing is granted") && description.contains("verbs:"), "{description}");
    cluster.servers[0].as_mut().unwrap().kill_9();
    cluster.start_all();
    assert_eq!(contents(&cluster), stored);
    let backup = cluster.backup();
    cluster.restore(&backup);
    assert_eq!(contents(&cluster), stored);

    let renewal = manifest("coordination.k8s.io/v1", "Lease", "a", ("spec", &json!({"holderIdentity": "second"})));
    cluster.ok(&["apply", "-f", "-"], &renewal.to_string());
    cluster.ok(&["label", "configmap", "a", "changed=yes"], "");
    let events = cluster.ok(&["get", "events"], "");
    assert!(events.contains("ConfigMap updated") && !events.contains("Lease"), "{events}");

    let large = json!({"key": "x".repeat(600_000)});
    let mut names = (0..).map(|index| format!("large-{index}"));
    let rejection = eventually("the quota is enforced", || {
        let config_map = manifest("v1", "ConfigMap", &names.next()?, ("data", &large));
        let output = cluster.run(&["apply", "-f", "-"], &config_map.to_string());
        (!output.status.success()).then(|| text(&output.stderr))
    });
    assert!(rejection.contains("--quota-mib"), "{rejection}");
    cluster.ok(&["delete", "configmap", "large-0"], "");
}
