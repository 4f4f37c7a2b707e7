//! End-to-end tests of `trace`, `dataplane diff`, `why`, `check` and `events`, with real servers, an agent, and packets
//! in a network namespace.
//!
//! Requires root, nftables, iptables, iproute2 and curl, and fails without them.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, free_port, text};
use fairlead_testkit::namespace::Namespaces;
use nix::sys::signal::Signal;
use serde_json::Value;
use std::process::{Command, Output};
use std::time::Duration;

fn sh(line: &str) -> Output {
    let mut words = line.split_whitespace();
    Command::new(words.next().unwrap()).args(words).output().unwrap_or_else(|error| panic!("{line}: {error}"))
}

/// A `fairlead dev` instance with its own network namespace.
struct Dev {
    process: Process,
    dir: tempfile::TempDir,
    netns: String,
}

impl Dev {
    fn start(mode: &str) -> Self {
        assert!(nix::unistd::geteuid().is_root(), "creating a network namespace requires root; run `sudo make test`");
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new(FAIRLEAD);
        command.args(["dev", "--mode", mode, "--data-dir"]).arg(dir.path());
        for listener in ["grpc", "peer", "https", "dns", "metrics"] {
            command.arg(format!("--listen-{listener}")).arg(format!("127.0.0.1:{}", free_port()));
        }
        let process = Process::start(&mut command, dir.path().join("log"));
        let printed = eventually("dev prints its example commands", || {
            Some(process.output()).filter(|text| text.contains("curl"))
        });
        let line = printed.lines().find(|line| line.contains("curl")).unwrap();
        let netns = line.split_whitespace().nth(3).unwrap().to_owned();
        Self { process, dir, netns }
    }

    fn fairlead(&self, args: &[&str]) -> Output {
        Command::new(FAIRLEAD).arg("--config").arg(self.dir.path().join("client.yaml")).args(args).output().unwrap()
    }

    fn ok(&self, args: &[&str]) -> String {
        let output = self.fairlead(args);
        assert!(output.status.success(), "{args:?}: {}{}", text(&output.stdout), text(&output.stderr));
        text(&output.stdout)
    }

    fn trace(&self) -> Value {
        let printed = self.ok(&["trace", "dev", "default/echo:http", "-o", "json"]);
        serde_json::from_str(&printed).unwrap()
    }

    fn stop(mut self) {
        self.process.signal(Signal::SIGTERM);
        assert!(
            self.process.wait(Duration::from_secs(20)).expect("the process exits").success(),
            "{}",
            self.process.output()
        );
    }
}

/// Checks that `trace` matches what happens to real packets, then runs `break_command` and checks that each diagnostic
/// command reports the damage.
fn assert_drift_is_diagnosed(mode: &str, break_command: &str) -> Dev {
    let dev = Dev::start(mode);
    let run_in_netns = |line: &str| sh(&format!("ip netns exec {} {line}", dev.netns));
    let trace = dev.trace();
    assert_eq!(
        (trace["mode"].as_str(), trace["agree"].as_bool(), trace["service"].as_str()),
        (Some(mode), Some(true), Some("default/echo"))
    );
    let end = &trace["kernel"]["ends"][0];
    assert_eq!((end["verdict"].as_str(), end["share"].as_f64()), (Some("reaches"), Some(1.0)), "{trace:#}");
    let pod = dev.ok(&["get", "pod", "echo", "-o", "jsonpath={.status.podIP}"]);
    assert_eq!(end["destination"], format!("{}:8080", pod.trim()), "{trace:#}");
    let vip = dev.ok(&["get", "svc", "echo", "-o", "jsonpath={.spec.clusterIP}"]);
    let response = run_in_netns(&format!("curl -s --max-time 3 http://{}/", vip.trim()));
    assert!(response.status.success() && !response.stdout.is_empty(), "{}", text(&response.stderr));
    let trace_text = dev.ok(&["trace", "dev", "default/echo:80"]);
    assert!(
        trace_text.contains("Path through the kernel rules, which matches the desired state at revision"),
        "{trace_text}"
    );
    assert!(dev.ok(&["dataplane", "diff", "--node", "dev"]).contains("matches the desired state at revision"));
    assert!(dev.ok(&["dataplane", "list"]).contains("same"));
    assert!(dev.ok(&["check"]).ends_with("All is well.\n"));
    assert!(dev.ok(&["why", "echo"]).contains("Next: fairlead trace dev default/echo:80/tcp --node dev\n"));

    // The agent repairs the damage quickly, so repeat it until each command has observed it.
    let assert_detects = |description: &str, is_detected: &dyn Fn() -> bool| {
        eventually(description, || {
            assert!(run_in_netns(break_command).status.success(), "{break_command}");
            is_detected().then_some(())
        });
    };
    assert_detects("trace shows the drift", &|| {
        let trace = dev.trace();
        trace["agree"] == false
            && trace["intent"]["ends"][0]["verdict"] == "reaches"
            && trace["kernel"]["ends"][0]["verdict"] != "reaches"
    });
    assert_detects("diff exits with 1", &|| {
        let output = dev.fairlead(&["dataplane", "diff", "--node", "dev"]);
        output.status.code() == Some(1) && text(&output.stdout).contains("difference") && output.stderr.is_empty()
    });
    assert_detects("list marks the difference", &|| dev.ok(&["dataplane", "list"]).contains("(differs)"));
    assert_detects("check exits with 1", &|| dev.fairlead(&["check"]).status.code() == Some(1));
    assert_detects("why exits with 1", &|| {
        let output = dev.fairlead(&["why", "echo"]);
        output.status.code() == Some(1) && text(&output.stdout).ends_with("Next: fairlead check\n")
    });
    dev
}

#[test]
fn nftables_drift_is_diagnosed_and_repair_emits_event() {
    let dev = assert_drift_is_diagnosed("nftables", "nft flush map ip fairlead frontends");
    let event = eventually("the DriftRepaired event", || {
        let events = dev.ok(&["events", "--for", "node/dev"]);
        events.lines().find(|line| line.contains("DriftRepaired")).map(str::to_owned)
    });
    assert!(event.contains("Node/dev") && event.contains("ip frontends"), "{event}");
    assert!(
        dev.ok(&["events"]).contains("DriftRepaired"),
        "node events must be in the default namespace, as in Kubernetes"
    );
    eventually("the rules are repaired", || dev.fairlead(&["dataplane", "diff"]).status.success().then_some(()));
    dev.stop();
}

#[test]
fn iptables_drift_is_diagnosed() {
    assert_drift_is_diagnosed("iptables", "iptables -t nat -F KUBE-SERVICES").stop();
}

#[test]
fn drift_outside_the_data_plane_is_diagnosed_and_repaired() {
    let dev = Dev::start("nftables");
    // Outlier ejection installs its table once a Service has a TCP endpoint.
    let pod = dev.ok(&["get", "pod", "echo", "-o", "jsonpath={.status.podIP}"]);
    let mut manifests =
        "{apiVersion: v1, kind: Service, metadata: {name: two}, spec: {ports: [{port: 80}]}}".to_owned();
    for port in [8080, 8081] {
        manifests += &format!(
            "\n---\n{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, \
             metadata: {{name: two-{port}, labels: {{kubernetes.io/service-name: two}}}}, \
             ports: [{{port: {port}}}], endpoints: [{{addresses: [{}]}}]}}",
            pod.trim()
        );
    }
    let file = dev.dir.path().join("two.yaml");
    std::fs::write(&file, format!("---\n{manifests}\n")).unwrap();
    dev.ok(&["apply", "-f", file.to_str().unwrap()]);

    let diff = || dev.fairlead(&["dataplane", "diff", "--node", "dev"]);
    // The agent repairs the damage within seconds, so repeat it until the command has observed it.
    eventually("diff names the chain", || {
        sh(&format!("ip netns exec {} nft flush chain ip fairlead-outlier handshake", dev.netns));
        let output = diff();
        let is_named =
            text(&output.stdout).contains("table ip fairlead-outlier: the number of rules in chain handshake is 0");
        (is_named && output.status.code() == Some(1)).then_some(())
    });
    eventually("the table is repaired", || diff().status.success().then_some(()));
    let listed = || sh(&format!("ip netns exec {} nft list table ip fairlead-outlier", dev.netns));
    eventually("the rules are back", || text(&listed().stdout).contains("add @unanswered").then_some(()));
    dev.stop();
}

/// Diagnostics work through any server, regardless of which one holds the node's stream.
#[test]
fn any_server_can_query_any_node() {
    assert!(nix::unistd::geteuid().is_root(), "creating a network namespace requires root; run `sudo make test`");
    let cluster = Cluster::start(3);
    let namespaces = Namespaces::new("trace");
    namespaces.add("node").unwrap();
    let netns = &namespaces.name("node");
    let state = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let cancel = tokio_util::sync::CancellationToken::new();
    // Stops the agent if the test fails, so that the runtime does not wait for it forever.
    let _cancel_on_drop = cancel.clone().drop_guard();
    let config = fairlead_agent::Config {
        node_name: "node1".into(),
        servers: vec![cluster.grpc(1)],
        mode: fairlead_agent::Mode::Nftables,
        state_dir: state.path().to_owned(),
        node_ip: Some("192.0.2.1".parse().unwrap()),
        netns: Some(format!("/run/netns/{netns}").into()),
        renew_seconds: 1,
        grace_seconds: 5,
        ..fairlead_agent::Config::default()
    };
    let agent = runtime.spawn(fairlead_agent::run(config, cancel.clone()));
    let run_at = |index: usize, args: &[&str]| {
        Command::new(FAIRLEAD).args(["--insecure", "--server", &cluster.grpc(index)]).args(args).output().unwrap()
    };
    cluster.ok(&["apply", "-f", "-", "--wait=programmed"], &crate::common::service("web"));
    eventually("the node is connected", || {
        run_at(0, &["dataplane", "diff", "--node", "node1"]).status.success().then_some(())
    });
    assert!(sh(&format!("ip netns exec {netns} nft flush set ip fairlead cluster-ips")).status.success());
    for index in 0..3 {
        eventually("the DriftRepaired event", || {
            text(&run_at(index, &["events"]).stdout).contains("DriftRepaired").then_some(())
        });
        let output = run_at(index, &["trace", "192.0.2.9", "default/web:80", "--node", "node1"]);
        assert!(text(&output.stdout).contains("is rejected"), "{}{}", text(&output.stdout), text(&output.stderr));
        let unknown = run_at(index, &["trace", "192.0.2.9", "default/web:80", "--node", "node7"]);
        assert_eq!(text(&unknown.stderr), "Error from server (NotFound): node \"node7\" does not exist\n");
    }
    let why = run_at(2, &["why", "web"]);
    assert_eq!(why.status.code(), Some(1));
    assert!(text(&why.stdout).contains("selector app=web matches none of the 0 pods"), "{}", text(&why.stdout));

    cancel.cancel();
    runtime.block_on(agent).unwrap().unwrap();
    let stderr = eventually("the node is disconnected", || {
        let output = run_at(0, &["dataplane", "diff", "--node", "node1"]);
        (!output.status.success()).then(|| text(&output.stderr))
    });
    assert_eq!(
        stderr,
        "Error from server (NotFound): node \"node1\" is not connected to any server; check that its agent is running and can reach the servers\n"
    );
    let check = run_at(1, &["check"]);
    assert_eq!(check.status.code(), Some(1));
    let expected = ["[wrong] the agent is not connected to any server", "[wrong] the agent has sent no heartbeat"];
    assert!(expected.iter().any(|finding| text(&check.stdout).contains(finding)), "{}", text(&check.stdout));
}
