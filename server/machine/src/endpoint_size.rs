//! Measures endpoints for the limits in [`crate::expansion`]. The unit is one short port of one endpoint.

use crate::slices;
use fairlead_proto::v1::{Endpoint, Endpoints, Object};

/// A port counts once more for each time that its name and `appProtocol` have this many bytes.
const BYTES_PER_PORT: usize = 32;
/// The memory that a label takes apart from its text.
const LABEL_OVERHEAD_BYTES: usize = 64;
/// Labels weigh nothing up to this many bytes, and then one port for every [`LABEL_BYTES_PER_PORT`].
const FREE_LABEL_BYTES: usize = 4096;
const LABEL_BYTES_PER_PORT: usize = 256;
/// A Service from before the limits is oversized if its ports weigh more than this, and exceed [`OVERSIZED_ABOVE`].
const MANY_PORTS: u64 = 100;
const OVERSIZED_ABOVE: u64 = 1_000_000;

/// Returns the weight of a port.
#[must_use]
pub fn port_weight(name: &str, app_protocol: Option<&str>) -> u64 {
    1 + ((name.len() + app_protocol.map_or(0, str::len)) / BYTES_PER_PORT) as u64
}

/// Returns the weight of an endpoint's ports.
#[must_use]
pub fn endpoint_weight(endpoint: &Endpoint) -> u64 {
    endpoint.ports.iter().map(|port| port_weight(&port.name, port.app_protocol.as_deref())).sum()
}

/// Returns whether the endpoints of a Service have no ports, given the weight of its `ports` and the number of `pods`.
///
/// This holds at every machine version, because a server could not otherwise replay the entry that created the Service.
#[must_use]
pub fn is_oversized(ports: u64, pods: u64) -> bool {
    ports > MANY_PORTS && ports.saturating_mul(pods) > OVERSIZED_ABOVE
}

/// Returns what labels add to each endpoint, which can get a generated EndpointSlice with a copy of them.
pub(crate) fn label_weight<'a>(labels: impl Iterator<Item = (&'a String, &'a String)>) -> u64 {
    let bytes: usize = labels.map(|(label, value)| label.len() + value.len() + LABEL_OVERHEAD_BYTES).sum();
    (bytes.saturating_sub(FREE_LABEL_BYTES) / LABEL_BYTES_PER_PORT) as u64
}

/// Returns the size of the endpoints that a client listed in a stored EndpointSlice or Endpoints object.
pub(crate) fn listed_size(object: &Object) -> u64 {
    if let Some(slice) = object.as_slice() {
        let ports = slice.ports.iter();
        let weights = ports.map(|port| port_weight(port.name.as_deref().unwrap_or(""), port.app_protocol.as_deref()));
        return weights.sum::<u64>().max(1) * slice.endpoints.len() as u64;
    }
    object.as_endpoints().filter(|record| !record.derived).map_or(0, own_size)
}

/// Returns the size of the endpoints that do not come from EndpointSlices.
pub(crate) fn own_size(record: &Endpoints) -> u64 {
    let labels = label_weight(record.metadata.iter().flat_map(|metadata| &metadata.labels));
    slices::own_endpoints(record).map(|endpoint| endpoint_weight(endpoint).max(1) + labels).sum()
}
