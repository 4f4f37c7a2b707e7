//! What the clients of this node's rules have run into. Pure; callers pass the time.

use fairlead_proto::view::NamespacedName;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long a failure counts as recent.
pub(super) const RECENT: Duration = Duration::from_secs(30);
/// Maximum number of Services in each set.
pub(super) const MAX_SERVICES: usize = 1_000;

/// The Services whose clients fail on this node. They are the ones that are worth a probe that reaches an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClientFailures {
    /// In the last 30 s, an endpoint has refused a client or left its SYN unanswered.
    pub(crate) recent: BTreeSet<NamespacedName>,
    /// An endpoint that is still in the rules has answered no client for seconds, although clients keep trying. Or this
    /// node drops the answers.
    pub(crate) persistent: BTreeSet<NamespacedName>,
    /// This node drops an endpoint's answers to clients on other hosts.
    pub(crate) unforwarded: BTreeSet<NamespacedName>,
}

/// When each Service last failed a client.
#[derive(Debug, Default)]
pub(super) struct RecentFailures(BTreeMap<NamespacedName, Instant>);

impl RecentFailures {
    pub(super) fn record(&mut self, service: &NamespacedName, now: Instant) {
        if let Some(failed_at) = self.0.get_mut(service) {
            *failed_at = now;
        } else if self.0.len() < MAX_SERVICES {
            self.0.insert(service.clone(), now);
        }
    }

    /// Returns the Services that have failed in the last `period`, and forgets the others.
    pub(super) fn services(&mut self, period: Duration, now: Instant) -> BTreeSet<NamespacedName> {
        self.0.retain(|_, failed_at| now < *failed_at + period);
        self.0.keys().cloned().collect()
    }
}
