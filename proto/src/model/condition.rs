//! Predicates for the conditions of pods, nodes and Services.

use crate::v1::{Condition, Pod};

/// The type of the condition that says whether a pod or node is ready.
pub const READY: &str = "Ready";

impl Condition {
    /// Returns whether the status is True, and not False or Unknown.
    #[must_use]
    pub fn is_true(&self) -> bool {
        self.status == "True"
    }

    /// Returns whether this is the condition [`READY`], whatever its status.
    #[must_use]
    pub fn is_readiness(&self) -> bool {
        self.r#type == READY
    }
}

impl Pod {
    /// Returns whether the pod has the condition [`READY`] with the status True.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let mut conditions = self.status.iter().flat_map(|status| &status.conditions);
        conditions.any(|condition| condition.is_readiness() && condition.is_true())
    }
}
