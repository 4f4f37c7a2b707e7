//! Tests other nodes in rounds, and publishes the pod network's condition.

use super::Options;
use super::health::{self, Health};
use super::plan::{Intent, Tunnel};
use crate::host::conditions::Reporter;
use crate::kernel::linux::spawn_in_namespace;
use crate::last_error::LastError;
use fairlead_proto::model::pod_network::CONDITION;
use fairlead_proto::v1::{HostCondition, HostConditionState};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The interval between rounds while all is well.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between rounds until a probe has passed, and after one has failed.
const RETEST_INTERVAL: Duration = Duration::from_secs(1);

/// The outcome of the last sync.
#[derive(Clone)]
pub(super) struct Applied {
    pub intent: Arc<Intent>,
    /// What is known to be wrong without any probe.
    pub problem: Option<HostCondition>,
}

impl Applied {
    pub fn is_same_as(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.intent, &other.intent) && self.problem == other.problem
    }
}

/// What the results of probes hold for. They say nothing about another transport or size.
#[derive(Clone, Copy, PartialEq)]
struct Transport {
    tunnel: Tunnel,
    path_mtu: u32,
}

/// Runs until the sender of `applied` is dropped.
pub(super) async fn run(options: Options, mut applied: watch::Receiver<Applied>, reporter: Reporter) {
    let mut health = Health::default();
    let mut measured: Option<Transport> = None;
    let mut last_error = LastError::default();
    loop {
        let Applied { intent, problem } = applied.borrow_and_update().clone();
        let Intent::On(plan) = &*intent else {
            match problem {
                Some(problem) => reporter.set_conditions(vec![problem]),
                None => reporter.remove_condition(CONDITION),
            }
            measured = None;
            if applied.changed().await.is_err() {
                return;
            }
            continue;
        };

        let transport = Transport { tunnel: plan.tunnel, path_mtu: plan.path_mtu };
        if measured != Some(transport) {
            measured = Some(transport);
            health = Health::default();
        }
        let names = health.next_nodes(plan, &options.node);
        let tested = plan.clone();
        let outcomes = spawn_in_namespace(options.namespace.clone(), move || health::test(&tested, names)).await;
        if let Some(error) = last_error.update(&outcomes) {
            tracing::warn!(error, "cannot probe the pod network");
        }
        for (name, outcome) in outcomes.unwrap_or_default() {
            health.record(name, outcome);
        }
        reporter.set_conditions(vec![more_important(problem, health.condition(plan))]);

        // This pause ignores changes, because many nodes that join at once must not cause as many rounds.
        sleep(RETEST_INTERVAL).await;
        let needs_retest = health.is_in_doubt() && !plan.peers.is_empty();
        if !needs_retest {
            // Either a change or the timeout starts the next round.
            let _ = timeout(PROBE_INTERVAL - RETEST_INTERVAL, applied.changed()).await;
        }
    }
}

/// Chooses the condition to publish. A failure of the sync comes first, because it explains why probes fail. A mere
/// warning must not hide that they do.
fn more_important(problem: Option<HostCondition>, probed: HostCondition) -> HostCondition {
    match problem {
        Some(problem) if problem.state() == HostConditionState::Failing => problem,
        Some(warning) if probed.state() == HostConditionState::Ok => warning,
        _ => probed,
    }
}
