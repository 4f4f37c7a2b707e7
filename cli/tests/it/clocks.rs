//! Tests that a cluster recovers after a server has run with a wrong clock, which libfaketime provides.

use crate::common::{Cluster, eventually, run, service, text};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::time::Duration;

/// Stops server `index` if it runs, and starts it with its clock `days` ahead.
fn restart(cluster: &mut Cluster, index: usize, days: u32) {
    if let Some(server) = &mut cluster.servers[index] {
        // libfaketime leaves shared memory behind if the process is killed.
        server.signal(Signal::SIGTERM);
        assert!(server.wait(Duration::from_secs(60)).is_some(), "the server did not stop");
    }
    if days > 0 {
        let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketime.so.1", std::env::consts::ARCH);
        assert!(std::path::Path::new(&library).exists(), "install Debian's faketime package");
        let variables =
            [("LD_PRELOAD", library), ("FAKETIME", format!("+{days}d")), ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into())];
        cluster.env_vars = variables.map(|(name, value)| (name.to_owned(), value)).into();
    }
    cluster.start_server(index);
    cluster.env_vars.clear();
}

/// Creates a Service through server `index`, and returns by how many hours its creation time is ahead.
fn create(cluster: &Cluster, index: usize, name: &str) -> i64 {
    let mut command = std::process::Command::new(crate::common::FAIRLEAD);
    match &cluster.admin {
        Some(config) => command.arg("--config").arg(config),
        None => command.arg("--insecure"),
    };
    command.args(["--server", &cluster.grpc(index), "apply", "-f", "-"]);
    eventually("a write", || run(&mut command, &service(name)).status.success().then_some(()));
    let object: Value = serde_json::from_str(&cluster.ok(&["get", "svc", name, "-o", "json"], "")).unwrap();
    let created: jiff::Timestamp = object["metadata"]["creationTimestamp"].as_str().unwrap().parse().unwrap();
    (created.as_second() - jiff::Timestamp::now().as_second()) / 3_600
}

fn wait_for_finding(cluster: &Cluster, finding: &str) -> String {
    eventually(finding, || Some(text(&cluster.run(&["check"], "").stdout)).filter(|report| report.contains(finding)))
}

#[test]
fn timestamps_recover_after_a_write_from_the_future() {
    let mut cluster = Cluster::start(3);
    eventually("the newest machine version", || (cluster.status()["machineVersion"].as_u64()? >= 11).then_some(()));
    restart(&mut cluster, 2, 9);
    assert!(create(&cluster, 2, "future") > 200);
    wait_for_finding(&cluster, "[wrong] the clock of n3 is ");
    restart(&mut cluster, 2, 0);
    let report = wait_for_finding(&cluster, "the clocks of 3 members agree");
    assert!(report.contains("the cluster time is 8d"), "{report}");
    assert_eq!(create(&cluster, 0, "present"), 0);
    let report = wait_for_finding(&cluster, "the clocks of 3 members agree");
    assert!(!report.contains("the cluster time") && !report.contains("digests"), "{report}");
}

#[test]
fn member_returns_after_a_start_in_the_future() {
    let mut cluster = Cluster::start_secure(3, &[]);
    restart(&mut cluster, 2, 60);
    eventually("the server renews the certificates that it takes for expired", || {
        cluster.servers[2].as_ref()?.output().contains("renewed this member's certificate").then_some(())
    });
    restart(&mut cluster, 2, 0);
    assert_eq!(create(&cluster, 2, "web"), 0);
    wait_for_finding(&cluster, "the clocks of 3 members agree");
}

#[test]
fn cluster_created_in_the_future_is_usable_and_backed_up() {
    let mut cluster = Cluster::prepare(1);
    let (admin, backups) = (cluster.data_dir(0).join("admin.yaml"), cluster.dir.path().join("backups"));
    cluster.admin = Some(admin.clone());
    let flags = ["--backup-dir", backups.to_str().unwrap(), "--backup-every", "1s", "--backup-keep", "1"];
    cluster.flags = flags.map(str::to_owned).into();
    let only_backup = || {
        let files = std::fs::read_dir(&backups).ok()?.flatten();
        let names: Vec<_> = files.map(|file| file.file_name().into_string().unwrap()).collect();
        <[String; 1]>::try_from(names).ok().map(|[name]| name).filter(|name| name.ends_with(".snapshot"))
    };
    restart(&mut cluster, 0, 60);
    let future_backup = eventually("a backup and admin.yaml", || only_backup().filter(|_| admin.exists()));
    restart(&mut cluster, 0, 0);
    assert_eq!(create(&cluster, 0, "web"), 0);
    let _agent = cluster.start_agent("a1");
    eventually("the agent joins", || (cluster.status()["nodes"][0]["live"] == true).then_some(()));
    let next_month =
        (jiff::Timestamp::now() + jiff::SignedDuration::from_hours(30 * 24)).strftime("%Y%m%d").to_string();
    let is_current = |name: &String| name.rsplit('-').nth(1).is_some_and(|time| time < next_month.as_str());
    assert!(!is_current(&future_backup));
    eventually("a current backup replaces the one from the future", || only_backup().filter(is_current));
}
