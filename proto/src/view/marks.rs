//! The states of an endpoint that a node's view carries as *marks* in its `hostname`, which nodes do not otherwise get.
//! Released agents would drop a new field, and compute another digest.
//!
//! An endpoint has `/backup/PRIORITY`, `/unreachable`, both in this order, or neither.

use crate::v1::Endpoint;

/// Stands for `Endpoint.unreachable` in a view.
pub const UNREACHABLE_HOSTNAME: &str = "/unreachable";
/// Stands for `Endpoint.fallback`, and is followed by the priority.
const BACKUP_PREFIX: &str = "/backup/";

/// Returns whether an endpoint, from a view or from the API, is not ready only because its host does not respond.
#[must_use]
pub fn is_unreachable(endpoint: &Endpoint) -> bool {
    endpoint.unreachable || endpoint.hostname.ends_with(UNREACHABLE_HOSTNAME)
}

impl Endpoint {
    /// Returns whether it would be ready if it were not on standby. A node's view does not tell.
    #[must_use]
    pub fn is_backup(&self) -> bool {
        self.standby && !self.terminating && !self.unreachable
    }

    /// Returns the `hostname` that an endpoint from the API has in a view.
    #[must_use]
    pub fn marks(&self) -> String {
        let unreachable = if self.unreachable { UNREACHABLE_HOSTNAME } else { "" };
        if self.fallback {
            format!("{BACKUP_PREFIX}{}{unreachable}", self.priority)
        } else if self.standby {
            String::new()
        } else {
            unreachable.to_owned()
        }
    }

    /// Returns the priority of an endpoint from a view, if it is on standby and nodes may fall back to it.
    #[must_use]
    pub fn backup_priority(&self) -> Option<i32> {
        let rest = self.hostname.strip_prefix(BACKUP_PREFIX)?;
        rest.trim_end_matches(UNREACHABLE_HOSTNAME).parse().ok()
    }
}
