//! Operator procedures, done with the commands that the manual gives: `membership.md`, `backups.md`, `recovery.md`
//! and `upgrade.md` in `docs/guides`, and `servers.md` and `snapshots.md` in `docs/reference`.

pub(crate) mod sequence;

use super::disk::delete_data;
use super::process::{cli_output, run_cli, upgrade_all};
use crate::client::{Client, build_service};
use crate::cluster::Cluster;
use crate::hosts::Host;
use crate::retry::retry;
use anyhow::{Context as _, anyhow, bail, ensure};
use sequence::{Procedure, Step};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Time limit for a command to succeed, or for the cluster to reach a state.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// More than two blocks of a WAL. Damage hides the rest of its block, and would otherwise look like a torn write.
const FILLER_BYTES: usize = 70_000;

/// Sets the point from which [`execute`] will lose writes. `number` is unique to the step.
pub(crate) async fn prepare(cluster: &Arc<Cluster>, step: &Step, number: usize) -> anyhow::Result<()> {
    match step.procedure {
        Procedure::Recover { survivor } => ensure!(cluster.kill(survivor), "the survivor was not running"),
        Procedure::Repair(member) => {
            let mut client = Client::new(cluster, member);
            for (name, value) in
                [(wal_marker(number), String::new()), (format!("filler-{number}"), "x".repeat(FILLER_BYTES))]
            {
                let created = client.create(build_service("default", &name, &value, true).into(), None).await;
                created.map_err(|error| anyhow!("failed to create {name}: {error:?}"))?;
            }
        }
        _ => {}
    }
    Ok(())
}

/// Does the procedure of `step` on a cluster whose members are `before`.
pub(crate) async fn execute(cluster: &Arc<Cluster>, before: &[Host], step: &Step, number: usize) -> anyhow::Result<()> {
    match step.procedure {
        Procedure::Add(host) => add(cluster, host, before).await,
        Procedure::Remove(member) => {
            remove(cluster, member).await?;
            retry(
                STEP_TIMEOUT,
                async || if cluster.is_running(member) { bail!("the removed server runs") } else { Ok(()) },
            )
            .await
        }
        Procedure::ChangeAddress(member) => {
            let shared = cluster.clone();
            ensure!(tokio::task::spawn_blocking(move || shared.terminate(member)).await?, "the server ignored SIGTERM");
            cluster.move_peer_address(member);
            cluster.start(member)
        }
        Procedure::ReplaceDisk { member, keeps_pki: true } => restart_with_only_pki(cluster, member),
        Procedure::ReplaceDisk { member, keeps_pki: false } => {
            cluster.kill(member);
            remove(cluster, member).await?;
            add(cluster, member, before).await
        }
        Procedure::BackUp(backup) => {
            run_cli(cluster, &["snapshot", "save", &backup_path(cluster, backup).to_string_lossy()]).await
        }
        Procedure::Restore { backup } => restore(cluster, &backup_path(cluster, backup), &step.members).await,
        Procedure::Recover { survivor } => {
            kill_servers(cluster);
            run_operator_command(cluster, "recover", survivor).await?;
            for lost in before.iter().filter(|member| **member != survivor) {
                remove(cluster, *lost).await?;
            }
            Ok(())
        }
        Procedure::Repair(member) => {
            cluster.kill(member);
            damage_wal(&cluster.data_dir(member), &wal_marker(number))?;
            run_operator_command(cluster, "repair", member).await
        }
        Procedure::RotateCa(ca) => run_cli(cluster, &["cert", "rotate", ca]).await,
        Procedure::Upgrade => {
            cluster.all_hosts().filter(|host| !cluster.is_running(*host)).for_each(|host| cluster.upgrade(host));
            upgrade_all(cluster).await
        }
    }
}

/// Fails unless each of `members` has exactly these voters, reaches them at their present addresses, and uses its
/// newest machine version.
pub(crate) async fn ensure_members(cluster: &Cluster, members: &[Host]) -> anyhow::Result<()> {
    let describe = |host: &Host| format!("{} at {}:{}", host.name(), host.address(), cluster.peer_port(*host));
    let expected: Vec<String> = members.iter().map(describe).collect();
    for observer in members {
        let name = observer.name();
        ensure!(cluster.is_running(*observer), "{name} has exited; see {}", cluster.log_path(*observer).display());
        let status =
            cluster.status(*observer, STATUS_TIMEOUT).await.with_context(|| format!("{name} does not respond"))?;
        let mut found: Vec<String> =
            status.members.iter().map(|member| format!("{} at {}", member.name, member.peer_address)).collect();
        found.sort_unstable();
        ensure!(found == expected, "{name} has the members {found:?} instead of {expected:?}");
        for member in &status.members {
            ensure!(member.error.is_empty(), "{name} cannot reach {}: {}", member.name, member.error);
            ensure!(member.voter, "{} does not vote, according to {name}", member.name);
            let (used, supported) = (status.machine_version, member.machine_version);
            ensure!(used == supported, "{name} uses machine version {used}, but {} supports {supported}", member.name);
        }
    }
    Ok(())
}

/// Retries a command. An error that contains `done` shows that an earlier attempt has taken effect.
async fn run_until_done(cluster: &Arc<Cluster>, args: &[&str], done: &str) -> anyhow::Result<()> {
    retry(STEP_TIMEOUT, async || match run_cli(cluster, args).await {
        Err(error) if error.to_string().contains(done) => Ok(()),
        result => result,
    })
    .await
}

async fn add(cluster: &Arc<Cluster>, host: Host, members: &[Host]) -> anyhow::Result<()> {
    let through = members.iter().find(|member| **member != host).context("no member to join through")?;
    let token = retry(STEP_TIMEOUT, async || {
        cli_output(cluster, &["token", "create", "--role", "server", "--single-use"]).await
    });
    cluster.save_token(host, &token.await?)?;
    delete_data(cluster, host)?;
    cluster.join_through(host, *through);
    cluster.start(host)?;
    run_until_done(cluster, &["member", "promote", &host.name()], "already a voter").await
}

async fn remove(cluster: &Arc<Cluster>, member: Host) -> anyhow::Result<()> {
    run_until_done(cluster, &["member", "remove", &member.name()], "no member called").await
}

fn restart_with_only_pki(cluster: &Cluster, member: Host) -> anyhow::Result<()> {
    cluster.kill(member);
    for entry in fs::read_dir(cluster.data_dir(member))? {
        let path = entry?.path();
        if !path.ends_with("pki") {
            if path.is_dir() { fs::remove_dir_all(&path)? } else { fs::remove_file(&path)? }
        }
    }
    cluster.start(member)
}

/// Loses every server, and restores a backup on `founders`. Their data directories are mount points.
async fn restore(cluster: &Arc<Cluster>, backup: &Path, founders: &[Host]) -> anyhow::Result<()> {
    kill_servers(cluster);
    cluster.set_founders(founders);
    let (backup, list) = (backup.to_string_lossy(), cluster.initial_cluster());
    for host in founders {
        delete_data(cluster, *host)?;
        let (name, data_dir) = (host.name(), format!("{}/", cluster.data_dir(*host).display()));
        let args =
            ["snapshot", "restore", &backup, "--data-dir", &data_dir, "--name", &name, "--initial-cluster", &list];
        run_cli(cluster, &args).await?;
    }
    founders.iter().try_for_each(|host| cluster.start(*host))
}

/// Runs `fairlead operator VERB` on the data of a stopped server, first as a preview, and starts the server.
async fn run_operator_command(cluster: &Arc<Cluster>, verb: &str, host: Host) -> anyhow::Result<()> {
    let data_dir = cluster.data_dir(host).display().to_string();
    run_cli(cluster, &["operator", verb, "--data-dir", &data_dir]).await?;
    run_cli(cluster, &["operator", verb, "--data-dir", &data_dir, "--yes"]).await?;
    cluster.start(host)
}

fn kill_servers(cluster: &Cluster) {
    cluster.server_hosts().for_each(|host| _ = cluster.kill(host));
}

fn backup_path(cluster: &Cluster, number: usize) -> PathBuf {
    cluster.dir.join(format!("backup-{number}"))
}

/// Returns the name of the Service whose creation is the first write that a repair loses.
fn wal_marker(number: usize) -> String {
    format!("damaged-in-step-{number}")
}

/// Flips a bit in the first WAL record that contains `marker`.
fn damage_wal(data_dir: &Path, marker: &str) -> anyhow::Result<()> {
    let mut files: Vec<PathBuf> = fs::read_dir(data_dir.join("db"))?.flatten().map(|entry| entry.path()).collect();
    files.sort_unstable();
    for wal in files.iter().filter(|path| path.extension().is_some_and(|extension| extension == "log")) {
        let mut bytes = fs::read(wal)?;
        if let Some(offset) = bytes.windows(marker.len()).position(|window| window == marker.as_bytes()) {
            bytes[offset] ^= 1;
            return Ok(fs::write(wal, bytes)?);
        }
    }
    bail!("no WAL in {} contains {marker}", data_dir.display())
}
