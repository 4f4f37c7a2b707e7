//! Which node is restarting its copy of which Service. The servers keep that in a Lease next to the Service.

use crate::client::diagnosis::check::drains::seconds_since;
use crate::client::output::str_at;
use fairlead_proto::manifest;
use fairlead_proto::v1::Object;
use std::collections::BTreeMap;

/// The start of the name of such a Lease, which the Service's name follows.
const LEASE_PREFIX: &str = "fairlead-restart-";
/// An agent renews its Lease every few seconds. After this many, its restart has been abandoned.
const MAX_SILENCE_SECONDS: u64 = 30;

/// The restarting node by namespace and Service.
#[derive(Default)]
pub struct Restarts(BTreeMap<(String, String), String>);

impl Restarts {
    /// Finds the restarts among all `leases`.
    pub fn from_leases(leases: &[Object], now_s: i64) -> Self {
        let restart = |lease: &Object| {
            let service = lease.metadata().name.strip_prefix(LEASE_PREFIX)?.to_owned();
            let value = manifest::render(lease);
            let node = str_at(&value, "/spec/holderIdentity").to_owned();
            let is_current = seconds_since(str_at(&value, "/spec/renewTime"), now_s)? <= MAX_SILENCE_SECONDS;
            (is_current && !node.is_empty()).then(|| ((lease.metadata().namespace.clone(), service), node))
        };
        Self(leases.iter().filter_map(restart).collect())
    }

    /// Returns the node that is restarting its copy of a Service.
    pub fn node_of(&self, namespace: &str, service: &str) -> Option<&str> {
        self.0.get(&(namespace.to_owned(), service.to_owned())).map(String::as_str)
    }
}
