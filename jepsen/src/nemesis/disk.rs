//! Disk and clock faults on servers: full disks, corrupted or deleted files, and clocks that jump or run at the wrong
//! rate.

use super::{Cure, Installed, Kind, follower, leader};
use crate::cluster::Cluster;
use crate::hosts::Host;
use crate::random::Random;
use anyhow::{Context as _, bail, ensure};
use std::fs::{self, File, OpenOptions};
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const BALLAST: &str = "ballast";
/// Path of libfaketime on Debian amd64.
const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";
/// Time for a corrupted member to detect the damage. Also the timeout of the status request.
const NOTICE: Duration = Duration::from_secs(2);

/// Installs a disk, corruption or clock fault.
pub(super) async fn install(cluster: &Arc<Cluster>, kind: Kind, random: &mut Random) -> anyhow::Result<Installed> {
    match kind {
        Kind::DiskFullAtLeader => fill(cluster, leader(cluster).await?),
        Kind::DiskFullAtFollower => fill(cluster, follower(cluster, random).await?),
        Kind::ClockForward => clock(cluster, random, "+3600"),
        Kind::ClockBack => clock(cluster, random, "-3600"),
        Kind::ClockFast => clock(cluster, random, "+0 x3"),
        Kind::ClockSlow => clock(cluster, random, "+0 x0.3"),
        Kind::BitFlip | Kind::Truncation | Kind::Wipe => damage(cluster, kind, random).await,
        _ => bail!("not a disk or clock fault"),
    }
}

fn fill(cluster: &Cluster, host: Host) -> anyhow::Result<Installed> {
    let path = cluster.data(host).join(BALLAST);
    let mut file = File::create(&path)?;
    let piece = vec![0_u8; 1 << 20];
    while file.write_all(&piece).is_ok() {}
    Ok(Installed { hosts: vec![host], cure: Cure::Room(host) })
}

/// Deletes the file that fills a server's disk.
///
/// # Errors
/// Fails if the file cannot be deleted.
pub fn make_room(cluster: &Cluster, host: Host) -> anyhow::Result<()> {
    Ok(fs::remove_file(cluster.data(host).join(BALLAST))?)
}

/// Returns the environment variables that let [`set_clock`] control a server's wall clock.
///
/// # Errors
/// Fails if libfaketime is not installed.
pub fn clock_environment(cluster: &Cluster, host: Host) -> anyhow::Result<Vec<(String, String)>> {
    ensure!(Path::new(FAKETIME).exists(), "libfaketime is not installed; install Debian's faketime package");
    set_clock(cluster, host, "+0")?;
    let file = clock_file(cluster, host).to_string_lossy().into_owned();
    let variables = [("LD_PRELOAD", FAKETIME), ("FAKETIME_TIMESTAMP_FILE", &file), ("FAKETIME_CACHE_DURATION", "1")];
    let plain = [("FAKETIME_DONT_FAKE_MONOTONIC", "1"), ("FAKETIME_DONT_RESET", "1")];
    Ok(variables.into_iter().chain(plain).map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}

fn clock_file(cluster: &Cluster, host: Host) -> PathBuf {
    cluster.dir.join(host.name()).join("clock")
}

fn clock(cluster: &Cluster, random: &mut Random, to: &str) -> anyhow::Result<Installed> {
    let servers: Vec<Host> = cluster.server_hosts().collect();
    let host = *random.pick(&servers).context("no server")?;
    ensure!(
        clock_file(cluster, host).exists(),
        "the server does not run under libfaketime, so its clock cannot be changed"
    );
    set_clock(cluster, host, to)?;
    Ok(Installed { hosts: vec![host], cure: Cure::Clock(host) })
}

/// Sets a server's clock, in libfaketime's syntax such as `+3600` or `+0 x3`.
///
/// # Errors
/// Fails if the clock file cannot be written.
pub fn set_clock(cluster: &Cluster, host: Host, to: &str) -> anyhow::Result<()> {
    Ok(fs::write(clock_file(cluster, host), format!("{to}\n"))?)
}

/// Kills a follower, corrupts or deletes its files, and restarts it. It must not serve corrupted data.
async fn damage(cluster: &Arc<Cluster>, kind: Kind, random: &mut Random) -> anyhow::Result<Installed> {
    let host = follower(cluster, random).await?;
    all_whole(cluster).await?;
    ensure!(!cluster.has_joined(host), "a member that joined after bootstrap cannot rejoin without its data");
    ensure!(cluster.kill(host), "the server was not running");
    let done = match kind {
        Kind::Wipe => {
            wipe(cluster, host)?;
            return Ok(Installed { hosts: vec![host], cure: Cure::Nothing });
        }
        Kind::BitFlip => flip(&largest(&cluster.data(host))?, random),
        _ => truncate(&largest(&cluster.data(host))?, random),
    };
    settle(cluster, host)?;
    cluster.start(host)?;
    done?;
    tokio::time::sleep(NOTICE).await;
    Ok(Installed { hosts: vec![host], cure: Cure::Wipe(host) })
}

/// Fails unless every member is present, is a voter and has its data. Fairlead guarantees nothing once a majority has
/// lost its data.
pub(super) async fn all_whole(cluster: &Cluster) -> anyhow::Result<()> {
    let leader = leader(cluster).await?;
    let status = cluster.status(leader, NOTICE).await.context("the leader did not respond")?;
    let lacking = status.members.iter().find(|member| !member.error.is_empty() || member.revision == 0);
    ensure!(
        lacking.is_none(),
        "member {} is unhealthy or has no data",
        lacking.map(|member| member.name.as_str()).unwrap_or_default()
    );
    ensure!(status.members.len() == usize::from(cluster.servers), "a member is missing");
    ensure!(status.members.iter().all(|member| member.voter), "a member is not a voter yet");
    Ok(())
}

/// Returns the largest write-ahead log or SST file in a member's data directory.
fn largest(directory: &Path) -> anyhow::Result<PathBuf> {
    let mut found: Option<(u64, PathBuf)> = None;
    let mut left = vec![directory.to_owned()];
    while let Some(directory) = left.pop() {
        for entry in fs::read_dir(&directory)? {
            let (entry, path) = entry.map(|entry| (entry.metadata(), entry.path()))?;
            let metadata = entry?;
            if metadata.is_dir() {
                left.push(path);
            } else if path.extension().is_some_and(|ending| ending == "log" || ending == "sst") {
                found = found.max(Some((metadata.len(), path)));
            }
        }
    }
    found.map(|(_, path)| path).context("the member has no database files yet")
}

fn flip(path: &Path, random: &mut Random) -> anyhow::Result<()> {
    let mut file = OpenOptions::new().read(true).write(true).open(path)?;
    let length = file.metadata()?.len();
    ensure!(length > 0, "cannot flip a bit in an empty file");
    let place = SeekFrom::Start(random.below(length));
    let mut byte = [0];
    file.seek(place)?;
    file.read_exact(&mut byte)?;
    file.seek(place)?;
    file.write_all(&byte.map(|byte| byte ^ (1 << random.below(8))))?;
    Ok(())
}

fn truncate(path: &Path, random: &mut Random) -> anyhow::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    let length = file.metadata()?.len();
    file.set_len(length / 2 + random.below(length / 2))?;
    Ok(())
}

/// Deletes a member's files and restarts it. It must recover its data from the others before it votes.
///
/// # Errors
/// Fails if the files cannot be deleted or the process cannot be started.
pub fn wipe(cluster: &Cluster, host: Host) -> anyhow::Result<()> {
    clear(cluster, host)?;
    cluster.start(host)
}

/// Kills a member and deletes its files.
///
/// # Errors
/// Fails if the files cannot be deleted.
pub fn clear(cluster: &Cluster, host: Host) -> anyhow::Result<()> {
    cluster.kill(host);
    let place = cluster.data(host);
    for entry in fs::read_dir(&place)? {
        let path = entry?.path();
        if path.is_dir() { fs::remove_dir_all(&path)? } else { fs::remove_file(&path)? }
    }
    settle(cluster, host)
}

/// Persists the harness's own changes to a disk, so that a later power cut does not undo them.
fn settle(cluster: &Cluster, host: Host) -> anyhow::Result<()> {
    if let Ok(disk) = cluster.disk(host) {
        disk.command("sync")?;
    }
    Ok(())
}
