//! Drives the scenario `procedures`. After each procedure, every server, watcher, DNS copy and kernel must come to equal
//! the state. Some procedures lose writes, so the history is not checked for linearizability.

use super::checks::{check_connections, check_logs};
use crate::client::{CALL_TIMEOUT, Client};
use crate::cluster::{Cluster, SERVICE_CIDR};
use crate::history::{Anomaly, Verdict};
use crate::hosts::Host;
use crate::nemesis::procedures::sequence::{self, Parameters, Sequence, Step};
use crate::nemesis::procedures::{STEP_TIMEOUT, ensure_members, execute, prepare};
use crate::nemesis::process::{print_line, run_cli};
use crate::random::Random;
use crate::report::Report;
use crate::retry::retry;
use crate::scenario::Plan;
use crate::setup::{self, AGENTS};
use crate::validate::copies::difference;
use crate::workload::churn::Services;
use crate::workload::churn::{self, Written};
use crate::workload::dns::{self, DnsAnswer};
use crate::workload::mirror::Mirror;
use crate::workload::{RunContext, Worker, dataplane};
use anyhow::{Context as _, bail, ensure};
use fairlead_proto::lock::MutexExt as _;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;

/// The `--seconds` that one round of all kinds of procedure stands for.
const SECONDS_PER_ROUND: u64 = 60;
/// Number of writes that a recovery or a repair loses.
const LOST_WRITES: usize = 10;
/// Number of writes before the offline agents and watchers return. It exceeds [`LOST_WRITES`], so that a history that
/// used the lost revisions again would have passed theirs.
const WRITES_WHILE_OFFLINE: usize = 15;
/// Every second watcher is offline during a procedure.
const WATCHERS: usize = 4;

/// The workloads of a run.
struct Workloads {
    context: Arc<RunContext>,
    written: Arc<tokio::sync::Mutex<Written>>,
    watchers: Vec<Arc<Mirror>>,
    /// The IDs of the histories so far, the present one last.
    histories: Vec<String>,
}

/// Runs the scenario. The first step that fails ends it, because the later ones build on its result.
pub(super) async fn run(plan: &Plan, context: &Arc<RunContext>, dir: &Path) -> anyhow::Result<Report> {
    ensure!(plan.schedule.is_none(), "this scenario has no schedule; repeat a run with --seed");
    let rounds = plan.seconds.div_ceil(SECONDS_PER_ROUND).max(1);
    let parameters =
        Parameters { servers: plan.scenario.servers, agents: AGENTS + 1, rounds, upgrades: plan.earlier.is_some() };
    let Sequence { founders, steps } = sequence::generate(parameters, plan.seed);
    let mut workloads = set_up(plan, context, &founders).await.context("setup failed")?;
    let (mut members, mut verdict, mut done) = (&founders, Verdict::Valid, Vec::new());
    let mut log = format!("founders: {founders:?}\n");
    for (number, step) in (1..).zip(&steps) {
        let Step { procedure, offline, .. } = step;
        let title = format!("step {number} of {}: {procedure:?} on {members:?}, offline {offline:?}", steps.len());
        let line = format!("{:5.0} s: {title}", context.begun.elapsed().as_secs_f64());
        print_line(&line);
        log.extend([line.as_str(), "\n"]);
        if let Err((kind, error)) = workloads.run_step(members, step, number).await {
            verdict =
                Verdict::Broken(vec![Anomaly { kind, what: format!("{title}: {error:#}"), operations: Vec::new() }]);
            break;
        }
        members = &step.members;
        done.push(step.kind);
    }
    context.stop();
    let checks = vec![
        ("procedures", verdict),
        ("connections", check_connections(context)),
        ("logs", check_logs(context, &plan.scenario)),
    ];
    let mut report = Report::from_parts(plan, context, Vec::new(), checks);
    report.counts.retain(|_, count| *count > 0);
    report.counts.insert("initial states of watchers", workloads.watchers.iter().map(|watcher| watcher.starts()).sum());
    for kind in done {
        *report.counts.entry(kind.label()).or_default() += 1;
    }
    report.save(dir, &context.history.locked())?;
    std::fs::write(dir.join("procedures.txt"), log)?;
    Ok(report)
}

async fn set_up(plan: &Plan, context: &Arc<RunContext>, founders: &[Host]) -> anyhow::Result<Workloads> {
    let cluster = &context.cluster;
    cluster.set_founders(founders);
    cluster.set_agents_server(Host::Server(1));
    setup::start_servers(plan, cluster, founders.iter().copied()).await?;
    let vip = setup::create_objects(cluster, std::iter::empty()).await?;
    setup::start_agents(plan, context).await?;
    setup::wait_programmed(cluster, AGENTS + 1).await?;
    for agent in 1..=AGENTS {
        dataplane::spawn_client(context, agent, vip);
    }
    let mut random = Random::new(plan.seed);
    let watchers = (0..WATCHERS).map(|_| Mirror::spawn(context, random.fork())).collect();
    let mut workloads =
        Workloads { context: context.clone(), written: Arc::default(), watchers, histories: Vec::new() };
    tokio::spawn(churn::run(Worker::new(context.clone(), random, 0), workloads.written.clone()));
    workloads.wait_for_writes(WRITES_WHILE_OFFLINE).await?;
    workloads.compare_copies(founders).await?;
    workloads.check_history(founders, false).await?;
    Ok(workloads)
}

impl Workloads {
    /// Runs a step and checks its result. An error comes with its kind of anomaly.
    async fn run_step(
        &mut self,
        before: &[Host],
        step: &Step,
        number: usize,
    ) -> Result<(), (&'static str, anyhow::Error)> {
        self.run_procedure(before, step, number).await.map_err(|error| ("procedure-failed", error))?;
        self.check_history(&step.members, step.kind.forks_history()).await.map_err(|error| ("wrong-history", error))?;
        let acknowledged = self.written.lock().await.acknowledged.clone();
        let state = self.compare_copies(&step.members).await.map_err(|error| ("copy-differs", error))?;
        let mut written = self.written.lock().await;
        // The workload may have deleted some since.
        let lost = written.acknowledged.intersection(&acknowledged).filter(|name| !state.contains_key(*name));
        let lost: Vec<String> = lost.cloned().collect();
        if !lost.is_empty() && !step.kind.forks_history() {
            return Err(("lost-write", anyhow::anyhow!("the Services {lost:?} are gone")));
        }
        written.acknowledged.retain(|name| !lost.contains(name));
        Ok(())
    }

    async fn run_procedure(&self, before: &[Host], step: &Step, number: usize) -> anyhow::Result<()> {
        let cluster = &self.context.cluster;
        if step.kind.forks_history() {
            prepare(cluster, step, number).await?;
            self.wait_for_writes(LOST_WRITES).await?;
        }
        for agent in &step.offline {
            ensure!(cluster.kill(*agent), "the agent of {} had exited", agent.name());
        }
        self.watchers.iter().step_by(2).for_each(|watcher| watcher.set_offline(true));
        execute(cluster, before, step, number).await?;
        retry(STEP_TIMEOUT, async || ensure_members(cluster, &step.members).await).await?;
        self.wait_for_writes(WRITES_WHILE_OFFLINE).await?;
        self.watchers.iter().for_each(|watcher| watcher.set_offline(false));
        step.offline.iter().try_for_each(|agent| cluster.start(*agent))
    }

    /// Checks that the members report one history, which is new exactly if a procedure has forked it.
    async fn check_history(&mut self, members: &[Host], has_forked: bool) -> anyhow::Result<()> {
        let cluster = &self.context.cluster;
        // Earlier releases report none.
        if !cluster.hosts_to_upgrade().is_empty() {
            return Ok(());
        }
        let id = retry(STEP_TIMEOUT, async || {
            let mut ids = BTreeSet::new();
            for member in members {
                ids.insert(
                    cluster.status(*member, CALL_TIMEOUT).await.context("a member does not respond")?.history_id,
                );
            }
            let only = ids.first().filter(|id| ids.len() == 1 && !id.is_empty());
            only.cloned().with_context(|| format!("the members report the histories {ids:?}"))
        });
        let (id, known) = (id.await?, &mut self.histories);
        let is_expected = if has_forked { !known.contains(&id) } else { known.last().is_none_or(|last| *last == id) };
        ensure!(is_expected, "the history is {id}, after {known:?}");
        known.push(id);
        known.dedup();
        Ok(())
    }

    async fn wait_for_writes(&self, count: usize) -> anyhow::Result<()> {
        let before = self.context.successful_operations();
        retry(STEP_TIMEOUT, async || {
            let done = self.context.successful_operations() - before;
            ensure!(done >= count, "only {done} writes succeeded");
            Ok(())
        })
        .await
    }

    /// Pauses the writes until every copy equals the state, and returns the state.
    async fn compare_copies(&self, members: &[Host]) -> anyhow::Result<Services> {
        let mut written = self.written.lock().await;
        // A write with an unknown outcome can still take effect, so each attempt reads the state again.
        let state = retry(STEP_TIMEOUT, async || self.compare_once(members, &written.names).await).await?;
        // No copy has the other names now. A restore that brings one back puts it into the state.
        written.names = state.keys().cloned().collect();
        Ok(state)
    }

    async fn compare_once(&self, members: &[Host], recent_names: &BTreeSet<String>) -> anyhow::Result<Services> {
        let cluster = &self.context.cluster;
        let mut client = Client::new(cluster, *members.first().context("no member")?);
        let (state, everything) =
            (churn::list(&mut client, dns::NAMESPACE).await?, churn::list(&mut client, "").await?);
        let mut differences = Vec::new();
        for member in members {
            client.switch_server(*member);
            differences.extend(difference(&member.name(), &state, &churn::list(&mut client, dns::NAMESPACE).await?));
        }
        for (number, watcher) in self.watchers.iter().enumerate() {
            differences.extend(difference(&format!("watcher {number}"), &state, &watcher.services()));
        }
        let others = everything.iter().filter(|(name, _)| !state.contains_key(*name));
        let others: BTreeSet<IpAddr> = others.map(|(_, address)| *address).collect();
        let agents: Vec<Host> = (1..=AGENTS + 1).map(Host::Agent).collect();
        for agent in &agents {
            let found = cluster_ips_in_kernel(cluster, *agent).await?;
            let source = format!("the kernel of {}", agent.name());
            differences.extend(difference(&source, state.values(), found.difference(&others)));
        }
        ensure!(differences.is_empty(), "{}", differences.join("; "));
        let names: BTreeSet<&String> = recent_names.iter().chain(state.keys()).collect();
        // Earlier releases do not send the zone to agents.
        let dns_agents = agents.iter().filter(|_| cluster.hosts_to_upgrade().is_empty());
        for host in members.iter().chain(dns_agents) {
            differences.extend(difference(&format!("DNS at {}", host.name()), &state, &resolve(*host, &names).await?));
        }
        ensure!(differences.is_empty(), "{}", differences.join("; "));
        run_cli(cluster, &["dataplane", "diff"]).await?;
        Ok(state)
    }
}

/// Returns the addresses in a node's rules that are in the Service range, except for the range's own.
async fn cluster_ips_in_kernel(cluster: &Cluster, agent: Host) -> anyhow::Result<BTreeSet<IpAddr>> {
    let (network, prefix) = SERVICE_CIDR.split_once('/').context("no prefix length")?;
    let (network, size) = (network.parse::<Ipv4Addr>()?.to_bits(), 1_u32 << (32 - prefix.parse::<u32>()?));
    let addresses = dataplane::addresses_in_rules(cluster, agent).await?.into_iter();
    Ok(addresses.filter(|address| (network + 1..network + size).contains(&address.to_bits())).map(IpAddr::V4).collect())
}

/// Returns those of `names` that exist according to `host`. Fails if an answer is stale or missing.
async fn resolve(host: Host, names: &BTreeSet<&String>) -> anyhow::Result<Services> {
    let mut services = Services::new();
    for (id, name) in (0..=u16::MAX).zip(names) {
        match dns::resolve(host, name, id).await {
            Some((DnsAnswer::Addresses(addresses), false)) if addresses.len() == 1 => {
                services.extend(addresses.into_iter().map(|address| ((*name).clone(), address)));
            }
            Some((DnsAnswer::Nothing, false)) => {}
            Some((answer, stale)) => bail!("DNS at {} answers {answer:?} for {name}; stale: {stale}", host.name()),
            None => bail!("DNS at {} does not answer for {name}", host.name()),
        }
    }
    Ok(services)
}
