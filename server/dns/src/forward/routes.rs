//! Chooses the upstreams for a name: those of the longest zone that contains it.

use super::config::Upstream;
use super::health::Status;
use super::limits::Limits;
use super::name_server::{NameServer, is_probe_name};
use hickory_proto::rr::Name;
use std::net::SocketAddr;
use std::sync::Arc;

/// Maximum number of the host's resolvers that are used.
const MAX_HOST_RESOLVERS: usize = 8;

/// All upstreams, in their configured order.
#[derive(Default)]
pub(super) struct Routes {
    pub servers: Vec<Arc<NameServer>>,
}

impl Routes {
    /// Returns the routes for new settings. Upstreams that remain keep their health.
    pub fn updated(&self, upstreams: &[Upstream], host_resolvers: &[SocketAddr], limits: Limits) -> Self {
        let mut wanted: Vec<(Name, SocketAddr)> = Vec::new();
        for upstream in upstreams {
            let mut zone = upstream.zone.clone().unwrap_or_else(Name::root);
            zone.set_fqdn(true);
            wanted.push((zone, upstream.address));
        }
        if !wanted.iter().any(|(zone, _)| zone.is_root()) {
            wanted.extend(host_resolvers.iter().take(MAX_HOST_RESOLVERS).map(|address| (Name::root(), *address)));
        }
        let mut routes = Self::default();
        for (zone, address) in wanted {
            if routes.find(&zone, address).is_none() {
                let known = self.find(&zone, address).cloned();
                routes.servers.push(known.unwrap_or_else(|| NameServer::new(zone, address, limits)));
            }
        }
        routes
    }

    fn find(&self, zone: &Name, address: SocketAddr) -> Option<&Arc<NameServer>> {
        self.servers.iter().find(|server| server.zone == *zone && server.address == address)
    }

    /// Returns true if both have the same upstreams in the same order.
    pub fn is_same(&self, other: &Self) -> bool {
        self.servers.iter().map(Arc::as_ptr).eq(other.servers.iter().map(Arc::as_ptr))
    }

    /// Returns the longest configured zone that contains `name`.
    pub fn zone_of(&self, name: &Name) -> Option<&Name> {
        let zones = self.servers.iter().map(|server| &server.zone);
        zones.filter(|zone| zone.zone_of(name)).max_by_key(|zone| zone.iter().count())
    }

    /// Returns the upstreams to ask about `name`, in order: those that are up, or else those that are down. Skipped
    /// upstreams are marked as needed, so that they are tested again.
    pub fn candidates(&self, name: &Name) -> Vec<Arc<NameServer>> {
        let zone = self.zone_of(name);
        let in_zone = self.servers.iter().filter(|server| Some(&server.zone) == zone);
        let servers: Vec<(Status, &Arc<NameServer>)> = in_zone.map(|server| (server.status(), server)).collect();
        let is_present = |wanted: &Status| servers.iter().any(|(status, _)| status == wanted);
        // Another process's probe must get through a loop that we know of. Otherwise two processes that forward to each
        // other would each conclude that the loop has ended.
        let last_resort = is_probe_name(name).then_some(Status::Looping);
        let chosen = [Status::Up, Status::Down].into_iter().find(is_present).or(last_resort);
        let mut candidates = Vec::new();
        for (status, server) in servers {
            if Some(status) == chosen {
                candidates.push(Arc::clone(server));
            } else {
                server.record_need();
            }
        }
        candidates
    }

    /// Returns true if an upstream for `name` is up.
    pub fn is_healthy(&self, name: &Name) -> bool {
        let zone = self.zone_of(name);
        self.servers.iter().any(|server| Some(&server.zone) == zone && server.status() == Status::Up)
    }
}
