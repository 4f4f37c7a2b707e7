//! The entries that each record contributes to the index, and the properties of a Service from which they follow.

use crate::derive;
use fairlead_proto::internal::v1::Member;
use fairlead_proto::model::pool::{self, AddressRange};
use fairlead_proto::model::{Key, annotations, host};
use fairlead_proto::v1::{AddressAssignment, AddressPool, LoadBalancerIngress, Node, Object, Service, object};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// The label of a Service that another proxy implements. Nodes do not program it, so none could announce its address.
const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";

/// Who uses an address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum User {
    /// A Service to which a pool has assigned it.
    Holder(Key),
    /// A Service that lists it in `externalIPs`, or in an ingress entry that a client wrote.
    External(Key),
    Node(String),
    Server(String),
}

/// The properties of a node, apart from its lease, that decide whether it may announce an address.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Announcer {
    pub layer2: bool,
    pub routed: bool,
    pub drained: bool,
    pub takeover: bool,
    pub fallbacks: bool,
    /// Whether the host has an address hook, if its agent has said so.
    pub address_hook: Option<bool>,
    /// The Services that the node cannot serve, as `namespace/name` and in order.
    pub unserved: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub interfaces: BTreeSet<String>,
    pub subnets: BTreeSet<IpNet>,
}

impl Announcer {
    /// Returns true if the node has reported that it cannot serve a Service, given as `namespace/name`.
    pub(crate) fn fails(&self, service: &String) -> bool {
        self.unserved.len() >= host::MAX_SERVICES || self.unserved.binary_search(service).is_ok()
    }

    pub(crate) fn has_subnet(&self, address: IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(&address))
    }
}

/// Services that wait for an address from the same pools.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Queue {
    pub class: String,
    pub ipv6: bool,
}

/// A place in a [`Queue`]: a Service's creation timestamp and key.
pub(crate) type Place = (String, Key);

/// The namespace and sharing key of Services that may share an address.
pub(crate) type SharingGroup = (String, String);

/// One fact in the index. The order of the fields is the order of lookups.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Entry {
    /// A range of the named pool.
    Range(AddressRange, String),
    /// A pool's range, with its position in `spec.addresses`.
    PoolRange(String, usize, AddressRange),
    Used(IpAddr, User),
    /// An address that the named pool has assigned.
    Assigned(String, IpAddr),
    /// A node announces an address. The flag is set if it does so by a route.
    Announced(String, bool, IpAddr),
    /// An address that has fewer announcing nodes than it could have, or whose nodes may have only terminating
    /// endpoints. Any node that becomes available may be a better choice.
    Vacant(IpAddr),
    /// A node is a successor for an address.
    Successor(String, IpAddr),
    /// A Service prefers a node for its address.
    Preferred(String, IpAddr),
    /// An address that has fewer successors than it could have.
    LacksSuccessors(IpAddr),
    /// An address that another machine uses, with the address that a Service has instead.
    Skipped(IpAddr, IpAddr),
    /// An address of a Service with `externalTrafficPolicy: Local`.
    Local(Key, IpAddr),
    /// The same, if the Service may share it. Its owner and successors may have no endpoint of that Service.
    SharedLocal(IpAddr),
    Waiting(Queue, Place),
    Shared(SharingGroup, IpAddr),
    WaitingToShare(SharingGroup, Key),
    Announcer(String, Arc<Announcer>),
}

/// Returns the entries that an object contributes.
pub(crate) fn entries_of(key: &Key, object: Option<&Object>) -> BTreeSet<Entry> {
    match object.and_then(|object| object.kind.as_ref()) {
        Some(object::Kind::Service(service)) => service_entries(key, service),
        Some(object::Kind::Node(node)) => node_entries(&key.name, node),
        Some(object::Kind::AddressPool(pool)) => pool_entries(&key.name, pool),
        _ => BTreeSet::new(),
    }
}

/// Returns the entries that a member contributes. An address with a host name contributes none.
pub(crate) fn member_entries(member: Option<&Member>) -> BTreeSet<Entry> {
    let Some(member) = member else { return BTreeSet::new() };
    let sockets = [&member.peer_address, &member.grpc_address].map(|text| text.parse::<SocketAddr>());
    sockets.into_iter().flatten().map(|socket| Entry::Used(socket.ip(), User::Server(member.name.clone()))).collect()
}

fn pool_entries(name: &str, pool: &AddressPool) -> BTreeSet<Entry> {
    let ranges = pool.spec.as_ref().and_then(|spec| pool::parse_addresses(&spec.addresses).ok());
    let entries = |(index, range): (usize, AddressRange)| {
        [Entry::Range(range, name.to_owned()), Entry::PoolRange(name.to_owned(), index, range)]
    };
    ranges.into_iter().flatten().enumerate().flat_map(entries).collect()
}

fn node_entries(name: &str, node: &Node) -> BTreeSet<Entry> {
    let addresses = node.status.iter().flat_map(|status| &status.addresses).filter(|entry| entry.r#type != "Hostname");
    let addresses = addresses.filter_map(|entry| entry.address.parse::<IpAddr>().ok());
    let used = addresses.map(|address| Entry::Used(address, User::Node(name.to_owned())));
    let support = host::stored_report(node).failover.filter(|support| support.layer2 || support.routed);
    let announcer = support.map(|support| {
        let subnets = support.interfaces.iter().flat_map(|interface| &interface.subnets);
        Announcer {
            layer2: support.layer2,
            routed: support.routed,
            drained: derive::is_draining(node),
            takeover: support.takeover,
            fallbacks: support.fallbacks,
            address_hook: support.address_hook,
            unserved: support.unserved_services.clone(),
            labels: node.metadata.as_ref().map(|metadata| metadata.labels.clone()).unwrap_or_default(),
            interfaces: support.interfaces.iter().map(|interface| interface.name.clone()).collect(),
            subnets: subnets.filter_map(|text| text.parse::<IpNet>().ok()).map(|subnet| subnet.trunc()).collect(),
        }
    });
    used.chain(announcer.map(|announcer| Entry::Announcer(name.to_owned(), Arc::new(announcer)))).collect()
}

fn service_entries(key: &Key, service: &Service) -> BTreeSet<Entry> {
    let external_ips = service.spec.iter().flat_map(|spec| &spec.external_ips);
    let external = external_ips.chain(client_ingress(service).map(|entry| &entry.ip));
    let external = external.filter_map(|text| text.parse::<IpAddr>().ok());
    let mut entries: BTreeSet<Entry> = external.map(|ip| Entry::Used(ip, User::External(key.clone()))).collect();
    if !uses_pools(service) {
        return entries;
    }
    let group = sharing_group(service);
    for assignment in &service.assignments {
        let Ok(address) = assignment.ip.parse::<IpAddr>() else { continue };
        entries.insert(Entry::Used(address, User::Holder(key.clone())));
        entries.insert(Entry::Assigned(assignment.pool.clone(), address));
        add_node_entries(&mut entries, address, assignment, is_local(service));
        let preferred = service.metadata.iter().flat_map(annotations::preferred_nodes);
        entries.extend(preferred.map(|node| Entry::Preferred(node, address)));
        let skipped = assignment.skipped.iter().filter_map(|skipped| skipped.ip.parse().ok());
        entries.extend(skipped.map(|skipped| Entry::Skipped(skipped, address)));
        entries.extend(is_local(service).then(|| Entry::Local(key.clone(), address)));
        if is_local(service) && group.is_some() {
            entries.insert(Entry::SharedLocal(address));
        }
        entries.extend(group.clone().map(|group| Entry::Shared(group, address)));
    }
    let is_temporary = |held: &AddressAssignment| is_blocked(held) || requests_another(service, held);
    for ipv6 in families(service).filter(|ipv6| assignment_of(service, *ipv6).is_none_or(is_temporary)) {
        entries.insert(Entry::Waiting(Queue { class: class_of(service).to_owned(), ipv6 }, place_of(key, service)));
        entries.extend(group.clone().map(|group| Entry::WaitingToShare(group, key.clone())));
    }
    entries
}

/// Returns the addresses that a Service requests.
pub(crate) fn requested_addresses(service: &Service) -> Vec<IpAddr> {
    match service.metadata.as_ref().and_then(|metadata| metadata.annotations.get(annotations::LOAD_BALANCER_IPS)) {
        Some(value) => pool::parse_load_balancer_ips(value).unwrap_or_default(),
        None => service.spec.iter().filter_map(|spec| spec.load_balancer_ip.parse().ok()).collect(),
    }
}

pub(crate) fn requested_pool(service: &Service) -> Option<&str> {
    service.metadata.as_ref()?.annotations.get(annotations::ADDRESS_POOL).map(String::as_str)
}

/// Returns whether a Service requests another address or pool than the one that it holds.
fn requests_another(service: &Service, held: &AddressAssignment) -> bool {
    let Ok(address) = held.ip.parse::<IpAddr>() else { return false };
    let is_another = |requested: &IpAddr| requested.is_ipv6() == address.is_ipv6() && *requested != address;
    requested_addresses(service).iter().any(is_another) || requested_pool(service).is_some_and(|pool| pool != held.pool)
}

fn add_node_entries(entries: &mut BTreeSet<Entry>, address: IpAddr, assignment: &AddressAssignment, is_local: bool) {
    let AddressAssignment { nodes, routed, successors, generation, .. } = assignment;
    entries.extend(nodes.iter().map(|node| Entry::Announced(node.clone(), *routed, address)));
    entries.extend(successors.iter().map(|node| Entry::Successor(node.clone(), address)));
    let lacks_successors = *generation != 0 && successors.len() < pool::MAX_SUCCESSORS;
    entries.extend(lacks_successors.then_some(Entry::LacksSuccessors(address)));
    // A successor with ready endpoints would have replaced an owner that has none. Where successors may lack them, every
    // change of a node affects all Local addresses anyway.
    let may_be_terminating = is_local && (*routed || lacks_successors);
    let wanted_nodes = if *routed && !assignment.single_owner { pool::MAX_ROUTED_NODES } else { 1 };
    entries.extend((nodes.len() < wanted_nodes || may_be_terminating).then_some(Entry::Vacant(address)));
}

/// Returns true if the address was never announced because another machine uses it. Its Service waits for another.
pub(crate) fn is_blocked(assignment: &AddressAssignment) -> bool {
    assignment.probing && !assignment.conflict.is_empty()
}

/// Returns true if pools serve the Service. They leave alone a Service to which a client gave an address first.
pub(crate) fn uses_pools(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| spec.is_load_balancer())
        && service.metadata.as_ref().is_some_and(|metadata| !metadata.labels.contains_key(PROXY_NAME_LABEL))
        && (!service.assignments.is_empty() || client_ingress(service).next().is_none())
}

/// Returns the ingress entries that are not those of the Service's assignments.
pub(crate) fn client_ingress(service: &Service) -> impl Iterator<Item = &LoadBalancerIngress> {
    let ingress = service.status.iter().flat_map(|status| &status.load_balancer).flat_map(|status| &status.ingress);
    ingress.filter(|entry| service.assignments.iter().all(|assignment| assignment.ip != entry.ip))
}

/// Returns, for each of a Service's IP families in order, whether it is IPv6.
pub(crate) fn families(service: &Service) -> impl Iterator<Item = bool> {
    service.spec.iter().flat_map(|spec| &spec.ip_families).map(|family| family == "IPv6")
}

/// Returns a Service's assignment of one family.
pub(crate) fn assignment_of(service: &Service, ipv6: bool) -> Option<&AddressAssignment> {
    service.assignments.iter().find(|assignment| assignment.ip.contains(':') == ipv6)
}

pub(crate) fn place_of(key: &Key, service: &Service) -> Place {
    (service.metadata.as_ref().map(|metadata| metadata.creation_timestamp.clone()).unwrap_or_default(), key.clone())
}

pub(crate) fn class_of(service: &Service) -> &str {
    service.spec.as_ref().and_then(|spec| spec.load_balancer_class.as_deref()).unwrap_or_default()
}

pub(crate) fn is_local(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| spec.is_external_traffic_local())
}

pub(crate) fn sharing_group(service: &Service) -> Option<SharingGroup> {
    let metadata = service.metadata.as_ref()?;
    Some((metadata.namespace.clone(), metadata.annotations.get(annotations::ALLOW_SHARED_IP)?.clone()))
}
