//! Tests that commands accept what people type, and what only a terminal shows.

use crate::common::{Cluster, FAIRLEAD, Process, enter_own_network, eventually, run, service, text, write};
use std::process::Command;

const SHOP: &str = "{apiVersion: v1, kind: Service, metadata: {name: shop}, spec: {type: NodePort, clusterIP: 10.96.0.77, \
    selector: {fairlead.io/exposed: shop}, ports: [{port: 80, nodePort: 30080}]}}";
const WORKLOAD: &str = "{apiVersion: v1, kind: Pod, metadata: {name: shop, labels: {fairlead.io/exposed: shop}}, \
    spec: {hostNetwork: true, containers: [{name: c, image: i}]}}";

/// Starts the nodes `a` and `b`, each with a copy of the Service `shop`. The Service `db` has none.
fn start() -> (Cluster, [Process; 2]) {
    let cluster = Cluster::start_secure(1, &[]);
    cluster.ok(&["apply", "-f", "-"], &format!("{SHOP}\n---\n{}", service("db")));
    let nodes = [("a", "10.99.0.1"), ("b", "10.99.0.2")].map(|(name, address)| {
        let workloads = cluster.dir.path().join(format!("{name}.d"));
        std::fs::create_dir(&workloads).unwrap();
        write(&workloads, "shop.yaml", WORKLOAD);
        let mut command = cluster.fairlead();
        command.args(["--server", &cluster.grpc(0), "agent", "--mode", "dry-run", "--node-ip", address]);
        command.args(["--node-name", name, "--state-dir"]).arg(cluster.dir.path().join(name));
        command
            .arg("--workloads-dir")
            .arg(workloads)
            .env("FAIRLEAD_TOKEN", cluster.ok(&["token", "create"], "").trim());
        Process::start(&mut command, cluster.dir.path().join(format!("{name}.log")))
    });
    eventually("both copies are ready", || (ready_pods(&cluster) == "shop-a shop-b").then_some(()));
    (cluster, nodes)
}

fn ready_pods(cluster: &Cluster) -> String {
    cluster.ok(&["get", "endpoints", "shop", "-o", "jsonpath={.subsets[*].addresses[*].targetRef.name}"], "")
}

fn output_of(cluster: &Cluster, line: &str) -> String {
    let output = cluster.run(&Vec::from_iter(line.split(' ')), "");
    text(&output.stdout) + &text(&output.stderr)
}

fn expect(cluster: &Cluster, cases: &[(&str, &str)]) {
    for (line, expected) in cases {
        let output = output_of(cluster, line);
        assert!(output.contains(expected), "{line}: {output}");
    }
}

/// Returns what a terminal shows, with single spaces between the cells.
fn on_terminal(cluster: &Cluster, line: &str) -> String {
    let mut command = Command::new("python3");
    command.args(["-c", "import pty, sys; pty.spawn(sys.argv[1:])", FAIRLEAD, "--config"]);
    let shown = text(&run(command.arg(cluster.admin.as_ref().unwrap()).args(line.split(' ')), "").stdout);
    shown.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ") + "\n").collect()
}

#[test]
fn hosts_are_drained_and_cordoned_by_name() {
    let _network = enter_own_network("cordon");
    let (cluster, _nodes) = start();
    cluster.ok(&["cordon", "a"], "");
    assert_eq!(ready_pods(&cluster), "shop-b");
    assert_eq!(cluster.ok(&["get", "pod", "shop-a", "-o", "jsonpath={.metadata.deletionTimestamp}"], ""), "");
    expect(
        &cluster,
        &[
            ("why a", "fairlead uncordon a"),
            ("cordon b", "no other ready endpoint"),
            ("cordon pod shop-b", "expected the names of hosts"),
            ("drain shop-b", "`fairlead drain pod NAME`"),
            ("uncordon a nope", "nodes \"nope\" not found"),
        ],
    );
    assert_eq!(ready_pods(&cluster), "shop-b");
    cluster.ok(&["uncordon", "a"], "");
    assert_eq!(ready_pods(&cluster), "shop-a shop-b");

    assert!(cluster.ok(&["drain", "b"], "").contains("pod/shop-b terminating"));
    assert_eq!(ready_pods(&cluster), "shop-a");
    cluster.ok(&["uncordon", "host/b"], "");
    assert_eq!(ready_pods(&cluster), "shop-a shop-b");
}

#[test]
fn why_logs_and_delete_find_what_is_meant() {
    let _network = enter_own_network("typed");
    let (cluster, _nodes) = start();
    for subject in [
        "service shop",
        "svc/shop",
        "shop:80",
        "http://shop/cart",
        "shop.default.svc.cluster.local",
        "10.96.0.77",
        "10.96.0.77:80",
        "10.99.0.2:30080",
        "a:30080",
    ] {
        let output = output_of(&cluster, &format!("why {subject}"));
        assert!(output.starts_with("default/shop (") && !output.contains("has no port"), "{subject}: {output}");
    }
    expect(
        &cluster,
        &[
            ("why https://shop", "[wrong] the Service has no port 443; it has 80/TCP"),
            ("why 10.99.0.2", "host b\n"),
            ("why n1", "its server responds, and is the leader"),
            ("why host a -o json", "\"works\": true"),
            ("why shpo", "similar Services: default/shop"),
            ("describe host a", "10.99.0.1"),
            ("logs -f shop-b -n default", "\n  on b: "),
            ("logs nothing", "journalctl -u UNIT"),
            ("top --once", "No ready endpoint: fairlead why default/db\n"),
            ("delete service shop", "shop is still exposed on a, b"),
        ],
    );
    assert!(!output_of(&cluster, "delete service db").contains("Warning"));
}

#[test]
fn only_a_terminal_gets_further_columns() {
    let _network = enter_own_network("columns");
    let (cluster, _nodes) = start();
    let shown = on_terminal(&cluster, "get all");
    let row = |name: &str| shown.lines().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("{shown}"));
    assert!(row("service/shop").ends_with(" 2/2") && row("service/db").ends_with(" 0/0"), "{shown}");
    assert!(row("pod/shop-a").ends_with(" a") && row("node/b").contains("Ready"), "{shown}");
    let piped = output_of(&cluster, "get all");
    assert!(!piped.contains("node/") && piped.lines().all(|line| !line.starts_with("NAME") || line.ends_with("AGE")));

    let status = format!("snapshot status {}", cluster.backup().display());
    let shown = on_terminal(&cluster, &status);
    assert!(shown.contains("\n2 nodes\n") && !shown.contains("\n0 "), "{shown}");
    assert!(output_of(&cluster, &status).contains(", 2 nodes, "));
}
