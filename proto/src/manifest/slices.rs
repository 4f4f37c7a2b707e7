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

/// The average number of endpoints in a range. See [`starts_slice_range`].
const AVERAGE_RANGE_LEN: u8 = 32;
/// Length of the part of a slice's name that identifies its range. Together with the suffix, it keeps the names of
/// thousands of slices apart.
const RANGE_ID_LEN: usize = 7;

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
    let endpoints = own_endpoints(record);
    if record.large && has_slice_ranges(endpoints.len()) {
        return render_slice_ranges(record);
    }
    let mut groups = group_by_family_and_ports(&endpoints);
    for family in &record.ip_families {
        if !groups.keys().any(|(group_family, _)| group_family == family) {
            groups.insert((family, Vec::new()), Vec::new());
        }
    }
    if groups.is_empty() {
        groups.insert(("IPv4", Vec::new()), Vec::new());
    }
    render_groups(record, &groups, None)
}

/// Returns whether a large record with this many endpoints of pods is divided into ranges.
#[must_use]
pub fn has_slice_ranges(endpoints: usize) -> bool {
    endpoints > MAX_ENDPOINTS_PER_SLICE
}

/// Returns whether the endpoint with this address and pod name is the first of a range.
///
/// This depends on no other endpoint. Adding or removing an endpoint therefore changes one range, or splits or merges
/// two, whereas it would shift all later slices if they had a fixed size.
#[must_use]
pub fn starts_slice_range(address: &str, pod_name: &str) -> bool {
    Sha256::new().chain_update(address).chain_update(pod_name).finalize()[0].is_multiple_of(AVERAGE_RANGE_LEN)
}

/// Generates the EndpointSlices of a record that [`has_slice_ranges`], or of some whole ranges of it.
#[must_use]
pub fn render_slice_ranges(record: &Endpoints) -> Vec<Value> {
    let is_start = |endpoint: &Endpoint| starts_slice_range(&endpoint.address, &endpoint.pod_name);
    let render_range = |range: &[&Endpoint]| {
        let start = range.first().filter(|first| is_start(first));
        let start = start.map(|start| format!("{}/{}", start.address, start.pod_name)).unwrap_or_default();
        render_groups(record, &group_by_family_and_ports(range), Some(&letters(&start, RANGE_ID_LEN)))
    };
    own_endpoints(record).chunk_by(|_, next| !is_start(next)).flat_map(render_range).collect()
}

fn own_endpoints(record: &Endpoints) -> Vec<&Endpoint> {
    record.endpoints.iter().filter(|endpoint| endpoint.slice.is_empty()).collect()
}

type Groups<'a> = BTreeMap<(&'a str, Vec<Port>), Vec<&'a Endpoint>>;

fn group_by_family_and_ports<'a>(endpoints: &[&'a Endpoint]) -> Groups<'a> {
    let mut groups = Groups::new();
    for endpoint in endpoints {
        let ports = endpoint.ports.iter().map(to_port).collect();
        groups.entry((ip_family(endpoint), ports)).or_default().push(endpoint);
    }
    groups
}

fn render_groups(record: &Endpoints, groups: &Groups<'_>, range_id: Option<&str>) -> Vec<Value> {
    let metadata = record.metadata.clone().unwrap_or_default();
    let stem = range_id.map_or_else(|| metadata.name.clone(), |range_id| format!("{}-{range_id}", metadata.name));
    let mut slices = Vec::new();
    for ((family, ports), endpoints) in groups {
        let chunks: Vec<&[&Endpoint]> =
            if endpoints.is_empty() { vec![&[]] } else { endpoints.chunks(MAX_ENDPOINTS_PER_SLICE).collect() };
        for (number, chunk) in chunks.into_iter().enumerate() {
            let seed = format!("{}/{stem}/{family}/{ports:?}/{number}", metadata.namespace);
            let name = format!("{stem}{NAME_SEPARATOR}{}", letters(&seed, SUFFIX_LEN));
            slices.push(render_slice(record, &name, family, ports, chunk));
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

fn render_slice(record: &Endpoints, name: &str, family: &str, ports: &[Port], endpoints: &[&Endpoint]) -> Value {
    let metadata = record.metadata.clone().unwrap_or_default();
    let mut labels = metadata.labels.clone();
    labels.insert("kubernetes.io/service-name".into(), metadata.name.clone());
    let manager =
        if record.derived { "endpointslice-controller.k8s.io" } else { "endpointslicemirroring-controller.k8s.io" };
    labels.insert("endpointslice.kubernetes.io/managed-by".into(), manager.into());
    let rendered: Vec<Value> =
        endpoints.iter().map(|endpoint| render_endpoint(record, endpoint, &metadata.namespace)).collect();
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "name": name,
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

fn render_endpoint(record: &Endpoints, endpoint: &Endpoint, namespace: &str) -> Value {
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
    // Like Kubernetes, give hints only to ready endpoints. kube-proxy implements `trafficDistribution` through them.
    if endpoint.ready && !record.traffic_distribution.is_empty() {
        if !endpoint.zone.is_empty() {
            value["hints"]["forZones"] = json!([{"name": endpoint.zone}]);
        }
        if record.traffic_distribution == "PreferSameNode" && !endpoint.node_name.is_empty() {
            value["hints"]["forNodes"] = json!([{"name": endpoint.node_name}]);
        }
    }
    value
}

/// Derives a part of a name from the hash of `seed`.
fn letters(seed: &str, count: usize) -> String {
    let bytes = Sha256::digest(seed.as_bytes());
    bytes.iter().take(count).map(|byte| char::from(ALPHABET[usize::from(*byte) % ALPHABET.len()])).collect()
}

/// Returns the record's name if `name` has the form of a generated slice's name, or `None` if clients may use it. For
/// the slice of a range, the result ends with the range's ID; see [`records_of_slice`].
#[must_use]
pub fn record_of_slice(name: &str) -> Option<&str> {
    strip_letters(name, NAME_SEPARATOR, SUFFIX_LEN)
}

/// Returns the names of the records from which a slice with this name can be generated.
pub fn records_of_slice(name: &str) -> impl Iterator<Item = &str> {
    let stem = record_of_slice(name);
    stem.into_iter().chain(stem.and_then(|stem| strip_letters(stem, "-", RANGE_ID_LEN)))
}

fn strip_letters<'a>(name: &'a str, separator: &str, count: usize) -> Option<&'a str> {
    let (rest, letters) = name.rsplit_once(separator)?;
    (letters.len() == count && letters.bytes().all(|letter| ALPHABET.contains(&letter))).then_some(rest)
}

/// Silently removes the `deprecatedTopology` field of each endpoint, as Kubernetes does.
pub(super) fn drop_topology(manifest: &mut Value) {
    let endpoints = manifest.get_mut("endpoints").and_then(Value::as_array_mut);
    for endpoint in endpoints.into_iter().flatten().filter_map(Value::as_object_mut) {
        endpoint.remove("deprecatedTopology");
    }
}
