//! Tests membership changes with real server processes: joining, promotion, draining, removal and recovery.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, free_port, run, service, text};
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

fn said(output: &Output) -> String {
    format!("{}{}", text(&output.stdout), text(&output.stderr))
}

/// An additional server that joins an existing cluster.
struct Newcomer {
    name: String,
    dir: PathBuf,
    grpc: u16,
    command: Command,
}

fn newcomer(cluster: &Cluster, through: usize, (name, dir): (&str, &str)) -> Newcomer {
    let dir = cluster.dir.path().join(dir);
    let (grpc, peer) = (free_port(), free_port());
    let mut command = Command::new(FAIRLEAD);
    command.args(["server", "--name", name, "--join", &cluster.grpc(through)]).arg("--data-dir").arg(&dir);
    for (face, port) in
        [("grpc", grpc), ("peer", peer), ("https", free_port()), ("dns", free_port()), ("metrics", free_port())]
    {
        command.arg(format!("--listen-{face}")).arg(format!("127.0.0.1:{port}"));
    }
    Newcomer { name: name.into(), dir, grpc, command }
}

impl Newcomer {
    fn start(&mut self) -> Process {
        std::fs::create_dir_all(&self.dir).unwrap();
        Process::start(&mut self.command, self.dir.join("../").join(format!("{}.log", self.name)))
    }
}

fn token(cluster: &Cluster) -> String {
    cluster.ok(&["token", "create", "--role", "server", "--single-use"], "").trim().to_owned()
}

fn role(cluster: &Cluster, name: &str) -> Option<String> {
    let list = cluster.ok(&["member", "list"], "");
    let line = list.lines().find(|line| line.starts_with(&format!("{name} ")))?.to_owned();
    Some(line.split_whitespace().nth(2)?.to_owned())
}

fn at(cluster: &Cluster, port: u16, args: &[&str]) -> Output {
    let mut command = Command::new(FAIRLEAD);
    command.arg("--config").arg(cluster.admin.as_ref().unwrap()).args(["--server", &format!("127.0.0.1:{port}")]);
    run(command.args(args), "")
}

#[test]
fn server_joins_is_promoted_and_is_removed_permanently() {
    let mut cluster = Cluster::start_secure(3, &[]);
    cluster.ok(&["apply", "-f", "-"], &service("before"));
    let how = cluster.ok(&["member", "add", "n4"], "");
    assert!(how.contains("--name n4 --join 127.0.0.1:"), "{how}");
    for (name, says) in [("n1", "called \"n1\" already"), ("new one!", "is no name")] {
        let refused = cluster.run(&["member", "add", name], "");
        assert!(!refused.status.success() && said(&refused).contains(says), "{}", said(&refused));
    }
    let mut n4 = newcomer(&cluster, 1, ("n4", "n4"));
    n4.command.env("FAIRLEAD_TOKEN", token(&cluster));
    let mut process = n4.start();
    eventually("n4 is a learner", || (role(&cluster, "n4")? == "learner").then_some(()));
    // A learner serves reads like any other server, and forwards writes.
    eventually("a read succeeds on n4", || {
        at(&cluster, n4.grpc, &["get", "svc", "before"]).status.success().then_some(())
    });
    let written = at(&cluster, n4.grpc, &["create", "namespace", "there"]);
    assert!(written.status.success(), "{}", said(&written));
    eventually("n4 is promoted", || cluster.run(&["member", "promote", "n4"], "").status.success().then_some(()));
    assert_eq!(role(&cluster, "n4").unwrap(), "voter");
    let again = cluster.run(&["member", "promote", "n4"], "");
    assert!(said(&again).contains("votes already"), "{}", said(&again));
    // After a crash, it rejoins from its stored state.
    process.kill_9();
    let mut process = n4.start();
    eventually("n4 serves reads again", || {
        at(&cluster, n4.grpc, &["get", "svc", "before"]).status.success().then_some(())
    });
    // It accepts a leadership transfer.
    cluster.ok(&["operator", "transfer-leader", "n4"], "");
    eventually("n4 is the leader", || (role(&cluster, "n4")? == "leader").then_some(()));
    cluster.ok(&["apply", "-f", "-"], &service("under-n4"));
    // A new learner catches up even though the log starts before the current leader became a member.
    let mut n5 = newcomer(&cluster, 1, ("n5", "n5"));
    n5.command.env("FAIRLEAD_TOKEN", token(&cluster));
    let mut second = n5.start();
    eventually("a read succeeds on n5", || {
        at(&cluster, n5.grpc, &["get", "svc", "under-n4"]).status.success().then_some(())
    });
    cluster.ok(&["member", "remove", "n5"], "");
    second.kill_9();
    // A second server named n4 is rejected, even with a valid token.
    let mut thief = newcomer(&cluster, 1, ("n4", "thief"));
    thief.command.env("FAIRLEAD_TOKEN", token(&cluster));
    let refused = run(&mut thief.command, "");
    assert!(said(&refused).contains("a member is called \"n4\" already"), "{}", said(&refused));
    // The leader transfers leadership before it is removed. It then logs its removal and exits, and it cannot rejoin.
    let removed = cluster.ok(&["member", "remove", "n4"], "");
    assert!(removed.contains("n4 is no member any more"), "{removed}");
    let ended = process.wait(Duration::from_secs(30)).expect("the removed server exits");
    assert!(!ended.success() && process.output().contains("was removed from the cluster"), "{}", process.output());
    let mut back = n4.start();
    let ended = back.wait(Duration::from_secs(60)).expect("the removed server exits after a restart");
    assert!(!ended.success() && back.output().contains("was removed from the cluster"), "{}", back.output());
    assert_eq!(role(&cluster, "n4"), None);
    // The name can be reused by a new member with a different ID. If that member loses its data, it cannot rejoin under
    // the same identity.
    let mut next = newcomer(&cluster, 1, ("n4", "n4-new"));
    next.command.env("FAIRLEAD_TOKEN", token(&cluster));
    let mut process = next.start();
    eventually("the new n4 is a learner", || (role(&cluster, "n4")? == "learner").then_some(()));
    // Wait until it has run: a member that never ran has no data to lose and would be allowed to start.
    eventually("the new n4 serves reads", || {
        at(&cluster, next.grpc, &["get", "svc", "before"]).status.success().then_some(())
    });
    process.kill_9();
    std::fs::remove_dir_all(next.dir.join("db")).unwrap();
    // Every restart is rejected, not just the first.
    for _ in 0..2 {
        let refused = run(&mut next.command, "");
        assert!(said(&refused).contains("is gone: remove it"), "{}", said(&refused));
    }
    std::fs::remove_file(next.dir.join("joined.json")).unwrap();
    let refused = run(&mut next.command, "");
    assert!(said(&refused).contains("this is not its data"), "{}", said(&refused));
    // A removal that would lose the quorum is rejected.
    let follower = (0..3).find(|index| *index != cluster.leader()).unwrap();
    cluster.servers[follower].as_mut().unwrap().kill_9();
    let leader = cluster.leader();
    let other = (0..3).find(|index| *index != leader && *index != follower).unwrap();
    let name = format!("n{}", other + 1);
    // It must be rejected even before the follower's failure is detected, because a membership change cannot be undone
    // once it has started.
    let refused = cluster.run(&["member", "remove", &name], "");
    assert!(said(&refused).contains("would have no quorum"), "{}", said(&refused));
    let nobody = cluster.run(&["member", "remove", "n9"], "");
    assert!(said(&nobody).contains("no member called \"n9\""), "{}", said(&nobody));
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
    let said = cluster.ok(&["member", "drain", &name], "");
    assert!(said.contains("does not lead, until --undo") && !said.contains("restart"), "{said}");
    let next = cluster.leader();
    assert_ne!(next, leader);
    let refused = cluster.run(&["operator", "transfer-leader", &name], "");
    assert!(self::said(&refused).contains("was told not to lead"), "{}", self::said(&refused));
    assert_ne!(cluster.leader(), leader);
    assert!(cluster.ok(&["member", "list"], "").contains("drained"));
    // The drain survives the member's restart and an election.
    cluster.servers[leader].as_mut().unwrap().kill_9();
    cluster.start_server(leader);
    eventually("the drained member is reachable again", || {
        let status = cluster.status();
        let back = |member: &serde_json::Value| member["name"] == *name && member["error"] == "";
        status["members"].as_array()?.iter().any(back).then_some(())
    });
    cluster.servers[next].as_mut().unwrap().kill_9();
    let third = 3 - leader - next;
    eventually("the third member is the leader", || (cluster.leader() == third).then_some(()));
    cluster.start_server(next);
    assert!(cluster.ok(&["member", "list"], "").contains("drained"));
    cluster.ok(&["member", "drain", &name, "--undo"], "");
    cluster.ok(&["operator", "transfer-leader", &name], "");
    eventually("the undrained member is the leader again", || (cluster.leader() == leader).then_some(()));
    let logs =
        (0..3).map(|index| std::fs::read_to_string(cluster.data_dir(index).join("audit.log")).unwrap_or_default());
    let drains: Vec<_> = logs.flat_map(|log| log.lines().map(str::to_owned).collect::<Vec<_>>()).collect();
    let noted = |what: &str| drains.iter().filter(|line| line.contains("Drain") && line.contains(what)).count();
    assert_eq!((noted("member"), noted("undone")), (2, 1), "{drains:?}");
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
    let known = cluster.run(&["get", "svc", "web", "--stale", "-o", "name"], "");
    assert_eq!(text(&known.stdout), "service/web\n", "{}", said(&known));
    let refused = cluster.run(&["get", "svc", "web", "--request-timeout", "5s"], "");
    assert!(!refused.status.success() && said(&refused).contains("no quorum"), "{}", said(&refused));
    let port = cluster.grpc(leader).rsplit(':').next().unwrap().parse().unwrap();
    eventually("no member is reported as the leader", || {
        let status = text(&at(&cluster, port, &["status", "-o", "json"]).stdout);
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
    let looked = recover(&[]);
    assert!(looked.status.success() && said(&looked).contains("nothing was changed"), "{}", said(&looked));
    assert!(said(&looked).contains("n2, n3") || said(&looked).contains("n3, n2"), "{}", said(&looked));
    // Recovery is rejected while a supposedly lost member is reachable.
    let alive = std::net::TcpListener::bind(("127.0.0.1", cluster.peer_port(1))).unwrap();
    let refused = recover(&["--yes"]);
    assert!(!refused.status.success() && said(&refused).contains("n2 answers at"), "{}", said(&refused));
    drop(alive);
    let done = recover(&["--yes"]);
    assert!(said(&done).contains("n1 is the only member"), "{}", said(&done));
    cluster.start_server(0);
    let in_use = || recover(&["--yes"]);
    let alone = |args: &[&str]| at(&cluster, cluster.grpc(0).rsplit(':').next().unwrap().parse().unwrap(), args);
    eventually("the survivor serves reads", || alone(&["get", "svc", "kept"]).status.success().then_some(()));
    assert!(said(&in_use()).contains("in use"), "{}", said(&in_use()));
    let written = alone(&["create", "namespace", "after"]);
    assert!(written.status.success(), "{}", said(&written));
    // Together, the two old members are a majority of the old cluster. When they return, they learn that they were
    // removed and exit.
    let mut back = [1, 2].map(|index| {
        let log = cluster.dir.path().join(format!("back{index}.log"));
        Process::start(&mut cluster.server_command(index), log)
    });
    for old in &mut back {
        let ended = old.wait(Duration::from_secs(30));
        assert!(ended.is_some_and(|ended| !ended.success()), "{}", old.output());
        assert!(old.output().contains("was removed from the cluster"), "{}", old.output());
    }
    let still = alone(&["create", "namespace", "still"]);
    assert!(still.status.success(), "{}", said(&still));
    // The names of lost members can be reused once they are removed.
    let list = said(&alone(&["member", "list"]));
    assert!(list.contains("n1") && list.contains("lost in a recovery"), "{list}");
    let refused = said(&alone(&["member", "promote", "n2"]));
    // A member that had not yet published its name is not known by that name.
    let expected = ["`fairlead member remove n2` frees its name", "no member called"];
    assert!(expected.iter().any(|said| refused.contains(said)), "{refused}");
    for name in ["n2", "n3"] {
        let removed = alone(&["member", "remove", name]);
        assert!(removed.status.success() || said(&removed).contains("no member called"), "{}", said(&removed));
    }
    let token = said(&alone(&["token", "create", "--role", "server"]));
    let mut n2 = newcomer(&cluster, 0, ("n2", "n2-new"));
    n2.command.env("FAIRLEAD_TOKEN", token.trim());
    let _n2 = n2.start();
    eventually("the new n2 joins and is promoted", || {
        alone(&["member", "promote", "n2"]).status.success().then_some(())
    });
}

#[test]
fn agent_configured_with_one_server_fails_over_to_others() {
    let mut cluster = Cluster::start(3);
    let agent = |cluster: &Cluster, log: &str| {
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
    let first = agent(&cluster, "agent.log");
    let programmed = |cluster: &Cluster, name: &str| {
        let output =
            cluster.run(&["apply", "--wait=programmed", "--request-timeout", "40s", "-f", "-"], &service(name));
        assert!(output.status.success(), "{}\n{}", said(&output), cluster.logs());
    };
    eventually("the node is live and has acknowledged a revision", || {
        let nodes = cluster.status()["nodes"].as_array()?.clone();
        nodes.iter().any(|node| node["live"] == true && node["acknowledged"] != 0).then_some(())
    });
    // Kill the only configured server. The agent knows the other members, even after a restart.
    cluster.servers[0].as_mut().unwrap().kill_9();
    programmed(&cluster, "web-1");
    drop(first);
    let _second = agent(&cluster, "again.log");
    programmed(&cluster, "web-2");
}
