//! Pure functions that merge client-written EndpointSlices into a Service's Endpoints object.
//!
//! Invariants:
//! - An Endpoints object lists its own endpoints first: those derived from pods or written as v1 Endpoints. The
//!   endpoints of each of the Service's slices follow, ordered by slice name.
//! - Each endpoint from a slice is tagged with the slice's name, so either part can be rebuilt without the other.
//! - A slice's endpoints depend only on that slice.
//! - Reading the object as v1 Endpoints and writing it back changes nothing, even though that format has no tags.

use fairlead_proto::v1::{Endpoint, EndpointPort, EndpointSlice, Endpoints, SliceEndpoint, SlicePort};
use std::collections::BTreeSet;
use std::net::IpAddr;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::slices::*;

/// The EndpointSlice label that holds the name of its Service.
pub const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// Returns the name of the Service that a slice belongs to, or `None` if the label is missing or empty.
#[must_use]
pub fn service_of(slice: &EndpointSlice) -> Option<&str> {
    let labels = slice.metadata.as_ref().map(|metadata| &metadata.labels);
    labels?.get(SERVICE_LABEL).map(String::as_str).filter(|service| !service.is_empty())
}

/// Returns the endpoints that a slice contributes, in the slice's order. FQDN endpoints are skipped.
#[must_use]
pub fn endpoints(slice: &EndpointSlice) -> Vec<Endpoint> {
    let name = slice.metadata.as_ref().map(|metadata| metadata.name.as_str()).unwrap_or_default();
    let ports: Vec<EndpointPort> = slice.ports.iter().filter_map(port).collect();
    slice.endpoints.iter().filter_map(|slice_endpoint| endpoint(slice_endpoint, name, &ports)).collect()
}

/// Returns the size that a slice adds to its Service's Endpoints: the number of endpoints times the number of ports.
#[must_use]
pub fn size(slice: &EndpointSlice) -> usize {
    slice.endpoints.len() * slice.ports.len().max(1)
}

fn endpoint(slice_endpoint: &SliceEndpoint, slice: &str, ports: &[EndpointPort]) -> Option<Endpoint> {
    let address: IpAddr = slice_endpoint.addresses.first()?.parse().ok()?;
    let conditions = slice_endpoint.conditions.unwrap_or_default();
    let target = slice_endpoint.target_ref.as_ref().filter(|target| target.kind == "Pod");
    Some(Endpoint {
        address: address.to_string(),
        node_name: slice_endpoint.node_name.clone().unwrap_or_default(),
        zone: slice_endpoint.zone.clone().unwrap_or_default(),
        hostname: slice_endpoint.hostname.clone().unwrap_or_default(),
        pod_name: target.map(|target| target.name.clone()).unwrap_or_default(),
        pod_uid: target.map(|target| target.uid.clone()).unwrap_or_default(),
        ready: conditions.ready.unwrap_or(true),
        serving: conditions.serving.unwrap_or(true),
        terminating: conditions.terminating.unwrap_or(false),
        ports: ports.to_vec(),
        weight: None,
        lost: false,
        slice: slice.to_owned(),
        unreachable: false,
        priority: 0,
        standby: false,
        fallback: false,
    })
}

/// Returns true if members before machine version 12 reject the slice for the count or the numbers of its ports.
#[must_use]
pub fn has_newer_ports(slice: &EndpointSlice) -> bool {
    slice.ports.len() > 100 || slice.ports.iter().filter_map(|port| port.port).any(|number| !is_port_number(number))
}

fn is_port_number(number: i32) -> bool {
    (1..=65_535).contains(&number)
}

/// Converts a slice's port. Returns `None` if it has no valid port number.
fn port(slice_port: &SlicePort) -> Option<EndpointPort> {
    let protocol = slice_port.protocol.clone().filter(|protocol| !protocol.is_empty());
    Some(EndpointPort {
        name: slice_port.name.clone().unwrap_or_default(),
        port: slice_port.port.filter(|number| is_port_number(*number))?,
        protocol: protocol.unwrap_or_else(|| "TCP".to_owned()),
        app_protocol: slice_port.app_protocol.clone(),
    })
}

/// Returns the endpoints that do not come from a slice.
pub fn own_endpoints(record: &Endpoints) -> impl Iterator<Item = &Endpoint> {
    record.endpoints.iter().filter(|endpoint| endpoint.slice.is_empty())
}

/// Returns `record` with its endpoints from slices replaced by `slice_endpoints`.
#[must_use]
pub fn with_slice_endpoints(record: Endpoints, slice_endpoints: Vec<Endpoint>) -> Endpoints {
    let mut endpoints = record.endpoints;
    endpoints.retain(|endpoint| endpoint.slice.is_empty());
    endpoints.extend(slice_endpoints);
    Endpoints { endpoints, ..record }
}

/// An address with the name, number and protocol of one of its ports, or with `None` if it has no ports.
type AddressPort<'a> = (&'a str, Option<(&'a str, i32, &'a str)>);

fn address_ports(endpoint: &Endpoint) -> impl Iterator<Item = AddressPort<'_>> {
    let with_address = |port| (endpoint.address.as_str(), port);
    let without_port = endpoint.ports.is_empty().then(|| with_address(None));
    let per_port = endpoint.ports.iter().map(move |port| with_address(Some(port_key(port))));
    without_port.into_iter().chain(per_port)
}

fn port_key(port: &EndpointPort) -> (&str, i32, &str) {
    (port.name.as_str(), port.port, port.protocol.as_str())
}

/// Merges an Endpoints object that a client wrote with the endpoints from slices.
///
/// Clients do not see slice tags. An address and port that a slice provides is therefore attributed to the slice,
/// unless it was already among the own endpoints of `old`.
#[must_use]
pub fn merge_manual_write(record: Endpoints, old: Option<&Endpoints>, slice_endpoints: Vec<Endpoint>) -> Endpoints {
    let previously_own: BTreeSet<AddressPort<'_>> =
        old.into_iter().flat_map(own_endpoints).flat_map(address_ports).collect();
    let provided_by_slices: BTreeSet<AddressPort<'_>> =
        slice_endpoints.iter().flat_map(address_ports).filter(|pair| !previously_own.contains(pair)).collect();
    let mut endpoints = Vec::new();
    for endpoint in record.endpoints.iter().filter(|endpoint| endpoint.slice.is_empty()) {
        let is_from_slice =
            |port: Option<&EndpointPort>| provided_by_slices.contains(&(endpoint.address.as_str(), port.map(port_key)));
        let ports: Vec<EndpointPort> =
            endpoint.ports.iter().filter(|port| !is_from_slice(Some(port))).cloned().collect();
        let is_own = if endpoint.ports.is_empty() { !is_from_slice(None) } else { !ports.is_empty() };
        let candidate = Endpoint { ports, ..endpoint.clone() };
        // An endpoint that is both an own endpoint and in a slice is read, and so written back, twice. Keep one own
        // copy.
        let is_duplicate =
            address_ports(&candidate).any(|pair| previously_own.contains(&pair)) && endpoints.contains(&candidate);
        if is_own && !is_duplicate {
            endpoints.push(candidate);
        }
    }
    let merged =
        Endpoints { metadata: record.metadata, endpoints, extra_json: record.extra_json, ..Endpoints::default() };
    let merged = with_slice_endpoints(merged, slice_endpoints);
    // If the client changed nothing, the object remains generated from slices.
    match old {
        Some(old) if old.from_slices && (Endpoints { from_slices: true, ..merged.clone() }) == *old => old.clone(),
        _ => merged,
    }
}
