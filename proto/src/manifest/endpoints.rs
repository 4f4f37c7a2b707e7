//! Conversion between the stored [`Endpoints`] record and the subsets of a v1 Endpoints manifest.

use crate::manifest::render::json;
use crate::model::Invalid;
use crate::v1::{Endpoint, EndpointPort, Endpoints, ObjectMeta};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// An endpoint with more ports is not merged with another, which keeps decoding linear in the number of subsets.
const MAX_MERGED_PORTS: usize = 100;

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", default)]
struct Subset {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    addresses: Vec<Address>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    not_ready_addresses: Vec<Address>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ports: Vec<Port>,
}

impl Subset {
    fn is_empty(&self) -> bool {
        self.addresses.is_empty() && self.not_ready_addresses.is_empty()
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", default)]
struct Address {
    ip: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    hostname: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    node_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    target_ref: Option<Target>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", default)]
struct Target {
    kind: String,
    name: String,
    namespace: String,
    uid: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Port {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub port: i32,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub protocol: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app_protocol: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Manifest {
    metadata: ObjectMeta,
    subsets: Vec<Subset>,
}

/// Decodes a v1 Endpoints manifest into a client-written record.
pub fn from_json(value: &Value) -> Result<Endpoints, Vec<Invalid>> {
    let manifest: Manifest = serde_json::from_value(value.clone())
        .map_err(|error| vec![Invalid::wrong_type("subsets", &error.to_string())])?;
    let empty = manifest.subsets.iter().enumerate().filter(|(_, subset)| subset.is_empty());
    let problems: Vec<Invalid> = empty
        .map(|(index, _)| {
            Invalid::required(format!("subsets[{index}]"), "must specify `addresses` or `notReadyAddresses`")
        })
        .collect();
    if !problems.is_empty() {
        return Err(problems);
    }
    let mut endpoints = Vec::new();
    for subset in manifest.subsets {
        let ports: Vec<EndpointPort> = subset.ports.iter().map(from_port).collect();
        for (ready, addresses) in [(true, subset.addresses), (false, subset.not_ready_addresses)] {
            endpoints.extend(addresses.into_iter().map(|address| from_address(address, ready, &ports)));
        }
    }
    let mut merged: BTreeMap<(String, String, bool), Vec<Endpoint>> = BTreeMap::new();
    for endpoint in endpoints {
        let same = merged.entry((endpoint.address.clone(), endpoint.pod_name.clone(), endpoint.ready)).or_default();
        if !same.last_mut().is_some_and(|existing| merge_ports(existing, &endpoint)) {
            same.push(endpoint);
        }
    }
    let mut endpoints: Vec<Endpoint> = merged.into_values().flatten().collect();
    endpoints.sort_by(|a, b| (&a.address, &a.pod_name).cmp(&(&b.address, &b.pod_name)));
    Ok(Endpoints { metadata: Some(manifest.metadata), endpoints, ..Endpoints::default() })
}

/// Adds the ports of `other`, which is the same address in another subset, to `existing`. Returns false and changes
/// nothing if one endpoint cannot stand for both, because it has one port per name and an unnamed port only alone.
fn merge_ports(existing: &mut Endpoint, other: &Endpoint) -> bool {
    if existing == other {
        return true;
    }
    if existing.ports.len() > MAX_MERGED_PORTS {
        return false;
    }
    let is_named =
        |endpoint: &Endpoint| !endpoint.ports.is_empty() && endpoint.ports.iter().all(|port| !port.name.is_empty());
    let by_name: BTreeMap<&str, &EndpointPort> = existing.ports.iter().map(|port| (&*port.name, port)).collect();
    let fits = is_named(existing)
        && is_named(other)
        && (&existing.hostname, &existing.node_name) == (&other.hostname, &other.node_name)
        && other.ports.iter().all(|port| by_name.get(&*port.name).is_none_or(|known| *known == port));
    if fits {
        let new: Vec<_> = other.ports.iter().filter(|port| !by_name.contains_key(&*port.name)).cloned().collect();
        existing.ports.extend(new);
    }
    fits
}

fn from_port(port: &Port) -> EndpointPort {
    let protocol = if port.protocol.is_empty() { "TCP".to_owned() } else { port.protocol.clone() };
    EndpointPort { name: port.name.clone(), port: port.port, protocol, app_protocol: port.app_protocol.clone() }
}

fn from_address(address: Address, ready: bool, ports: &[EndpointPort]) -> Endpoint {
    let target = address.target_ref.filter(|target| target.kind == "Pod").unwrap_or_default();
    Endpoint {
        address: address.ip,
        node_name: address.node_name,
        hostname: address.hostname,
        pod_name: target.name,
        pod_uid: target.uid,
        ready,
        serving: ready,
        ports: ports.to_vec(),
        ..Endpoint::default()
    }
}

pub(super) fn to_port(port: &EndpointPort) -> Port {
    Port {
        name: port.name.clone(),
        port: port.port,
        protocol: port.protocol.clone(),
        app_protocol: port.app_protocol.clone(),
    }
}

/// Renders a record as v1 Endpoints, with sorted subsets grouped by port set like Kubernetes' RepackSubsets. Omits
/// terminating endpoints that are not ready, the endpoints of a dual-stack Service's secondary family, and pods that
/// have none of the Service's named target ports.
pub fn to_json(record: &Endpoints) -> Value {
    let metadata = record.metadata.clone().unwrap_or_default();
    let mut groups: BTreeMap<Vec<Port>, BTreeMap<&str, Vec<&Endpoint>>> = BTreeMap::new();
    let primary_family = record.ip_families.first();
    let is_visible = |endpoint: &&Endpoint| {
        (endpoint.ready || !endpoint.terminating)
            && !(record.named_ports_only && endpoint.ports.is_empty() && endpoint.slice.is_empty())
            && primary_family.is_none_or(|primary_family| primary_family == ip_family(endpoint))
    };
    for endpoint in record.endpoints.iter().filter(is_visible) {
        let mut ports: Vec<Port> = endpoint.ports.iter().map(to_port).collect();
        ports.sort();
        groups.entry(ports).or_default().entry(&endpoint.address).or_default().push(endpoint);
    }
    let subset = |(ports, endpoints): (Vec<Port>, BTreeMap<&str, Vec<&Endpoint>>)| {
        let mut subset = Subset { ports, ..Subset::default() };
        for endpoint in endpoints.into_values().flat_map(deduplicate) {
            let address = to_address(endpoint, &metadata.namespace);
            if endpoint.ready { subset.addresses.push(address) } else { subset.not_ready_addresses.push(address) }
        }
        json(&subset)
    };
    let subsets: Vec<Value> = groups.into_iter().map(subset).collect();
    let mut value = json!({"metadata": json(&metadata)});
    if !subsets.is_empty() {
        value["subsets"] = Value::Array(subsets);
    }
    value
}

/// Returns the Kubernetes name of an endpoint's IP family.
pub(super) fn ip_family(endpoint: &Endpoint) -> &'static str {
    if endpoint.address.contains(':') { "IPv6" } else { "IPv4" }
}

fn to_address(endpoint: &Endpoint, namespace: &str) -> Address {
    let target = Target {
        kind: "Pod".into(),
        name: endpoint.pod_name.clone(),
        namespace: namespace.to_owned(),
        uid: endpoint.pod_uid.clone(),
    };
    Address {
        ip: endpoint.address.clone(),
        hostname: endpoint.hostname.clone(),
        node_name: endpoint.node_name.clone(),
        target_ref: (!endpoint.pod_name.is_empty()).then_some(target),
    }
}

/// Deduplicates endpoints that have the same address and ports. If none comes from a slice, all are kept, because pods
/// may share an address. Otherwise one is kept, preferring a ready one as nodes do.
fn deduplicate(duplicates: Vec<&Endpoint>) -> Vec<&Endpoint> {
    if duplicates.iter().all(|endpoint| endpoint.slice.is_empty()) {
        return duplicates;
    }
    duplicates
        .iter()
        .find(|endpoint| endpoint.ready)
        .or(duplicates.first())
        .map(|chosen| vec![*chosen])
        .unwrap_or_default()
}
