//! Tests server maintenance: storage quotas, low-disk alarms, scheduled backups and the debug bundle.

use crate::common::{Cluster, eventually, service, text};
use std::os::unix::fs::PermissionsExt as _;

/// Returns the manifest of a Service of about 200 KB.
fn large_service(name: &str) -> String {
    format!(
        r#"{{"apiVersion":"v1","kind":"Service","metadata":{{"name":"{name}","namespace":"default","annotations":{{"x":"{}"}}}},"spec":{{"ports":[{{"port":80}}]}}}}"#,
        "y".repeat(200_000)
    )
}

fn alarms(cluster: &Cluster) -> Vec<String> {
    let status = cluster.status();
    status["alarms"].as_array().unwrap().iter().map(|alarm| alarm.as_str().unwrap().to_owned()).collect()
}

#[test]
fn exceeded_quota_allows_only_deletes_until_space_is_freed() {
    let mut cluster = Cluster::prepare(3);
    cluster.flags = vec!["--quota-mib".into(), "1".into()];
    cluster.start_all();
    let names: Vec<String> = (0..40).map(|index| format!("large-{index}")).collect();
    let rejection = names.iter().find_map(|name| {
        std::thread::sleep(std::time::Duration::from_millis(300));
        let output = cluster.run(&["apply", "-f", "-"], &large_service(name));
        (!output.status.success()).then(|| text(&output.stderr))
    });
    let rejection = rejection.expect("40 objects of 200 KB exceed a quota of 1 MiB");
    assert!(rejection.contains("storage limit reached") && rejection.contains("--quota-mib"), "{rejection}");
    // Members check their size at different times. Until all have seen the last write, their alarms report different
    // sizes.
    let active = eventually("exactly one alarm", || Some(alarms(&cluster)).filter(|active| active.len() == 1));
    assert!(active[0].contains("writes are blocked, except for deletions"), "{active:?}");
    // Existing objects can still be read and deleted.
    cluster.ok(&["get", "service", "large-0"], "");
    // Delete them all: on a busy machine, writes may overshoot the quota before it is enforced.
    for name in &names {
        cluster.run(&["delete", "service", name], "");
    }
    eventually("writes succeed again", || {
        cluster.run(&["apply", "-f", "-"], &service("web")).status.success().then_some(())
    });
    eventually("the alarm clears", || alarms(&cluster).is_empty().then_some(()));
}

#[test]
fn low_disk_space_rejects_writes_and_raises_alarm() {
    let mut cluster = Cluster::prepare(1);
    // More than any disk has.
    cluster.flags = vec!["--min-free-mib".into(), (1_u64 << 40).to_string()];
    cluster.start_all();
    let rejection = eventually("a write is rejected", || {
        let output = cluster.run(&["apply", "-f", "-"], &service("web"));
        (!output.status.success()).then(|| text(&output.stderr))
    });
    assert!(
        rejection.contains("free disk space on n1 is below") && rejection.contains("--min-free-mib"),
        "{rejection}"
    );
    let active = alarms(&cluster);
    assert!(active.iter().any(|alarm| alarm.starts_with("n1 has ")), "{active:?}");
    assert!(text(&cluster.run(&["status"], "").stdout).contains("ALARM: n1 has "));
}

#[test]
fn scheduled_backups_are_created_and_pruned() {
    let mut cluster = Cluster::prepare(1);
    let backup_dir = cluster.dir.path().join("backups");
    cluster.flags = ["--backup-dir", backup_dir.to_str().unwrap(), "--backup-every", "1s", "--backup-keep", "2"]
        .map(str::to_owned)
        .to_vec();
    cluster.start_all();
    let list_backups = || {
        let names = std::fs::read_dir(&backup_dir).into_iter().flatten().map(|entry| entry.unwrap().path());
        let mut snapshots: Vec<_> =
            names.filter(|path| path.extension().is_some_and(|extension| extension == "snapshot")).collect();
        snapshots.sort();
        snapshots
    };
    let mut seen = std::collections::BTreeSet::new();
    eventually("four distinct backups", || {
        cluster.ok(&["apply", "-f", "-"], &service(&format!("web-{}", seen.len())));
        seen.extend(list_backups());
        std::thread::sleep(std::time::Duration::from_millis(400));
        assert!(list_backups().len() <= 3, "at most one extra backup may exist before the oldest is deleted");
        (seen.len() >= 4).then_some(())
    });
    // The server may prune any backup while the test reads it.
    let newest = cluster.dir.path().join("newest.snapshot");
    eventually("a link to the newest backup", || std::fs::hard_link(list_backups().pop()?, &newest).ok());
    assert_eq!(std::fs::metadata(&newest).unwrap().permissions().mode() & 0o777, 0o600);
    let stdout = cluster.ok(&["snapshot", "status", newest.to_str().unwrap()], "");
    assert!(stdout.contains(" services") && stdout.contains("state digest"), "{stdout}");
    // An unwritable backup directory raises an alarm. The server may refill or recreate it between the two steps.
    eventually("a file replaces the directory", || {
        std::fs::remove_dir_all(&backup_dir).ok()?;
        std::fs::write(&backup_dir, "in the way").ok()
    });
    eventually("an alarm", || {
        let alarms = alarms(&cluster);
        alarms.iter().any(|alarm| alarm.contains("n1: failed to write a backup to")).then_some(())
    });
    std::fs::remove_file(&backup_dir).unwrap();
    eventually("the alarm clears", || alarms(&cluster).is_empty().then_some(()));
    // `--backup-keep` is rejected without `--backup-dir`.
    cluster.flags = vec!["--backup-keep".into(), "3".into()];
    let rejection = cluster.server_command(0).output().unwrap();
    assert!(text(&rejection.stderr).contains("require --backup-dir"), "{}", text(&rejection.stderr));
}

#[test]
fn debug_bundle_covers_all_servers_without_secrets() {
    let mut cluster = Cluster::start_secure(3, &[]);
    // Two servers already form a quorum, so the third may still be starting.
    eventually("all servers are listening", || {
        let listens = |index| std::net::TcpStream::connect(cluster.grpc(index)).is_ok();
        (0..3).all(listens).then_some(())
    });
    let token = cluster.ok(&["token", "create", "--role", "agent"], "");
    let secret = token.split_whitespace().last().unwrap().to_owned();
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    cluster.ok(&["annotate", "service", "web", "note=between-us"], "");
    // `debug` reports each server's local state, which may lag. A linearizable read makes a server catch up.
    for index in 0..2 {
        cluster.ok(&["--server", &cluster.grpc(index), "get", "service", "web"], "");
    }
    cluster.servers[2].as_mut().unwrap().kill_9();
    let file = cluster.dir.path().join("debug.json");
    let path = file.to_str().unwrap();
    cluster.ok(&["debug", "--file", path], "");
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let written = std::fs::read_to_string(&file).unwrap();
    for hidden in ["PRIVATE KEY", "between-us", &secret] {
        assert!(!written.contains(hidden), "the bundle contains {hidden}");
    }
    let bundle: serde_json::Value = serde_json::from_str(&written).unwrap();
    let servers = bundle["servers"].as_array().unwrap();
    assert_eq!(servers.len(), 3);
    for server in &servers[..2] {
        assert_eq!(server["objects"]["services"], 1, "{server}");
        assert!(server["settings"]["tls"].is_object() && server["raft"].as_str().unwrap().contains("term"));
        assert!(
            server["metrics"].as_array().unwrap().iter().any(|line| line.as_str().unwrap().starts_with("fairlead_"))
        );
    }
    // An unreachable server is reported as an error, and an existing file is not overwritten.
    assert!(servers[2]["error"].is_string(), "{}", servers[2]);
    let repeated = cluster.run(&["debug", "--file", path], "");
    assert!(!repeated.status.success() && text(&repeated.stderr).contains("exists"), "{}", text(&repeated.stderr));
}
