//! The cluster state that DNS answers are computed from.

use fairlead_proto::model::{Key, ObjectRef};
use ipnet::IpNet;
use std::fmt::Debug;
use std::net::IpAddr;

/// An immutable snapshot of the cluster, as far as DNS needs it.
pub trait ZoneSource: Debug + Send + Sync {
    /// Returns false until the cluster has been initialized. Before that, no name is known not to exist.
    fn is_initialized(&self) -> bool;

    /// Returns the revision of the snapshot, which becomes the zone's serial number.
    fn revision(&self) -> u64;

    /// Returns a Namespace, a Service, or the Endpoints of a Service.
    fn get(&self, key: &Key) -> Option<ObjectRef>;

    /// Returns the Service range that contains `address`.
    fn service_range(&self, address: IpAddr) -> Option<IpNet>;

    /// Returns the key of the Service that has the ClusterIP `address`.
    fn service_at(&self, address: IpAddr) -> Option<&Key>;
}
