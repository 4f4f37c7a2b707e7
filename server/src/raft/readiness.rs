//! Whether a member can serve writes, apart from having a quorum.

use crate::machine::State;
use crate::raft::Consensus;

/// Returns whether the cluster has its ID, its ranges and its first namespaces. No write can succeed before that.
fn is_initialized(state: &State) -> bool {
    !state.settings().cluster_id.is_empty() && !state.is_history_pending()
}

impl Consensus {
    /// Returns whether this member has applied the entry that initializes the cluster.
    pub(crate) fn is_initialized(&self) -> bool {
        is_initialized(&self.local_snapshot().state)
    }

    /// Returns the reason to give to a caller while the cluster is not initialized, and `None` afterwards.
    pub(crate) fn initialization_error(&self) -> Option<String> {
        (!self.is_initialized()).then(|| {
            "the cluster is not initialized yet; a new cluster waits for a majority of its members, and a dual-stack \
             one for all of them"
                .to_owned()
        })
    }
}
