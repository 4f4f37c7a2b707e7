//! End-to-end tests of container workloads with a real server and agent, and a mock engine that sends no events.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, run, text, write};
use axum::routing::get;
use axum::{Json, Router};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tokio::runtime::Runtime;

const SERVICE: &str = "apiVersion: v1\nkind: Service\nmetadata: {name: web}\n\
                       spec: {selector: {app: web}, ports: [{port: 80, targetPort: 80}]}\n";

/// A node with one container, `shop-web-1` with `-p 8081:80`, whose start time is the content of the file `started`.
struct Host {
    agent: Process,
    _engine: Runtime,
    cluster: Cluster,
}

fn serve_engine(socket: &Path, started: PathBuf) -> Runtime {
    let labels = json!({"fairlead.io/name": "web", "fairlead.io/grace": "600", "com.docker.compose.project": "shop"});
    let list = json!([{"Id": "c1", "Names": ["/shop-web-1"], "Image": "web:1", "Labels": labels, "State": "running"}]);
    let inspect = move || {
        let state = json!({"Status": "running", "StartedAt": std::fs::read_to_string(&started).unwrap().trim()});
        let ports = json!({"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "8081"}]});
        std::future::ready(Json(json!({"State": state, "NetworkSettings": {"Ports": ports}})))
    };
    let router = Router::new()
        .route("/_ping", get(async || ([("Api-Version", "1.41")], "OK")))
        .route("/v1.41/containers/json", get(move || std::future::ready(Json(list.clone()))))
        .route("/v1.41/containers/c1/json", get(inspect))
        .route("/v1.41/events", get(std::future::pending::<()>));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let listener = runtime.block_on(async { tokio::net::UnixListener::bind(socket).unwrap() });
    runtime.spawn(async move { axum::serve(listener, router).await });
    runtime
}

impl Host {
    fn start() -> Self {
        let cluster = Cluster::start_secure(1, &[]);
        let dir = cluster.dir.path();
        let socket = dir.join("docker.sock");
        let engine = serve_engine(&socket, write(dir, "started", "t1"));
        std::fs::create_dir(dir.join("workloads.d")).unwrap();
        let mut command = Command::new(FAIRLEAD);
        command.args(["--server", &cluster.grpc(0), "agent", "--mode", "dry-run", "--node-ip", "127.0.0.1"]);
        command.args(["--node-name", "n1", "--systemd", "off", "--container-socket"]).arg(&socket);
        command.arg("--workloads-dir").arg(dir.join("workloads.d")).arg("--state-dir").arg(dir.join("agent"));
        command.env("FAIRLEAD_TOKEN", cluster.ok(&["token", "create"], "").trim());
        let host = Self { agent: Process::start(&mut command, dir.join("agent.log")), _engine: engine, cluster };
        eventually("the pod is ready", || host.serving_run());
        host
    }

    fn pod(&self) -> Value {
        serde_json::from_slice(&self.cluster.run(&["get", "pod", "web-n1", "-o", "json"], "").stdout)
            .unwrap_or_default()
    }

    fn is_terminating(&self) -> bool {
        self.pod()["metadata"]["deletionTimestamp"].is_string()
    }

    /// Returns the pod's run ID if it is ready and not terminating.
    fn serving_run(&self) -> Option<String> {
        let pod = self.pod();
        let conditions = pod["status"]["conditions"].as_array()?;
        let is_ready = conditions.iter().any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
        let run = pod["metadata"]["annotations"]["workload.fairlead.io/run"].as_str()?;
        (is_ready && pod["metadata"]["deletionTimestamp"].is_null()).then(|| run.to_owned())
    }

    /// Returns `agent hold` with space-separated `flags` and, unless it is empty, a shell script as its command.
    fn hold(&self, flags: &str, script: &str) -> Command {
        let mut command = Command::new(FAIRLEAD);
        command.current_dir(self.cluster.dir.path());
        command.args(["agent", "hold", "--linger", "0s", "--state-dir", "agent"]).args(flags.split(' '));
        if !script.is_empty() {
            command.args(["--", "sh", "-ec", script]);
        }
        command
    }

    /// Starts a hold whose command runs `script` once the file `go` exists, and waits until the command has started.
    fn start_hold(&self, flags: &str, script: &str) -> Process {
        let dir = self.cluster.dir.path();
        // The loop also ends when the test's directory is removed.
        let wait = "touch waiting; while [ ! -e go ]; do [ -e started ]; sleep 0.05; done; rm go";
        let hold = Process::start(
            &mut self.hold(flags, &format!("trap 'touch signalled' TERM; {wait}; {script}")),
            dir.join("hold.log"),
        );
        eventually("the command runs", || std::fs::remove_file(dir.join("waiting")).ok());
        hold
    }

    fn assert_hold_fails(&self, flags: &str, script: &str, message: &str) {
        let output = run(&mut self.hold(flags, script), "");
        assert!(!output.status.success() && text(&output.stderr).contains(message), "{flags}: {output:?}");
    }
}

#[test]
fn agent_hold_drains_containers_around_a_command() {
    let mut host = Host::start();
    for (script, expected_run) in [("echo t2 > new; mv new started", "c1@t2"), ("true", "c1@t2")] {
        let mut hold = host.start_hold("--compose-project shop", script);
        assert!(host.is_terminating(), "the pod must be drained before the command runs");
        for second_script in ["", "true"] {
            host.assert_hold_fails("--container web", second_script, "is running a command for shop-web-1");
        }
        assert!(host.is_terminating(), "a second deployment must not end the hold");
        write(host.cluster.dir.path(), "go", "");
        assert!(hold.wait(Duration::from_secs(30)).is_some_and(|status| status.success()), "{}", hold.output());
        assert_eq!(host.serving_run().as_deref(), Some(expected_run), "{script}\n{}", host.agent.output());
    }

    for name in ["web", "shop-web-1"] {
        let output = run(&mut host.hold(&format!("--container {name}"), ""), "");
        assert_eq!((text(&output.stdout).trim(), host.is_terminating()), ("held: 1 pods", true), "{output:?}");
        let output = run(&mut host.hold(&format!("--start --container {name}"), ""), "");
        assert!(output.status.success() && host.serving_run().is_some(), "{output:?}");
    }

    host.assert_hold_fails("--container web", "exit 3", "sh failed (exit status: 3)");
    eventually("the container returns after a failed command", || host.serving_run());
    let mut hold = host.start_hold("--container web", "exit 3");
    hold.signal(Signal::SIGTERM);
    eventually("the command gets SIGTERM", || host.cluster.dir.path().join("signalled").exists().then_some(()));
    assert!(host.is_terminating(), "the hold must last until the command exits");
    write(host.cluster.dir.path(), "go", "");
    assert_eq!(hold.wait(Duration::from_secs(30)).and_then(|status| status.code()), Some(1), "{}", hold.output());
    eventually("the container returns after the command has exited", || host.serving_run());
    host.start_hold("--container web", "true").kill_9();
    eventually("the container returns after `hold` is killed", || host.serving_run());

    assert_eq!(text(&run(&mut host.hold("--container typo", ""), "").stdout).trim(), "held: 0 pods");
    host.assert_hold_fails("--start --timeout 2s --container typo", "", "labels matches typo");
    host.assert_hold_fails("web.service", "true", "a command needs --container or --compose-project");
    host.agent.kill_9();
    host.assert_hold_fails("--container web", "touch ran", "did not run sh");
    assert!(!host.cluster.dir.path().join("ran").exists());
}

#[test]
fn restart_replaces_containers_and_changes_nothing_if_it_cannot() {
    let mut host = Host::start();
    let dir = host.cluster.dir.path().to_owned();
    let restart = |target: &str, script: &str| {
        let mut command = Command::new(FAIRLEAD);
        command.current_dir(&dir).args(["restart", "--state-dir", "agent"]).args(target.split(' '));
        let output = run(command.args(["--", "sh", "-ec", script]), "");
        (output.status.code(), text(&output.stdout) + &text(&output.stderr))
    };
    for (target, start) in [("compose shop", "t2"), ("web", "t3"), ("container/shop-web-1", "t3")] {
        let (code, output) = restart(target, &format!("echo {start} > new; mv new started"));
        assert!(code == Some(0) && output.contains("Draining") && output.contains("all nodes use it"), "{output}");
        assert_eq!(host.serving_run(), Some(format!("c1@{start}")), "{target}");
    }

    let (code, output) = restart("web", "exit 3");
    assert!(code == Some(1) && output.contains("failed (exit status: 3)"), "{output}");
    eventually("the container returns after a failed command", || host.serving_run());
    let (code, output) = restart("wbe", "touch ran");
    assert!(
        code == Some(1) && output.contains("named wbe is a workload on this host; it has container shop-web-1"),
        "{output}"
    );
    host.agent.kill_9();
    let (code, output) = restart("web", "touch ran");
    assert!(code == Some(1) && output.contains("nothing was restarted"), "{output}");
    assert!(!dir.join("ran").exists());
}

#[test]
fn pod_of_a_published_container_shows_the_port_that_answers() {
    let host = Host::start();
    let pod = host.pod();
    assert_eq!(pod["spec"]["containers"][0]["ports"][0]["containerPort"], 8081, "{pod}");
    assert_eq!(pod["metadata"]["annotations"]["workload.fairlead.io/container-ports"], "8081/TCP=80");

    // The pod can be written back, and Services still refer to the port inside the container.
    host.cluster.ok(&["label", "pod", "web-n1", "role=primary"], "");
    host.cluster.ok(&["apply", "-f", "-"], &host.pod().to_string());
    assert_eq!((&host.pod()["spec"], &host.pod()["metadata"]["uid"]), (&pod["spec"], &pod["metadata"]["uid"]));
    host.cluster.ok(&["apply", "-f", "-"], SERVICE);
    let endpoints = host.cluster.ok(&["get", "endpoints", "web"], "");
    assert!(endpoints.contains("127.0.0.1:8081"), "{endpoints}");
    host.cluster.ok(&["expose", "pod", "web-n1", "--name", "exposed"], "");
    let service: Value =
        serde_json::from_str(&host.cluster.ok(&["get", "service", "exposed", "-o", "json"], "")).unwrap();
    assert_eq!(service["spec"]["ports"][0]["targetPort"], 80, "{service}");
}
