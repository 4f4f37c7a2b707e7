//! Process and operator faults: killing, terminating and pausing servers and agents, rolling restarts, upgrades,
//! backups, leadership changes and CA rotation.

use super::{Cure, Installed, Kind, follower, leader, network};
use crate::cluster::Cluster;
use crate::hosts::Host;
use crate::random::Random;
use anyhow::{Context as _, bail, ensure};
use fairlead_proto::failpoint::{self, Point};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Timeout of a CLI command.
const COMMAND: Duration = Duration::from_secs(15);
/// Time limit for a server to reach its failpoint and crash.
const REACHED: Duration = Duration::from_secs(5);
/// Delay after each restart in a rolling restart.
const SETTLE: Duration = Duration::from_millis(1_500);

/// Installs a process, member, maintenance or agent fault.
pub(super) async fn install(cluster: &Arc<Cluster>, kind: Kind, random: &mut Random) -> anyhow::Result<Installed> {
    let servers: Vec<Host> = cluster.server_hosts().collect();
    let majority = servers.len() / 2 + 1;
    match kind {
        Kind::KillLeader => kill(cluster, vec![leader(cluster).await?]),
        Kind::KillFollower => kill(cluster, vec![follower(cluster, random).await?]),
        Kind::KillMajority => kill(cluster, some(&servers, majority, random)),
        Kind::KillAll => kill(cluster, servers),
        Kind::CrashAtPoint => crash(cluster, (&servers, random)).await,
        Kind::TerminateLeader => terminate(cluster, leader(cluster).await?).await,
        Kind::TerminateFollower => terminate(cluster, follower(cluster, random).await?).await,
        Kind::PauseLeader => pause(cluster, vec![leader(cluster).await?]),
        Kind::PauseFollower => pause(cluster, vec![follower(cluster, random).await?]),
        Kind::PauseMajority => pause(cluster, some(&servers, majority, random)),
        Kind::RollingRestart => rolling_restart(cluster).await,
        Kind::Upgrade => {
            let left = cluster.to_upgrade();
            let host = *random.pick(&left).context("all hosts are already upgraded")?;
            let installed = terminate(cluster, host).await?;
            cluster.upgrade(host);
            Ok(installed)
        }
        Kind::Backup => {
            let to = cluster.dir.join(format!("backup-{}", random.draw()));
            command(cluster, &["snapshot", "save", &to.to_string_lossy()]).await?;
            Ok(Installed { hosts: Vec::new(), cure: Cure::Nothing })
        }
        Kind::TransferLeader => {
            let from = leader(cluster).await?;
            command(cluster, &["operator", "transfer-leader"]).await?;
            Ok(Installed { hosts: vec![from], cure: Cure::Nothing })
        }
        Kind::DrainLeader => {
            let host = leader(cluster).await?;
            command(cluster, &["member", "drain", &host.name()]).await?;
            Ok(Installed { hosts: vec![host], cure: Cure::Undrain(host) })
        }
        Kind::RotateAuthority => {
            ensure!(cluster.admin.is_some(), "the cluster does not use TLS");
            let authority = if random.chance(50) { "client" } else { "peer" };
            command(cluster, &["cert", "rotate", authority]).await?;
            Ok(Installed { hosts: cluster.server_hosts().collect(), cure: Cure::Nothing })
        }
        Kind::KillAgent => kill(cluster, vec![agent(cluster, random)?]),
        Kind::PauseAgent => pause(cluster, vec![agent(cluster, random)?]),
        Kind::RestartAgents => {
            let agents: Vec<Host> = (1..=cluster.agents).map(Host::Agent).collect();
            ensure!(!agents.is_empty(), "no agents");
            kill(cluster, agents)
        }
        Kind::AgentsCutFromServers => network::agents_from_servers(cluster),
        Kind::TamperRules => super::rules::tamper(cluster, (agent(cluster, random)?, random)),
        _ => bail!("not a process fault"),
    }
}

fn agent(cluster: &Cluster, random: &mut Random) -> anyhow::Result<Host> {
    ensure!(cluster.agents > 0, "no agents");
    Ok(Host::Agent(u8::try_from(1 + random.below(cluster.agents.into()))?))
}

fn some(of: &[Host], count: usize, random: &mut Random) -> Vec<Host> {
    let mut left = of.to_vec();
    while left.len() > count {
        let place = usize::try_from(random.below(left.len() as u64)).unwrap_or(0);
        left.swap_remove(place);
    }
    left
}

fn kill(cluster: &Cluster, hosts: Vec<Host>) -> anyhow::Result<Installed> {
    let killed: Vec<Host> = hosts.into_iter().filter(|host| cluster.kill(*host)).collect();
    ensure!(!killed.is_empty(), "none of the processes was running");
    Ok(Installed { hosts: killed.clone(), cure: Cure::Start(killed) })
}

/// Restarts a server with a failpoint that makes it crash between two steps of storing a write.
async fn crash(cluster: &Arc<Cluster>, (servers, random): (&[Host], &mut Random)) -> anyhow::Result<Installed> {
    let host = *random.pick(servers).context("no servers")?;
    let point = *random.pick(&[Point::BeforeWrite, Point::Written, Point::Answered]).context("no failpoints")?;
    let setting = failpoint::setting(point, 1 + random.below(100));
    cluster.kill(host);
    cluster.start_with(host, &[setting])?;
    let deadline = Instant::now() + REACHED;
    while cluster.runs(host) {
        if Instant::now() >= deadline {
            cluster.kill(host);
            cluster.start(host)?;
            bail!(
                "the server did not reach failpoint {point:?}: it got too few writes, or the build has no debug \
                 assertions"
            );
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(Installed { hosts: vec![host], cure: Cure::Start(vec![host]) })
}

async fn terminate(cluster: &Arc<Cluster>, host: Host) -> anyhow::Result<Installed> {
    ensure!(cluster.runs(host), "the process was not running");
    let ending = cluster.clone();
    let ended = tokio::task::spawn_blocking(move || ending.terminate(host)).await?;
    if !ended {
        say(&format!("{} did not exit within ten seconds of SIGTERM", host.name()));
    }
    Ok(Installed { hosts: vec![host], cure: Cure::Start(vec![host]) })
}

fn pause(cluster: &Cluster, hosts: Vec<Host>) -> anyhow::Result<Installed> {
    let paused: Vec<Host> = hosts.into_iter().filter(|host| cluster.pause(*host)).collect();
    ensure!(!paused.is_empty(), "none of the processes was running");
    Ok(Installed { hosts: paused.clone(), cure: Cure::Resume(paused) })
}

async fn rolling_restart(cluster: &Arc<Cluster>) -> anyhow::Result<Installed> {
    let hosts: Vec<Host> = cluster.server_hosts().collect();
    for host in &hosts {
        restart(cluster, *host).await?;
    }
    Ok(Installed { hosts, cure: Cure::Nothing })
}

async fn restart(cluster: &Arc<Cluster>, host: Host) -> anyhow::Result<()> {
    terminate(cluster, host).await?;
    cluster.start(host)?;
    tokio::time::sleep(SETTLE).await;
    Ok(())
}

/// Upgrades the hosts that still run the old binary, one at a time.
///
/// # Errors
/// Fails if a host cannot be restarted.
pub async fn upgrade_all(cluster: &Arc<Cluster>) -> anyhow::Result<()> {
    for host in cluster.to_upgrade() {
        cluster.upgrade(host);
        restart(cluster, host).await?;
    }
    Ok(())
}

/// Prints an indented progress line to standard error.
pub(crate) fn say(line: &str) {
    eprintln!("  {line}");
}

/// Runs a `fairlead` CLI command against the cluster.
///
/// # Errors
/// Fails if the command fails or times out. The error includes its standard error.
pub async fn command(cluster: &Arc<Cluster>, words: &[&str]) -> anyhow::Result<()> {
    ask(cluster, words).await.map(drop)
}

/// Like [`run_cli`], but returns the command's standard output.
///
/// # Errors
/// Fails if the command fails or times out. The error includes its standard error.
pub async fn ask(cluster: &Arc<Cluster>, words: &[&str]) -> anyhow::Result<String> {
    let mut command = tokio::process::Command::from(cluster.command_line());
    command.args(words).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let output = tokio::time::timeout(COMMAND, command.output()).await??;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "fairlead {}: {}", words.join(" "), said.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
