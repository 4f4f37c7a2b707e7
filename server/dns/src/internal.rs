//! What only Fairlead's own crates need. It is not offered to other programs, and can change in any release.

pub use crate::host_resolvers::network_manager::NetworkManagerList;
pub use crate::host_resolvers::own_domain::{domain_in, own_domain};
pub use crate::host_resolvers::records::{
    ADDED_COMMENT, LEFT_OUT_COMMENT, OTHER_UPSTREAMS_COMMENT, Records, added_servers,
};
pub use crate::inspect::listed::{Listener, Needs, compare_servers, objection};

/// Returns the short name of a Service that a report on hidden names offers for a test.
#[must_use]
pub fn sample_service(report: &crate::inspect::Report) -> Option<&str> {
    report.sample_service.as_deref()
}
