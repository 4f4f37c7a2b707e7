//! Drops one server's large packets at a time while the workloads run, and checks that everything moves away from it.

use crate::client::{Client, build_service};
use crate::cluster::Cluster;
use crate::history::{Anomaly, Verdict};
use crate::hosts::Host;
use crate::nemesis::disk::ensure_all_members_healthy;
use crate::nemesis::mtu::{self, Direction};
use crate::nemesis::{find_leader, pick_follower};
use crate::random::Random;
use crate::retry::retry;
use crate::setup::{AGENTS, apply, wait_programmed};
use crate::workload::RunContext;
use crate::workload::dns::{self, DnsAnswer};
use anyhow::{Context as _, anyhow, ensure};
use fairlead_proto::v1::WaitProgrammedRequest;
use fairlead_proto::v1::cluster_client::ClusterClient;
use fairlead_testkit::process::Process;
use serde_json::json;
use std::process::Stdio;
use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Leader,
    Follower,
}

/// By the last of the leaders, its successors have both stepped down before.
const ROUNDS: [(Role, Direction); 6] = [
    (Role::Follower, Direction::Sent),
    (Role::Leader, Direction::Received),
    (Role::Leader, Direction::Both),
    (Role::Leader, Direction::Sent),
    (Role::Leader, Direction::Both),
    (Role::Follower, Direction::Received),
];
/// The time from the start of the fault in which a leader must give way.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit for each other reaction.
const REACTION_TIMEOUT: Duration = Duration::from_secs(30);
const LARGE_VALUE_BYTES: usize = 3_000;
/// A Service whose change fills several packets on every stream, because it has this many ports.
const WIDE_SERVICE: &str = "wide";
const WIDE_SERVICE_PORTS: u16 = 100;

/// An error comes with its kind of anomaly.
type Observed = Result<(), (&'static str, anyhow::Error)>;

/// One server with a wrong MTU.
struct Round<'a> {
    context: &'a RunContext,
    victim: Host,
    /// The leader before the fault.
    leader: Host,
    /// Begins the names of the wide Service's ports after this round's change.
    port_prefix: String,
    /// A `get --watch` that started at the victim.
    watch: Process,
}

/// Runs every round, and reports the first in which the cluster did not work around the fault.
pub(super) async fn check(context: &RunContext, random: &mut Random) -> Verdict {
    for (number, (role, direction)) in ROUNDS.into_iter().enumerate() {
        let max_bytes = 1_200 + random.below(250);
        match run_round(context, random, number, max_bytes).await {
            Ok(Ok(())) => {}
            Ok(Err((kind, error))) => {
                let what = format!("packets above {max_bytes} bytes dropped ({role:?}, {direction:?}): {error:#}");
                return Verdict::Broken(vec![Anomaly { kind, what, operations: Vec::new() }]);
            }
            Err(error) => return Verdict::Unknown(format!("no packets could be dropped: {error:#}")),
        }
    }
    Verdict::Valid
}

async fn run_round(
    context: &RunContext,
    random: &mut Random,
    number: usize,
    max_bytes: u64,
) -> anyhow::Result<Observed> {
    let cluster = &context.cluster;
    let (role, direction) = ROUNDS[number];
    let round = Round::prepare(context, random, role, number).await?;
    mtu::install(cluster, round.victim, direction, max_bytes)?;
    eprintln!("  {role:?} {}, {direction:?}, above {max_bytes} bytes:", round.victim.name());
    let observed = round.observe().await;
    mtu::heal(cluster)?;
    if observed.is_err() {
        return Ok(observed);
    }
    let has_returned = retry(REACTION_TIMEOUT, async || round.write_large(round.victim).await).await;
    Ok(has_returned.map_err(|error| ("member-not-back", error)))
}

impl<'a> Round<'a> {
    /// Chooses the victim, and connects an agent and a watch to it.
    async fn prepare(context: &'a RunContext, random: &mut Random, role: Role, number: usize) -> anyhow::Result<Self> {
        let cluster = &context.cluster;
        retry(REACTION_TIMEOUT, async || ensure_all_members_healthy(cluster).await).await?;
        retry(REACTION_TIMEOUT, async || apply(cluster, &wide_service("before")).await).await?;
        let leader = find_leader(cluster).await?;
        let victim = if role == Role::Leader { leader } else { pick_follower(cluster, random).await? };

        cluster.set_agents_server(victim);
        cluster.kill(Host::Agent(1));
        cluster.start(Host::Agent(1))?;
        wait_programmed(cluster, AGENTS + 1).await?;

        let mut command = cluster.cli_command_from(victim);
        command.args(["get", "service", WIDE_SERVICE, "--watch", "--output", "json"]);
        let watch = Process::spawn(&mut command, cluster.dir.join(format!("watch-{number}.log")))?;
        retry(REACTION_TIMEOUT, async || ensure_printed(&watch, "before")).await?;
        Ok(Self { context, victim, leader, port_prefix: format!("round{number}"), watch })
    }

    async fn observe(&self) -> Observed {
        let cluster = &self.context.cluster;
        let started = Instant::now();
        let passed = |step: &str| eprintln!("    {:4.1} s: {step}", started.elapsed().as_secs_f64());

        let leader = self.wait_for_other_leader(started).await.map_err(|error| ("leader-stays", error))?;
        passed("another server leads");
        for server in self.healthy_servers() {
            let written = retry(REACTION_TIMEOUT, async || self.write_large(server).await).await;
            written.map_err(|error| ("no-progress", error))?;
        }
        passed("the others take large writes");
        self.change_with_cli().await.map_err(|error| ("cli-stays", error))?;
        passed("the CLI has written");
        let programmed = retry(REACTION_TIMEOUT, async || ensure_programmed(cluster, leader).await).await;
        programmed.map_err(|error| ("agent-stays", error))?;
        passed("the agents are current");
        let resolved = retry(REACTION_TIMEOUT, async || ensure_fresh_dns(cluster).await).await;
        resolved.map_err(|error| ("dns-stays", error))?;
        passed("their DNS is current");
        let watched = retry(REACTION_TIMEOUT, async || ensure_printed(&self.watch, &self.port_prefix)).await;
        watched.map_err(|error| ("watch-stays", error))?;
        passed("the watch is current");

        let expected = if self.victim == self.leader { leader } else { self.leader };
        let last_leader = retry(REACTION_TIMEOUT, async || find_leader(cluster).await).await;
        match last_leader.map_err(|error| ("no-progress", error))? {
            last if last == expected => Ok(()),
            last => Err(("needless-election", anyhow!("{} took over from {}", last.name(), expected.name()))),
        }
    }

    fn healthy_servers(&self) -> impl Iterator<Item = Host> {
        self.context.cluster.server_hosts().filter(|host| *host != self.victim)
    }

    /// Keeps sending large writes, which the workloads may lack, until the victim does not lead.
    async fn wait_for_other_leader(&self, started: Instant) -> anyhow::Result<Host> {
        let keep_writing = async {
            loop {
                futures::future::join_all(self.healthy_servers().map(|server| self.write_large(server))).await;
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        let replaced = retry(STEP_DOWN_TIMEOUT.saturating_sub(started.elapsed()), async || {
            let leader = find_leader(&self.context.cluster).await?;
            ensure!(leader != self.victim, "it still leads");
            Ok(leader)
        });
        tokio::select! {
            leader = replaced => leader,
            never = keep_writing => never,
        }
    }

    async fn write_large(&self, server: Host) -> anyhow::Result<()> {
        let name = format!("large-{}", self.context.next_value());
        let service = build_service("default", &name, &"x".repeat(LARGE_VALUE_BYTES), true);
        let created = Client::new(&self.context.cluster, server).create(service.into(), None).await;
        created.map(drop).map_err(|error| anyhow!("a large write through {}: {error:?}", server.name()))
    }

    /// Changes the wide Service with one command, which tries the victim first.
    async fn change_with_cli(&self) -> anyhow::Result<()> {
        let cluster = &self.context.cluster;
        let file = cluster.dir.join("wide.json");
        std::fs::write(&file, wide_service(&self.port_prefix))?;
        let mut command = tokio::process::Command::from(cluster.cli_command_from(self.victim));
        command.args(["apply", "-f"]).arg(file).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
        let output = tokio::time::timeout(REACTION_TIMEOUT, command.output()).await.context("apply hangs")??;
        ensure!(output.status.success(), "apply: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }
}

fn wide_service(port_prefix: &str) -> String {
    let port = |number: u16| json!({"name": format!("{port_prefix}-{number}"), "port": number});
    let ports: Vec<_> = (1..=WIDE_SERVICE_PORTS).map(port).collect();
    let spec = json!({"ports": ports});
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": WIDE_SERVICE}, "spec": spec}).to_string()
}

fn ensure_printed(watch: &Process, port_prefix: &str) -> anyhow::Result<()> {
    ensure!(watch.output().contains(&format!("{port_prefix}-1")), "the watch has not printed the change");
    Ok(())
}

/// Fails unless every node is live and has programmed the current revision.
async fn ensure_programmed(cluster: &Cluster, server: Host) -> anyhow::Result<()> {
    let mut client = ClusterClient::new(cluster.dial(server).await?);
    let request = WaitProgrammedRequest { revision: 0, timeout_ms: 2_000 };
    let response = client.wait_programmed(request).await?.into_inner();
    ensure!(response.programmed, "nodes lag: {:?}", response.laggards);
    ensure!(response.nodes == u32::from(AGENTS + 1), "only {} nodes are live", response.nodes);
    Ok(())
}

/// Fails unless every agent gives an answer that is not stale, for which it needs all earlier changes of the zone.
async fn ensure_fresh_dns(cluster: &Cluster) -> anyhow::Result<()> {
    for agent in cluster.dns_agents() {
        let answer = dns::resolve(agent, "absent", 1).await;
        ensure!(answer == Some((DnsAnswer::Nothing, false)), "{} answers {answer:?}", agent.name());
    }
    Ok(())
}
