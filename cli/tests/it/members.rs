//! Tests membership changes with real server processes: joining, promotion, draining, removal and recovery.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, free_port, run, service, text};
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{Kind, WatchRequest};
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

fn combined_output(output: &Output) -> String {
    format!("{}{}", text(&output.stdout), text(&output.stderr))
}

/// An additional server that joins an existing cluster.
struct JoiningServer {
    name: String,
    dir: PathBuf,
    grpc: u16,
    command: Command,
}

fn joining_server(cluster: &Cluster, join_via: usize, name: &str, dir: &str) -> JoiningServer {
    let dir = cluster.dir.path().join(dir);
    let (grpc, peer) = (free_port(), free_port());
    let mut command = Command::new(FAIRLEAD);
    command.args(["server", "--name", name, "--join", &cluster.grpc(join_via)]).arg("--data-dir").arg(&dir);
    for (listener, port) in
        [("grpc", grpc), ("peer", peer), ("https", free_port()), ("dns", free_port()), ("metrics", free_port())]
    {
        command.arg(format!("--listen-{listener}")).arg(format!("127.0.0.1:{port}"));
    }
    JoiningServer { name: name.into(), dir, grpc, command }
}

impl JoiningServer {
    fn start(&mut self) -> Process {
        std::fs::create_dir_all(&self.dir).unwrap();
        Process::start(&mut self.command, self.dir.join("../").join(format!("{}.log", self.name)))
    }
}

fn server_join_token(cluster: &Cluster) -> String {
    cluster.ok(&["token", "create", "--role", "server", "--single-use"], "").trim().to_owned()
}

fn member_role(cluster: &Cluster, name: &str) -> Option<String> {
    let list = cluster.ok(&["member", "list"], "");
    let line = list.lines().find(|line| line.starts_with(&format!("{name} ")))?.to_owned();
    Some(line.split_whitespace().nth(2)?.to_owned())
}

fn run_at_port(cluster: &Cluster, port: u16, args: &[&str]) -> Output {
    let mut command = Command::new(FAIRLEAD);
    command.arg("--config").arg(cluster.admin.as_ref().unwrap()).args(["--server", &format!("127.0.0.1:{port}")]);
    run(command.args(args), "")
}

#[test]
fn server_joins_is_promoted_and_is_removed_permanently() {
    let mut cluster = Cluster::start_secure(3, &[]);
    cluster.ok(&["apply", "-f", "-"], &service("before"));
    let instructions = cluster.ok(&["member", "add", "n4"], "");
    assert!(instructions.contains("--name n4 --join 127.0.0.1:"), "{instructions}");
    for (name, fragment) in [("n1", "member \"n1\" already exists"), ("new one!", "invalid member name")] {
        let rejected = cluster.run(&["member", "add", name], "");
        assert!(
            !rejected.status.success() && combined_output(&rejected).contains(fragment),
            "{}",
            combined_output(&rejected)
        );
    }
    let mut n4 = joining_server(&cluster, 1, "n4", "n4");
    n4.command.env("FAIRLEAD_TOKEN", server_join_token(&cluster));
    let mut process = n4.start();
    eventually("n4 is a learner", || (member_role(&cluster, "n4")? == "learner").then_some(()));
    // A learner serves reads like any other server, and forwards writes.
    eventually("a read succeeds on n4", || {
        run_at_port(&cluster, n4.grpc, &["get", "svc", "before"]).status.success().then_some(())
    });
    let written = run_at_port(&cluster, n4.grpc, &["create", "namespace", "there"]);
    assert!(written.status.success(), "{}", combined_output(&written));
    eventually("n4 is promoted", || cluster.run(&["member", "promote", "n4"], "").status.success().then_some(()));
    assert_eq!(member_role(&cluster, "n4").unwrap(), "voter");
    let repeated = cluster.run(&["member", "promote", "n4"], "");
    assert!(combined_output(&repeated).contains("is already a voter"), "{}", combined_output(&repeated));
    // After a crash, it rejoins from its stored state.
    process.kill_9();
    let mut process = n4.start();
    eventually("n4 serves reads again", || {
        run_at_port(&cluster, n4.grpc, &["get", "svc", "before"]).status.success().then_some(())
    });
    // It accepts a leadership transfer.
    cluster.ok(&["operator", "transfer-leader", "n4"], "");
    eventually("n4 is the leader", || (member_role(&cluster, "n4")? == "leader").then_some(()));
    cluster.ok(&["apply", "-f", "-"], &service("under-n4"));
    // A new learner catches up even though the log starts before the current leader became a member.
    let mut n5 = joining_server(&cluster, 1, "n5", "n5");
    n5.command.env("FAIRLEAD_TOKEN", server_join_token(&cluster));
    let mut n5_process = n5.start();
    eventually("a read succeeds on n5", || {
        run_at_port(&cluster, n5.grpc, &["get", "svc", "under-n4"]).status.success().then_some(())
    });
    cluster.ok(&["member", "remove", "n5"], "");
    n5_process.kill_9();
    // A second server named n4 is rejected, even with a valid token.
    let mut duplicate = joining_server(&cluster, 1, "n4", "thief");
    duplicate.command.env("FAIRLEAD_TOKEN", server_join_token(&cluster));
    let rejected = run(&mut duplicate.command, "");
    assert!(
        combined_output(&rejected).contains("a member named \"n4\" already exists"),
        "{}",
        combined_output(&rejected)
    );
    // The leader transfers leadership before it is removed. It then logs its removal and exits, and it cannot rejoin.
    let removed = cluster.ok(&["member", "remove", "n4"], "");
    assert!(removed.contains("n4 was removed from the cluster"), "{removed}");
    let exit_status = process.wait(Duration::from_secs(30)).expect("the removed server exits");
    assert!(
        !exit_status.success() && process.output().contains("was removed from the cluster"),
        "{}",
        process.output()
    );
    let mut restarted = n4.start();
    let exit_status = restarted.wait(Duration::from_secs(60)).expect("the removed server exits after a restart");
    assert!(
        !exit_status.success() && restarted.output().contains("was removed from the cluster"),
        "{}",
        restarted.output()
    );
    assert_eq!(member_role(&cluster, "n4"), None);
    // The name can be reused by a new member with a different ID. If that member loses its data, it cannot rejoin under
    // the same identity.
    let mut replacement = joining_server(&cluster, 1, "n4", "n4-new");
    replacement.command.env("FAIRLEAD_TOKEN", server_join_token(&cluster));
    let mut process = replacement.start();
    eventually("the new n4 is a learner", || (member_role(&cluster, "n4")? == "learner").then_some(()));
    // Wait until it has run: a member that never ran has no data to lose and would be allowed to start.
    eventually("the new n4 serves reads", || {
        run_at_port(&cluster, replacement.grpc, &["get", "svc", "before"]).status.success().then_some(())
    });
    process.kill_9();
    std::fs::remove_dir_all(replacement.dir.join("db")).unwrap();
    // Every restart is rejected, not just the first.
    for _ in 0..2 {
        let rejected = run(&mut replacement.command, "");
        assert!(combined_output(&rejected).contains("is gone: remove it"), "{}", combined_output(&rejected));
    }
    std::fs::remove_file(replacement.dir.join("joined.json")).unwrap();
    let rejected = run(&mut replacement.command, "");
    assert!(
        combined_output(&rejected).contains("this server does not have its data"),
        "{}",
        combined_output(&rejected)
    );
    // A removal that would lose the quorum is rejected.
    let follower = (0..3).find(|index| *index != cluster.leader()).unwrap();
    cluster.servers[follower].as_mut().unwrap().kill_9();
    let leader = cluster.leader();
    let other = (0..3).find(|index| *index != leader && *index != follower).unwrap();
    let name = format!("n{}", other + 1);
    // It must be rejected even before the follower's failure is detected, because a membership change cannot be undone
    // once it has started.
    let rejected = cluster.run(&["member", "remove", &name], "");
    assert!(combined_output(&rejected).contains("would have no quorum"), "{}", combined_output(&rejected));
    let unknown_member = cluster.run(&["member", "remove", "n9"], "");
    assert!(
        combined_output(&unknown_member).contains("no member called \"n9\""),
        "{}",
        combined_output(&unknown_member)
    );
    cluster.ok(&["apply", "-f", "-"], &service("after"));
}

#[test]
fn drained_member_does_not_lead_until_undrained_across_restarts() {
    let mut cluster = Cluster::start_secure(3, &[]);
    let leader = cluster.leader();
    let name = format!("n{}", leader + 1);
    eventually("all members support the latest machine version", || {
        (cluster.status()["machineVersion"] == fairlead_server::machine::MACHINE_VERSION).then_some(())
    });
    let output = cluster.ok(&["member", "drain", &name], "");
    assert!(output.contains("does not lead, until --undo") && !output.contains("restart"), "{output}");
    let new_leader = cluster.leader();
    assert_ne!(new_leader, leader);
    let rejected = cluster.run(&["operator", "transfer-leader", &name], "");
    assert!(
        self::combined_output(&rejected).contains(&format!("{name} is drained; run")),
        "{}",
        self::combined_output(&rejected)
    );
    assert_ne!(cluster.leader(), leader);
    assert!(cluster.ok(&["member", "list"], "").contains("drained"));
    // The drain survives the member's restart and an election.
    cluster.servers[leader].as_mut().unwrap().kill_9();
    cluster.start_server(leader);
    eventually("the drained member is reachable again", || {
        let status = cluster.status();
        let is_reachable = |member: &serde_json::Value| member["name"] == *name && member["error"] == "";
        status["members"].as_array()?.iter().any(is_reachable).then_some(())
    });
    cluster.servers[new_leader].as_mut().unwrap().kill_9();
    let third = 3 - leader - new_leader;
    eventually("the third member is the leader", || (cluster.leader() == third).then_some(()));
    cluster.start_server(new_leader);
    assert!(cluster.ok(&["member", "list"], "").contains("drained"));
    cluster.ok(&["member", "drain", &name, "--undo"], "");
    cluster.ok(&["operator", "transfer-leader", &name], "");
    eventually("the undrained member is the leader again", || (cluster.leader() == leader).then_some(()));
    let logs =
        (0..3).map(|index| std::fs::read_to_string(cluster.data_dir(index).join("audit.log")).unwrap_or_default());
    let audit_lines: Vec<_> = logs.flat_map(|log| log.lines().map(str::to_owned).collect::<Vec<_>>()).collect();
    let count_drains =
        |fragment: &str| audit_lines.iter().filter(|line| line.contains("Drain") && line.contains(fragment)).count();
    assert_eq!((count_drains("member"), count_drains("undone")), (2, 1), "{audit_lines:?}");
}

#[test]
fn server_without_quorum_ends_its_watches() {
    let mut cluster = Cluster::start(3);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut client = ObjectsClient::connect(format!("http://{}", cluster.grpc(0))).await.unwrap();
        let request = WatchRequest { kind: Kind::Node.into(), ..WatchRequest::default() };
        let mut events = client.watch(request).await.unwrap().into_inner();
        assert!(events.message().await.unwrap().unwrap().initial_events_end);
        cluster.servers[1..].iter_mut().flatten().for_each(Process::kill_9);
        let end = async {
            while events.message().await?.is_some() {}
            Ok::<(), tonic::Status>(())
        };
        let status = tokio::time::timeout(Duration::from_secs(60), end).await.unwrap().unwrap_err();
        assert_eq!(status.code(), tonic::Code::Unavailable, "{status}");
        assert!(status.message().contains("lost its quorum"), "{status}");
    });
}

#[test]
fn isolated_leader_stops_reporting_leadership() {
    let mut cluster = Cluster::start_secure(3, &[]);
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    let leader = cluster.leader();
    for index in (0..3).filter(|index| *index != leader) {
        cluster.servers[index].as_mut().unwrap().kill_9();
    }
    // Stale reads still succeed.
    let stale_read = cluster.run(&["get", "svc", "web", "--stale", "-o", "name"], "");
    assert_eq!(text(&stale_read.stdout), "service/web\n", "{}", combined_output(&stale_read));
    let rejected = cluster.run(&["get", "svc", "web", "--request-timeout", "5s"], "");
    assert!(
        !rejected.status.success() && combined_output(&rejected).contains("no quorum"),
        "{}",
        combined_output(&rejected)
    );
    let port = cluster.grpc(leader).rsplit(':').next().unwrap().parse().unwrap();
    eventually("no member is reported as the leader", || {
        let status = text(&run_at_port(&cluster, port, &["status", "-o", "json"]).stdout);
        let status: serde_json::Value = serde_json::from_str(&status).ok()?;
        status["members"].as_array()?.iter().all(|member| member["leader"] == false).then_some(())
    });
}

#[test]
fn recover_makes_survivor_a_cluster_and_excludes_lost_members() {
    let mut cluster = Cluster::start_secure(3, &[]);
    cluster.ok(&["apply", "-f", "-"], &service("kept"));
    for server in cluster.servers.iter_mut().flatten() {
        server.kill_9();
    }
    let dir = cluster.data_dir(0);
    let recover = |flags: &[&str]| {
        let mut command = Command::new(FAIRLEAD);
        run(command.args(["operator", "recover", "--data-dir"]).arg(&dir).args(flags), "")
    };
    let dry_run = recover(&[]);
    assert!(
        dry_run.status.success() && combined_output(&dry_run).contains("nothing was changed"),
        "{}",
        combined_output(&dry_run)
    );
    assert!(
        combined_output(&dry_run).contains("n2, n3") || combined_output(&dry_run).contains("n3, n2"),
        "{}",
        combined_output(&dry_run)
    );
    // Recovery is rejected while a supposedly lost member is reachable.
    let fake_peer = std::net::TcpListener::bind(("127.0.0.1", cluster.peer_port(1))).unwrap();
    let rejected = recover(&["--yes"]);
    assert!(
        !rejected.status.success() && combined_output(&rejected).contains("n2 is still reachable at"),
        "{}",
        combined_output(&rejected)
    );
    drop(fake_peer);
    let recovered = recover(&["--yes"]);
    assert!(combined_output(&recovered).contains("n1 is the only member"), "{}", combined_output(&recovered));
    cluster.start_server(0);
    let in_use = || recover(&["--yes"]);
    let run_on_survivor =
        |args: &[&str]| run_at_port(&cluster, cluster.grpc(0).rsplit(':').next().unwrap().parse().unwrap(), args);
    eventually("the survivor serves reads", || run_on_survivor(&["get", "svc", "kept"]).status.success().then_some(()));
    assert!(combined_output(&in_use()).contains("in use"), "{}", combined_output(&in_use()));
    let written = run_on_survivor(&["create", "namespace", "after"]);
    assert!(written.status.success(), "{}", combined_output(&written));
    // Together, the two old members are a majority of the old cluster. When they return, they learn that they were
    // removed and exit.
    let mut old_members = [1, 2].map(|index| {
        let log = cluster.dir.path().join(format!("back{index}.log"));
        Process::start(&mut cluster.server_command(index), log)
    });
    for member in &mut old_members {
        let exit_status = member.wait(Duration::from_secs(30));
        assert!(exit_status.is_some_and(|exit_status| !exit_status.success()), "{}", member.output());
        assert!(member.output().contains("was removed from the cluster"), "{}", member.output());
    }
    let later_write = run_on_survivor(&["create", "namespace", "still"]);
    assert!(later_write.status.success(), "{}", combined_output(&later_write));
    // The names of lost members can be reused once they are removed.
    let list = combined_output(&run_on_survivor(&["member", "list"]));
    assert!(list.contains("n1") && list.contains("lost in a recovery"), "{list}");
    let rejected = combined_output(&run_on_survivor(&["member", "promote", "n2"]));
    // A member that had not yet published its name is not known by that name.
    let expected = ["`fairlead member remove n2` to free its name", "no member called"];
    assert!(expected.iter().any(|fragment| rejected.contains(fragment)), "{rejected}");
    for name in ["n2", "n3"] {
        let removed = run_on_survivor(&["member", "remove", name]);
        assert!(
            removed.status.success() || combined_output(&removed).contains("no member called"),
            "{}",
            combined_output(&removed)
        );
    }
    let token = combined_output(&run_on_survivor(&["token", "create", "--role", "server"]));
    let mut n2 = joining_server(&cluster, 0, "n2", "n2-new");
    n2.command.env("FAIRLEAD_TOKEN", token.trim());
    let _n2 = n2.start();
    eventually("the new n2 joins and is promoted", || {
        run_on_survivor(&["member", "promote", "n2"]).status.success().then_some(())
    });
}

#[test]
fn agent_configured_with_one_server_fails_over_to_others() {
    let mut cluster = Cluster::start(3);
    let start_agent = |cluster: &Cluster, log: &str| {
        let mut command = std::process::Command::new(FAIRLEAD);
        command.args([
            "--insecure",
            "--server",
            &cluster.grpc(0),
            "agent",
            "--mode",
            "dry-run",
            "--node-name",
            "node1",
        ]);
        command.args(["--node-ip", "127.0.0.1", "--state-dir"]).arg(cluster.dir.path().join("agent"));
        Process::start(&mut command, cluster.dir.path().join(log))
    };
    let first = start_agent(&cluster, "agent.log");
    let assert_programmed = |cluster: &Cluster, name: &str| {
        let output =
            cluster.run(&["apply", "--wait=programmed", "--request-timeout", "40s", "-f", "-"], &service(name));
        assert!(output.status.success(), "{}\n{}", combined_output(&output), cluster.logs());
    };
    eventually("the node is live and has acknowledged a revision", || {
        let nodes = cluster.status()["nodes"].as_array()?.clone();
        nodes.iter().any(|node| node["live"] == true && node["acknowledged"] != 0).then_some(())
    });
    // Kill the only configured server. The agent knows the other members, even after a restart.
    cluster.servers[0].as_mut().unwrap().kill_9();
    assert_programmed(&cluster, "web-1");
    drop(first);
    let _second = start_agent(&cluster, "again.log");
    assert_programmed(&cluster, "web-2");
}
