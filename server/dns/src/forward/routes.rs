//! Chooses the upstreams for a name: those of the longest zone that contains it.

use super::config::Upstream;
use super::health::Status;
use super::limits::Limits;
use super::name_server::{NameServer, is_probe_name};
use crate::host_resolvers::{MAX_RESOLVERS, Policy};
use crate::name::is_in_zone;
use hickory_proto::rr::Name;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// All upstreams, in their configured order, and how the host uses them.
#[derive(Default)]
pub(super) struct Routes {
    pub servers: Vec<Arc<NameServer>>,
    pub policy: Policy,
    pub limits: Limits,
    /// Counts the questions, for the option `rotate`.
    turn: AtomicUsize,
}

impl Routes {
    /// Returns the routes for new settings. Upstreams that remain keep their health.
    pub fn updated(
        &self,
        upstreams: &[Upstream],
        host_resolvers: &[SocketAddr],
        policy: Policy,
        limits: Limits,
    ) -> Self {
        let to_route = |upstream: &Upstream| {
            let mut zone = upstream.zone.clone().unwrap_or_else(Name::root);
            zone.set_fqdn(true);
            (zone, upstream.address)
        };
        let mut wanted: Vec<(Name, SocketAddr)> = upstreams.iter().map(to_route).collect();
        if !wanted.iter().any(|(zone, _)| zone.is_root()) {
            let is_free = |zone: &Name| !wanted.iter().any(|(taken, _)| is_in_zone(taken, zone));
            let routes = policy.routes.iter().filter(|route| is_free(&route.zone));
            let mut own: Vec<_> = routes.map(|route| (route.zone.clone(), route.address)).collect();
            if !own.iter().any(|(zone, _)| zone.is_root()) {
                own.extend(host_resolvers.iter().take(MAX_RESOLVERS).map(|address| (Name::root(), *address)));
            }
            wanted.extend(own.into_iter().filter(|(_, address)| policy.permits(*address)));
        }
        let mut routes = Self { limits: limits.for_host(&policy), policy, ..Self::default() };
        for (zone, address) in wanted {
            if routes.find(&zone, address).is_none() {
                let transport = routes.policy.transport(address);
                let known = self.find(&zone, address).filter(|known| known.transport == transport);
                let known = known.filter(|_| self.limits == routes.limits).cloned();
                routes.servers.push(known.unwrap_or_else(|| NameServer::new(zone, address, transport, routes.limits)));
            }
        }
        routes
    }

    fn find(&self, zone: &Name, address: SocketAddr) -> Option<&Arc<NameServer>> {
        self.servers.iter().find(|server| server.zone == *zone && server.address == address)
    }

    /// Returns true if both have the same upstreams in the same order.
    pub fn has_same_servers(&self, other: &Self) -> bool {
        self.servers.iter().map(Arc::as_ptr).eq(other.servers.iter().map(Arc::as_ptr))
    }

    /// Returns the longest configured zone that contains `name`.
    pub fn zone_of(&self, name: &Name) -> Option<&Name> {
        let zones = self.servers.iter().map(|server| &server.zone);
        zones.filter(|zone| is_in_zone(zone, name)).max_by_key(|zone| zone.iter().count())
    }

    fn servers_of(&self, name: &Name) -> impl Iterator<Item = &Arc<NameServer>> {
        let zone = self.zone_of(name);
        self.servers.iter().filter(move |server| Some(&server.zone) == zone)
    }

    /// Returns the upstreams to ask about `name`, in order. Those that loop are left out, and marked as needed so that
    /// they are tested again.
    pub fn candidates(&self, name: &Name) -> Vec<Arc<NameServer>> {
        let (looping, mut others): (Vec<_>, Vec<_>) =
            self.servers_of(name).cloned().partition(|server| server.status() == Status::Looping);
        // Another process's probe must get through a loop that we know of. Otherwise two processes that forward to each
        // other would each conclude that the loop has ended.
        if others.is_empty() && is_probe_name(name) {
            return looping;
        }
        looping.iter().for_each(NameServer::record_need);
        if self.policy.rotates {
            let first = self.turn.fetch_add(1, Ordering::Relaxed).checked_rem(others.len());
            others.rotate_left(first.unwrap_or(0));
        }
        others
    }

    /// Returns the scope of systemd-resolved that `server` belongs to, if the policy routes its zone.
    pub fn scope_of(&self, server: &NameServer) -> Option<usize> {
        let route =
            self.policy.routes.iter().find(|route| route.address == server.address && route.zone == server.zone);
        route.map(|route| route.scope)
    }

    /// Returns true if an upstream for `name` is up.
    pub fn is_healthy(&self, name: &Name) -> bool {
        self.servers_of(name).any(|server| server.status() == Status::Up)
    }

    /// Returns how often an upstream has come back.
    pub fn recoveries(&self) -> u64 {
        self.servers.iter().map(|server| server.recoveries()).sum()
    }
}
