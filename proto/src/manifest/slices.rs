//! Generates EndpointSlices (discovery.k8s.io/v1) from an [`Endpoints`] record. Endpoints that come from client-written
//! slices are not included.

use crate::manifest::endpoints::{Port, ip_family, to_port};
use crate::v1::{Endpoint, Endpoints};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;

/// Maximum number of endpoints in a generated slice (Kubernetes' default).
const MAX_ENDPOINTS_PER_SLICE: usize = 100;
/// Separates the record's name from the suffix in a generated slice's name. Clients may not use names of this form, so
/// generated and client-written slices never collide.
const NAME_SEPARATOR: &str = "-fl-";
/// Length of the suffix in a generated slice's name.
const SUFFIX_LEN: usize = 5;
/// The label that, if set to "true" on v1 Endpoints, disables their generated slices.
const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";
/// The characters that Kubernetes uses in generated names.
const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// Generates a record's EndpointSlices. They are grouped by port set and IP family, and have stable names and at most
/// 100 endpoints each.
///
/// An empty record gets one empty placeholder slice, as does each empty family of a dual-stack Service. A record gets
/// no slices if it exists only for client-written ones or if its writer set the skip-mirror label.
#[must_use]
pub fn render_slices(record: &Endpoints) -> Vec<Value> {
    if record.from_slices || skips_mirroring(record) {
        return Vec::new();
    }
    let mut groups: BTreeMap<(&str, Vec<Port>), Vec<&Endpoint>> = BTreeMap::new();
    for endpoint in record.endpoints.iter().filter(|endpoint| endpoint.slice.is_empty()) {
        let ports = endpoint.ports.iter().map(to_port).collect();
        groups.entry((ip_family(endpoint), ports)).or_default().push(endpoint);
    }
    for family in &record.ip_families {
        if !groups.keys().any(|(group_family, _)| group_family == family) {
            groups.insert((family, Vec::new()), Vec::new());
        }
    }
    if groups.is_empty() {
        groups.insert(("IPv4", Vec::new()), Vec::new());
    }
    let mut slices = Vec::new();
    for ((family, ports), endpoints) in &groups {
        let chunks: Vec<&[&Endpoint]> =
            if endpoints.is_empty() { vec![&[]] } else { endpoints.chunks(MAX_ENDPOINTS_PER_SLICE).collect() };
        for (number, chunk) in chunks.into_iter().enumerate() {
            slices.push(render_slice(record, family, ports, number, chunk));
        }
    }
    slices
}

/// Returns whether the skip-mirror label applies. Derived records inherit their labels from the Service and, as in
/// Kubernetes, get slices regardless.
fn skips_mirroring(record: &Endpoints) -> bool {
    let labels = record.metadata.as_ref().map(|metadata| &metadata.labels);
    !record.derived && labels.and_then(|labels| labels.get(SKIP_MIRROR)).is_some_and(|value| value == "true")
}

fn render_slice(record: &Endpoints, family: &str, ports: &[Port], number: usize, endpoints: &[&Endpoint]) -> Value {
    let metadata = record.metadata.clone().unwrap_or_default();
    let seed = format!("{}/{}/{family}/{ports:?}/{number}", metadata.namespace, metadata.name);
    let mut labels = metadata.labels.clone();
    labels.insert("kubernetes.io/service-name".into(), metadata.name.clone());
    let manager =
        if record.derived { "endpointslice-controller.k8s.io" } else { "endpointslicemirroring-controller.k8s.io" };
    labels.insert("endpointslice.kubernetes.io/managed-by".into(), manager.into());
    let rendered: Vec<Value> =
        endpoints.iter().map(|endpoint| render_endpoint(endpoint, &metadata.namespace)).collect();
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "name": format!("{}{NAME_SEPARATOR}{}", metadata.name, suffix(&seed)),
            "namespace": metadata.namespace,
            "uid": metadata.uid,
            "resourceVersion": metadata.revision.to_string(),
            "creationTimestamp": metadata.creation_timestamp,
            "labels": labels,
        },
        "addressType": family,
        "endpoints": rendered,
        "ports": ports.iter().map(render_port).collect::<Vec<_>>(),
    })
}

/// Renders a port. Unlike in v1 Endpoints, the name is present even if it is empty.
fn render_port(port: &Port) -> Value {
    let mut value = json!({"name": port.name, "port": port.port, "protocol": port.protocol});
    if let Some(protocol) = &port.app_protocol {
        value["appProtocol"] = protocol.clone().into();
    }
    value
}

fn render_endpoint(endpoint: &Endpoint, namespace: &str) -> Value {
    let mut value = json!({
        "addresses": [endpoint.address],
        "conditions": {"ready": endpoint.ready, "serving": endpoint.serving, "terminating": endpoint.terminating},
    });
    for (field, text) in [("nodeName", &endpoint.node_name), ("zone", &endpoint.zone), ("hostname", &endpoint.hostname)]
    {
        if !text.is_empty() {
            value[field] = text.clone().into();
        }
    }
    if !endpoint.pod_name.is_empty() {
        value["targetRef"] =
            json!({"kind": "Pod", "namespace": namespace, "name": endpoint.pod_name, "uid": endpoint.pod_uid});
    }
    value
}

/// Derives a name suffix from the hash of `seed`.
fn suffix(seed: &str) -> String {
    let bytes = Sha256::digest(seed.as_bytes());
    bytes.iter().take(SUFFIX_LEN).map(|byte| char::from(ALPHABET[usize::from(*byte) % ALPHABET.len()])).collect()
}

/// Returns the record's name if `name` has the form of a generated slice's name, or `None` if clients may use it.
#[must_use]
pub fn record_of_slice(name: &str) -> Option<&str> {
    let (record, letters) = name.rsplit_once(NAME_SEPARATOR)?;
    (letters.len() == SUFFIX_LEN && letters.bytes().all(|letter| ALPHABET.contains(&letter))).then_some(record)
}

/// Silently removes the `deprecatedTopology` field of each endpoint, as Kubernetes does.
pub(super) fn drop_topology(manifest: &mut Value) {
    let endpoints = manifest.get_mut("endpoints").and_then(Value::as_array_mut);
    for endpoint in endpoints.into_iter().flatten().filter_map(Value::as_object_mut) {
        endpoint.remove("deprecatedTopology");
    }
}
