//! Decides which addresses a Service gets from the pools, or why it has to wait.
//!
//! A Service keeps an address for as long as it could request it, or until it gets the one that it requests instead. A new
//! address is one that its sharing group already holds, or else the first free one of the first pool by name.
//!
//! A new address that another machine turns out to use is skipped. Only a Service that has no address gets a skipped
//! one, and only if no other is free. Each skip therefore uses up an address, so skipping ends.

use super::pools;
use crate::State;
use crate::balancer_index::entries::{self, User};
use crate::version::{FALLBACKS_VERSION, SHARED_PORTS_VERSION};
use fairlead_proto::model::pool::reason;
use fairlead_proto::model::{Invalid, Key, annotations};
use fairlead_proto::mutant::{self, FailoverMutant};
use fairlead_proto::v1::{AddressPool, Service, ServicePort, SkippedAddress};
use std::net::IpAddr;

/// Maximum number of Services that share one address.
const MAX_SHARING_SERVICES: usize = 64;
/// Maximum number of a sharing group's addresses, per family, that are tried for a Service that requests none.
const MAX_SHARING_ATTEMPTS: usize = 16;
/// Maximum number of addresses that a Service skips per family. A router with proxy ARP answers for a whole pool.
const MAX_SKIPPED: usize = 256;
/// Maximum number of Services that can pass their addresses round in a circle.
const MAX_EXCHANGE: usize = 16;

/// The addresses that a Service should have.
#[derive(Default)]
pub(super) struct Allocation {
    /// At most one per IP family, in the order of `spec.ipFamilies`.
    pub addresses: Vec<IpAddr>,
    /// Why it lacks an address that it needs.
    pub shortage: Option<Shortage>,
}

/// The reason and message of an `AddressAssigned` condition that is False.
pub(super) struct Shortage {
    pub reason: &'static str,
    pub message: String,
}

/// Returns the addresses that a stored Service should have. The result is empty if no pool concerns it.
pub(super) fn allocate(state: &State, key: &Key, service: &Service) -> Allocation {
    let mut allocation = allocate_as_requested(state, key, service);
    let Some(shortage) = allocation.shortage.as_mut().filter(|_| state.machine_version() >= FALLBACKS_VERSION) else {
        return allocation;
    };
    // A request that cannot be met may be a typo, and must not take the working address away.
    let any_pool = Request { pool: None, ..Request::new(state, key, service) };
    let granted = std::mem::take(&mut allocation.addresses);
    for ipv6 in entries::families(service) {
        let held = entries::assignment_of(service, ipv6).and_then(|assignment| assignment.ip.parse().ok());
        if let Some(address) = granted.iter().find(|address| address.is_ipv6() == ipv6) {
            allocation.addresses.push(*address);
        } else if let Some(held) = held.filter(|held| any_pool.check_address(*held, true).is_ok())
            && !is_exchanging(state, key, held)
        {
            shortage.message += &format!("; the Service keeps {held} meanwhile");
            allocation.addresses.push(held);
        }
    }
    allocation
}

/// Reports a port of the `new` version of a Service that another Service has on their shared address. One of them would
/// have to give that address up.
pub(crate) fn check_shared_ports(state: &State, key: &Key, old: &Service, new: &Service) -> Option<Invalid> {
    let group = entries::sharing_group(new).filter(|_| entries::uses_pools(new))?;
    if state.machine_version() < SHARED_PORTS_VERSION {
        return None;
    }
    let wishes = |service| (entries::requested_addresses(service), entries::requested_pool(service));
    let granted = (wishes(old) != wishes(new)).then(|| allocate_as_requested(state, key, new));
    let is_moving = granted.is_some_and(|granted| granted.shortage.is_none());
    let held = old.assignments.iter().filter_map(|assignment| assignment.ip.parse::<IpAddr>().ok());
    for address in held.filter(|_| !is_moving) {
        for holder in state.balancers().holders(address).filter(|holder| *holder != key) {
            let object = state.get(holder);
            let other = object.as_ref().and_then(|object| object.as_service());
            let other = other.filter(|other| entries::sharing_group(other).as_ref() == Some(&group));
            if let Some((index, port)) = other.and_then(|other| first_common_port(new, other)) {
                let detail = format!(
                    "Service {} uses {}/{} on the shared address {address}; choose another port, or remove the {} \
                     annotation to get another address",
                    holder.name,
                    port.port,
                    port.protocol,
                    annotations::ALLOW_SHARED_IP
                );
                return Some(Invalid::invalid(format!("spec.ports[{index}].port"), port.port, &detail));
            }
        }
    }
    None
}

/// Returns the first port of `service` that `other` has too, with its index.
fn first_common_port<'a>(service: &'a Service, other: &Service) -> Option<(usize, &'a ServicePort)> {
    let others = &other.spec.as_ref()?.ports;
    let is_common =
        |own: &ServicePort| others.iter().any(|port| port.port == own.port && port.protocol == own.protocol);
    service.spec.as_ref()?.ports.iter().enumerate().find(|(_, own)| is_common(own))
}

/// Returns whether the Service waits for others that in turn wait for the address that it has `held`. One has to let go.
fn is_exchanging(state: &State, key: &Key, held: IpAddr) -> bool {
    let wanted_by = |key: &Key| {
        let requested = entries::requested_addresses(state.get(key)?.as_service()?);
        requested.into_iter().find(|address| address.is_ipv6() == held.is_ipv6())
    };
    let wanted_by_holder = |address: &IpAddr| wanted_by(state.balancers().holders(*address).next()?);
    let first = wanted_by(key).filter(|wanted| *wanted != held);
    std::iter::successors(first, wanted_by_holder).take(MAX_EXCHANGE).any(|wanted| wanted == held)
}

fn allocate_as_requested(state: &State, key: &Key, service: &Service) -> Allocation {
    if !entries::uses_pools(service) {
        return Allocation::default();
    }
    let request = Request::new(state, key, service);
    let has_class = state.address_pools().any(|(_, pool)| request.is_served_by(pool));
    if !(has_class || request.pool.is_some() && state.balancers().has_pools()) {
        return Allocation::default();
    }
    if let Some(shortage) = request.contradiction() {
        return Allocation { addresses: Vec::new(), shortage: Some(shortage) };
    }
    let (mut allocation, mut unserved) = (Allocation::default(), None);
    for ipv6 in entries::families(service) {
        match request.address(ipv6) {
            Ok(Some(address)) => allocation.addresses.push(address),
            Ok(None) => unserved = unserved.or(Some(ipv6)),
            Err(shortage) => allocation.shortage = allocation.shortage.or(Some(shortage)),
        }
    }
    let policy = service.spec.as_ref().and_then(|spec| spec.ip_family_policy.as_deref());
    let misses_family =
        if allocation.addresses.is_empty() { request.pool.is_some() } else { policy == Some("RequireDualStack") };
    if let Some(family) = unserved.filter(|_| misses_family && allocation.shortage.is_none()).map(family_name) {
        allocation.shortage = Some(no_matching_pool(match request.pool {
            Some(pool) => format!("pool {pool} has no {family} addresses"),
            None => format!("no pool assigns {family} addresses automatically"),
        }));
    }
    allocation
}

/// Returns the addresses that a Service has skipped if it now gets `address`, which nobody holds.
pub(super) fn skipped_for(service: &Service, address: IpAddr) -> Vec<SkippedAddress> {
    let Some(old) = entries::assignment_of(service, address.is_ipv6()).filter(|old| entries::is_blocked(old)) else {
        return Vec::new();
    };
    let (ip, last) = (address.to_string(), SkippedAddress { ip: old.ip.clone(), mac: old.conflict.clone() });
    let earlier = old.skipped.iter().filter(|skipped| skipped.ip != ip).take(MAX_SKIPPED - 1);
    earlier.cloned().chain([last]).collect()
}

/// What a Service asks for.
struct Request<'a> {
    state: &'a State,
    key: &'a Key,
    service: &'a Service,
    addresses: Vec<IpAddr>,
    pool: Option<&'a str>,
}

impl<'a> Request<'a> {
    fn new(state: &'a State, key: &'a Key, service: &'a Service) -> Self {
        Self {
            state,
            key,
            service,
            addresses: entries::requested_addresses(service),
            pool: entries::requested_pool(service),
        }
    }

    fn is_served_by(&self, pool: &AddressPool) -> bool {
        let class = entries::class_of(self.service);
        pool.spec.as_ref().is_some_and(|spec| spec.load_balancer_class == class) && !pools::is_terminating(pool)
    }

    /// Returns why the request cannot be met whichever addresses are free.
    fn contradiction(&self) -> Option<Shortage> {
        if let Some(shortage) = self.pool.and_then(|pool| self.check_pool(pool).err()) {
            return Some(shortage);
        }
        let lacks_family = |address: &&IpAddr| !entries::families(self.service).any(|ipv6| ipv6 == address.is_ipv6());
        let address = self.addresses.iter().find(lacks_family)?;
        let family = family_name(address.is_ipv6());
        Some(unavailable(format!("{address} is requested, but spec.ipFamilies does not include {family}")))
    }

    /// Returns the Service's address of one family, or `None` if no pool offers that family to it.
    fn address(&self, ipv6: bool) -> Result<Option<IpAddr>, Shortage> {
        let assignment = entries::assignment_of(self.service, ipv6);
        let held = assignment.and_then(|assignment| assignment.ip.parse::<IpAddr>().ok());
        if let Some(requested) = self.addresses.iter().copied().find(|address| address.is_ipv6() == ipv6) {
            return self.check_address(requested, held == Some(requested)).map(|()| Some(requested));
        }
        let index = self.state.balancers();
        let unskipped = |pools: &[&str]| pools.iter().find_map(|pool| index.first_unskipped(pool, ipv6));
        if let Some(held) = held.filter(|held| self.check_address(*held, true).is_ok()) {
            let may_skip = assignment.is_some_and(|held| entries::is_blocked(held) && held.skipped.len() < MAX_SKIPPED)
                && index.holders(held).all(|holder| holder == self.key);
            return Ok(may_skip.then(|| unskipped(&self.candidate_pools(ipv6))).flatten().or(Some(held)));
        }
        if let Some(group) = entries::sharing_group(self.service) {
            let shared = index.shared_by(&group).filter(|address| address.is_ipv6() == ipv6);
            let found = shared.take(MAX_SHARING_ATTEMPTS).find(|address| self.check_address(*address, false).is_ok());
            if found.is_some() {
                return Ok(found);
            }
        }
        let candidates = self.candidate_pools(ipv6);
        let Some(first) = candidates.first() else { return Ok(None) };
        if mutant::is_failover_on(FailoverMutant::PoolAddressTwice) {
            return Ok(index.ranges_of(first).map(|range| range.first).find(|address| address.is_ipv6() == ipv6));
        }
        let free = unskipped(&candidates).or_else(|| candidates.iter().find_map(|pool| index.first_free(pool, ipv6)));
        free.map(Some).ok_or_else(|| {
            let pools = if candidates.len() == 1 { format!("pool {first} has") } else { "the pools have".to_owned() };
            let remedy = "add addresses to a pool, or delete a LoadBalancer Service";
            let message = format!("{pools} no free {} address; {remedy}", family_name(ipv6));
            Shortage { reason: reason::POOL_EXHAUSTED, message }
        })
    }

    /// Returns the pools that may choose an address of one family for the Service.
    fn candidate_pools(&self, ipv6: bool) -> Vec<&'a str> {
        let is_candidate = |(name, pool): &(&str, &AddressPool)| {
            let is_automatic = pool.spec.as_ref().is_some_and(|spec| spec.auto_assign != Some(false));
            self.is_served_by(pool)
                && self.pool.map_or(is_automatic, |requested| requested == *name)
                && self.state.balancers().ranges_of(name).any(|range| range.first.is_ipv6() == ipv6)
        };
        self.state.address_pools().filter(is_candidate).map(|(name, _)| name).collect()
    }

    fn check_pool(&self, name: &str) -> Result<(), Shortage> {
        let class = entries::class_of(self.service);
        Err(no_matching_pool(match self.state.address_pool(name) {
            Some(pool) if self.is_served_by(pool) => return Ok(()),
            None => format!("pool {name} does not exist"),
            Some(pool) if pools::is_terminating(pool) => format!("pool {name} is being deleted"),
            Some(_) if class.is_empty() => format!("pool {name} serves only Services with its loadBalancerClass"),
            Some(_) => format!("pool {name} does not serve loadBalancerClass {class}"),
        }))
    }

    /// Checks that the Service may have an address. A Service that already holds it is not displaced by a host or by
    /// another Service's `externalIPs`.
    fn check_address(&self, address: IpAddr, is_held: bool) -> Result<(), Shortage> {
        let pool = self.state.address_pool_at(address);
        let pool = pool.ok_or_else(|| no_matching_pool(format!("{address} is in no pool")))?;
        if let Some(requested) = self.pool.filter(|requested| *requested != pool) {
            return Err(no_matching_pool(format!("{address} is in pool {pool}, not in pool {requested}")));
        }
        self.check_pool(pool)?;
        if mutant::is_failover_on(FailoverMutant::PoolAddressTwice) {
            return Ok(());
        }
        if !is_held && self.state.balancers().holders(address).count() >= MAX_SHARING_SERVICES {
            return Err(unavailable(format!("{address} is already shared by {MAX_SHARING_SERVICES} Services")));
        }
        let obstacle = self.state.balancers().users(address).find_map(|user| match user {
            User::Holder(other) | User::External(other) if other == self.key => None,
            User::Holder(other) => self.sharing_obstacle(other),
            _ if is_held => None,
            User::External(other) => Some(format!("an external address of {}", self.describe(other))),
            User::Node(name) => Some(format!("the address of node {name}")),
            User::Server(name) => Some(format!("the address of server {name}")),
        });
        obstacle.map_or(Ok(()), |obstacle| Err(unavailable(format!("{address} is {obstacle}"))))
    }

    /// Returns why the Service cannot share an address with one of its holders.
    fn sharing_obstacle(&self, holder: &Key) -> Option<String> {
        let object = self.state.get(holder)?;
        let other = object.as_service()?;
        let group = entries::sharing_group(self.service);
        if group.is_none() || group != entries::sharing_group(other) {
            let hint =
                format!("; to share it, give both Services the same {} annotation", annotations::ALLOW_SHARED_IP);
            let hint = if holder.namespace == self.key.namespace { hint.as_str() } else { "" };
            return Some(format!("assigned to {}{hint}", self.describe(holder)));
        }
        let (_, port) = first_common_port(self.service, other)?;
        Some(format!("assigned to {}, which also uses port {}/{}", self.describe(holder), port.port, port.protocol))
    }

    /// Names another Service, unless it is in a namespace that the reader of the message may be unable to read.
    fn describe(&self, other: &Key) -> String {
        match other.namespace == self.key.namespace {
            true => format!("Service {}", other.name),
            false => "a Service in another namespace".to_owned(),
        }
    }
}

fn family_name(ipv6: bool) -> &'static str {
    if ipv6 { "IPv6" } else { "IPv4" }
}

fn no_matching_pool(message: String) -> Shortage {
    Shortage { reason: reason::NO_MATCHING_POOL, message }
}

fn unavailable(message: String) -> Shortage {
    Shortage { reason: reason::ADDRESS_UNAVAILABLE, message }
}
