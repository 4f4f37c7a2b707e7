//! Counts what each namespace uses, for the limits in [`crate::quota`].

use super::State;
use crate::derive;
use fairlead_proto::convert::record::quota::Counted;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Object, ServiceSpec};
use rpds::RedBlackTreeMapSync as Map;

/// What one object adds to the counts of its namespace.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ObjectUsage([Option<(Counted, u64)>; 3]);

impl ObjectUsage {
    /// Returns the usage of an object. It is empty for `None` and for a cluster-scoped object.
    pub(crate) fn of(object: Option<&Object>) -> Self {
        let Some(object) = object.filter(|object| object.object_kind().is_namespaced()) else {
            return Self::default();
        };
        let itself = Some((Counted::Objects(object.object_kind()), 1));
        if let Some(spec) = object.as_service().and_then(|service| service.spec.as_ref()) {
            let balancer = (spec.is_load_balancer()).then_some((Counted::LoadBalancers, 1));
            return Self([itself, balancer, node_ports(spec)]);
        }
        let unfinished = object.as_pod().filter(|pod| !derive::is_finished(pod));
        Self([itself, unfinished.map(|_| (Counted::UnfinishedPods, 1)), None])
    }

    /// Returns how much the object adds to one count.
    pub(crate) fn amount(&self, counted: Counted) -> u64 {
        self.amounts().find(|(other, _)| *other == counted).map_or(0, |(_, amount)| amount)
    }

    fn amounts(&self) -> impl Iterator<Item = (Counted, u64)> + '_ {
        self.0.iter().flatten().copied()
    }
}

/// Counts as Kubernetes does: two ports that share a NodePort count twice, and `healthCheckNodePort` does not count.
fn node_ports(spec: &ServiceSpec) -> Option<(Counted, u64)> {
    let count = spec.ports.iter().filter(|port| port.node_port != 0).count();
    (count > 0).then_some((Counted::NodePorts, count as u64))
}

/// The counts that are not zero, by namespace.
#[derive(Clone, Debug, Default)]
pub(super) struct UsageIndex(Map<(String, Counted), u64>);

impl UsageIndex {
    /// Accounts for the creation, replacement or removal of the object at `key`.
    pub(super) fn replace(&mut self, key: &Key, old: Option<&Object>, new: Option<&Object>) {
        let (old, new) = (ObjectUsage::of(old), ObjectUsage::of(new));
        if old == new {
            return;
        }
        for (counted, amount) in old.amounts() {
            self.update(&key.namespace, counted, |count| count - amount);
        }
        for (counted, amount) in new.amounts() {
            self.update(&key.namespace, counted, |count| count + amount);
        }
    }

    fn update(&mut self, namespace: &str, counted: Counted, change: impl FnOnce(u64) -> u64) {
        let key = (namespace.to_owned(), counted);
        match change(self.0.get(&key).copied().unwrap_or(0)) {
            0 => _ = self.0.remove_mut(&key),
            count => self.0.insert_mut(key, count),
        }
    }

    #[cfg(any(test, feature = "fixtures"))]
    pub(super) fn dump(&self) -> String {
        format!("{:?}", Vec::from_iter(self.0.iter()))
    }
}

impl State {
    /// Returns one count of a namespace. O(log n).
    pub(crate) fn used(&self, namespace: &str, counted: Counted) -> u64 {
        self.usage.0.get(&(namespace.to_owned(), counted)).copied().unwrap_or(0)
    }
}
