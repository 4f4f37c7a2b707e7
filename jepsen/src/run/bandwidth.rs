//! The phases of the scenario `bandwidth`: limits each server's link, sends a burst of large objects with the real client,
//! and measures what that costs. Clients of the registers run throughout.

use super::checks::check_logs;
use super::{read_all_from, wait_for_convergence};
use crate::checker;
use crate::client::{Client, build_service};
use crate::hosts::Host;
use crate::random::Random;
use crate::report::Report;
use crate::scenario::Plan;
use crate::setup::set_up;
use crate::validate::bandwidth::{Burst, check_bursts};
use crate::workload::{RunContext, registers, set};
use anyhow::Context as _;
use fairlead_proto::lock::MutexExt as _;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The rates of the first bursts, in Mbit/s. Later ones are random, within these.
const FIRST_RATES: [u64; 3] = [1, 20, 5];
/// A burst is as large as a link carries to one follower in this time, and has at least one object.
const BURST_SECONDS: u64 = 5;
const MAX_OBJECT_BYTES: u64 = 900_000;
/// Every second client leaves after this time, with writes in flight.
const EARLY_EXIT: Duration = Duration::from_secs(3);
const CLIENT_TIMEOUT: Duration = Duration::from_secs(120);
/// After this time, a cluster that takes no writes counts as stuck.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

pub(super) async fn run(plan: &Plan, context: &Arc<RunContext>, dir: &Path) -> anyhow::Result<Report> {
    set_up(plan, context).await.context("setup failed")?;
    count_peer_bytes(context)?;
    let mut random = Random::new(plan.seed);
    for number in 0..context.cluster.servers {
        tokio::spawn(registers::run_client(context.clone(), random.fork(), number));
    }
    let (end, mut bursts) = (Instant::now() + Duration::from_secs(plan.seconds), Vec::new());
    while bursts.len() < FIRST_RATES.len() || Instant::now() < end {
        let mbits = FIRST_RATES.get(bursts.len()).copied().unwrap_or_else(|| 1 + random.below(20));
        let exits_early = bursts.len() % 2 == 1;
        let burst = send_burst(context, &mut random, dir, mbits, exits_early).await?;
        eprintln!("  {burst}");
        bursts.push(burst);
    }
    context.stop();
    on_servers(context, "tc qdisc delete dev eth0 root")?;
    let converged = wait_for_convergence(context).await;
    for server in 0..context.cluster.servers {
        read_all_from(context, &mut random, server).await;
    }
    let mut checks = checker::check(&context.history.locked());
    checks.push(("bursts", check_bursts(&bursts)));
    checks.push(("convergence", converged));
    checks.push(("logs", check_logs(context, &plan.scenario)));
    let report = Report::from_parts(plan, context, Vec::new(), checks);
    report.save(dir, &context.history.locked())?;
    Ok(report)
}

fn on_servers(context: &RunContext, command: &str) -> anyhow::Result<()> {
    context.cluster.server_hosts().try_for_each(|host| context.cluster.hosts.exec(host, command))
}

/// Makes each server count the bytes that it receives from the others.
fn count_peer_bytes(context: &RunContext) -> anyhow::Result<()> {
    let (first, last) = (Host::Server(1).address(), Host::Server(context.cluster.servers).address());
    on_servers(context, "nft add table ip bandwidth")?;
    on_servers(context, "nft add chain ip bandwidth input { type filter hook input priority 0 ; }")?;
    on_servers(context, &format!("nft add rule ip bandwidth input ip saddr {first}-{last} counter"))
}

/// Returns each server's count.
fn peer_bytes(context: &RunContext) -> anyhow::Result<Vec<u64>> {
    let read = |host| {
        let output = context.cluster.hosts.command(host, "nft").args(["list", "table", "ip", "bandwidth"]).output()?;
        let listing = String::from_utf8_lossy(&output.stdout);
        let count = listing.split_whitespace().skip_while(|word| *word != "bytes").nth(1);
        count.and_then(|count| count.parse().ok()).context("the counter is missing")
    };
    context.cluster.server_hosts().map(read).collect()
}

async fn send_burst(
    context: &Arc<RunContext>,
    random: &mut Random,
    dir: &Path,
    mbits: u64,
    exits_early: bool,
) -> anyhow::Result<Burst> {
    on_servers(context, &format!("tc qdisc replace dev eth0 root tbf rate {mbits}mbit burst 64kb latency 50ms"))?;
    let bytes_per_second = mbits * 125_000;
    let object_bytes = if random.chance(50) { MAX_OBJECT_BYTES } else { 20_000 + random.below(300_000) };
    let objects = (bytes_per_second * BURST_SECONDS / object_bytes).max(1);
    let file = dir.join("burst.json");
    std::fs::write(&file, manifests(context, objects, object_bytes))?;

    let (before, operations_before) = (peer_bytes(context)?, context.history.locked().len());
    let (term_before, started) = (term(context).await, Instant::now());
    // `apply` would store a second copy of each manifest.
    let mut create = tokio::process::Command::from(context.cluster.cli_command());
    create.args(["--request-timeout=2m", "create", "-f"]).arg(&file).stdout(Stdio::null()).kill_on_drop(true);
    let ended = timeout(if exits_early { EARLY_EXIT } else { CLIENT_TIMEOUT }, create.status()).await;
    let has_failed = !exits_early && !matches!(ended, Ok(Ok(status)) if status.success());
    let client_left = Instant::now();
    let recovery =
        timeout(RECOVERY_TIMEOUT, write_through_each_server(context)).await.ok().map(|()| client_left.elapsed());
    let received = peer_bytes(context)?.into_iter().zip(before).map(|(after, before)| after - before);
    let leader = context.cluster.leader().await;
    let of_followers = context.cluster.server_hosts().zip(received).filter(|(host, _)| Some(*host) != leader);
    let followers_received = of_followers.map(|(_, bytes)| bytes).sum();
    Ok(Burst {
        bytes_per_second,
        bytes: objects * object_bytes,
        took: started.elapsed(),
        has_failed,
        recovery,
        followers_received,
        elections: term(context).await.saturating_sub(term_before),
        small_operations: (context.history.locked().len() - operations_before) as u64,
    })
}

fn manifests(context: &RunContext, objects: u64, object_bytes: u64) -> String {
    let data = "x".repeat(usize::try_from(object_bytes).unwrap_or_default());
    let manifest = |_| {
        let metadata = serde_json::json!({"name": format!("large-{}", context.next_value())});
        serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"value": data}})
            .to_string()
    };
    (0..objects).map(manifest).collect::<Vec<_>>().join("\n---\n")
}

/// Returns the highest term that a server reports.
async fn term(context: &RunContext) -> u64 {
    let status = context.cluster.status(Host::Server(1), Duration::from_secs(10)).await;
    status.and_then(|status| status.members.iter().map(|member| member.term).max()).unwrap_or_default()
}

async fn write_through_each_server(context: &RunContext) {
    for host in context.cluster.server_hosts() {
        let mut client = Client::new(&context.cluster, host);
        let probe = || build_service(set::NAMESPACE, &format!("probe-{}", context.next_value()), "", true).into();
        while client.create(probe(), None).await.is_err() {
            sleep(Duration::from_millis(100)).await;
        }
    }
}
