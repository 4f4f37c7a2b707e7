//! End-to-end tests of host workloads with a real server and agent: manifest files that are added, broken and removed,
//! agent crashes, `agent hold` for systemd units, and what a node's certificate may write.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, run, service, text};
use fairlead_proto::model::workload::{HASH, MIRROR, ORIGIN, SOURCE};
use fairlead_proto::tls::{self, Credentials, SERVER_NAME, Transport};
use fairlead_proto::token::JoinToken;
use fairlead_proto::v1::restarts_client::RestartsClient;
use fairlead_proto::v1::workloads_client::WorkloadsClient;
use fairlead_proto::v1::{
    Container, DeletePodRequest, ObjectMeta, Pod, PodSpec, TakeTurnRequest, TellRequest, TurnUpdate, UpdateTurnRequest,
    WritePodRequest,
};
use fairlead_testkit::bus::{Daemon, SharedUnits, Systemd, UnitState};
use serde_json::Value;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

/// A single node and its single-server TLS cluster.
struct Host {
    cluster: Cluster,
    token: String,
    workloads: PathBuf,
    flags: Vec<String>,
    agent: Option<Process>,
}

impl Host {
    fn start(flags: &[&str]) -> Self {
        let cluster = Cluster::start_secure(1, &[]);
        let token = cluster.ok(&["token", "create"], "").trim().to_owned();
        let workloads = cluster.dir.path().join("workloads.d");
        std::fs::create_dir(&workloads).unwrap();
        let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        let mut host = Self { cluster, token, workloads, flags, agent: None };
        host.start_agent();
        host
    }

    fn start_agent(&mut self) {
        let mut command = Command::new(FAIRLEAD);
        command.args(["--server", &self.cluster.grpc(0), "agent", "--mode", "dry-run", "--node-ip", "127.0.0.1"]);
        command.args(["--node-name", "n1", "--renew-seconds", "1", "--grace-seconds", "4"]).args(&self.flags);
        command
            .arg("--workloads-dir")
            .arg(&self.workloads)
            .arg("--state-dir")
            .arg(self.cluster.dir.path().join("agent"));
        command.env("FAIRLEAD_TOKEN", &self.token);
        self.agent = Some(Process::start(&mut command, self.cluster.dir.path().join("agent.log")));
    }

    fn log(&self) -> String {
        self.agent.as_ref().map(Process::output).unwrap_or_default()
    }

    /// Writes a workload file atomically, by renaming a temporary file.
    fn write_workload(&self, name: &str, text: &str) {
        let temp_path = self.workloads.join(format!(".{name}"));
        std::fs::write(&temp_path, text).unwrap();
        std::fs::rename(temp_path, self.workloads.join(name)).unwrap();
    }

    fn pod(&self, name: &str) -> Option<Value> {
        let output = self.cluster.run(&["get", "pod", name, "-o", "json"], "");
        output.status.success().then(|| serde_json::from_slice(&output.stdout).unwrap())
    }

    fn uid(&self, name: &str) -> String {
        self.pod(name).unwrap_or_else(|| panic!("no pod {name}\n{}", self.log()))["metadata"]["uid"]
            .as_str()
            .unwrap()
            .to_owned()
    }

    fn is_ready(&self, name: &str) -> bool {
        let ready = |pod: Value| {
            let conditions = pod["status"]["conditions"].as_array().cloned().unwrap_or_default();
            conditions.iter().any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
        };
        self.pod(name).is_some_and(ready)
    }

    fn wait_ready(&self, name: &str) -> Duration {
        let started = Instant::now();
        eventually(&format!("{name} is ready"), || self.is_ready(name).then_some(()));
        started.elapsed()
    }

    /// Waits until the message of a pod's `Ready` condition contains `text`.
    fn wait_for_message(&self, name: &str, text: &str) {
        eventually(&format!("{name} reports {text:?}"), || {
            self.pod(name)?["status"]["conditions"].to_string().contains(text).then_some(())
        });
    }

    fn wait_gone(&self, name: &str) {
        eventually(&format!("{name} is gone"), || self.pod(name).is_none().then_some(()));
    }

    fn endpoints(&self, service: &str) -> String {
        self.cluster.ok(&["get", "endpoints", service, "-o", "json"], "")
    }

    /// Runs `fairlead check` and returns its output and whether it passed.
    fn check(&self) -> (String, bool) {
        let output = self.cluster.run(&["check"], "");
        (text(&output.stdout), output.status.success())
    }
}

#[test]
fn workload_files_sync_to_pods_across_agent_crashes() {
    let mut host = Host::start(&["--systemd", "off"]);
    host.cluster.ok(&["apply", "-f", "-"], &service("web"));
    let other = "apiVersion: v1\nkind: Pod\nmetadata: {name: other, annotations: {kubernetes.io/config.source: api}}\n\
                 spec: {nodeName: n1, containers: [{name: c, image: i}]}\n";
    host.cluster.ok(&["apply", "-f", "-"], other);
    eventually("the agent is running", || host.is_ready("other").then_some(()));
    let other_uid = host.uid("other");

    host.write_workload("web.yaml", "name: web\nports: [{name: http, port: 8080}]\nterminationGracePeriodSeconds: 1\n");
    let elapsed = host.wait_ready("web-n1");
    println!("a new file became a ready pod after {elapsed:?}");
    assert!(elapsed < Duration::from_secs(10), "took {elapsed:?}; the file must be noticed before the periodic rescan");
    eventually("the pod is an endpoint", || host.endpoints("web").contains("127.0.0.1").then_some(()));
    let web_uid = host.uid("web-n1");

    // Changing a label or a port updates the pod in place.
    host.write_workload("web.yaml", "name: web\nlabels: {app: web, v: \"2\"}\nports: [{name: http, port: 8080}]\nterminationGracePeriodSeconds: 1\n");
    eventually("the label is updated", || (host.pod("web-n1")?["metadata"]["labels"]["v"] == "2").then_some(()));
    assert_eq!(host.uid("web-n1"), web_uid);
    assert!(host.is_ready("web-n1"), "a label change must not reset readiness");
    host.write_workload("web.yaml", "name: web\nports: [{name: http, port: 8081}]\nterminationGracePeriodSeconds: 1\n");
    let port = || host.pod("web-n1")?["spec"]["containers"][0]["ports"][0]["containerPort"].as_u64();
    eventually("the port is updated", || (port()? == 8081).then_some(()));
    assert!(host.pod("web-n1").unwrap()["metadata"]["labels"]["v"].is_null());
    assert!(host.uid("web-n1") == web_uid && host.is_ready("web-n1"));

    // A broken file is reported by `check` and in an event, and its pod is left alone.
    assert!(host.check().0.contains("workloads: 1 from file"), "{}", host.check().0);
    host.write_workload("web.yaml", "name: web\nprots: [8080]\n");
    eventually("check reports the broken file", || host.check().0.contains("web.yaml: unknown field").then_some(()));
    assert!(!host.check().1);
    eventually("an event reports the broken file", || {
        let events = host.cluster.ok(&["events", "--for", "node/n1"], "");
        (events.contains("InvalidWorkload") && events.contains("web.yaml")).then_some(())
    });
    assert_eq!(host.uid("web-n1"), web_uid);

    // After an agent crash, a new file is picked up. The broken file's content is unknown, so its pod is not deleted.
    host.agent.as_mut().unwrap().kill_9();
    host.write_workload("db.yaml", "name: db\nports: [5432]\nterminationGracePeriodSeconds: 1\n");
    host.start_agent();
    host.wait_ready("db-n1");
    assert_eq!(host.uid("web-n1"), web_uid, "{}", host.log());
    host.write_workload("web.yaml", "name: web\nports: [{name: http, port: 8081}]\nterminationGracePeriodSeconds: 1\n");
    eventually("check passes", || host.check().1.then_some(()));
    assert_eq!(host.uid("web-n1"), web_uid, "{}", host.log());

    // A file that is removed while the agent is down has its pod deleted.
    let db_uid = host.uid("db-n1");
    host.agent.as_mut().unwrap().kill_9();
    std::fs::remove_file(host.workloads.join("web.yaml")).unwrap();
    host.start_agent();
    host.wait_gone("web-n1");
    eventually("the endpoint is removed", || (!host.endpoints("web").contains("127.0.0.1")).then_some(()));
    host.wait_ready("db-n1");
    assert_eq!((host.uid("db-n1"), host.uid("other")), (db_uid.clone(), other_uid.clone()), "{}", host.log());

    // If the directory disappears, pods are kept for a few minutes.
    std::fs::rename(&host.workloads, host.cluster.dir.path().join("aside")).unwrap();
    eventually("check reports the missing directory", || {
        host.check().0.contains("workloads.d does not exist").then_some(())
    });
    assert_eq!(host.uid("db-n1"), db_uid);
    std::fs::rename(host.cluster.dir.path().join("aside"), &host.workloads).unwrap();
    eventually("check passes", || host.check().1.then_some(()));
    assert_eq!((host.uid("db-n1"), host.uid("other")), (db_uid, other_uid), "{}", host.log());
}

/// Starts a server that reports its role to clients that know the password. Returns its port and the role.
fn start_database() -> (u16, Arc<Mutex<&'static str>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (port, role) = (listener.local_addr().unwrap().port(), Arc::new(Mutex::new("slave")));
    let current = role.clone();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut line = String::new();
            let _ = BufReader::new(&stream).read_line(&mut line);
            let response = match line.as_str() {
                "AUTH hunter2\r\n" => format!("+OK\r\nrole:{}\r\n", current.lock().unwrap()),
                other => format!("-WRONGPASS {other}"),
            };
            let _ = stream.write_all(response.as_bytes());
        }
    });
    (port, role)
}

#[test]
fn role_probe_starts_quickly_changes_in_place_and_keeps_its_password() {
    let mut host = Host::start(&["--systemd", "off", "--container-socket", "off"]);
    let (port, role) = start_database();
    let file = |password: &str, timing: &str| {
        let socket = format!(r"{{port: {port}, send: 'AUTH {password}\r\n', expect: 'role:master'}}");
        format!("name: db\nports: [{port}]\nreadinessProbe: {{tcpSocket: {socket}, failureThreshold: 1, {timing}}}\n")
    };
    host.write_workload("db.yaml", &file("hunter1", "periodSeconds: 600"));
    host.wait_for_message("db-n1", "(it starts with WRONGPASS)");
    host.write_workload("db.yaml", &file("hunter2", "periodSeconds: 600"));
    host.wait_for_message("db-n1", "does not contain the expected text\"");
    *role.lock().unwrap() = "master";
    println!("ready after {:?}, with a period of ten minutes", host.wait_ready("db-n1"));

    host.cluster.ok(&["label", "pod", "db-n1", "role=primary"], "");
    host.cluster.ok(&["annotate", "pod", "db-n1", "note=kept"], "");
    let before = host.pod("db-n1").unwrap();
    host.write_workload("db.yaml", &file("hunter2", "periodMilliseconds: 200"));
    let after = eventually("the period is updated", || {
        host.pod("db-n1").filter(|pod| pod["spec"]["containers"][0]["readinessProbe"]["periodSeconds"] == 1)
    });
    for field in ["/metadata/uid", "/metadata/labels", "/metadata/annotations/note", "/status"] {
        assert_eq!(after.pointer(field).unwrap(), before.pointer(field).unwrap(), "{field}");
    }
    assert!(!format!("{before}{after}{}", host.log()).contains("hunter"));
    *role.lock().unwrap() = "slave";
    eventually("the replica is not ready", || (!host.is_ready("db-n1")).then_some(()));

    // Without its declaration, the probe must not settle for a connection.
    host.agent.as_mut().unwrap().kill_9();
    host.write_workload("db.yaml", "name: [");
    host.start_agent();
    host.wait_for_message("db-n1", "send and expect are unknown");
}

#[test]
fn missing_polkit_rule_is_reported_while_an_exec_probe_needs_it() {
    let daemon = Daemon::start();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let _systemd = runtime.block_on(Systemd::start(&daemon, SharedUnits::default()));
    let host = Host::start(&["--systemd", &daemon.address(), "--container-socket", "off"]);
    host.write_workload("db.yaml", "name: db\nuser: nobody\nreadinessProbe: {exec: {command: [/bin/true]}}\n");
    let problem = "exec probes need a polkit rule";
    host.wait_for_message("db-n1", problem);
    eventually("check names the file", || host.check().0.contains(&format!("db.yaml: {problem}")).then_some(()));
    host.write_workload("db.yaml", "name: db\n");
    host.wait_ready("db-n1");
    eventually("the problem is gone", || (!host.check().0.contains("[wrong] workloads:")).then_some(()));
}

#[test]
fn agent_hold_waits_for_unit_changes_to_propagate() {
    let daemon = Daemon::start();
    let file = crate::common::write(daemon.dir.path(), "web.service", "[Service]\n[X-Fairlead]\nPort=http=8080\n");
    let web = UnitState { active: "active".into(), invocation: 1, files: vec![file], user: "www".into() };
    let units: SharedUnits = Arc::new(Mutex::new([("web.service".to_owned(), web)].into()));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let systemd = runtime.block_on(Systemd::start(&daemon, units));
    let change = |active: &str, invocation: u8| {
        let update = |unit: &mut UnitState| (unit.active, unit.invocation) = (active.to_owned(), invocation);
        runtime.block_on(systemd.update_unit("web.service", update));
    };
    let mut host = Host::start(&["--systemd", &daemon.address()]);
    let state_dir = host.cluster.dir.path().join("agent");
    let hold = |unit: &str, flags: &[&str]| {
        let mut command = Command::new(FAIRLEAD);
        command.args(["agent", "hold", unit, "--linger", "0s", "--state-dir"]).arg(&state_dir).args(flags);
        command
    };
    host.wait_ready("web-n1");
    let first_uid = host.uid("web-n1");

    change("deactivating", 1);
    let started = Instant::now();
    let hold_output = run(&mut hold("web.service", &[]), "");
    println!("held for {:?}", started.elapsed());
    assert_eq!(
        (text(&hold_output.stdout).trim(), hold_output.status.success()),
        ("held: 1 pods", true),
        "{hold_output:?}\n{}",
        host.log()
    );
    assert!(host.pod("web-n1").is_none_or(|pod| pod["metadata"]["deletionTimestamp"].is_string()));
    change("inactive", 1);
    host.wait_gone("web-n1");

    // While the unit is starting, its pod exists but is not ready until systemd reports the unit as active.
    change("activating", 2);
    eventually("the pod exists", || host.pod("web-n1"));
    let mut start_hold =
        Process::start(&mut hold("web.service", &["--start"]), host.cluster.dir.path().join("hold.log"));
    assert_eq!(start_hold.wait(Duration::from_millis(500)), None, "{}", start_hold.output());
    assert!(!host.is_ready("web-n1"));
    change("active", 2);
    assert!(start_hold.wait(Duration::from_secs(20)).is_some_and(|status| status.success()), "{}", start_hold.output());
    assert!(host.is_ready("web-n1") && host.uid("web-n1") != first_uid, "{}", host.log());

    // For a unit that is not a workload, `hold` returns immediately and `hold --start` fails.
    assert_eq!(text(&run(&mut hold("other.service", &[]), "").stdout).trim(), "held: 0 pods");
    let unknown = run(&mut hold("other.service", &["--start"]), "");
    assert!(!unknown.status.success() && text(&unknown.stderr).contains("not known as a workload"), "{unknown:?}");
    host.agent.as_mut().unwrap().kill_9();
    let started = Instant::now();
    let without_agent = run(&mut hold("web.service", &[]), "");
    assert!(!without_agent.status.success() && started.elapsed() < Duration::from_secs(5), "{without_agent:?}");
}

#[test]
fn files_name_units_as_systemctl_does_and_a_missing_unit_is_reported() {
    let daemon = Daemon::start();
    let active = || UnitState { active: "active".into(), invocation: 1, ..UnitState::default() };
    let units = ["ssh.service", r"app@a\x20b.service", "api.socket", "srv-data.mount"];
    let units: SharedUnits = Arc::new(Mutex::new(units.map(|name| (name.to_owned(), active())).into()));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let systemd = runtime.block_on(Systemd::start(&daemon, units));
    systemd.add_alias("sshd.service", "ssh.service");
    let mut host = Host::start(&["--systemd", &daemon.address(), "--container-socket", "off"]);
    let bound = [("alias", "sshd"), ("instance", "app@a b"), ("socket", "api.socket"), ("mount", "/srv/data/")];
    for (name, unit) in bound.into_iter().chain([("web", "typo.socket")]) {
        host.write_workload(&format!("{name}.yaml"), &format!("name: {name}\nports: [8080]\nsystemd: {unit}\n"));
    }
    for (name, _) in bound {
        host.wait_ready(&format!("{name}-n1"));
    }

    let problem = "typo.socket: a workload file refers to this unit, but it does not exist";
    host.cluster.ok(&["apply", "-f", "-"], &service("web"));
    for command in [&["check"][..], &["why", "web"], &["get", "events", "-A", "-o", "json"]] {
        let is_reported = || text(&host.cluster.run(command, "").stdout).contains(problem).then_some(());
        eventually(&format!("{command:?} reports the unit"), is_reported);
    }
    assert!(!host.check().1);

    // A restarted agent must not mistake an alias for a stopped unit.
    let uid = host.uid("alias-n1");
    host.agent.as_mut().unwrap().kill_9();
    host.start_agent();
    runtime.block_on(systemd.update_unit("typo.socket", |unit| *unit = active()));
    host.wait_ready("web-n1");
    assert_eq!(host.uid("alias-n1"), uid);
    eventually("the problem is gone", || (!host.check().0.contains("[wrong] workloads:")).then_some(()));

    runtime.block_on(systemd.update_unit("ssh.service", |unit| unit.active = "deactivating".into()));
    let mut hold = Command::new(FAIRLEAD);
    hold.args(["agent", "hold", "ssh", "--linger", "0s", "--state-dir"]).arg(host.cluster.dir.path().join("agent"));
    assert_eq!(text(&run(&mut hold, "").stdout).trim(), "held: 1 pods");
    runtime.block_on(systemd.update_unit("api.socket", |unit| unit.active = "inactive".into()));
    host.wait_gone("socket-n1");
}

async fn connect(address: &str, credentials: &Credentials) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let transport = Transport::tls(tls::client_config(credentials).unwrap());
    transport.connect(endpoint, SERVER_NAME).await.unwrap()
}

/// Returns a Pod that represents a workload on `node`, modified by `change`.
fn workload_pod(name: &str, node: &str, change: impl FnOnce(&mut Pod)) -> Pod {
    let annotations = [(SOURCE, "file"), (ORIGIN, "web.yaml"), (HASH, "1-1"), (MIRROR, "1")];
    let metadata = ObjectMeta {
        name: name.into(),
        namespace: "default".into(),
        annotations: annotations.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        ..ObjectMeta::default()
    };
    let container = Container { name: "c".into(), image: "i".into(), ..Container::default() };
    let spec = PodSpec { node_name: node.into(), containers: vec![container], ..PodSpec::default() };
    let mut pod = Pod { metadata: Some(metadata), spec: Some(spec), ..Pod::default() };
    change(&mut pod);
    pod
}

#[test]
fn node_registers_a_pod_after_users_have_filled_the_storage_quota() {
    let cluster = Cluster::start_secure(1, &["--quota-mib", "1"]);
    let join_token: JoinToken = cluster.ok(&["token", "create"], "").trim().parse().unwrap();
    let apply = |name: &str| {
        let value = "x".repeat(600_000);
        let manifest = format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\ndata: {{a: {value}}}\n");
        text(&cluster.run(&["apply", "-f", "-"], &manifest).stderr)
    };
    eventually("users' writes are refused", || {
        (apply("a") + apply("b").as_str()).contains("--quota-mib").then_some(())
    });
    let address = cluster.grpc(0);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let credentials = fairlead_proto::enroll::enroll_node(&address, &join_token, "n1").await.unwrap();
        let mut node = WorkloadsClient::new(connect(&address, &credentials).await);
        let pod = Some(workload_pod("db-n1", "n1", |_| {}));
        node.write_pod(WritePodRequest { node: "n1".into(), pod, uid: String::new() }).await.unwrap();
    });
    cluster.ok(&["get", "pod", "db-n1"], "");
}

/// Returns the owner that the rejection of a pod with a taken name reports.
fn existing_owner<T: std::fmt::Debug>(result: Result<T, tonic::Status>) -> String {
    let status = result.unwrap_err();
    assert_eq!(status.code(), Code::AlreadyExists, "{status:?}");
    let problem: fairlead_proto::v1::Problem = prost::Message::decode(status.details()).unwrap();
    problem.causes.into_iter().find(|cause| cause.reason == "WorkloadOwner").unwrap().message
}

#[test]
fn node_can_write_only_its_own_workloads() {
    let cluster = Cluster::start_secure(1, &[]);
    let join_token: JoinToken = cluster.ok(&["token", "create"], "").trim().parse().unwrap();
    let address = cluster.grpc(0);
    let create_user_pod = |name: &str| {
        let pod = format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec: {{nodeName: n1, containers: [{{name: c, image: i}}]}}\n"
        );
        cluster.ok(&["apply", "-f", "-"], &pod);
    };
    create_user_pod("web-n1");
    let uid = |name: &str| {
        let pod: Value = serde_json::from_str(&cluster.ok(&["get", "pod", name, "-o", "json"], "")).unwrap();
        pod["metadata"]["uid"].as_str().unwrap().to_owned()
    };
    let write = |pod: Pod, uid: &str| WritePodRequest { node: "n1".into(), pod: Some(pod), uid: uid.into() };
    let delete = |name: &str, uid: &str| DeletePodRequest {
        node: "n1".into(),
        namespace: "default".into(),
        name: name.into(),
        uid: uid.into(),
        grace_period_seconds: 0,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let own = fairlead_proto::enroll::enroll_node(&address, &join_token, "n1").await.unwrap();
        let other = fairlead_proto::enroll::enroll_node(&address, &join_token, "n2").await.unwrap();
        let mut n1 = WorkloadsClient::new(connect(&address, &own).await);
        let mut n2 = WorkloadsClient::new(connect(&address, &other).await);
        let code = |result: Result<_, tonic::Status>| {
            result.map(|_: tonic::Response<_>| Code::Ok).unwrap_or_else(|status| status.code())
        };

        for (case, pod) in [
            ("pod on another node", workload_pod("db-n2", "n2", |_| {})),
            ("pod without a node", workload_pod("db-n1", "", |_| {})),
            ("name without the node suffix", workload_pod("db", "n1", |_| {})),
            (
                "pod without workload annotations",
                workload_pod("db-n1", "n1", |pod| pod.metadata.as_mut().unwrap().annotations.clear()),
            ),
            (
                "finalizers",
                workload_pod("db-n1", "n1", |pod| pod.metadata.as_mut().unwrap().finalizers.push("a/b".into())),
            ),
        ] {
            assert_eq!(code(n1.write_pod(write(pod, "")).await), Code::PermissionDenied, "{case}");
        }
        // A node cannot write on behalf of another node, regardless of the pod's content.
        let forged = WritePodRequest { node: "n1".into(), ..write(workload_pod("db-n1", "n1", |_| {}), "") };
        assert_eq!(code(n2.write_pod(forged).await), Code::PermissionDenied);
        // A node does not own user-created pods, even those bound to it.
        assert_eq!(code(n1.delete_pod(delete("web-n1", &uid("web-n1"))).await), Code::PermissionDenied);
        assert_eq!(existing_owner(n1.write_pod(write(workload_pod("web-n1", "n1", |_| {}), "")).await), "");
        let takeover = write(workload_pod("web-n1", "n1", |_| {}), &uid("web-n1"));
        assert_eq!(code(n1.write_pod(takeover).await), Code::PermissionDenied);

        assert_eq!(code(n1.write_pod(write(workload_pod("db-n1", "n1", |_| {}), "")).await), Code::Ok);
        assert_eq!(existing_owner(n1.write_pod(write(workload_pod("db-n1", "n1", |_| {}), "")).await), "n1");
        let db = uid("db-n1");
        let labelled = workload_pod("db-n1", "n1", |pod| {
            pod.metadata.as_mut().unwrap().labels.insert("a".into(), "b".into());
        });
        assert_eq!(code(n1.write_pod(write(labelled, &db)).await), Code::Ok);
        assert_eq!(uid("db-n1"), db);
        let changed_spec = workload_pod("db-n1", "n1", |pod| pod.spec.as_mut().unwrap().host_network = true);
        assert_eq!(code(n1.write_pod(write(changed_spec, &db)).await), Code::Ok, "its node may change the spec");
        assert_eq!(code(n1.write_pod(write(workload_pod("db-n1", "n1", |_| {}), "other")).await), Code::Aborted);
        assert_eq!(code(n1.delete_pod(delete("db-n1", "other")).await), Code::Aborted);
        assert_eq!(
            code(n2.delete_pod(DeletePodRequest { node: "n2".into(), ..delete("db-n1", &db) }).await),
            Code::PermissionDenied
        );
        assert_eq!(code(n1.delete_pod(delete("db-n1", &db)).await), Code::Ok);
        assert_eq!(code(n1.delete_pod(delete("db-n1", &db)).await), Code::NotFound);

        // Reporting the same event twice records two events.
        let event_request =
            |node: &str| TellRequest { node: node.into(), reason: "X".into(), message: "m".into(), warning: true };
        assert_eq!(code(n2.tell(event_request("n1")).await), Code::PermissionDenied);
        for _ in 0..2 {
            assert_eq!(code(n1.tell(event_request("n1")).await), Code::Ok);
        }
    });
    let events: Value = serde_json::from_str(&cluster.ok(&["get", "events", "-o", "json"], "")).unwrap();
    let reported = events["items"].as_array().unwrap().iter().filter(|event| event["reason"] == "X");
    let is_node_warning = |event: &Value| event["involvedObject"]["name"] == "n1" && event["type"] == "Warning";
    assert_eq!(reported.map(is_node_warning).collect::<Vec<_>>(), [true, true], "{events}");
    assert!(Path::new(&cluster.data_dir(0).join("audit.log")).exists());
}

#[test]
fn node_gets_restart_turns_only_for_services_that_it_serves() {
    let cluster = Cluster::start_secure(1, &[]);
    let join_token: JoinToken = cluster.ok(&["token", "create"], "").trim().parse().unwrap();
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    let address = cluster.grpc(0);
    let holder = || {
        text(
            &cluster.run(&["get", "lease", "fairlead-restart-web", "-o", "jsonpath={.spec.holderIdentity}"], "").stdout,
        )
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let channel_of = async |node| {
            let credentials = fairlead_proto::enroll::enroll_node(&address, &join_token, node).await.unwrap();
            connect(&address, &credentials).await
        };
        let (own, other) = (channel_of("n1").await, channel_of("n2").await);
        let pod = workload_pod("web-n1", "n1", |pod| {
            pod.metadata.as_mut().unwrap().labels = [("app".into(), "web".into())].into()
        });
        let write = WritePodRequest { node: "n1".into(), pod: Some(pod), uid: String::new() };
        WorkloadsClient::new(own.clone()).write_pod(write).await.unwrap();
        let (mut n1, mut n2) = (RestartsClient::new(own), RestartsClient::new(other));
        let take = |node: &str| TakeTurnRequest {
            node: node.into(),
            workload: "web.service".into(),
            pods: vec!["default/web-n1".into()],
            ..TakeTurnRequest::default()
        };
        let release = |node: &str| UpdateTurnRequest {
            node: node.into(),
            workload: "web.service".into(),
            services: vec!["default/web".into()],
            update: TurnUpdate::Release.into(),
            ..UpdateTurnRequest::default()
        };

        assert_eq!(n2.take_turn(take("n1")).await.unwrap_err().code(), Code::PermissionDenied);
        assert!(n2.take_turn(take("n2")).await.unwrap().into_inner().services.is_empty(), "the pod is another node's");
        let too_many = TakeTurnRequest { pods: vec!["default/web-n1".into(); 101], ..take("n1") };
        assert_eq!(n1.take_turn(too_many).await.unwrap_err().code(), Code::InvalidArgument);
        assert_eq!(holder(), "");

        assert_eq!(n1.take_turn(take("n1")).await.unwrap().into_inner().services, ["default/web"]);
        assert_eq!(n2.update_turn(release("n1")).await.unwrap_err().code(), Code::PermissionDenied);
        n2.update_turn(release("n2")).await.unwrap();
        assert_eq!(holder(), "n1", "only the holder ends a turn");
        n1.update_turn(release("n1")).await.unwrap();
    });
    assert!(
        !cluster.ok(&["get", "leases", "-o", "name"], "").contains("fairlead-restart"),
        "a turn leaves nothing behind"
    );
}
