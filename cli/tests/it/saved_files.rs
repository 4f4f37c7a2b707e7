//! Tests that the real programs read manifests, workloads, settings, client configurations and tokens as editors and
//! other tools save them.

use crate::common::{Cluster, Process, eventually, run, service, text};
use serde_json::{Value, json};
use std::path::PathBuf;

/// Encodes `text` as Windows PowerShell's `>` does.
fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{}", text.replace('\n', "\r\n")).encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn save(cluster: &Cluster, name: &str, bytes: &[u8]) -> PathBuf {
    let path = cluster.dir.path().join(name);
    std::fs::write(&path, bytes).unwrap();
    path
}

#[test]
fn applies_manifests_in_any_encoding_and_exports_above_the_object_limit() {
    let cluster = Cluster::start(1);
    let list = json!({"apiVersion": "v1", "kind": "ServiceList", "items": [
        {"metadata": {"name": "listed"}, "spec": {"ports": [{"port": 443.0}]}},
    ]});
    for (bytes, names) in [
        (utf16(&service("wide")), &["wide"][..]),
        (format!("\u{feff}{}\n---\n\u{feff}{}", service("one"), service("two")).into_bytes(), &["one", "two"][..]),
        ([b"# M\xfcller\n".repeat(40), service("latin").into_bytes()].concat(), &["latin"][..]),
        (utf16(&list.to_string()), &["listed"][..]),
    ] {
        let path = save(&cluster, "manifest.yaml", &bytes);
        let expected: String = names.iter().map(|name| format!("service/{name} created\n")).collect();
        assert_eq!(cluster.ok(&["apply", "-f", path.to_str().unwrap()], ""), expected);
    }

    let pod = |index: usize| {
        let metadata = json!({"name": format!("p{index}"), "annotations": {"note": "x".repeat(200_000)}});
        let spec = json!({"containers": [{"name": "app", "image": "app"}]});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}).to_string()
    };
    let path = save(&cluster, "pods.json", (0..17).map(pod).collect::<String>().as_bytes());
    cluster.ok(&["create", "-f", path.to_str().unwrap()], "");
    for format in ["yaml", "json"] {
        let export = cluster.ok(&["get", "pods", "-o", format], "");
        assert!(export.len() > 3 << 20);
        let path = save(&cluster, "export", export.as_bytes());
        assert_eq!(cluster.ok(&["apply", "--dry-run=server", "-f", path.to_str().unwrap()], "").lines().count(), 17);
    }
}

#[test]
fn agent_and_client_read_utf16_settings_tokens_and_workloads() {
    let cluster = Cluster::start_secure(1, &[]);
    let token = save(&cluster, "token", &utf16(&cluster.ok(&["token", "create"], "")));
    let (workloads, state) = (cluster.dir.path().join("workloads.d"), cluster.dir.path().join("agent"));
    std::fs::create_dir(&workloads).unwrap();
    save(&cluster, "workloads.d/web.yaml", &utf16("name: web\nannotations:\nports: [8080.0]\n"));
    let settings = format!(
        "server = {:?}\ntoken-file = {token:?}\nworkloads-dir = {workloads:?}\nstate-dir = {state:?}\n\
         node-name = 'n1'\nmode = 'dry-run'\nnode-ip = ['127.0.0.1']\ndns-upstream = 'none'\n\
         systemd = 'off'\ncontainer-socket = 'off'\nnode-labels = {{ rack = 'r1' }}\n",
        cluster.grpc(0)
    );
    let settings = save(&cluster, "agent.toml", &utf16(&settings));
    let _agent = Process::start(
        cluster.fairlead().arg("--config").arg(settings).arg("agent"),
        cluster.dir.path().join("agent.log"),
    );

    let admin = std::fs::read_to_string(cluster.admin.as_ref().unwrap()).unwrap();
    let config = save(&cluster, "client.yaml", &utf16(&format!("{}{admin}", "# note\n".repeat(40))));
    let get = |kind: &str, name: &str| {
        let mut command = cluster.fairlead();
        command.arg("--config").arg(&config).args(["--server", &cluster.grpc(0), "get", kind, name, "-o", "json"]);
        serde_json::from_str::<Value>(&text(&run(&mut command, "").stdout)).ok()
    };
    let pod = eventually("the agent registers the workload", || get("pod", "web-n1"));
    assert_eq!(pod["spec"]["containers"][0]["ports"][0]["containerPort"], 8080);
    assert_eq!(get("node", "n1").unwrap()["metadata"]["labels"]["rack"], "r1");
}
