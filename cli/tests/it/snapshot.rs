//! End-to-end test of backups: save one during writes, verify it, and restore it as a new cluster whose revision never
//! goes backwards.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, run, service, text};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};

fn combined_output(output: &Output) -> String {
    format!("{}{}", text(&output.stdout), text(&output.stderr))
}

fn start_agent(cluster: &Cluster, dir: &std::path::Path, token: Option<&str>) -> Process {
    let servers: Vec<_> = (0..3).map(|index| cluster.grpc(index)).collect();
    let mut command = Command::new(FAIRLEAD);
    command.args(["--server", &servers.join(","), "agent", "--mode", "dry-run", "--node-ip", "127.0.0.1"]);
    command.args(["--node-name", "a1", "--renew-seconds", "1", "--grace-seconds", "4", "--state-dir"]).arg(dir);
    if let Some(token) = token {
        command.env("FAIRLEAD_TOKEN", token);
    }
    Process::start(&mut command, cluster.dir.path().join("a1.log"))
}

fn acknowledged_revision(cluster: &Cluster) -> Option<u64> {
    let status = cluster.status();
    let node = status["nodes"].as_array()?.iter().find(|node| node["name"] == "a1" && node["live"] == true)?.clone();
    node["acknowledged"].as_u64()
}

#[test]
fn restored_cluster_continues_from_backup() {
    let mut old = Cluster::start_secure(3, &[]);
    let state = old.dir.path().join("a1");
    let token = old.ok(&["token", "create"], "");
    let mut node = start_agent(&old, &state, Some(token.trim()));
    for name in ["one", "two", "three"] {
        old.ok(&["apply", "-f", "-"], &service(name));
    }
    eventually("the node is live", || acknowledged_revision(&old));
    // Save the snapshot during concurrent writes.
    let file = old.dir.path().join("backup");
    let path = file.to_str().unwrap();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0.. {
                if stop.load(Ordering::Relaxed) {
                    return round;
                }
                old.ok(&["annotate", "svc", "one", "--overwrite", &format!("round={round}")], "");
            }
            0
        });
        let saved = old.ok(&["snapshot", "save", path], "");
        assert!(saved.contains("3 services"), "{saved}");
        stop.store(true, Ordering::Relaxed);
        assert!(writer.join().unwrap() > 0);
    });
    let second_save = old.run(&["snapshot", "save", path], "");
    assert!(combined_output(&second_save).contains("already exists"), "{}", combined_output(&second_save));
    let contents: serde_json::Value =
        serde_json::from_str(&old.ok(&["snapshot", "status", path, "-o", "json"], "")).unwrap();
    let saved_at = contents["revision"].as_u64().unwrap();
    assert_eq!(contents["objects"]["services"], 3);
    assert_eq!(contents["clusterDomain"], "cluster.local");
    old.ok(&["apply", "-f", "-"], &service("later"));
    let latest_revision = old.status()["revision"].as_u64().unwrap();
    assert!(saved_at > 0 && saved_at < latest_revision);
    let ip = old.ok(&["get", "svc", "two", "-o", "jsonpath={.spec.clusterIP}"], "");
    // A corrupted snapshot is rejected.
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    let corrupted = old.dir.path().join("harmed");
    std::fs::write(&corrupted, &bytes).unwrap();
    let rejected = old.run(&["snapshot", "status", corrupted.to_str().unwrap()], "");
    assert_eq!(rejected.status.code(), Some(1), "{}", combined_output(&rejected));
    // Simulate the loss of all servers.
    node.kill_9();
    for server in old.servers.iter_mut().flatten() {
        server.kill_9();
    }
    let mut new = Cluster::prepare(3);
    new.admin = Some(new.data_dir(0).join("admin.yaml"));
    for index in 0..2 {
        let (dir, name) = (new.data_dir(index), format!("n{}", index + 1));
        let mut command = Command::new(FAIRLEAD);
        command.args([
            "snapshot",
            "restore",
            path,
            "--name",
            &name,
            "--initial-cluster",
            &new.initial_cluster(),
            "--data-dir",
        ]);
        let restored = run(command.arg(&dir), "");
        assert!(restored.status.success(), "{}", combined_output(&restored));
        let second_restore = run(&mut command, "");
        assert!(combined_output(&second_restore).contains("not empty"), "{}", combined_output(&second_restore));
    }
    // The third member was not restored. It has the CAs and the initial member list, but must still not join the
    // cluster.
    let ca = new.data_dir(2).join("pki/ca");
    std::fs::create_dir_all(&ca).unwrap();
    for file in ["client.pem", "peer.pem"] {
        std::fs::copy(old.dir.path().join("made/ca").join(file), ca.join(file)).unwrap();
    }
    for index in 0..3 {
        new.start_server(index);
    }
    eventually("the restored cluster is ready", || {
        new.admin.as_ref()?.exists().then_some(())?;
        new.run(&["get", "svc", "one"], "").status.success().then_some(())
    });
    assert!(!new.run(&["get", "svc", "later"], "").status.success());
    assert_eq!(new.ok(&["get", "svc", "two", "-o", "jsonpath={.spec.clusterIP}"], ""), ip);
    let restored_revision = new.status()["revision"].as_u64().unwrap();
    assert!(restored_revision >= saved_at + 1_000_000_000, "{restored_revision}");
    let n3_log = std::fs::read_to_string(new.dir.path().join("n3.log")).unwrap();
    assert!(!n3_log.contains("server is up"), "{n3_log}");
    new.servers[2].as_mut().unwrap().kill_9();
    std::fs::remove_dir_all(new.data_dir(2)).unwrap();
    let mut command = Command::new(FAIRLEAD);
    command.args([
        "snapshot",
        "restore",
        path,
        "--name",
        "n3",
        "--initial-cluster",
        &new.initial_cluster(),
        "--data-dir",
    ]);
    assert!(run(command.arg(new.data_dir(2)), "").status.success());
    new.start_server(2);
    eventually("all three members are reachable", || {
        let status = new.status();
        let members = status["members"].as_array()?;
        (members.len() == 3 && members.iter().all(|member| member["error"] == "")).then_some(())
    });
    // Watches work on the restored cluster, and a node resumes with its old certificate and saved view.
    let watch = new.run(&["get", "svc", "-w", "--request-timeout", "5s", "-o", "name"], "");
    assert!(text(&watch.stdout).contains("service/one"), "{}", combined_output(&watch));
    let _node = start_agent(&new, &state, None);
    eventually("the node acknowledges a restored revision", || {
        acknowledged_revision(&new).filter(|revision| *revision >= restored_revision)
    });
    new.ok(&["apply", "-f", "-"], &service("after"));
    let new_ip = new.ok(&["get", "svc", "after", "-o", "jsonpath={.spec.clusterIP}"], "");
    assert_ne!(new_ip, ip);
}

/// Runs a program of Debian's `age` package and returns its output.
fn age(program: &str, args: &[&str]) -> Vec<u8> {
    let output = run(Command::new(program).args(args), "");
    assert!(output.status.success(), "{program} {args:?}: {}", text(&output.stderr));
    output.stdout
}

/// Creates an identity file and returns its public key.
fn generate_key(path: &str) -> String {
    age("age-keygen", &["-o", path]);
    text(&age("age-keygen", &["-y", path])).trim().to_owned()
}

#[test]
fn encrypted_snapshots_interoperate_with_age() {
    let mut cluster = Cluster::start(1);
    let [key, other_key, ours, plain, theirs, truncated, data] =
        ["key", "other-key", "ours.age", "plain", "theirs.age", "truncated.age", "restored"]
            .map(|name| cluster.dir.path().join(name).to_str().unwrap().to_owned());
    let recipient = generate_key(&key);
    generate_key(&other_key);
    cluster.ok(&["apply", "-f", "-"], &service("confidential"));
    let error_of = |args: &[&str]| {
        let output = cluster.run(args, "");
        assert_eq!(output.status.code(), Some(1), "{args:?}: {}", combined_output(&output));
        text(&output.stderr)
    };
    cluster.ok(&["snapshot", "save", &ours, "--recipient", &recipient], "");
    let bytes = std::fs::read(&ours).unwrap();
    assert!(!String::from_utf8_lossy(&bytes).contains("confidential"));
    assert!(error_of(&["snapshot", "save", &ours, "--force", "--recipient", ""]).contains("recipient 1 is empty"));
    assert!(error_of(&["snapshot", "save", &ours, "--force", "-R", &key]).contains("is a private key"));
    assert_eq!(std::fs::read(&ours).unwrap(), bytes);
    age("age", &["--decrypt", "-i", &key, "-o", &plain, &ours]);
    age("age", &["--armor", "-r", &recipient, "-o", &theirs, &plain]);
    let [of_plain, of_ours, of_theirs] = [&plain, &ours, &theirs].map(|file| {
        let status = cluster.ok(&["snapshot", "status", file, "-i", &other_key, "-i", &key, "-o", "json"], "");
        serde_json::from_str::<serde_json::Value>(&status).unwrap()
    });
    assert_eq!(of_ours, of_theirs);
    assert_eq!(of_ours["sha256"], of_plain["sha256"]);
    assert!(of_ours["encrypted"] == true && of_plain["encrypted"] == false);
    std::fs::write(&truncated, &bytes[..bytes.len() - 1]).unwrap();
    let restore = ["snapshot", "restore", "--data-dir", &data];
    assert!(error_of(&[&restore[..], &[&ours]].concat()).contains("pass --identity"));
    assert!(error_of(&[&restore[..], &[&ours, "-i", &other_key]].concat()).contains("not encrypted to any"));
    assert!(error_of(&[&restore[..], &[&truncated, "-i", &key]].concat()).contains("truncated or damaged"));
    assert!(!std::path::Path::new(&data).exists());
    cluster.servers[0].as_mut().unwrap().kill_9();
    std::fs::remove_dir_all(cluster.data_dir(0)).unwrap();
    let mut command = Command::new(FAIRLEAD);
    command.args(["snapshot", "restore", &ours, "-i", &key, "--name", "n1"]);
    command.args(["--initial-cluster", &cluster.initial_cluster(), "--data-dir"]).arg(cluster.data_dir(0));
    let restored = run(&mut command, "");
    assert!(restored.status.success(), "{}", combined_output(&restored));
    cluster.start_all();
    cluster.ok(&["get", "svc", "confidential"], "");
}

#[test]
fn scheduled_backups_follow_the_recipients() {
    let mut cluster = Cluster::prepare(1);
    let [folder, first_key, second_key] =
        ["backups", "first", "second"].map(|name| cluster.dir.path().join(name).to_str().unwrap().to_owned());
    let flags = |more: &[&str]| -> Vec<String> {
        let schedule = ["--backup-dir", &folder, "--backup-every", "1s", "--backup-keep", "1"];
        schedule.iter().chain(more).map(|&flag| flag.to_owned()).collect()
    };
    let only_backup = || {
        let files: Vec<_> = std::fs::read_dir(&folder).ok()?.map(|entry| entry.unwrap().path()).collect();
        let [file] = files.as_slice() else { return None };
        file.to_str().map(str::to_owned)
    };
    for (recipient, expected) in [("", "is empty"), ("age1x", "not a valid age public key")] {
        cluster.flags = flags(&["--backup-recipient", recipient]);
        let output = cluster.server_command(0).output().unwrap();
        assert!(!output.status.success() && text(&output.stderr).contains(expected), "{}", combined_output(&output));
    }
    cluster.flags = flags(&[]);
    cluster.start_all();
    eventually("an unencrypted backup", || only_backup().filter(|file| file.ends_with(".snapshot")));
    // The state does not change, yet each new recipient gets a backup, which replaces the earlier one.
    for key in [&first_key, &second_key] {
        cluster.servers[0].as_mut().unwrap().kill_9();
        cluster.flags = flags(&["--backup-recipient", &generate_key(key)]);
        cluster.start_all();
        eventually("a backup that age opens with the new key", || {
            let file = only_backup().filter(|file| file.ends_with(".snapshot.age"))?;
            let decrypted = run(Command::new("age").args(["--decrypt", "-i", key, &file]), "");
            (decrypted.status.success() && decrypted.stdout.starts_with(b"FAIRLEAD-SNAPSHOT")).then_some(())
        });
    }
}
