//! Indexes the view's address assignments by address, one Service at a time. Pure.

use crate::plan::service::Protocol;
use fairlead_proto::model::assignment;
use fairlead_proto::v1::AddressAssignment;
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView, ViewChanges};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The protocols and ports that are served at an address.
pub type Ports = BTreeSet<(Protocol, u16)>;

/// Every pool address of the cluster, whichever node owns it.
#[derive(Debug, Default)]
pub struct Assignments {
    by_service: BTreeMap<NamespacedName, Vec<IpAddr>>,
    by_address: BTreeMap<IpAddr, BTreeMap<NamespacedName, (AddressAssignment, Ports)>>,
    /// The external and load balancer addresses of the Services that have any besides their assignments.
    unassigned: BTreeMap<NamespacedName, Vec<IpAddr>>,
}

/// What an update has changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The addresses whose assignment may differ.
    pub addresses: BTreeSet<IpAddr>,
    /// Whether [`Assignments::ports`] may differ.
    pub ports: bool,
}

impl Assignments {
    /// Reads the Services that `touched` names.
    pub fn update(&mut self, view: &NodeView, touched: &ViewChanges) -> Changes {
        let mut changes = Changes::default();
        if touched.all {
            let is_gone = |name: &&NamespacedName| !view.services.contains_key(*name);
            let gone: Vec<NamespacedName> =
                self.by_service.keys().chain(self.unassigned.keys()).filter(is_gone).cloned().collect();
            gone.iter().for_each(|name| self.record(name, None, &mut changes));
            view.services.iter().for_each(|(name, service)| self.record(name, Some(service), &mut changes));
        }
        touched.services.iter().for_each(|name| self.record(name, view.services.get(name), &mut changes));
        changes
    }

    /// Returns the assignment of `ip`. Services that share an address have equal ones.
    pub fn get(&self, ip: IpAddr) -> Option<&AddressAssignment> {
        self.by_address.get(&ip)?.values().next().map(|(assignment, _)| assignment)
    }

    /// Returns whether a Service has an address from a pool.
    pub fn has_service(&self, name: &NamespacedName) -> bool {
        self.by_service.contains_key(name)
    }

    /// Returns each address once for each of its Services.
    pub fn iter(&self) -> impl Iterator<Item = (IpAddr, &NamespacedName, &AddressAssignment)> {
        let addresses = self.by_address.iter();
        addresses.flat_map(|(ip, services)| services.iter().map(|(name, (assignment, _))| (*ip, name, assignment)))
    }

    /// Returns every address with the ports of all its Services, except those that may belong to another machine.
    pub fn ports(&self) -> impl Iterator<Item = (IpAddr, Ports)> {
        let addresses = self.by_address.iter().filter(|(ip, _)| self.get(**ip).is_some_and(|known| !known.probing));
        addresses.map(|(ip, services)| (*ip, services.values().flat_map(|(_, ports)| ports).copied().collect()))
    }

    /// Returns the external and load balancer addresses that users have set themselves.
    pub fn user_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.unassigned.values().flatten().copied().filter(|ip| !self.by_address.contains_key(ip))
    }

    fn record(&mut self, name: &NamespacedName, service: Option<&ServiceView>, changes: &mut Changes) {
        let item = service.map(ServiceView::item).unwrap_or_default();
        let ports = item.ports.iter();
        let ports =
            ports.filter_map(|port| Protocol::from_kubernetes(&port.protocol).zip(u16::try_from(port.port).ok()));
        let mut addresses = Vec::new();
        for assignment in assignment::from_item(&item) {
            let Some(ip) = assignment.ip.parse().ok().filter(is_unicast) else { continue };
            addresses.push(ip);
            let (services, new) = (self.by_address.entry(ip).or_default(), (assignment, ports.clone().collect()));
            let old = services.get(name);
            if old != Some(&new) {
                changes.ports |= old.is_none_or(|(old, old_ports)| *old_ports != new.1 || old.probing != new.0.probing);
                changes.addresses.insert(ip);
                services.insert(name.clone(), new);
            }
        }
        for ip in self.by_service.remove(name).into_iter().flatten().filter(|ip| !addresses.contains(ip)) {
            let Some(services) = self.by_address.get_mut(&ip) else { continue };
            services.remove(name);
            if services.is_empty() {
                self.by_address.remove(&ip);
            }
            changes.ports = true;
            changes.addresses.insert(ip);
        }
        let external = item.external_ips.iter().chain(&item.load_balancer_ips).filter_map(|ip| ip.parse().ok());
        let unassigned: Vec<IpAddr> = external.filter(|ip| is_unicast(ip) && !addresses.contains(ip)).collect();
        if unassigned.is_empty() {
            self.unassigned.remove(name);
        } else {
            self.unassigned.insert(name.clone(), unassigned);
        }
        if !addresses.is_empty() {
            self.by_service.insert(name.clone(), addresses);
        }
    }
}

fn is_unicast(ip: &IpAddr) -> bool {
    !ip.is_unspecified() && !ip.is_loopback() && !ip.is_multicast()
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{ServiceItem, ServicePort};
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
