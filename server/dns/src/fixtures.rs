//! Sample cluster states for the DNS tests, covering every type of Service, with explicitly listed endpoints.

use crate::source::ZoneSource;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{
    Endpoint, EndpointPort, Endpoints, Namespace, Object, ObjectMeta, Service, ServicePort, ServiceSpec,
};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// The revision of the sample states. It exceeds 2^32 to test that the SOA serial wraps.
pub const REVISION: u64 = (1 << 32) + 77;

/// Returns a state with these Services in the namespace `shop`:
/// - `web`: 10.96.0.10, with port http 80/TCP and an unnamed 53/UDP. Endpoint 10.244.1.2 is ready and another is not.
/// - `empty`: 10.96.0.11, with port http and no endpoints.
/// - `db`: headless, with ports pg 5432/TCP and stats 9000/TCP. `db-0` is at 10.244.1.3 and fd00:244::3. 10.244.1.4 and
///   fd00:244:: have no hostname, and the latter has no stats port. One more endpoint is not ready.
/// - `quiet`: headless, with one endpoint that is not ready.
/// - `plain`: headless, with no ports and one endpoint.
/// - ExternalName Services: `ext` → example.com, `near` → `web`, `round` → itself, `lost` → a nonexistent Service, and
///   `number` → 192.0.2.1.
pub fn state() -> Cluster {
    let ready = |address: &str, hostname: &str, ports: &[(&str, i32)]| endpoint(address, hostname, ports, true);
    let pg = [("pg", 5432), ("stats", 9000)];
    let db = vec![
        ready("10.244.1.3", "db-0", &pg),
        ready("10.244.1.4", "", &pg),
        endpoint("10.244.1.5", "db-9", &pg, false),
        ready("fd00:244::", "", &pg[..1]),
        ready("fd00:244::3", "db-0", &pg),
    ];
    let objects: Vec<Object> = vec![
        namespace("shop"),
        namespace("bare"),
        service("web", &["10.96.0.10"], &[("http", "TCP", 80), ("", "UDP", 53)]),
        endpoints(
            "web",
            vec![ready("10.244.1.2", "", &[("http", 8080)]), endpoint("10.244.1.9", "", &[("http", 8080)], false)],
        ),
        service("empty", &["10.96.0.11"], &[("http", "TCP", 80)]),
        service("db", &["None"], &[("pg", "TCP", 5432), ("stats", "TCP", 9000)]),
        endpoints("db", db),
        service("quiet", &["None"], &[("http", "TCP", 80)]),
        endpoints("quiet", vec![endpoint("10.244.1.6", "", &[("http", 80)], false)]),
        service("plain", &["None"], &[]),
        endpoints("plain", vec![ready("10.244.1.7", "", &[])]),
        external("ext", "example.com"),
        external("near", "web.shop.svc.cluster.local"),
        external("round", "round.shop.svc.cluster.local"),
        external("lost", "none.shop.svc.cluster.local"),
        external("number", "192.0.2.1"),
    ];
    cluster("10.96.0.0/12", objects)
}

/// Returns an IPv6 cluster with the Service `shop/six` at fd00:96::12, port https 443.
pub fn state_v6() -> Cluster {
    cluster("fd00:96::/112", vec![namespace("shop"), service("six", &["fd00:96::12"], &[("https", "TCP", 443)])])
}

/// Returns a dual-stack cluster with the Service `shop/both` at 10.96.0.12 and fd00:96::12, port https 443.
pub fn state_dual() -> Cluster {
    let both = service("both", &["10.96.0.12", "fd00:96::12"], &[("https", "TCP", 443)]);
    cluster("10.96.0.0/12,fd00:96::/112", vec![namespace("shop"), both])
}

/// Returns a cluster with only the headless Service `shop/many`, which has `ready_count` ready endpoints.
pub fn state_with_endpoints(ready_count: u32) -> Cluster {
    let address = |i: u32| std::net::Ipv4Addr::from(0x0af4_0000 + i).to_string();
    let all = (1..=ready_count).map(|i| endpoint(&address(i), "", &[("http", 80)], true));
    cluster(
        "10.96.0.0/12",
        vec![namespace("shop"), service("many", &["None"], &[("http", "TCP", 80)]), endpoints("many", all.collect())],
    )
}

fn metadata(namespace: &str, name: &str) -> Option<ObjectMeta> {
    Some(ObjectMeta { name: name.into(), namespace: namespace.into(), revision: 1, ..ObjectMeta::default() })
}

fn namespace(name: &str) -> Object {
    Namespace { metadata: metadata("", name), ..Namespace::default() }.into()
}

fn service(name: &str, cluster_ips: &[&str], ports: &[(&str, &str, i32)]) -> Object {
    let port = |(name, protocol, port): &(&str, &str, i32)| ServicePort {
        name: (*name).into(),
        protocol: (*protocol).into(),
        port: *port,
        ..ServicePort::default()
    };
    let spec = ServiceSpec {
        r#type: "ClusterIP".into(),
        cluster_ip: cluster_ips[0].into(),
        cluster_ips: cluster_ips.iter().map(|ip| (*ip).into()).collect(),
        ports: ports.iter().map(port).collect(),
        ..ServiceSpec::default()
    };
    Service { metadata: metadata("shop", name), spec: Some(spec), ..Service::default() }.into()
}

fn external(name: &str, external_name: &str) -> Object {
    let spec =
        ServiceSpec { r#type: "ExternalName".into(), external_name: external_name.into(), ..ServiceSpec::default() };
    Service { metadata: metadata("shop", name), spec: Some(spec), ..Service::default() }.into()
}

fn endpoints(name: &str, endpoints: Vec<Endpoint>) -> Object {
    Endpoints { metadata: metadata("shop", name), endpoints, ..Endpoints::default() }.into()
}

fn endpoint(address: &str, hostname: &str, ports: &[(&str, i32)], ready: bool) -> Endpoint {
    let port = |(name, port): &(&str, i32)| EndpointPort {
        name: (*name).into(),
        port: *port,
        protocol: "TCP".into(),
        ..EndpointPort::default()
    };
    Endpoint {
        address: address.into(),
        hostname: hostname.into(),
        ready,
        serving: ready,
        ports: ports.iter().map(port).collect(),
        ..Endpoint::default()
    }
}

/// An in-memory [`ZoneSource`]. The default is a cluster that has not been initialized.
#[derive(Debug, Default)]
pub struct Cluster {
    service_ranges: Vec<IpNet>,
    objects: BTreeMap<Key, ObjectRef>,
}

impl ZoneSource for Cluster {
    fn is_initialized(&self) -> bool {
        !self.service_ranges.is_empty()
    }

    fn revision(&self) -> u64 {
        REVISION
    }

    fn get(&self, key: &Key) -> Option<ObjectRef> {
        self.objects.get(key).cloned()
    }

    fn service_range(&self, address: IpAddr) -> Option<IpNet> {
        self.service_ranges.iter().copied().find(|range| range.contains(&address))
    }

    fn service_at(&self, address: IpAddr) -> Option<&Key> {
        self.objects.iter().find_map(|(key, object)| {
            object.as_service()?.spec.as_ref()?.cluster_ips.contains(&address.to_string()).then_some(key)
        })
    }
}

/// Wraps a cluster in the form that the server's read functions return.
pub fn snapshot(cluster: Cluster) -> Arc<dyn ZoneSource> {
    Arc::new(cluster)
}

fn cluster(service_cidr: &str, objects: Vec<Object>) -> Cluster {
    Cluster {
        service_ranges: service_cidr.split(',').map(|range| range.parse().unwrap()).collect(),
        objects: objects.into_iter().map(|object| (object.key(), Arc::new(object))).collect(),
    }
}
