//! The failover workload. Every node runs a pod behind LoadBalancer Services whose addresses are on the hosts' LAN. The
//! workload disturbs one owner of an address at a time, and records how the cluster reacts.
//!
//! While the servers suffer faults, the cluster may take any time to react, so a disturbance lasts for a random time.
//! Afterwards, each one lasts until the cluster has settled, and so does the calm after it.

mod arp;
pub mod changes;
pub mod survey;

use super::{RunContext, Worker};
use crate::hosts::Host;
use crate::nemesis::hosts::HostFault;
use crate::random::Random;
use anyhow::Context as _;
use changes::{Changes, View};
use fairlead_proto::lock::MutexExt as _;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use survey::{STEADY_SURVEYS, Survey};

/// The `app` label of this workload's pods, and the name of its first Service.
pub const APP: &str = "edge";
/// The name and `externalTrafficPolicy` of each Service.
pub const SERVICES: [(&str, &str); 3] = [(APP, "Cluster"), ("edge-local", "Local"), ("edge-other", "Cluster")];
/// Time limit for the cluster to settle. It is shorter than the nodes' grace period, so lease expiry cannot meet it.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(25);

/// What the failover workload and the watchers of [`changes`] record.
#[derive(Default)]
pub struct Records {
    /// The changes of Nodes, endpoints and owners.
    pub changes: Mutex<Changes>,
    /// The healed disturbances, in order.
    pub disturbances: Mutex<Vec<Disturbance>>,
    /// The periods in which the cluster had to settle, in order.
    pub periods: Mutex<Vec<Period>>,
}

/// A fault on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disturbance {
    /// The node's name.
    pub node: String,
    /// The fault.
    pub fault: HostFault,
    /// A time just before the fault was injected.
    pub began: u64,
    /// A time just after it was healed.
    pub ended: u64,
    /// Whether it lasted until the cluster had settled or the time for that was over, with no faults of the servers.
    pub awaited: bool,
}

/// A period without faults of the servers, which ends when the cluster has settled or the time for that is over.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Period {
    /// When it began.
    pub began: u64,
    /// The node that is cut off or stopped throughout.
    pub absent: Option<String>,
    /// The surveys, in order.
    pub surveys: Vec<Survey>,
    /// Why the last survey could not be taken, if it could not.
    pub error: Option<String>,
}

impl Period {
    /// Returns whether the last [`STEADY_SURVEYS`] surveys are equal and show no problem.
    #[must_use]
    pub fn has_settled(&self) -> bool {
        self.surveys.last_chunk::<STEADY_SURVEYS>().is_some_and(|[first, rest @ ..]| {
            let is_in_order = first.iter().all(|observation| observation.problem(self.absent.as_deref()).is_none());
            is_in_order && rest.iter().all(|survey| survey == first)
        })
    }
}

/// Disturbs hosts with `faults` until the fault phase ends. Then cuts off an owner in each way or, if `faults` has no
/// cuts, stops an owner's agent until its addresses have moved and cuts off an owner once.
///
/// # Errors
/// Fails if a fault cannot be injected or healed.
pub async fn run(context: Arc<RunContext>, random: Random, faults: &'static [HostFault]) -> anyhow::Result<()> {
    let mut worker = Worker::new(context.clone(), random, 1);
    // Every fault occurs at least once, even if the fault phase is over by then.
    for (round, fault) in faults.iter().cycle().skip(worker.random.index(faults.len())).enumerate() {
        if context.is_stopped() || context.have_faults_ended() && round >= faults.len() {
            break;
        }
        let duration = Duration::from_millis(600 + worker.random.below(3_000));
        disturb(&mut worker, *fault, Some(duration)).await?;
        tokio::time::sleep(Duration::from_millis(500 + worker.random.below(1_500))).await;
    }
    let last_faults: Vec<HostFault> = if faults.iter().any(|fault| HostFault::CUTS.contains(fault)) {
        HostFault::CUTS.to_vec()
    } else {
        worker.random.choose(&HostFault::STOPS).into_iter().chain(worker.random.choose(&HostFault::CUTS)).collect()
    };
    for fault in last_faults {
        // After a failure to settle, further faults would add only time.
        if !settle(&mut worker, None).await {
            return Ok(());
        }
        disturb(&mut worker, fault, None).await?;
    }
    settle(&mut worker, None).await;
    Ok(())
}

/// Injects a fault on the owner of a random address, and heals it after `duration` or once the cluster has settled.
async fn disturb(worker: &mut Worker, fault: HostFault, duration: Option<Duration>) -> anyhow::Result<()> {
    let context = worker.stage.clone();
    let owners = View::latest(&context.failover.changes.locked()).owners;
    let owners: Vec<u8> = owners.values().filter_map(|owner| owner.strip_prefix('a')?.parse().ok()).collect();
    let agent = worker.random.choose(&owners).unwrap_or(1);
    let (node, began) = (Host::Agent(agent).name(), context.now());
    fault.install(&context.cluster, agent).with_context(|| format!("failed to inject {fault:?} on {node}"))?;
    match duration {
        Some(duration) => tokio::time::sleep(duration).await,
        None => drop(settle(worker, Some(node.clone())).await),
    }
    fault.heal(&context.cluster, agent).with_context(|| format!("failed to heal {fault:?} on {node}"))?;
    let disturbance = Disturbance { node, fault, began, ended: context.now(), awaited: duration.is_none() };
    context.failover.disturbances.locked().push(disturbance);
    Ok(())
}

/// Surveys the addresses until they are in order, `absent` is not ready, and every other node is ready and serves.
/// Records the period, and returns `false` on timeout.
pub async fn settle(worker: &mut Worker, absent: Option<String>) -> bool {
    let context = worker.stage.clone();
    let mut period = Period { began: context.now(), absent, ..Period::default() };
    let (started, mut settled) = (Instant::now(), false);
    while !settled && started.elapsed() < SETTLE_TIMEOUT && !context.is_stopped() {
        period.error =
            survey::take(worker).await.map(|survey| period.surveys.push(survey)).err().map(|e| e.to_string());
        if period.error.is_some() {
            worker.back_off().await;
            continue;
        }
        let view = View::latest(&context.failover.changes.locked());
        let mut nodes = (1..=context.cluster.agents + 1).map(|agent| Host::Agent(agent).name());
        settled = period.has_settled()
            && view.outages.keys().eq(&period.absent)
            && nodes.all(|node| view.serving.contains(&node) || period.absent.as_ref() == Some(&node));
    }
    context.failover.periods.locked().push(period);
    settled
}

/// Renders the disturbances, changes and periods as text, in the order of their times.
#[must_use]
pub fn render_log(records: &Records) -> String {
    let mut lines: Vec<(u64, String)> = Vec::new();
    for Disturbance { node, fault, began, ended, .. } in records.disturbances.locked().iter() {
        lines.extend([(*began, format!("inject {fault:?} on {node}")), (*ended, format!("heal {fault:?} on {node}"))]);
    }
    for (revision, change) in records.changes.locked().iter() {
        lines.push((change.seen, format!("revision {revision}: {:?}", change.state)));
    }
    for period in records.periods.locked().iter() {
        let repeats = period.surveys.chunk_by(|first, second| first == second);
        let surveys = repeats.filter_map(|equal| Some(format!("{} surveys: {:?}", equal.len(), equal.first()?)));
        lines.extend(surveys.map(|text| (period.began, text)));
    }
    lines.sort_by_key(|(time, _)| *time);
    lines.iter().map(|(time, text)| format!("{:8.3} {text}\n", Duration::from_nanos(*time).as_secs_f64())).collect()
}
