//! The content of the cluster's zone, indexed for lookups. Servers and agents build it from the same updates.
//!
//! Invariants:
//! - Applying the result of [`ZoneData::to_updates`] to any zone yields an equal zone.
//! - Any update can be applied. Entries that are not valid are skipped.
//! - An update costs O(log n) per entry.

use crate::service::{PortLists, Service, decode_address, encode_address};
use crate::zone::{BadZone, Zone};
use fairlead_proto::v1::{ZoneNode, ZonePod, ZoneService, ZoneSettings, ZoneUpdate};
use ipnet::IpNet;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

/// Number of Services, endpoints and pods after which a part of a complete zone ends.
const ITEMS_PER_PART: usize = 2_000;

/// The cluster's zone at one revision.
#[derive(Clone, Debug)]
pub struct ZoneData {
    zone: Zone,
    settings: ZoneSettings,
    service_ranges: Vec<IpNet>,
    servers: Vec<IpAddr>,
    revision: u64,
    namespaces: HashSet<Arc<str>>,
    /// The Services by `name.namespace`. A hash map, because every query looks one up and no result depends on the order.
    services: HashMap<Arc<str>, Service>,
    /// The Services by ClusterIP, and the headless ones by the addresses of their endpoints.
    services_by_address: BTreeSet<(IpAddr, Arc<str>)>,
    /// The number of pods by address and namespace.
    pods: BTreeMap<(IpAddr, Arc<str>), u32>,
    nodes: BTreeMap<String, Vec<IpNet>>,
    /// The networks of all nodes by prefix length, each with the number of nodes that have it.
    node_networks: BTreeMap<u8, HashMap<IpNet, u32>>,
    port_lists: PortLists,
}

impl ZoneData {
    /// Creates a zone whose content is not known yet.
    #[must_use]
    pub fn new(zone: Zone) -> Self {
        Self {
            zone,
            settings: ZoneSettings::default(),
            service_ranges: Vec::new(),
            servers: Vec::new(),
            revision: 0,
            namespaces: HashSet::new(),
            services: HashMap::new(),
            services_by_address: BTreeSet::new(),
            pods: BTreeMap::new(),
            nodes: BTreeMap::new(),
            node_networks: BTreeMap::new(),
            port_lists: PortLists::default(),
        }
    }

    /// Returns the zone's name and TTL.
    #[must_use]
    pub fn zone(&self) -> &Zone {
        &self.zone
    }

    /// Returns the settings that were last applied.
    #[must_use]
    pub fn settings(&self) -> &ZoneSettings {
        &self.settings
    }

    /// Returns the cluster revision that the content reflects.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns false until the content of an initialized cluster has arrived. Before that, no name is known not to
    /// exist.
    #[must_use]
    pub fn is_initialized(&self) -> bool {
        !self.settings.cluster_id.is_empty()
    }

    /// Replaces the settings.
    ///
    /// # Errors
    /// Returns [`BadZone`], and changes nothing, if the domain is invalid.
    pub fn set_settings(&mut self, settings: ZoneSettings) -> Result<(), BadZone> {
        self.zone = Zone::new(&settings.domain, settings.ttl_seconds)?;
        self.service_ranges = settings.service_cidrs.iter().filter_map(|range| range.parse().ok()).collect();
        self.servers = settings.servers.iter().filter_map(|address| address.parse().ok()).collect();
        self.settings = settings;
        Ok(())
    }

    /// Applies an update, or one part of a complete zone.
    pub fn apply(&mut self, update: &ZoneUpdate) {
        if update.reset {
            let old = std::mem::replace(self, Self::new(self.zone.clone()));
            (self.settings, self.service_ranges, self.servers) = (old.settings, old.service_ranges, old.servers);
        }
        self.revision = update.revision;
        for namespace in &update.removed_namespaces {
            self.namespaces.remove(namespace.as_str());
        }
        self.namespaces.extend(update.namespaces.iter().map(|namespace| namespace.as_str().into()));
        update.removed_services.iter().for_each(|name| self.remove_service(name));
        update.services.iter().for_each(|service| self.update_service(service));
        update.removed_pods.iter().for_each(|pod| self.count_pod(pod, -1));
        update.pods.iter().for_each(|pod| self.count_pod(pod, 1));
        self.update_nodes(&update.nodes, &update.removed_nodes);
    }

    fn remove_service(&mut self, name: &str) {
        let Some((name, service)) = self.services.remove_entry(name) else { return };
        let endpoints = service.endpoints.keys().filter(|_| service.is_headless()).map(|endpoint| endpoint.address);
        for address in endpoints.chain(service.cluster_ips().iter().copied()) {
            self.services_by_address.remove(&(address, name.clone()));
        }
    }

    fn update_service(&mut self, update: &ZoneService) {
        let existing = self.services.remove_entry(update.name.as_str());
        let (name, mut service) = existing.unwrap_or_else(|| (update.name.as_str().into(), Service::default()));
        let (was_headless, mut affected) = (service.is_headless(), service.cluster_ips().to_vec());
        service.apply(update, &mut self.port_lists);
        affected.extend(service.cluster_ips());
        if was_headless {
            let changed = update.endpoints.iter().chain(&update.removed_endpoints);
            affected.extend(changed.filter_map(|endpoint| decode_address(&endpoint.address)));
        }
        if was_headless != service.is_headless() {
            affected.extend(service.endpoints.keys().map(|endpoint| endpoint.address));
        }
        for address in affected {
            let is_named = service.cluster_ips().contains(&address)
                || (service.is_headless() && service.endpoints_at(address).next().is_some());
            if is_named {
                self.services_by_address.insert((address, name.clone()));
            } else {
                self.services_by_address.remove(&(address, name.clone()));
            }
        }
        self.services.insert(name, service);
    }

    fn count_pod(&mut self, pod: &ZonePod, change: i32) {
        let Some(address) = decode_address(&pod.address) else { return };
        let namespace = self.namespaces.get(pod.namespace.as_str()).cloned();
        let entry = self.pods.entry((address, namespace.unwrap_or_else(|| pod.namespace.as_str().into())));
        match entry {
            Entry::Occupied(entry) if change < 0 && *entry.get() == 1 => drop(entry.remove()),
            Entry::Vacant(_) if change < 0 => {}
            entry => {
                let count = entry.or_default();
                *count = count.saturating_add_signed(change);
            }
        }
    }

    fn update_nodes(&mut self, nodes: &[ZoneNode], removed: &[String]) {
        for name in removed {
            for network in self.nodes.remove(name).unwrap_or_default() {
                self.count_node_network(network, -1);
            }
        }
        for node in nodes {
            let networks: Vec<IpNet> = node.cidrs.iter().filter_map(|cidr| cidr.parse().ok()).collect();
            networks.iter().for_each(|network| self.count_node_network(*network, 1));
            for network in self.nodes.insert(node.name.clone(), networks).unwrap_or_default() {
                self.count_node_network(network, -1);
            }
        }
    }

    fn count_node_network(&mut self, network: IpNet, change: i32) {
        let networks = self.node_networks.entry(network.prefix_len()).or_default();
        let count = networks.entry(network.trunc()).or_default();
        *count = count.saturating_add_signed(change);
        if *count == 0 {
            networks.remove(&network.trunc());
        }
    }

    /// Returns the complete zone in parts of bounded size. A Service's endpoints are never split.
    pub fn to_updates(&self) -> impl Iterator<Item = ZoneUpdate> {
        let revision = self.revision;
        let encode_node = |(name, cidrs): (&String, &Vec<IpNet>)| ZoneNode {
            name: name.clone(),
            cidrs: cidrs.iter().map(ToString::to_string).collect(),
        };
        let first = ZoneUpdate {
            revision,
            reset: true,
            more: true,
            namespaces: self.namespaces.iter().map(ToString::to_string).collect(),
            nodes: self.nodes.iter().map(encode_node).collect(),
            ..ZoneUpdate::default()
        };
        let mut services = self.services.iter();
        let mut pods = self.pods.iter().flat_map(|((address, namespace), count)| {
            let pod = ZonePod { namespace: namespace.to_string(), address: encode_address(*address) };
            std::iter::repeat_n(pod, *count as usize)
        });
        std::iter::successors(Some(first), move |previous| {
            let mut part = previous.more.then(|| ZoneUpdate { revision, ..ZoneUpdate::default() })?;
            let mut items = 0;
            while items < ITEMS_PER_PART
                && let Some((name, service)) = services.next()
            {
                items += 1 + service.endpoints.len();
                part.services.push(service.to_update(name));
            }
            part.pods.extend(pods.by_ref().take(ITEMS_PER_PART.saturating_sub(items)));
            part.more = items + part.pods.len() >= ITEMS_PER_PART;
            Some(part)
        })
    }

    /// Returns whether `address` belongs to a member, a node, a node's pod CIDR or a pod.
    #[must_use]
    pub fn is_cluster_address(&self, address: IpAddr) -> bool {
        let has_address = |(length, networks): (&u8, &HashMap<IpNet, u32>)| {
            IpNet::new(address, *length).is_ok_and(|network| networks.contains_key(&network.trunc()))
        };
        self.node_networks.iter().any(has_address)
            || self.servers.contains(&address)
            || self.pod_namespaces(address).next().is_some()
    }

    /// Returns whether `address` is a node's own, and not merely in its pod range.
    pub(crate) fn is_node_address(&self, address: IpAddr) -> bool {
        let network = IpNet::from(address);
        self.node_networks.get(&network.prefix_len()).is_some_and(|networks| networks.contains_key(&network))
    }

    /// Returns the name of each Service, as `name.namespace`.
    pub(crate) fn service_names(&self) -> impl Iterator<Item = &str> {
        self.services.keys().map(|name| &**name)
    }

    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Returns whether an address in `network` has a PTR record, or is in a Service range.
    pub(crate) fn has_names_in(&self, network: IpNet) -> bool {
        let next = self.services_by_address.range((network.network(), Arc::default())..).next();
        next.is_some_and(|(address, _)| network.contains(address))
            || self.service_ranges.iter().any(|range| network.contains(range))
    }

    pub(crate) fn has_namespace(&self, namespace: &str) -> bool {
        self.namespaces.contains(namespace)
    }

    /// Returns the Service `name.namespace`, and the stored copy of that name.
    pub(crate) fn service(&self, name: &str) -> Option<(&str, &Service)> {
        self.services.get_key_value(name).map(|(name, service)| (&**name, service))
    }

    pub(crate) fn service_range(&self, address: IpAddr) -> Option<IpNet> {
        self.service_ranges.iter().copied().find(|range| range.contains(&address))
    }

    /// Returns the Service with this ClusterIP, and the headless Services that have an endpoint at this address.
    pub(crate) fn services_at(&self, address: IpAddr) -> impl Iterator<Item = (&str, &Service)> {
        let entries = self.services_by_address.range((address, Arc::default())..);
        entries.take_while(move |(found, _)| *found == address).filter_map(|(_, name)| self.service(name))
    }

    /// Returns the namespaces that have a pod at this address.
    pub(crate) fn pod_namespaces(&self, address: IpAddr) -> impl Iterator<Item = &str> {
        let entries = self.pods.range((address, Arc::default())..).map(|(key, _)| key);
        entries.take_while(move |(found, _)| *found == address).map(|(_, namespace)| &**namespace)
    }
}

impl PartialEq for ZoneData {
    fn eq(&self, other: &Self) -> bool {
        (self.revision, &self.settings, &self.namespaces) == (other.revision, &other.settings, &other.namespaces)
            && (&self.services, &self.services_by_address) == (&other.services, &other.services_by_address)
            && (&self.pods, &self.nodes) == (&other.pods, &other.nodes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;
    use proptest::prelude::*;

    fn copy_of(data: &ZoneData) -> ZoneData {
        let mut copy = fixtures::state_dual();
        copy.set_settings(data.settings().clone()).unwrap();
        data.to_updates().for_each(|part| copy.apply(&part));
        copy
    }

    #[test]
    fn complete_zone_is_split_into_parts() {
        let mut data = fixtures::state_with_endpoints(3000);
        let pods = (0..5000_u32).map(|index| fixtures::pod("shop", &IpAddr::V4((index / 2).into()).to_string()));
        data.apply(&ZoneUpdate { revision: 9, pods: pods.collect(), ..ZoneUpdate::default() });
        let parts: Vec<_> = data.to_updates().map(|part| (part.reset, part.more, part.pods.len())).collect();
        assert_eq!(
            parts,
            [(true, true, 0), (false, true, 0), (false, true, 2000), (false, true, 2000), (false, false, 1002)]
        );
        assert_eq!(copy_of(&data), data);
    }

    #[test]
    fn recognizes_cluster_addresses() {
        let mut data = fixtures::state();
        let known = |data: &ZoneData, address: &str| data.is_cluster_address(address.parse().unwrap());
        for address in ["10.0.0.11", "10.0.0.21", "fd00::21", "10.245.3.200", "10.244.1.2"] {
            assert!(known(&data, address), "{address}");
        }
        // A neighbour of a node, a ClusterIP, and an endpoint that is not a pod.
        for address in ["10.0.0.22", "10.245.4.0", "fd00::22", "10.96.0.10", "10.244.1.7", "0.0.0.0"] {
            assert!(!known(&data, address), "{address}");
        }
        data.apply(&ZoneUpdate { removed_nodes: vec!["node1".into()], ..ZoneUpdate::default() });
        assert!(!known(&data, "10.0.0.21"));
    }

    #[test]
    fn shared_pod_address_lasts_until_its_last_pod_is_removed() {
        let (mut data, pod) = (fixtures::state(), fixtures::pod("shop", "192.0.2.9"));
        data.apply(&ZoneUpdate { pods: vec![pod.clone(), pod.clone()], ..ZoneUpdate::default() });
        for expected in [true, false, false] {
            data.apply(&ZoneUpdate { removed_pods: vec![pod.clone()], ..ZoneUpdate::default() });
            assert_eq!(data.is_cluster_address("192.0.2.9".parse().unwrap()), expected);
        }
    }

    fn arb_update() -> impl Strategy<Value = ZoneUpdate> {
        let endpoint = (1..4, prop::sample::select(vec!["", "a"]))
            .prop_map(|(last, hostname)| fixtures::endpoint(&format!("10.244.0.{last}"), hostname, &[]));
        let endpoints = || prop::collection::vec(endpoint.clone(), 0..3);
        let cluster_ips = prop::sample::select(vec![&[][..], &["10.96.0.1"], &["10.96.0.2"]]);
        (prop::sample::select(vec!["a", "b"]), cluster_ips, endpoints(), endpoints(), 0..5).prop_map(
            |(name, cluster_ips, endpoints, removed_endpoints, action)| match action {
                0 => ZoneUpdate { removed_services: vec![format!("{name}.shop")], ..ZoneUpdate::default() },
                _ => {
                    let service =
                        ZoneService { removed_endpoints, ..fixtures::service(name, cluster_ips, &[], endpoints) };
                    ZoneUpdate { services: vec![service], ..ZoneUpdate::default() }
                }
            },
        )
    }

    proptest! {
        #[test]
        fn indexes_equal_those_of_a_rebuilt_zone(updates in prop::collection::vec(arb_update(), 0..12)) {
            let mut data = fixtures::state();
            updates.iter().for_each(|update| data.apply(update));
            prop_assert_eq!(copy_of(&data), data);
        }
    }
}
