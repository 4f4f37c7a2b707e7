//! Disk and clock faults on servers: full disks, corrupted or deleted files, and clocks that jump or run at the wrong
//! rate.

use super::{HealAction, InstalledFault, Kind, find_leader, pick_follower};
use crate::cluster::Cluster;
use crate::hosts::Host;
use crate::random::Random;
use anyhow::{Context as _, bail, ensure};
use std::fs::{self, File, OpenOptions};
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::nemesis::disk::*;

const BALLAST_FILE: &str = "ballast";
/// Path of libfaketime on Debian amd64.
const FAKETIME_LIBRARY: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";
/// Time for a corrupted member to detect the damage. Also the timeout of the status request.
const DETECTION_DELAY: Duration = Duration::from_secs(2);

/// Installs a disk, corruption or clock fault.
pub(super) async fn install(cluster: &Arc<Cluster>, kind: Kind, random: &mut Random) -> anyhow::Result<InstalledFault> {
    match kind {
        Kind::DiskFullAtLeader => fill_disk(cluster, find_leader(cluster).await?),
        Kind::DiskFullAtFollower => fill_disk(cluster, pick_follower(cluster, random).await?),
        // Only the leader's clock reaches the log. It jumps back when the fault is healed.
        Kind::ClockForward => {
            let jump = random.choose(&["+9d", "+60d"]).context("no jump")?;
            skew_clock_of(cluster, find_leader(cluster).await?, jump)
        }
        Kind::ClockBack => skew_clock(cluster, random, "-3600"),
        Kind::ClockFast => skew_clock(cluster, random, "+0 x3"),
        Kind::ClockSlow => skew_clock(cluster, random, "+0 x0.3"),
        Kind::BitFlip | Kind::Truncation | Kind::Wipe => corrupt_follower(cluster, kind, random).await,
        _ => bail!("not a disk or clock fault"),
    }
}

fn fill_disk(cluster: &Cluster, host: Host) -> anyhow::Result<InstalledFault> {
    let path = cluster.data_dir(host).join(BALLAST_FILE);
    let mut file = File::create(&path)?;
    let chunk = vec![0_u8; 1 << 20];
    while file.write_all(&chunk).is_ok() {}
    Ok(InstalledFault { hosts: vec![host], cure: HealAction::Room(host) })
}

/// Deletes the file that fills a server's disk.
///
/// # Errors
/// Fails if the file cannot be deleted.
pub fn free_disk_space(cluster: &Cluster, host: Host) -> anyhow::Result<()> {
    Ok(fs::remove_file(cluster.data_dir(host).join(BALLAST_FILE))?)
}

/// Returns the environment variables that let [`set_clock`] control a server's wall clock.
///
/// # Errors
/// Fails if libfaketime is not installed.
pub fn clock_environment(cluster: &Cluster, host: Host) -> anyhow::Result<Vec<(String, String)>> {
    ensure!(Path::new(FAKETIME_LIBRARY).exists(), "libfaketime is not installed; install Debian's faketime package");
    set_clock(cluster, host, "+0")?;
    let file = clock_file(cluster, host).to_string_lossy().into_owned();
    let variables =
        [("LD_PRELOAD", FAKETIME_LIBRARY), ("FAKETIME_TIMESTAMP_FILE", &file), ("FAKETIME_CACHE_DURATION", "1")];
    let options = [("FAKETIME_DONT_FAKE_MONOTONIC", "1"), ("FAKETIME_DONT_RESET", "1")];
    Ok(variables.into_iter().chain(options).map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}

fn clock_file(cluster: &Cluster, host: Host) -> PathBuf {
    cluster.dir.join(host.name()).join("clock")
}

fn skew_clock(cluster: &Cluster, random: &mut Random, faketime_spec: &str) -> anyhow::Result<InstalledFault> {
    let servers: Vec<Host> = cluster.server_hosts().collect();
    skew_clock_of(cluster, *random.pick(&servers).context("no server")?, faketime_spec)
}

fn skew_clock_of(cluster: &Cluster, host: Host, faketime_spec: &str) -> anyhow::Result<InstalledFault> {
    ensure!(
        clock_file(cluster, host).exists(),
        "the server does not run under libfaketime, so its clock cannot be changed"
    );
    set_clock(cluster, host, faketime_spec)?;
    Ok(InstalledFault { hosts: vec![host], cure: HealAction::Clock(host) })
}

/// Sets a server's clock, in libfaketime's syntax such as `+3600` or `+0 x3`.
///
/// # Errors
/// Fails if the clock file cannot be written.
pub fn set_clock(cluster: &Cluster, host: Host, faketime_spec: &str) -> anyhow::Result<()> {
    Ok(fs::write(clock_file(cluster, host), format!("{faketime_spec}\n"))?)
}

/// Kills a follower, corrupts or deletes its files, and restarts it. It must not serve corrupted data.
async fn corrupt_follower(cluster: &Arc<Cluster>, kind: Kind, random: &mut Random) -> anyhow::Result<InstalledFault> {
    let host = pick_follower(cluster, random).await?;
    ensure_all_members_healthy(cluster).await?;
    ensure!(!cluster.has_joined(host), "a member that joined after bootstrap cannot rejoin without its data");
    ensure!(cluster.kill(host), "the server was not running");
    let result = match kind {
        Kind::Wipe => {
            wipe(cluster, host)?;
            return Ok(InstalledFault { hosts: vec![host], cure: HealAction::Nothing });
        }
        Kind::BitFlip => flip_random_bit(&largest_data_file(&cluster.data_dir(host))?, random),
        _ => truncate(&largest_data_file(&cluster.data_dir(host))?, random),
    };
    sync_disk(cluster, host)?;
    cluster.start(host)?;
    result?;
    tokio::time::sleep(DETECTION_DELAY).await;
    Ok(InstalledFault { hosts: vec![host], cure: HealAction::Wipe(host) })
}

/// Fails unless every member is present, is a voter and has its data. Fairlead guarantees nothing once a majority has
/// lost its data.
pub(crate) async fn ensure_all_members_healthy(cluster: &Cluster) -> anyhow::Result<()> {
    let leader = find_leader(cluster).await?;
    let status = cluster.status(leader, DETECTION_DELAY).await.context("the leader did not respond")?;
    let unhealthy = status.members.iter().find(|member| !member.error.is_empty() || member.revision == 0);
    ensure!(
        unhealthy.is_none(),
        "member {} is unhealthy or has no data",
        unhealthy.map(|member| member.name.as_str()).unwrap_or_default()
    );
    ensure!(status.members.len() == usize::from(cluster.servers), "a member is missing");
    ensure!(status.members.iter().all(|member| member.voter), "a member is not a voter yet");
    Ok(())
}

/// Returns the largest write-ahead log or SST file in a member's data directory.
fn largest_data_file(directory: &Path) -> anyhow::Result<PathBuf> {
    let mut largest_so_far: Option<(u64, PathBuf)> = None;
    let mut pending = vec![directory.to_owned()];
    while let Some(directory) = pending.pop() {
        for dir_entry in fs::read_dir(&directory)? {
            let dir_entry = dir_entry?;
            let (metadata, path) = (dir_entry.metadata()?, dir_entry.path());
            if metadata.is_dir() {
                pending.push(path);
            } else if path.extension().is_some_and(|extension| extension == "log" || extension == "sst") {
                largest_so_far = largest_so_far.max(Some((data_length(&path)?, path)));
            }
        }
    }
    largest_so_far.map(|(_, path)| path).context("the member has no database files yet")
}

/// Returns the length of a file without the zeros at its end. A WAL has many, and damage to them would test nothing.
fn data_length(path: &Path) -> anyhow::Result<u64> {
    let last = fs::read(path)?.iter().rposition(|byte| *byte != 0);
    Ok(last.map_or(0, |offset| offset as u64 + 1))
}

fn flip_random_bit(path: &Path, random: &mut Random) -> anyhow::Result<()> {
    let mut file = OpenOptions::new().read(true).write(true).open(path)?;
    let length = data_length(path)?;
    ensure!(length > 0, "cannot flip a bit in an empty file");
    let position = SeekFrom::Start(random.below(length));
    let mut byte = [0];
    file.seek(position)?;
    file.read_exact(&mut byte)?;
    file.seek(position)?;
    file.write_all(&byte.map(|byte| byte ^ (1 << random.below(8))))?;
    Ok(())
}

fn truncate(path: &Path, random: &mut Random) -> anyhow::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    let length = data_length(path)?;
    file.set_len(length / 2 + random.below(length / 2))?;
    Ok(())
}

/// Deletes a member's files and restarts it. It must recover its data from the others before it votes.
///
/// # Errors
/// Fails if the files cannot be deleted or the process cannot be started.
pub fn wipe(cluster: &Cluster, host: Host) -> anyhow::Result<()> {
    delete_data(cluster, host)?;
    cluster.start(host)
}

/// Kills a member and deletes its files.
///
/// # Errors
/// Fails if the files cannot be deleted.
pub fn delete_data(cluster: &Cluster, host: Host) -> anyhow::Result<()> {
    cluster.kill(host);
    let data_dir = cluster.data_dir(host);
    for entry in fs::read_dir(&data_dir)? {
        let path = entry?.path();
        if path.is_dir() { fs::remove_dir_all(&path)? } else { fs::remove_file(&path)? }
    }
    sync_disk(cluster, host)
}

/// Persists the harness's own changes to a disk, so that a later power cut does not undo them.
fn sync_disk(cluster: &Cluster, host: Host) -> anyhow::Result<()> {
    if let Ok(disk) = cluster.disk(host) {
        disk.command("sync")?;
    }
    Ok(())
}
