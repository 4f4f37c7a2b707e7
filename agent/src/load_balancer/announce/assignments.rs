//! Indexes the view's address assignments by address, one Service at a time. Pure.

use crate::load_balancer::announce::last_resort::UnreadyNodes;
use crate::plan::service::Protocol;
use fairlead_proto::model::assignment;
use fairlead_proto::v1::{AddressAssignment, ServiceItem};
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView, ViewChanges};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The protocols and ports that are served at an address.
pub type Ports = BTreeSet<(Protocol, u16)>;

/// Every pool address of the cluster, whichever node owns it.
#[derive(Debug, Default)]
pub struct Assignments {
    /// The pool addresses of the Services that have any.
    by_service: BTreeMap<NamespacedName, Vec<IpAddr>>,
    /// The Services of each pool address. There are several if they share it, and never none.
    by_address: BTreeMap<IpAddr, BTreeMap<NamespacedName, Usage>>,
    /// The external and load balancer addresses of the Services that have any besides their assignments.
    unassigned: BTreeMap<NamespacedName, Vec<IpAddr>>,
}

/// One Service's use of an address.
#[derive(Debug, PartialEq)]
struct Usage {
    assignment: AddressAssignment,
    ports: Ports,
    unready: UnreadyNodes,
    /// Whether it has session affinity and the `Local` policy.
    has_local_sessions: bool,
}

/// An address with one of its Services.
pub struct Assigned<'a> {
    pub ip: IpAddr,
    pub service: &'a NamespacedName,
    pub assignment: &'a AddressAssignment,
}

/// What an update has changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The addresses whose assignment may differ.
    pub addresses: BTreeSet<IpAddr>,
    /// Whether [`Assignments::ports`] may differ.
    pub ports: bool,
}

/// Queries.
impl Assignments {
    /// Returns the assignment of `ip`. Services that share an address have equal ones.
    pub fn get(&self, ip: IpAddr) -> Option<&AddressAssignment> {
        let first = self.by_address.get(&ip)?.values().next()?;
        Some(&first.assignment)
    }

    /// Returns the successors of `ip` that can serve none of its Services, for lack of an endpoint.
    pub fn unready_nodes(&self, ip: IpAddr) -> UnreadyNodes {
        let mut usages = self.by_address.get(&ip).into_iter().flat_map(BTreeMap::values);
        let mut unready = usages.next().map(|first| first.unready.clone()).unwrap_or_default();
        for usage in usages {
            unready.intersect(&usage.unready);
        }
        unready
    }

    /// Returns whether all Services of `ip` have session affinity and the `Local` policy.
    pub fn has_local_sessions(&self, ip: IpAddr) -> bool {
        self.by_address.get(&ip).is_some_and(|services| services.values().all(|usage| usage.has_local_sessions))
    }

    /// Returns whether the cluster has no pool address.
    pub fn is_empty(&self) -> bool {
        self.by_address.is_empty()
    }

    /// Returns the pool addresses of these Services.
    pub fn addresses_of(&self, services: &BTreeSet<NamespacedName>) -> BTreeSet<IpAddr> {
        services.iter().filter_map(|name| self.by_service.get(name)).flatten().copied().collect()
    }

    /// Returns each address once for each of its Services.
    pub fn iter(&self) -> impl Iterator<Item = Assigned<'_>> {
        self.by_address.iter().flat_map(|(ip, services)| {
            services.iter().map(|(service, usage)| Assigned { ip: *ip, service, assignment: &usage.assignment })
        })
    }

    /// Returns every address with the ports of all its Services, except those that may belong to another machine.
    pub fn ports(&self) -> BTreeMap<IpAddr, Ports> {
        let mut ports = BTreeMap::new();
        for (ip, services) in &self.by_address {
            if self.get(*ip).is_some_and(|assignment| !assignment.probing) {
                let of_all_services = services.values().flat_map(|usage| &usage.ports);
                ports.insert(*ip, of_all_services.copied().collect());
            }
        }
        ports
    }

    /// Returns the external and load balancer addresses that users have set themselves, and that no pool has assigned.
    pub fn user_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let addresses = self.unassigned.values().flatten().copied();
        addresses.filter(|ip| !self.by_address.contains_key(ip))
    }
}

/// Updates.
impl Assignments {
    /// Reads the Services that `touched` names.
    pub fn update(&mut self, view: &NodeView, touched: &ViewChanges) -> Changes {
        let mut changes = Changes::default();
        if touched.all {
            // Such a change does not name the Services that were deleted.
            let known = self.by_service.keys().chain(self.unassigned.keys());
            let gone: Vec<NamespacedName> = known.filter(|name| !view.services.contains_key(*name)).cloned().collect();
            for name in &gone {
                self.record(name, None, &mut changes);
            }
            for (name, service) in &view.services {
                self.record(name, Some(service), &mut changes);
            }
        }
        for name in &touched.services {
            self.record(name, view.services.get(name), &mut changes);
        }
        changes
    }

    /// Replaces what is known about a Service. `service` is `None` if it was deleted.
    fn record(&mut self, name: &NamespacedName, service: Option<&ServiceView>, changes: &mut Changes) {
        // A deleted Service is the same as one without addresses.
        let item = service.map(ServiceView::item).unwrap_or_default();
        let mut assigned = Vec::new();
        for assignment in assignment::from_item(&item) {
            let Some(ip) = parse_unicast(&assignment.ip) else { continue };
            assigned.push(ip);
            let unready = service.map(|service| UnreadyNodes::new(name, service, ip, &assignment.backups));
            let usage = Usage {
                assignment,
                ports: ports_of(&item),
                unready: unready.unwrap_or_default(),
                has_local_sessions: item.external_local && item.affinity_seconds > 0,
            };
            self.set_usage(ip, name, usage, changes);
        }
        let assigned_before = self.by_service.remove(name).unwrap_or_default();
        for ip in assigned_before {
            if !assigned.contains(&ip) {
                self.remove_usage(ip, name, changes);
            }
        }

        let external = item.external_ips.iter().chain(&item.load_balancer_ips);
        let external = external.filter_map(|text| parse_unicast(text));
        let unassigned: Vec<IpAddr> = external.filter(|ip| !assigned.contains(ip)).collect();
        if unassigned.is_empty() {
            self.unassigned.remove(name);
        } else {
            self.unassigned.insert(name.clone(), unassigned);
        }
        if !assigned.is_empty() {
            self.by_service.insert(name.clone(), assigned);
        }
    }

    fn set_usage(&mut self, ip: IpAddr, name: &NamespacedName, new: Usage, changes: &mut Changes) {
        let services = self.by_address.entry(ip).or_default();
        let old = services.get(name);
        // Most changes of a Service concern only its endpoints.
        if old == Some(&new) {
            return;
        }
        // `probing` decides whether the address has any ports.
        let has_same_ports =
            old.is_some_and(|old| old.ports == new.ports && old.assignment.probing == new.assignment.probing);
        if !has_same_ports {
            changes.ports = true;
        }
        changes.addresses.insert(ip);
        services.insert(name.clone(), new);
    }

    fn remove_usage(&mut self, ip: IpAddr, name: &NamespacedName, changes: &mut Changes) {
        let Some(services) = self.by_address.get_mut(&ip) else { return };
        services.remove(name);
        if services.is_empty() {
            self.by_address.remove(&ip);
        }
        changes.ports = true;
        changes.addresses.insert(ip);
    }
}

/// Returns the ports of a Service. The servers admit no invalid ones, so skipping those needs no log message.
fn ports_of(item: &ServiceItem) -> Ports {
    let mut ports = Ports::new();
    for port in &item.ports {
        if let Some(protocol) = Protocol::from_kubernetes(&port.protocol)
            && let Ok(number) = u16::try_from(port.port)
        {
            ports.insert((protocol, number));
        }
    }
    ports
}

/// Parses an address that a host can answer for. Anything else is skipped, because no client can ask for it.
fn parse_unicast(text: &str) -> Option<IpAddr> {
    let ip: IpAddr = text.parse().ok()?;
    let is_unicast = !ip.is_unspecified() && !ip.is_loopback() && !ip.is_multicast();
    is_unicast.then_some(ip)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::ServicePort;
    use fairlead_proto::view::EndpointList;

    const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 200));

    fn put(view: &mut NodeView, name: &str, ip: &str, node: &str, port: i32) -> ViewChanges {
        let assigned = AddressAssignment { ip: ip.into(), nodes: vec![node.into()], ..AddressAssignment::default() };
        let item = ServiceItem {
            annotations: [(assignment::ITEM_KEY.to_owned(), assignment::encode(&[assigned]))].into(),
            ports: vec![ServicePort { port, protocol: "TCP".into(), ..ServicePort::default() }],
            ..ServiceItem::default()
        };
        let name = NamespacedName::new("default", name);
        view.services.insert(name.clone(), ServiceView::new(&item, EndpointList::default()));
        ViewChanges { services: [name].into(), ..ViewChanges::default() }
    }

    #[test]
    fn reports_only_real_changes() {
        let (mut view, mut assignments) = (NodeView::default(), Assignments::default());
        let mut update = |node, port| {
            let touched = put(&mut view, "web", "192.0.2.200", node, port);
            let changes = assignments.update(&view, &touched);
            (changes.addresses.contains(&IP), changes.ports)
        };
        assert_eq!(update("n1", 80), (true, true));
        assert_eq!(update("n1", 80), (false, false));
        assert_eq!(update("n2", 80), (true, false));
        assert_eq!(update("n2", 81), (true, true));
    }

    #[test]
    fn shared_address_lasts_until_its_last_service_is_gone() {
        let (mut view, mut assignments) = (NodeView::default(), Assignments::default());
        let all = ViewChanges { all: true, ..ViewChanges::default() };
        put(&mut view, "a", "192.0.2.200", "n1", 80);
        put(&mut view, "b", "192.0.2.200", "n1", 443);
        assignments.update(&view, &all);
        assert_eq!(Vec::from_iter(assignments.ports()), [(IP, [(Protocol::Tcp, 80), (Protocol::Tcp, 443)].into())]);
        view.services.pop_first();
        assignments.update(&view, &all);
        assert_eq!(Vec::from_iter(assignments.ports()), [(IP, [(Protocol::Tcp, 443)].into())]);
        view.services.clear();
        assert_eq!(assignments.update(&view, &all), Changes { addresses: [IP].into(), ports: true });
        assert!(assignments.get(IP).is_none() && assignments.by_service.is_empty());
    }

    #[test]
    fn ignores_unusable_addresses() {
        let (mut view, mut assignments) = (NodeView::default(), Assignments::default());
        for ip in ["", "0.0.0.0", "127.0.0.1", "ff02::1", "192.0.2.1 }; flush ruleset"] {
            let touched = put(&mut view, "web", ip, "n1", 80);
            assert_eq!(assignments.update(&view, &touched), Changes::default(), "{ip}");
        }
    }
}
