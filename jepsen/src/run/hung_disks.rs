//! Hangs the leader's disk and then a follower's, each until the cluster has reacted, while the workloads run.

use crate::cluster::Cluster;
use crate::history::{Anomaly, Verdict};
use crate::hosts::Host;
use crate::nemesis::disk::ensure_all_members_healthy;
use crate::nemesis::{self, find_leader, hang, pick_follower};
use crate::random::Random;
use crate::retry::retry;
use crate::workload::RunContext;
use anyhow::{Context as _, ensure};
use fairlead_proto::lock::MutexExt as _;
use std::time::Duration;

/// Part of the message of the alarm `disk-stall`. The status has the messages of alarms, not their names.
const ALARM_TEXT: &str = "disk has stalled";
/// Time limit for each reaction. With default timing, the alarm is due after 12 s and a new leader 2 s later.
const REACTION_TIMEOUT: Duration = Duration::from_secs(25);
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of writes that a server must acknowledge to count as serving.
const MIN_WRITES: usize = 5;

/// Checks that a hang raises the alarm, that the other servers keep serving, and that the member returns afterwards.
pub(super) async fn check(context: &RunContext, random: &mut Random) -> Verdict {
    let cluster = &context.cluster;
    for is_leader in [true, false] {
        let chosen = retry(REACTION_TIMEOUT, async || {
            ensure_all_members_healthy(cluster).await?;
            if is_leader { find_leader(cluster).await } else { pick_follower(cluster, random).await }
        });
        let (host, installed) = match chosen.await.and_then(|host| Ok((host, hang::hang_disk(cluster, host)?))) {
            Ok(hung) => hung,
            Err(error) => return Verdict::Unknown(format!("no disk could be hung: {error:#}")),
        };
        let during = observe_hang(context, host).await;
        if let Err(error) = nemesis::heal(cluster, installed.cure).await {
            return Verdict::Unknown(format!("the disk could not be healed: {error:#}"));
        }
        let result = if during.is_ok() { observe_return(context, host).await } else { during };
        if let Err((kind, error)) = result {
            let role = if is_leader { "leader" } else { "follower" };
            let what = format!("the disk of the {role} {} hung: {error:#}", host.name());
            return Verdict::Broken(vec![Anomaly { kind, what, operations: Vec::new() }]);
        }
    }
    Verdict::Valid
}

/// An error comes with its kind of anomaly.
type Observed = Result<(), (&'static str, anyhow::Error)>;

async fn observe_hang(context: &RunContext, hung: Host) -> Observed {
    let cluster = &context.cluster;
    retry(REACTION_TIMEOUT, async || ensure_alarm(cluster, hung, true).await)
        .await
        .map_err(|error| ("no-alarm", error))?;
    let since = context.now();
    let others_serve = retry(REACTION_TIMEOUT, async || {
        ensure!(find_leader(cluster).await? != hung, "it still leads");
        cluster.server_hosts().filter(|host| *host != hung).try_for_each(|host| ensure_serves(context, host, since))
    });
    others_serve.await.map_err(|error| ("no-progress", error))
}

async fn observe_return(context: &RunContext, healed: Host) -> Observed {
    let since = context.now();
    let has_returned = retry(REACTION_TIMEOUT, async || {
        ensure_serves(context, healed, since)?;
        ensure_alarm(&context.cluster, healed, false).await
    });
    has_returned.await.map_err(|error| ("member-not-back", error))
}

/// Fails unless the alarm of `member` is raised or not, as `expected`, in the status of another server.
async fn ensure_alarm(cluster: &Cluster, member: Host, expected: bool) -> anyhow::Result<()> {
    let observer = cluster.server_hosts().find(|host| *host != member).context("no other server")?;
    let status = cluster.status(observer, STATUS_TIMEOUT).await;
    let members = status.with_context(|| format!("{} does not respond", observer.name()))?.members;
    let status = members.into_iter().find(|status| status.name == member.name()).context("it is not a member")?;
    ensure!(status.error.is_empty(), "{} cannot reach it: {}", observer.name(), status.error);
    let is_raised = status.alarms.iter().any(|alarm| alarm.contains(ALARM_TEXT));
    ensure!(is_raised == expected, "its alarms are {:?}", status.alarms);
    Ok(())
}

/// Fails unless `server` has acknowledged enough writes that were sent after `since`.
fn ensure_serves(context: &RunContext, server: Host, since: u64) -> anyhow::Result<()> {
    let history = context.history.locked();
    let recent = history.iter().filter(|operation| operation.called >= since && Host::Server(operation.node) == server);
    let writes = recent.filter(|operation| operation.is_write() && operation.is_done()).count();
    ensure!(writes >= MIN_WRITES, "{} has acknowledged {writes} writes", server.name());
    Ok(())
}
