//! What the clients of this node's rules have run into. Pure; callers pass the time.

use fairlead_proto::view::NamespacedName;
use std::collections::BTreeSet;

/// The Services whose clients fail on this node. They are the ones that are worth a probe that reaches an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClientFailures {
    /// In the last 30 s, an endpoint has refused a client or left its SYN unanswered.
    pub(crate) recent: BTreeSet<NamespacedName>,
    /// An endpoint that is still in the rules has answered no client for seconds, although clients keep trying.
    pub(crate) persistent: BTreeSet<NamespacedName>,
}
