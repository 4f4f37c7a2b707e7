//! Replays the cases of `differential/` against a server and compares its answers with those recorded from Kubernetes.

use crate::common::{Cluster, text};
use std::path::Path;
use std::process::Command;

#[test]
fn answers_differ_from_kube_apiserver_only_as_documented() {
    let mut cluster = Cluster::prepare(1);
    let flags = ["--service-cidr=10.96.0.0/12,fd00:96::/108", "--external-ip-cidrs=0.0.0.0/0,::/0"];
    cluster.flags = flags.map(str::to_owned).into();
    cluster.start_all();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/differential/run.py");
    let url = format!("http://{}", cluster.https(0));
    let output = Command::new("python3").arg("-B").arg(script).args(["replay", &url]).output().unwrap();
    assert!(output.status.success(), "{}{}\n{}", text(&output.stdout), text(&output.stderr), cluster.logs());
    print!("{}", text(&output.stdout));
}
