//! Services and addresses for the unit tests.

use super::catalog::Catalog;
use super::target::{Key, Scope};
use crate::load_balancer::announce::watched::WatchedAddress;
use fairlead_proto::model::assignment;
use fairlead_proto::v1::{AddressAssignment, Endpoint, EndpointPort, PathKind, ServiceItem, ServicePort};
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView, ViewChanges};

pub fn name(name: &str) -> NamespacedName {
    NamespacedName::new("default", name)
}

pub fn key(scope: Scope, service: &str) -> Key {
    Key { scope, service: name(service), kind: PathKind::NodePort, address: ([192, 0, 2, 2], 30080).into() }
}

pub fn assigned(last_byte: u8, owner: &str) -> AddressAssignment {
    AddressAssignment { ip: format!("192.0.2.{last_byte}"), nodes: vec![owner.into()], ..AddressAssignment::default() }
}

pub fn watched(last_byte: u8, holder: &str, rank: usize) -> WatchedAddress {
    let address = [192, 0, 2, last_byte].into();
    WatchedAddress {
        address,
        holder: holder.into(),
        holder_mac: [4; 6],
        interface: 1,
        rank,
        has_failing_clients: false,
    }
}

pub fn load_balancer(assigned: AddressAssignment) -> ServiceItem {
    ServiceItem {
        r#type: "LoadBalancer".into(),
        cluster_ips: vec!["10.96.0.10".into()],
        ports: vec![ServicePort { port: 80, node_port: 30080, protocol: "TCP".into(), ..ServicePort::default() }],
        load_balancer_ips: vec![assigned.ip.clone()],
        annotations: [(assignment::ITEM_KEY.to_owned(), assignment::encode(&[assigned]))].into(),
        ..ServiceItem::default()
    }
}

/// Returns the Service with one endpoint on n1 and one on n2.
pub fn service(item: &ServiceItem) -> ServiceView {
    let endpoint = |number: u8| Endpoint {
        address: format!("10.{number}.0.1"),
        node_name: format!("n{number}"),
        ready: true,
        ports: vec![EndpointPort { port: 8080, protocol: "TCP".into(), ..EndpointPort::default() }],
        ..Endpoint::default()
    };
    ServiceView::new(item, [1, 2].map(endpoint).into_iter().collect())
}

/// A view at revision 1 with the LoadBalancer Service `web` and a thousand others.
pub fn indexed() -> (NodeView, Catalog) {
    let (mut view, mut catalog) = (NodeView::default(), Catalog::default());
    view.revision = 1;
    view.services = (0..1_000).map(|number| (name(&format!("s{number:03}")), ServiceView::default())).collect();
    view.services.insert(name("web"), service(&load_balancer(assigned(200, "n2"))));
    catalog.update(&view, &ViewChanges { all: true, ..ViewChanges::default() }, 0);
    (view, catalog)
}
