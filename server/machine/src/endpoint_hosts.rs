//! Counts a Service's endpoints on each node, for choosing the node that announces its address.

use fairlead_proto::v1::Endpoints;
use rpds::RedBlackTreeMapSync as Map;
use std::collections::BTreeMap;

/// How many endpoints in each state a node has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// All of them, including those that are not ready.
    pub total: u32,
    pub ready: u32,
    pub serving: u32,
    /// Those that were in service until the host fell silent, and that its agent has not reported since.
    pub unreachable: u32,
    /// The backup endpoints that the node may fall back to, by priority.
    pub backups: BTreeMap<i32, u32>,
}

/// The [`Counts`] of one Endpoints object, by address family (true for IPv6) and node. Cloning is O(1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EndpointHosts(Map<(bool, String), Counts>);

impl EndpointHosts {
    /// Adds the endpoints of a record.
    pub(crate) fn add(&mut self, record: &Endpoints) {
        self.count(record, 1);
    }

    /// Removes endpoints that were added before.
    pub(crate) fn remove(&mut self, record: &Endpoints) {
        self.count(record, -1);
    }

    fn count(&mut self, record: &Endpoints, step: i32) {
        for endpoint in record.endpoints.iter().filter(|endpoint| endpoint.weight != Some(0)) {
            let key = (endpoint.address.contains(':'), endpoint.node_name.clone());
            let mut counts = self.0.get(&key).cloned().unwrap_or_default();
            counts.total = counts.total.saturating_add_signed(step);
            counts.ready = counts.ready.saturating_add_signed(step * i32::from(endpoint.ready));
            counts.serving = counts.serving.saturating_add_signed(step * i32::from(endpoint.serving));
            counts.unreachable = counts.unreachable.saturating_add_signed(step * i32::from(endpoint.unreachable));
            if endpoint.fallback && endpoint.is_backup() {
                let backups = counts.backups.entry(endpoint.priority).or_default();
                *backups = backups.saturating_add_signed(step);
                counts.backups.retain(|_, count| *count > 0);
            }
            if counts == Counts::default() {
                self.0.remove_mut(&key);
            } else {
                self.0.insert_mut(key, counts);
            }
        }
    }

    /// Returns the counts of one node.
    pub(crate) fn on_node(&self, node: &str, ipv6: bool) -> Counts {
        self.0.get(&(ipv6, node.to_owned())).cloned().unwrap_or_default()
    }
}

#[cfg(any(test, feature = "fixtures"))]
impl EndpointHosts {
    pub(crate) fn dump(&self) -> String {
        format!("{:?}", Vec::from_iter(&self.0))
    }
}
