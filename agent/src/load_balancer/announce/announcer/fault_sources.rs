//! The channels on which the announcer learns what is wrong with this node.

use super::clock::now;
use crate::load_balancer::announce::unserved::{Faults, failing_conditions};
use crate::load_balancer::announce::{HookStatus, Options};
use crate::services::outlier::ClientFailures;
use fairlead_proto::v1::HostReport;
use fairlead_proto::view::NamespacedName;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;

/// A failing condition moves addresses after this long, so that reloading a firewall does not.
const CONDITION_DELAY: Duration = Duration::from_secs(1);

/// What [`FaultSources::next`] has seen.
pub(super) enum FaultEvent {
    /// The node's conditions have changed, and [`FaultSources::due`] says when to read them.
    ConditionsChanged,
    /// The Services whose endpoints on this node are all failing.
    FailingLocally(BTreeSet<NamespacedName>),
    Hook(HookStatus),
    /// The Services whose clients keep failing on this node.
    FailingClients(BTreeSet<NamespacedName>),
}

/// The sources of this node's faults.
pub(super) struct FaultSources {
    host: watch::Receiver<HostReport>,
    blocked_only_internally: watch::Receiver<BTreeSet<String>>,
    /// When the two above are read next.
    conditions_at: Option<Duration>,
    failing_locally: watch::Receiver<BTreeSet<NamespacedName>>,
    hook: watch::Receiver<HookStatus>,
    client_failures: watch::Receiver<ClientFailures>,
}

impl FaultSources {
    pub fn new(options: Options) -> Self {
        let mut host = options.conditions.subscribe();
        // A condition may have begun to fail before this task ran.
        host.mark_changed();
        Self {
            host,
            blocked_only_internally: options.conditions.blocked_only_internally(),
            conditions_at: None,
            failing_locally: options.failing_locally,
            hook: options.hook,
            client_failures: options.client_failures,
        }
    }

    /// Waits for a change of any source. Cancel safe.
    pub async fn next(&mut self) -> FaultEvent {
        tokio::select! {
            Ok(()) = self.host.changed() => self.schedule_reading(),
            Ok(()) = self.blocked_only_internally.changed() => self.schedule_reading(),
            Ok(()) = self.failing_locally.changed() => {
                FaultEvent::FailingLocally(self.failing_locally.borrow_and_update().clone())
            }
            Ok(()) = self.hook.changed() => FaultEvent::Hook(self.hook.borrow_and_update().clone()),
            Ok(()) = self.client_failures.changed() => {
                FaultEvent::FailingClients(self.client_failures.borrow_and_update().persistent.clone())
            }
            // All senders are gone.
            else => std::future::pending().await,
        }
    }

    fn schedule_reading(&mut self) -> FaultEvent {
        self.conditions_at.get_or_insert(now() + CONDITION_DELAY);
        FaultEvent::ConditionsChanged
    }

    /// Returns when [`Self::read_conditions`] has work next.
    pub fn due(&self) -> Option<Duration> {
        self.conditions_at
    }

    /// Copies the node's failing conditions to `faults` once they have lasted for [`CONDITION_DELAY`]. Returns whether
    /// it did.
    pub fn read_conditions(&mut self, faults: &mut Faults) -> bool {
        let is_due = self.conditions_at.is_some_and(|at| at <= now());
        if is_due {
            self.conditions_at = None;
            faults.blocked_only_internally = self.blocked_only_internally.borrow().clone();
            faults.conditions = failing_conditions(&self.host.borrow());
        }
        is_due
    }
}
