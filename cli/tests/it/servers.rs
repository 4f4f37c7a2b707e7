//! Tests clusters of real server processes: crashes, loss of quorum, invalid startup flags, invalid input, object
//! history and systemd notifications.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, run, service, text};
use std::process::Command;
use std::time::Duration;

#[test]
fn acknowledged_writes_survive_killing_leader_then_all_members() {
    let mut cluster = Cluster::start(3);
    for round in 0..10 {
        cluster.ok(&["apply", "-f", "-"], &service(&format!("before-{round}")));
    }
    let leader = cluster.leader();
    cluster.servers[leader].as_mut().unwrap().kill_9();
    cluster.servers[leader] = None;
    for round in 0..10 {
        cluster.ok(&["apply", "-f", "-"], &service(&format!("without-{round}")));
    }
    for server in cluster.servers.iter_mut().flatten() {
        server.kill_9();
    }
    for index in 0..3 {
        cluster.start_server(index);
    }
    cluster.wait_ready();
    let names = cluster.ok(&["get", "svc", "-o", "name"], "");
    assert_eq!(names.lines().count(), 20, "{names}");
    cluster.ok(&["delete", "svc", "before-0"], "");
    let digests = eventually("all three members have the same revision and digest", || {
        let status = cluster.status();
        let members = status["members"].as_array()?.clone();
        let digest = |index: usize| {
            Some((members.get(index)?["revision"].clone(), members.get(index)?["stateDigest"].as_str()?.to_owned()))
        };
        let first = digest(0)?;
        (Some(&first) == digest(1).as_ref() && Some(&first) == digest(2).as_ref() && !first.1.is_empty())
            .then_some(first)
    });
    assert_eq!(digests.1.len(), 64);
}

#[test]
fn writes_fail_without_quorum_and_resume_with_it() {
    let mut cluster = Cluster::start(3);
    for index in [1, 2] {
        cluster.servers[index].as_mut().unwrap().kill_9();
    }
    let rejected = cluster.run(&["--request-timeout", "4s", "apply", "-f", "-"], &service("lonely"));
    assert!(!rejected.status.success());
    assert!(!text(&rejected.stderr).is_empty());
    for index in [1, 2] {
        cluster.start_server(index);
    }
    eventually("writes succeed again", || {
        cluster.run(&["apply", "-f", "-"], &service("again")).status.success().then_some(())
    });
}

#[test]
fn invalid_startup_reports_the_cause() {
    let mut cluster = Cluster::start(1);
    let second = run(&mut cluster.server_command(0), "");
    assert!(!second.status.success());
    assert!(text(&second.stderr).contains("can't listen"), "{}", text(&second.stderr));
    cluster.servers[0].as_mut().unwrap().kill_9();
    let data = cluster.data_dir(0);
    let mut other = Command::new(crate::common::FAIRLEAD);
    other.args(["--insecure", "server", "--name", "n1", "--data-dir"]).arg(&data);
    other.args(["--initial-cluster", "n1=127.0.0.1:41,n9=127.0.0.1:42"]);
    for listener in ["grpc", "peer", "https", "dns", "metrics"] {
        other.arg(format!("--listen-{listener}")).arg(format!("127.0.0.1:{}", crate::common::free_port()));
    }
    let mismatched = run(&mut other, "");
    assert!(!mismatched.status.success());
    assert!(text(&mismatched.stderr).contains("cluster"), "{}", text(&mismatched.stderr));
    let missing =
        run(Command::new(crate::common::FAIRLEAD).args(["--insecure", "--config", "/nonexistent.toml", "server"]), "");
    assert!(text(&missing.stderr).contains("/nonexistent.toml"), "{}", text(&missing.stderr));
}

#[test]
fn deletes_namespace_and_contents_from_one_manifest() {
    let cluster = Cluster::start(1);
    let namespaced_service = service("web").replace("metadata:", "metadata:\n  namespace: team");
    let manifests = format!("apiVersion: v1\nkind: Namespace\nmetadata: {{name: team}}\n---\n{namespaced_service}");
    cluster.ok(&["apply", "-f", "-"], &manifests);
    let mut watch = cluster.cli();
    watch.args(["get", "svc", "-A", "-w", "-o", "json", "--output-watch-events"]);
    let watch = Process::start(&mut watch, cluster.dir.path().join("watch.log"));
    eventually("the watch lists the Service", || watch.output().contains(r#""type":"ADDED"#).then_some(()));
    let stdout = cluster.ok(&["delete", "-f", "-"], &manifests);
    assert!(stdout.contains("\"team\" deleted") && stdout.contains("\"web\" deleted"), "{stdout}");
    eventually("the watch reports the deletion", || watch.output().contains(r#""type":"DELETED"#).then_some(()));
    // An object that never existed is still reported as not found.
    assert!(!cluster.run(&["-n", "team", "delete", "svc", "other"], "").status.success());
}

#[test]
fn rejects_join_flag_for_member_with_existing_data() {
    let mut cluster = Cluster::start(1);
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    cluster.servers[0].as_mut().unwrap().kill_9();
    let mut stray = Command::new(FAIRLEAD);
    stray.args([
        "--insecure",
        "server",
        "--name",
        "n1",
        "--join",
        "127.0.0.1:1",
        "--advertise-peer",
        "127.0.0.1:2",
        "--data-dir",
    ]);
    let rejected = run(stray.arg(cluster.data_dir(0)), "");
    assert!(text(&rejected.stderr).contains("start without --join"), "{}", text(&rejected.stderr));
    cluster.start_server(0);
    cluster.wait_ready();
    cluster.ok(&["get", "svc", "web"], "");
}

#[test]
fn deleted_node_reregisters_while_agent_runs() {
    let cluster = Cluster::start_secure(1, &[]);
    let _agent = cluster.start_agent("a1");
    let node = || {
        let status = cluster.status();
        status["nodes"].as_array()?.iter().find(|node| node["name"] == "a1" && node["live"] == true).cloned()
    };
    eventually("the node is live", node);
    let uid = || cluster.ok(&["get", "node", "a1", "-o", "jsonpath={.metadata.uid}"], "");
    let before = uid();
    cluster.ok(&["delete", "node", "a1"], "");
    eventually("the node is recreated", || node().filter(|_| uid() != before));
    cluster.ok(&["apply", "--wait=programmed", "-f", "-"], &service("web"));
}

#[test]
fn invalid_manifests_fail_clearly_and_change_nothing() {
    let cluster = Cluster::start(1);
    let before = cluster.status()["revision"].clone();
    let oversized = format!(
        "apiVersion: v1\nkind: Service\nmetadata:\n  name: big\n  annotations:\n    a: {}\nspec:\n  ports:\n  - port: 80\n",
        "x".repeat(300_000)
    );
    let cases: &[(&str, &str)] = &[
        ("apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec: {portz: []}\n", "unknown field \"spec.portz\""),
        ("apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec: {}\n", "spec.ports: Required value"),
        (
            "apiVersion: v1\nkind: Service\nmetadata: {name: Web_1}\nspec: {ports: [{port: 80}]}\n",
            "metadata.name: Invalid value",
        ),
        (
            "apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec: {ports: [{port: 0}]}\n",
            "must be between 1 and 65535",
        ),
        (
            "apiVersion: v1\nkind: Service\nmetadata: {name: web, namespace: nowhere}\nspec: {ports: [{port: 80}]}\n",
            "namespaces \"nowhere\" not found",
        ),
        (
            "apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec: {clusterIP: 192.168.1.1, ports: [{port: 80}]}\n",
            "not in the valid range",
        ),
        ("apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: web}\n", "Deployment"),
        ("not: [closed\n", "line"),
        (&oversized, "annotations"),
    ];
    for (manifest, fragment) in cases {
        let output = cluster.run(&["apply", "-f", "-"], manifest);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{manifest:.80}: {stderr}");
        assert!(stderr.contains(fragment), "{manifest:.80}: {stderr}");
        assert!(!stderr.contains("panicked"), "{stderr}");
    }
    let after = cluster.status()["revision"].clone();
    assert_eq!(before, after);
    let missing = cluster.run(&["get", "svc", "none"], "");
    assert_eq!(text(&missing.stderr).trim(), "Error from server (NotFound): services \"none\" not found");
}

#[test]
fn history_diff_and_rollback_use_past_revisions() {
    let cluster = Cluster::start(3);
    let field = |path: &str| cluster.ok(&["get", "svc", "web", "-o", &format!("jsonpath={{{path}}}")], "");
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    let (first, address) = (field(".metadata.resourceVersion"), field(".spec.clusterIP"));
    cluster.ok(&["label", "svc", "web", "tier=front"], "");
    let second = field(".metadata.resourceVersion");
    let name_at_revision = |revision: &str| cluster.ok(&["get", "svc/web", "--revision", revision, "-o", "name"], "");
    assert_eq!(
        (name_at_revision(&first), name_at_revision(&second)),
        ("service/web\n".to_owned(), "service/web\n".to_owned())
    );
    let label = ["get", "svc", "web", "--revision", &first, "-o", "jsonpath={.metadata.labels.tier}"];
    assert_eq!(cluster.ok(&label, ""), "");
    let difference = run(cluster.cli().args(["diff", "svc/web", "--revision", &format!("{first}..{second}")]), "");
    assert_eq!(text(&difference.stdout), "metadata.labels.tier: none → \"front\"\n");
    assert_eq!(difference.status.code(), Some(1));
    assert_eq!(
        cluster.ok(&["diff", "svc", "web", "--revision", &second], ""),
        "",
        "nothing has changed since that revision"
    );
    cluster.ok(&["delete", "svc", "web"], "");
    cluster.ok(&["rollback", "svc", "web", "--to-revision", &second, "--dry-run=server"], "");
    assert!(!cluster.run(&["get", "svc", "web"], "").status.success(), "a dry run must not restore the Service");
    let stdout = cluster.ok(&["rollback", "svc", "web", "--to-revision", &second], "");
    assert_eq!(stdout, format!("service/web rolled back to revision {second}\n"));
    assert_eq!((field(".spec.clusterIP"), field(".metadata.labels.tier")), (address.clone(), "front".to_owned()));
    cluster.ok(&["rollback", "svc/web", "--to-revision", &first], "");
    assert_eq!((field(".spec.clusterIP"), field(".metadata.labels.tier")), (address, String::new()));
    // After a rollback, the next apply merges with the restored revision's last-applied configuration, not with the
    // most recent one.
    let with_port = |number: &str| {
        let ports = format!("  ports:\n  - {{port: {number}}}\n");
        format!("apiVersion: v1\nkind: Service\nmetadata: {{name: other}}\nspec:\n  selector: {{app: web}}\n{ports}")
    };
    cluster.ok(&["apply", "-f", "-"], &with_port("80"));
    let other_field = |path: &str| cluster.ok(&["get", "svc", "other", "-o", &format!("jsonpath={{{path}}}")], "");
    let before = other_field(".metadata.resourceVersion");
    cluster.ok(&["apply", "-f", "-"], &with_port("81"));
    cluster.ok(&["rollback", "svc", "other", "--to-revision", &before], "");
    assert_eq!(other_field(".spec.ports[*].port"), "80");
    cluster.ok(&["apply", "-f", "-"], &with_port("81"));
    assert_eq!(other_field(".spec.ports[*].port"), "81");

    let unknown = cluster.run(&["diff", "svc", "nope", "--revision", &first], "");
    assert_eq!(unknown.status.code(), Some(2), "{}", text(&unknown.stderr));
    // A Service that was recreated with a different ClusterIP keeps that address on rollback.
    cluster.ok(&["delete", "svc", "other"], "");
    let with_new_ip = with_port("82").replace("spec:\n", "spec:\n  clusterIP: 10.96.7.9\n");
    cluster.ok(&["apply", "-f", "-"], &with_new_ip);
    cluster.ok(&["rollback", "svc", "other", "--to-revision", &before], "");
    assert_eq!(
        (other_field(".spec.clusterIP").as_str(), other_field(".spec.ports[*].port").as_str()),
        ("10.96.7.9", "80")
    );

    let history = cluster.ok(&["history", "svc", "web", "--no-headers"], "");
    let lines: Vec<String> =
        history.lines().map(|line| line.split_whitespace().skip(3).collect::<Vec<_>>().join(" ")).collect();
    assert!(history.lines().all(|line| line.split_whitespace().nth(2) == Some("unsecured")), "{history}");
    let (label_added, label_removed) =
        ("metadata.labels.tier: none → \"front\"", "metadata.labels.tier: \"front\" → none");
    assert_eq!(lines, ["created", label_added, "deleted", "created", label_removed], "{history}");
    assert_eq!(cluster.ok(&["history", "svc/web", "--limit", "1", "--no-headers"], "").lines().count(), 1);
    for (args, fragment) in [
        (&["history", "svc", "nope"] as &[&str], "\"nope\" not found"),
        (&["history", "svc"], "specify exactly one object"),
        (&["get", "svc", "--revision", "3"], "--revision requires an object name"),
        (&["get", "endpointslice", "web", "--revision", "3"], "endpointslices.discovery.k8s.io \"web\" not found"),
        (&["rollback", "svc", "web", "--to-revision", "99999999"], "Too large resource version"),
        (&["diff", "svc", "web", "--revision", "x"], "invalid revision range"),
        (&["rollback", "svc", "web", "--to-revision", "1"], "not found"),
        (&["get", "svc", "web", "--revision", "99999999"], "(BadRequest): Too large resource version"),
    ] {
        let rejected = cluster.run(args, "");
        assert!(
            !rejected.status.success() && text(&rejected.stderr).contains(fragment),
            "{args:?}: {}",
            text(&rejected.stderr)
        );
    }
}

#[test]
fn cluster_ip_is_exclusive_and_freed_on_delete() {
    let cluster = Cluster::start(1);
    let with_fixed_ip = |name: &str| service(name).replace("spec:\n", "spec:\n  clusterIP: 10.96.7.7\n");
    cluster.ok(&["apply", "-f", "-"], &with_fixed_ip("first"));
    let conflict = cluster.run(&["apply", "-f", "-"], &with_fixed_ip("second"));
    assert!(text(&conflict.stderr).contains("provided IP is already allocated"), "{}", text(&conflict.stderr));
    cluster.ok(&["delete", "svc", "first"], "");
    cluster.ok(&["apply", "-f", "-"], &with_fixed_ip("second"));
    assert_eq!(cluster.ok(&["get", "svc", "second", "-o", "jsonpath={.spec.clusterIP}"], "").trim(), "10.96.7.7");
}

#[test]
fn dev_becomes_ready_with_working_client_config() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(crate::common::FAIRLEAD);
    command.args(["dev", "--mode", "dry-run", "--data-dir"]).arg(dir.path());
    for listener in ["grpc", "peer", "https", "dns", "metrics"] {
        command.arg(format!("--listen-{listener}")).arg(format!("127.0.0.1:{}", crate::common::free_port()));
    }
    let process = Process::start(&mut command, dir.path().join("log"));
    eventually("a line that starts with ready", || {
        process.output().lines().any(|line| line.starts_with("ready")).then_some(())
    });
    let config = dir.path().join("client.yaml");
    let fairlead =
        |args: &[&str]| run(Command::new(crate::common::FAIRLEAD).arg("--config").arg(&config).args(args), "");
    let services = fairlead(&["get", "svc", "-o", "name"]);
    assert!(text(&services.stdout).contains("service/echo"), "{}{}", text(&services.stdout), text(&services.stderr));
    let rules = fairlead(&["dataplane", "list", "-o", "rules"]);
    assert!(text(&rules.stdout).contains("KUBE-SVC-"), "{}{}", text(&rules.stdout), text(&rules.stderr));
    process.signal(nix::sys::signal::Signal::SIGTERM);
    let mut process = process;
    assert!(process.wait(Duration::from_secs(10)).is_some_and(|status| status.success()), "{}", process.output());
}

#[test]
fn notifies_systemd_of_readiness_watchdog_and_stop() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let socket = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let receive = || {
        let mut buffer = [0; 512];
        let length = socket.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };
    let wait_for_line =
        |line: &str| eventually(line, || receive().lines().any(|received| received == line).then_some(()));
    let mut cluster = Cluster::prepare(2);
    let mut command = cluster.server_command(0);
    command.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "300000");
    let mut server = crate::common::Process::start(&mut command, dir.path().join("log"));
    assert_eq!(receive(), "STATUS=starting");
    // The cluster is not bootstrapped yet, because the other initial member is missing. The unit must become ready
    // regardless.
    assert_eq!(receive(), "READY=1\nSTATUS=waiting for the other members");
    // All ports are open by now. DNS returns SERVFAIL, so that clients try another server.
    let [dns, https] = [cluster.dns_port(0).to_string(), cluster.https(0)];
    let dig_output =
        Command::new("dig").args(["@127.0.0.1", "-p", &dns, "+tries=1", "x.default.svc.cluster.local"]).output();
    let answer = text(&dig_output.expect("dig: install bind9-dnsutils").stdout);
    assert!(answer.contains("status: SERVFAIL"), "{answer}");
    assert!(std::net::TcpStream::connect(https).is_ok());
    assert_eq!((receive(), receive()), ("WATCHDOG=1".to_owned(), "WATCHDOG=1".to_owned()));
    cluster.start_server(1);
    eventually("the cluster is ready", || {
        cluster.run(&["get", "namespace", "default"], "").status.success().then_some(())
    });
    wait_for_line("WATCHDOG=1");
    eventually("the status reports the server's Raft role", || {
        receive().lines().any(|line| line.contains("2 voters") || line.contains("follows")).then_some(())
    });
    server.signal(nix::sys::signal::Signal::SIGTERM);
    wait_for_line("STOPPING=1");
    assert!(server.wait(Duration::from_secs(30)).unwrap().success());
}

#[test]
fn deposed_leader_serves_no_stale_reads() {
    use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};
    let cluster = Cluster::start(3);
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    for round in 0..3 {
        let old_leader = cluster.leader();
        cluster.servers[old_leader].as_ref().unwrap().signal(SIGSTOP);
        let others: Vec<String> =
            (0..3).filter(|index| *index != old_leader).map(|index| cluster.grpc(index)).collect();
        // The other members serve the first write after the election, and a read right after it.
        let value = format!("round-{round}");
        let run_at = |servers: &str, args: &[&str]| {
            let mut command = Command::new(FAIRLEAD);
            run(command.args(["--insecure", "--server", servers, "--request-timeout", "20s"]).args(args), "")
        };
        let written = run_at(&others.join(","), &["annotate", "--overwrite", "service", "web", &format!("x={value}")]);
        assert!(written.status.success(), "{}", text(&written.stderr));
        let path = "jsonpath={.metadata.annotations.x}";
        assert_eq!(text(&run_at(&others.join(","), &["get", "service", "web", "-o", path]).stdout), value);
        // The old leader resumes and still believes that it leads. It must not respond from its stale state.
        cluster.servers[old_leader].as_ref().unwrap().signal(SIGCONT);
        let read = run_at(&cluster.grpc(old_leader), &["get", "service", "web", "-o", path]);
        assert!(read.status.success(), "{}", text(&read.stderr));
        assert_eq!(text(&read.stdout), value, "round {round}");
    }
}
