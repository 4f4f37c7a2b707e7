//! Replays the cases of `differential/` against a server and compares its answers with those recorded from Kubernetes.

use crate::common::{Cluster, text};
use std::path::Path;
use std::process::Command;

/// Replays the modules that are written for a cluster with these Service ranges.
fn replay(service_cidrs: &str) {
    let mut cluster = Cluster::prepare(1);
    cluster.flags = vec![format!("--service-cidr={service_cidrs}"), "--external-ip-cidrs=0.0.0.0/0,::/0".to_owned()];
    cluster.start_all();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let url = format!("http://{}", cluster.https(0));
    let arguments = ["-B", "-m", "cli.tests.differential", "replay", &url];
    let output = Command::new("python3").args(arguments).current_dir(root).output().unwrap();
    assert!(output.status.success(), "{}{}\n{}", text(&output.stdout), text(&output.stderr), cluster.logs());
    print!("{}", text(&output.stdout));
}

#[test]
fn answers_differ_from_kube_apiserver_only_as_documented() {
    replay("10.96.0.0/12,fd00:96::/108");
}

#[test]
fn single_stack_answers_differ_from_kube_apiserver_only_as_documented() {
    replay("10.96.0.0/12");
}
