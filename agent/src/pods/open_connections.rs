//! Finds the TCP connections that are open to pods on this node, in the kernel's connection tracking table.

use crate::cluster::view::shared::SharedView;
use crate::kernel::linux::{OpenConnection, list_open, spawn_in_namespace};
use crate::plan::Family;
use crate::plan::published::PublishedPort;
use fairlead_proto::model::workload::Source;
use fairlead_proto::v1::Pod;
use fairlead_proto::view::{NamespacedName, NodeView};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// Identifies a connection by its client and the address that it dialled.
pub(crate) type ConnectionId = (SocketAddr, SocketAddr);

/// Reads the open connections of one node.
#[derive(Clone)]
pub(crate) struct OpenConnections {
    pub node: String,
    pub shared: Arc<SharedView>,
    /// The ports that each container engine publishes.
    pub published: watch::Receiver<BTreeMap<Source, Vec<PublishedPort>>>,
    /// The network namespace that the agent serves, if that is not its own.
    pub namespace: Option<PathBuf>,
}

impl OpenConnections {
    /// Returns where `pods` accept connections. A pod that is no longer in the view has no address.
    pub fn addresses_of(&self, pods: &BTreeSet<NamespacedName>) -> BTreeSet<SocketAddr> {
        let mut addresses = self.shared.with_view(|view| addresses_in_view(view, &self.node, pods));
        // Service connections from this node skip a published port, and go straight to its container.
        let is_of_pods = |port: &&PublishedPort| {
            let is_same = |address: &SocketAddr| {
                address.port() == port.host_port && port.host_address.is_none_or(|ip| ip == address.ip())
            };
            addresses.iter().any(is_same)
        };
        let containers: Vec<SocketAddr> =
            self.published.borrow().values().flatten().filter(is_of_pods).map(|port| port.container).collect();
        addresses.extend(containers);
        addresses
    }

    /// Returns the connections that are open to one of `addresses`.
    ///
    /// # Errors
    /// The connection tracking table cannot be read.
    pub async fn list(&self, addresses: &BTreeSet<SocketAddr>) -> io::Result<BTreeSet<ConnectionId>> {
        let addresses = addresses.clone();
        let is_listed = move |connection: &OpenConnection| {
            let ends = [connection.flow.destination, connection.flow.answered_from];
            !connection.is_in_handshake && ends.iter().any(|end| addresses.contains(end))
        };
        let open = spawn_in_namespace(self.namespace.clone(), move || list_open(&Family::ALL, is_listed)).await??;
        Ok(open.iter().map(|connection| (connection.client, connection.flow.destination)).collect())
    }
}

fn socket_address(ip: &str, port: i32) -> Option<SocketAddr> {
    Some(SocketAddr::new(ip.parse().ok()?, port.try_into().ok()?))
}

/// A Service may use ports that a pod does not declare, and a headless Service is not in the view. So this has both the
/// pods' endpoints and their declared ports.
fn addresses_in_view(view: &NodeView, node: &str, pods: &BTreeSet<NamespacedName>) -> BTreeSet<SocketAddr> {
    let mut addresses: BTreeSet<SocketAddr> =
        pods.iter().filter_map(|name| view.pods.get(name)).flat_map(declared_addresses).collect();
    for (service_name, service) in &view.services {
        for endpoint in service.endpoints.on_nodes(|name| name == node) {
            if pods.contains(&NamespacedName::new(&service_name.namespace, &endpoint.pod_name)) {
                addresses.extend(endpoint.ports.iter().filter_map(|port| socket_address(&endpoint.address, port.port)));
            }
        }
    }
    addresses
}

fn declared_addresses(pod: &Pod) -> impl Iterator<Item = SocketAddr> {
    let ip = pod.status.as_ref().map_or("", |status| status.pod_ip.as_str());
    let ports = pod.spec.iter().flat_map(|spec| &spec.containers).flat_map(|container| &container.ports);
    let numbers = ports.map(|port| if port.host_port == 0 { port.container_port } else { port.host_port });
    numbers.filter_map(move |number| socket_address(ip, number))
}
