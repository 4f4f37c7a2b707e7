//! Finds out which clients and endpoints are behind this host, so that only the other connections are masqueraded.
//!
//! A connection to a ClusterIP works with its client's address only if the reply passes this host too. The host's own
//! routes show that for its containers, and rule it out for two machines on the cluster's network. For any other network,
//! such as a VPN, it depends on the routes of the other hosts.
//!
//! `survey` reads the host's routes, and plans a probe for each such network. `probe` sends those. [`Tracker`] connects
//! both to the reconcile loop.

mod probe;
mod survey;

pub(super) use probe::Prober;

use crate::kernel::linux::{RouteSocket, in_namespace, sysctl};
use crate::kernel::network::Network;
use crate::kernel::snapshot::Link;
use crate::plan::{Family, NodeFacts};
use fairlead_proto::v1::NodeItem;
use probe::{Probe, ReturnPaths};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use survey::Survey;
use tokio::sync::watch;

/// What the agent has learned over time. It is saved, so that a restart leaves the rules unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Learned {
    return_paths: ReturnPaths,
    /// The interfaces in whose networks this node has had an endpoint.
    pod_interfaces: BTreeSet<u32>,
}

/// The addresses of the other nodes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Peers {
    pub(super) all: BTreeSet<IpAddr>,
    pub(super) by_node: Vec<Vec<IpAddr>>,
    /// Each node's first address in each family.
    primary: BTreeSet<IpAddr>,
}

impl Peers {
    pub(super) fn new<'a>(nodes: impl Iterator<Item = &'a NodeItem>) -> Self {
        let mut peers = Self::default();
        for node in nodes {
            let addresses: Vec<IpAddr> = node.addresses.iter().filter_map(|text| text.parse().ok()).collect();
            for family in Family::ALL {
                peers.primary.extend(addresses.iter().find(|ip| Family::from_ip(**ip) == family));
            }
            peers.all.extend(&addresses);
            peers.by_node.push(addresses);
        }
        peers
    }
}

/// Keeps the topology in a node's facts up to date.
pub struct Tracker {
    namespace: Option<PathBuf>,
    /// The kinds of the interfaces, which [`Network`] lacks.
    links: BTreeMap<u32, Link>,
    probes: watch::Sender<Vec<Probe>>,
    return_paths: watch::Receiver<ReturnPaths>,
    has_new_pod_interface: bool,
}

impl Tracker {
    /// Returns the tracker, and the task that sends its probes.
    pub(super) fn new(namespace: Option<PathBuf>, learned: &Learned) -> (Self, Prober) {
        let probes = watch::Sender::default();
        let (results, return_paths) = watch::channel(learned.return_paths.clone());
        let prober = Prober { namespace: namespace.clone(), probes: probes.subscribe(), results };
        (Self { namespace, links: BTreeMap::new(), probes, return_paths, has_new_pod_interface: false }, prober)
    }

    /// Waits until [`Self::update`] may have another result for the same network. Cancel safe.
    pub(super) async fn changed(&mut self) {
        if std::mem::take(&mut self.has_new_pod_interface) {
            return;
        }
        if self.return_paths.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Records the interfaces that lead to `endpoints` of this node. One stays recorded while it exists, so that the
    /// restart of its only pod does not rewrite the rules.
    pub(super) fn note_endpoints<'a>(
        &mut self,
        endpoints: impl Iterator<Item = &'a IpAddr>,
        network: &Network,
        learned: &mut Learned,
    ) {
        learned.pod_interfaces.retain(|index| network.interfaces.contains_key(index));
        for own in endpoints.filter_map(|ip| network.connected(*ip)) {
            self.has_new_pod_interface |= learned.pod_interfaces.insert(own.interface);
        }
    }

    /// Writes the topology to `facts`, whose published ports and internal ranges must be up to date. Blocks briefly.
    pub(super) fn update(
        &mut self,
        network: &Network,
        advertised: &[IpAddr],
        peers: &Peers,
        learned: &mut Learned,
        facts: &mut NodeFacts,
    ) {
        self.read_new_links(network);
        learned.return_paths = self.return_paths.borrow_and_update().clone();
        let mut survey = Survey::new(network, &self.links, advertised, &peers.all, &learned.pod_interfaces);
        if network.interfaces.values().any(|interface| interface.is_bridge) {
            survey.bridge_netfilter =
                in_namespace(self.namespace.as_deref(), read_bridge_netfilter).unwrap_or_default();
        }
        facts.host.set_topology(survey.topology(&learned.return_paths));

        let mut probes = Vec::new();
        for family in Family::ALL {
            // Where the pods' ranges or a flag decide what is masqueraded, nothing needs to be measured.
            if facts.masquerade_all || facts.local_cidr(family).is_some() {
                continue;
            }
            probes.extend(survey.probes(family, &peers.primary));
            facts.host.container_networks.extend(survey.shared_links(family, &learned.return_paths));
        }
        self.probes.send_if_modified(|current| {
            let has_changed = *current != probes;
            *current = probes;
            has_changed
        });
    }

    /// Reads the links if `network` has a new interface. The kind of a known one never changes.
    fn read_new_links(&mut self, network: &Network) {
        if network.interfaces.keys().all(|index| self.links.contains_key(index)) {
            return;
        }
        // After a failure the interface is still new, so the next update tries again.
        if let Ok(Ok(links)) = in_namespace(self.namespace.as_deref(), || RouteSocket::open()?.links()) {
            self.links = links;
        }
    }
}

/// Returns the families in which `br_netfilter` is on for all bridges.
fn read_bridge_netfilter() -> Vec<Family> {
    let settings = [(Family::V4, "bridge/bridge-nf-call-iptables"), (Family::V6, "bridge/bridge-nf-call-ip6tables")];
    settings.into_iter().filter(|(_, path)| sysctl::is_on(path)).map(|(family, _)| family).collect()
}
