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
    /// The limits with the host's options applied.
    pub limits: Limits,
    /// Counts the questions, for the option `rotate`.
    turn: AtomicUsize,
}

/// A name server that the settings ask for.
struct Wanted {
    /// Fully qualified. It is the root for a default upstream.
    zone: Name,
    address: SocketAddr,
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
        let mut wanted = explicit_servers(upstreams);
        // An explicit default upstream leaves no names for the host's name servers.
        if !has_default(&wanted) {
            let from_host = host_servers(&wanted, host_resolvers, &policy);
            wanted.extend(from_host);
        }

        let limits = limits.for_host(&policy);
        let mut routes = Self { limits, policy, ..Self::default() };
        for Wanted { zone, address } in wanted {
            let is_duplicate = routes.find(&zone, address).is_some();
            if is_duplicate {
                continue;
            }
            let transport = routes.policy.transport(address);
            // The transport and the limits of a name server cannot be changed, so other ones need a new one.
            let server = match self.find(&zone, address) {
                Some(known) if known.transport == transport && self.limits == limits => known.clone(),
                _ => NameServer::new(zone, address, transport, limits),
            };
            routes.servers.push(server);
        }
        routes
    }

    fn find(&self, zone: &Name, address: SocketAddr) -> Option<&Arc<NameServer>> {
        self.servers.iter().find(|server| server.zone == *zone && server.address == address)
    }

    /// Returns true if both have the same upstreams in the same order.
    pub fn has_same_servers(&self, other: &Self) -> bool {
        // `updated` keeps each name server that is unchanged, so their pointers can be compared.
        let ours = self.servers.iter().map(Arc::as_ptr);
        let theirs = other.servers.iter().map(Arc::as_ptr);
        ours.eq(theirs)
    }

    /// Returns the longest configured zone that contains `name`.
    pub fn zone_of(&self, name: &Name) -> Option<&Name> {
        let zones = self.servers.iter().map(|server| &server.zone);
        let enclosing = zones.filter(|zone| is_in_zone(zone, name));
        enclosing.max_by_key(|zone| zone.iter().count())
    }

    /// Returns the upstreams of the zone of `name`, whatever their health.
    fn servers_of(&self, name: &Name) -> impl Iterator<Item = &Arc<NameServer>> {
        let zone = self.zone_of(name);
        self.servers.iter().filter(move |server| Some(&server.zone) == zone)
    }

    /// Returns the upstreams to ask about `name`, in order. Those that loop are left out.
    pub fn candidates(&self, name: &Name) -> Vec<Arc<NameServer>> {
        let mut usable = Vec::new();
        let mut looping = Vec::new();
        for server in self.servers_of(name) {
            if server.status() == Status::Looping {
                looping.push(server.clone());
            } else {
                usable.push(server.clone());
            }
        }
        // Another process's probe must get through a loop that we know of. Otherwise two processes that forward to each
        // other would each conclude that the loop has ended.
        if usable.is_empty() && is_probe_name(name) {
            return looping;
        }
        // Only upstreams that are needed get loop probes, and only a probe shows that a loop has ended.
        for server in &looping {
            server.record_need();
        }
        if self.policy.rotates {
            let turn = self.turn.fetch_add(1, Ordering::Relaxed);
            if !usable.is_empty() {
                let first = turn % usable.len();
                usable.rotate_left(first);
            }
        }
        usable
    }

    /// Returns the scope of systemd-resolved that `server` belongs to, if the policy routes its zone.
    pub fn scope_of(&self, server: &NameServer) -> Option<usize> {
        for route in &self.policy.routes {
            if route.address == server.address && route.zone == server.zone {
                return Some(route.scope);
            }
        }
        None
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

/// Returns the name servers in `--dns-upstream`.
fn explicit_servers(upstreams: &[Upstream]) -> Vec<Wanted> {
    let mut servers = Vec::new();
    for upstream in upstreams {
        let mut zone = upstream.zone.clone().unwrap_or_else(Name::root);
        zone.set_fqdn(true);
        servers.push(Wanted { zone, address: upstream.address });
    }
    servers
}

/// Returns the host's name servers, for the names that the `explicit` ones leave.
fn host_servers(explicit: &[Wanted], host_resolvers: &[SocketAddr], policy: &Policy) -> Vec<Wanted> {
    let mut servers = Vec::new();
    for route in &policy.routes {
        // The longest zone wins, so a route below an explicit zone would take names away from it.
        let is_taken = explicit.iter().any(|server| is_in_zone(&server.zone, &route.zone));
        if !is_taken {
            servers.push(Wanted { zone: route.zone.clone(), address: route.address });
        }
    }
    if !has_default(&servers) {
        for &address in host_resolvers.iter().take(MAX_RESOLVERS) {
            servers.push(Wanted { zone: Name::root(), address });
        }
    }
    servers.retain(|server| policy.permits(server.address));
    servers
}

/// Returns whether one of `servers` takes the names that are in no other zone.
fn has_default(servers: &[Wanted]) -> bool {
    servers.iter().any(|server| server.zone.is_root())
}
