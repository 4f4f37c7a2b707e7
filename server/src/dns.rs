//! Connects the DNS server of [`fairlead_server_dns`] to the replicated state.

use crate::machine::Snapshot;
use crate::machine::ranges::Cidrs;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_server_dns::ZoneSource;
use ipnet::IpNet;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

#[doc(hidden)]
pub use crate::compat::dns::*;

/// Returns a [`ZoneSource`] that reads from a snapshot of the state machine.
#[must_use]
pub fn zone_source(snapshot: Arc<Snapshot>) -> Arc<dyn ZoneSource> {
    Arc::new(SnapshotSource(snapshot))
}

struct SnapshotSource(Arc<Snapshot>);

impl fmt::Debug for SnapshotSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "snapshot at revision {}", self.revision())
    }
}

impl ZoneSource for SnapshotSource {
    fn is_initialized(&self) -> bool {
        !self.0.state.settings().cluster_id.is_empty()
    }

    fn revision(&self) -> u64 {
        self.0.state.revision()
    }

    fn get(&self, key: &Key) -> Option<ObjectRef> {
        self.0.state.get(key)
    }

    fn service_range(&self, address: IpAddr) -> Option<IpNet> {
        self.0.state.settings().service_cidr.parse::<Cidrs>().ok()?.containing(address)
    }

    fn service_at(&self, address: IpAddr) -> Option<&Key> {
        self.0.state.service_at(address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, put_with, service};
    use fairlead_proto::v1::Kind;

    #[test]
    fn exposes_services_and_ranges_of_snapshot() {
        assert!(!zone_source(Arc::default()).is_initialized());
        let mut world = World::dual_stack();
        world.run(put_with(service("web").into(), None));
        let source = zone_source(Arc::new(world.snapshot.clone()));
        assert!(source.is_initialized());
        assert_eq!(source.revision(), world.snapshot.state.revision());
        let key = Key::new(Kind::Service, "default", "web");
        let address = source.get(&key).unwrap().as_service().unwrap().spec.as_ref().unwrap().cluster_ip.parse();
        assert_eq!(source.service_at(address.unwrap()), Some(&key));
        assert_eq!(source.service_range("fd00:96::1".parse().unwrap()), "fd00:96::/112".parse().ok());
        assert_eq!(source.service_range("192.0.2.1".parse().unwrap()), None);
    }
}
