//! Network faults: symmetric and one-way partitions, packet loss and connection resets. Each fault uses its own
//! nftables table, so overlapping faults can be healed independently.

use super::{InstalledFault, Kind, find_leader, pick_follower};
use crate::cluster::Cluster;
use crate::hosts::Host;
use crate::nemesis::HealAction;
use crate::random::Random;
use anyhow::{Context as _, bail, ensure};
use std::io::Write as _;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::nemesis::network::*;

static NEXT_TABLE_ID: AtomicU32 = AtomicU32::new(0);
const FLAP_INTERVAL: Duration = Duration::from_millis(200);

/// The packet filter rules of one installed fault.
pub struct NetworkFault {
    table: String,
    hosts: Vec<Host>,
    /// Set on healing, to stop the thread of a flapping link.
    healed: Arc<AtomicBool>,
}

/// Rules that filter one host's incoming packets.
struct InputFilter {
    host: Host,
    /// The nft statements for the input chain.
    rules: Vec<String>,
}

impl NetworkFault {
    /// Removes the rules.
    ///
    /// # Errors
    /// Fails if a table cannot be deleted.
    pub fn heal(self, cluster: &Cluster) -> anyhow::Result<()> {
        self.healed.store(true, Ordering::Release);
        self.hosts.iter().try_for_each(|host| remove_table(cluster, *host, &self.table))
    }
}

pub(super) fn nft(cluster: &Cluster, host: Host, script: &str) -> anyhow::Result<()> {
    let mut command = cluster.hosts.command(host, "nft");
    command.args(["-f", "-"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    child.stdin.take().context("failed to open the standard input of nft")?.write_all(script.as_bytes())?;
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "nft on {}: {}", host.name(), String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

fn add_table(cluster: &Cluster, filter: &InputFilter, table: &str) -> anyhow::Result<()> {
    let rules = filter.rules.join("\n");
    let chain = format!("chain in {{\ntype filter hook input priority -300; policy accept;\n{rules}\n}}");
    nft(cluster, filter.host, &format!("table ip {table} {{\n{chain}\n}}\n"))
}

pub(super) fn remove_table(cluster: &Cluster, host: Host, table: &str) -> anyhow::Result<()> {
    nft(cluster, host, &format!("table ip {table}\ndelete table ip {table}\n"))
}

fn install_filters(cluster: &Cluster, filters: &[InputFilter]) -> anyhow::Result<InstalledFault> {
    let table = format!("jepsen{}", NEXT_TABLE_ID.fetch_add(1, Ordering::Relaxed));
    let fault =
        NetworkFault { table, hosts: filters.iter().map(|filter| filter.host).collect(), healed: Arc::default() };
    let result = filters.iter().try_for_each(|filter| add_table(cluster, filter, &fault.table));
    if let Err(error) = result {
        let _ = fault.heal(cluster);
        return Err(error);
    }
    Ok(InstalledFault { hosts: fault.hosts.clone(), cure: HealAction::Network(fault) })
}

fn rules_for_sources(hosts: &[Host], verdict: &str) -> Vec<String> {
    hosts.iter().map(|host| format!("ip saddr {} {verdict}", host.address())).collect()
}

/// Returns the filters that separate two groups of servers in both directions.
fn partition(left: &[Host], right: &[Host]) -> Vec<InputFilter> {
    let filter = |host: &Host, sources: &[Host]| InputFilter { host: *host, rules: rules_for_sources(sources, "drop") };
    left.iter().map(|host| filter(host, right)).chain(right.iter().map(|host| filter(host, left))).collect()
}

/// Installs a network fault.
pub(super) async fn install(cluster: &Arc<Cluster>, kind: Kind, random: &mut Random) -> anyhow::Result<InstalledFault> {
    let servers: Vec<Host> = cluster.server_hosts().collect();
    let others = |target: Host| servers.iter().copied().filter(|host| *host != target).collect::<Vec<_>>();
    let drop_incoming = |host: Host| vec![InputFilter { host, rules: rules_for_sources(&others(host), "drop") }];
    let drop_outgoing = |target: Host| {
        let rules = rules_for_sources(&[target], "drop");
        others(target).into_iter().map(|host| InputFilter { host, rules: rules.clone() }).collect::<Vec<_>>()
    };
    let filters = match kind {
        Kind::IsolateLeader => {
            let leader = find_leader(cluster).await?;
            partition(&[leader], &others(leader))
        }
        Kind::IsolateFollower => {
            let follower = pick_follower(cluster, random).await?;
            partition(&[follower], &others(follower))
        }
        Kind::IsolateAll => servers.iter().flat_map(|host| drop_incoming(*host)).collect(),
        // Separate two servers; the others can still reach both.
        Kind::Bridge => {
            let leader = find_leader(cluster).await?;
            partition(&[leader], &[pick_follower(cluster, random).await?])
        }
        Kind::LeaderHearsNothing => drop_incoming(find_leader(cluster).await?),
        Kind::FollowerHearsNothing => drop_incoming(pick_follower(cluster, random).await?),
        Kind::LeaderIsNotHeard => drop_outgoing(find_leader(cluster).await?),
        Kind::FollowerIsNotHeard => drop_outgoing(pick_follower(cluster, random).await?),
        Kind::LossAtLeader => vec![packet_loss(find_leader(cluster).await?, 10 + random.below(20))],
        Kind::LossEverywhere => servers.iter().map(|host| packet_loss(*host, 5 + random.below(10))).collect(),
        Kind::Resets => {
            let leader = find_leader(cluster).await?;
            let rules = rules_for_sources(&others(leader), "tcp dport 7401 reject with tcp reset");
            vec![InputFilter { host: leader, rules }]
        }
        Kind::ClientsCutFromLeader => {
            vec![InputFilter { host: find_leader(cluster).await?, rules: rules_for_sources(&[Host::Client], "drop") }]
        }
        Kind::Flapping => return start_flapping(cluster, find_leader(cluster).await?, &servers),
        _ => bail!("not a network fault"),
    };
    install_filters(cluster, &filters)
}

fn packet_loss(host: Host, percent: u64) -> InputFilter {
    InputFilter { host, rules: vec![format!("ip saddr 10.77.0.0/24 numgen random mod 100 < {percent} drop")] }
}

/// Repeatedly blocks and unblocks the packets that `host` receives from the other servers.
fn start_flapping(cluster: &Arc<Cluster>, host: Host, servers: &[Host]) -> anyhow::Result<InstalledFault> {
    let others: Vec<Host> = servers.iter().copied().filter(|other| *other != host).collect();
    let filter = InputFilter { host, rules: rules_for_sources(&others, "drop") };
    let installed = install_filters(cluster, std::slice::from_ref(&filter))?;
    let HealAction::Network(fault) = &installed.cure else { bail!("expected a network fault") };
    let (cluster, table, healed) = (cluster.clone(), fault.table.clone(), fault.healed.clone());
    std::thread::spawn(move || {
        while !healed.load(Ordering::Acquire) {
            std::thread::sleep(FLAP_INTERVAL);
            let _ = remove_table(&cluster, filter.host, &table);
            std::thread::sleep(FLAP_INTERVAL);
            if !healed.load(Ordering::Acquire) {
                let _ = add_table(&cluster, &filter, &table);
            }
        }
        let _ = remove_table(&cluster, filter.host, &table);
    });
    Ok(installed)
}

/// Drops all packets from servers on the agents that faults may target.
pub(super) fn isolate_agents(cluster: &Cluster) -> anyhow::Result<InstalledFault> {
    let servers: Vec<Host> = cluster.server_hosts().collect();
    ensure!(cluster.agents > 0, "no agents");
    let filters: Vec<InputFilter> = (1..=cluster.agents)
        .map(|agent| InputFilter { host: Host::Agent(agent), rules: rules_for_sources(&servers, "drop") })
        .collect();
    install_filters(cluster, &filters)
}
