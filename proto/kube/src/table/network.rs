//! Table rows for Services, Endpoints, EndpointSlices, ServiceCIDRs, IPAddresses and AddressPools.

use crate::table::{NONE, age_cell, array_at, int_at, name_cell, str_at, str_at_or, strings_at, value_at};
use serde_json::Value;
use std::collections::BTreeSet;

/// Maximum number of endpoints or ports listed in a cell. The rest are only counted.
const MAX_SHOWN: usize = 3;

pub(super) fn service_cells(object: &Value, now: i64) -> Vec<Value> {
    let addresses = strings_at(object, &["spec", "clusterIPs"]);
    vec![
        name_cell(object),
        str_at(object, &["spec", "type"]).into(),
        addresses.first().copied().unwrap_or(NONE).into(),
        external_addresses(object).into(),
        format_ports(object).into(),
        age_cell(object, now),
        format_selector(value_at(object, &["spec", "selector"])).into(),
    ]
}

/// Formats the External-IP cell, whose content depends on the Service type.
fn external_addresses(object: &Value) -> String {
    let external_ips = || strings_at(object, &["spec", "externalIPs"]).into_iter();
    let (addresses, placeholder): (Vec<&str>, _) = match str_at(object, &["spec", "type"]) {
        "ClusterIP" | "NodePort" => (external_ips().collect(), NONE),
        "LoadBalancer" => (load_balancer_addresses(object).into_iter().chain(external_ips()).collect(), "<pending>"),
        "ExternalName" => return str_at(object, &["spec", "externalName"]).to_owned(),
        _ => return "<unknown>".to_owned(),
    };
    if addresses.is_empty() { placeholder.to_owned() } else { addresses.join(",") }
}

/// Returns the IP address, or else the hostname, of each load balancer ingress, sorted and deduplicated.
pub(super) fn load_balancer_addresses(object: &Value) -> BTreeSet<&str> {
    let ingress = array_at(object, &["status", "loadBalancer", "ingress"]).iter();
    let ip_or_hostname =
        |entry| [str_at(entry, &["ip"]), str_at(entry, &["hostname"])].into_iter().find(|name| !name.is_empty());
    ingress.filter_map(ip_or_hostname).collect()
}

fn format_ports(object: &Value) -> String {
    let ports = array_at(object, &["spec", "ports"]).iter().map(|port| {
        let (service_port, node_port) = (int_at(port, &["port"]), int_at(port, &["nodePort"]));
        let protocol = str_at(port, &["protocol"]);
        if node_port > 0 {
            format!("{service_port}:{node_port}/{protocol}")
        } else {
            format!("{service_port}/{protocol}")
        }
    });
    let ports = ports.collect::<Vec<_>>().join(",");
    if ports.is_empty() { NONE.to_owned() } else { ports }
}

pub(super) fn format_selector(selector: &Value) -> String {
    let labels = selector.as_object().into_iter().flatten();
    let mut pairs: Vec<_> = labels.map(|(key, value)| (key, value.as_str().unwrap_or_default())).collect();
    pairs.sort_unstable();
    let pairs = pairs.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(",");
    if pairs.is_empty() { NONE.to_owned() } else { pairs }
}

pub(super) fn endpoints_cells(object: &Value, now: i64) -> Vec<Value> {
    vec![name_cell(object), ready_addresses(object).into(), age_cell(object, now)]
}

/// Formats each ready address with each port of its subset. In a subset without ports, which headless Services may
/// have, the address appears alone.
fn ready_addresses(object: &Value) -> String {
    let subsets = array_at(object, &["subsets"]);
    if subsets.is_empty() {
        return NONE.to_owned();
    }
    let mut cell = TruncatedList::default();
    for subset in subsets {
        let addresses = array_at(subset, &["addresses"]);
        let ports = array_at(subset, &["ports"]);
        if ports.is_empty() {
            cell.add(addresses, |address| str_at(address, &["ip"]).to_owned());
        }
        for port in ports {
            let port = int_at(port, &["port"]);
            cell.add(addresses, |address| match str_at(address, &["ip"]) {
                ip if ip.contains(':') => format!("[{ip}]:{port}"),
                ip => format!("{ip}:{port}"),
            });
        }
    }
    cell.render()
}

pub(super) fn endpoint_slice_cells(object: &Value, now: i64) -> Vec<Value> {
    let mut ports = TruncatedList::default();
    ports.add(array_at(object, &["ports"]), |port| match value_at(port, &["port"]).as_i64() {
        Some(port) => port.to_string(),
        None => value_at(port, &["name"]).as_str().unwrap_or("*").to_owned(),
    });
    let mut endpoints = TruncatedList::default();
    for endpoint in array_at(object, &["endpoints"]) {
        endpoints.add(array_at(endpoint, &["addresses"]), |address| address.as_str().unwrap_or_default().to_owned());
    }
    let or_unset = |text: String| if text.is_empty() { "<unset>".to_owned() } else { text };
    vec![
        name_cell(object),
        str_at(object, &["addressType"]).into(),
        or_unset(ports.render()).into(),
        or_unset(endpoints.render()).into(),
        age_cell(object, now),
    ]
}

/// A list that keeps its first [`MAX_SHOWN`] items and counts the rest.
#[derive(Default)]
struct TruncatedList {
    shown: Vec<String>,
    total: usize,
}

impl TruncatedList {
    fn add(&mut self, items: &[Value], format_item: impl Fn(&Value) -> String) {
        let remaining = MAX_SHOWN.saturating_sub(self.shown.len());
        self.shown.extend(items.iter().take(remaining).map(format_item));
        self.total += items.len();
    }

    fn render(&self) -> String {
        let shown = self.shown.join(",");
        match self.total.saturating_sub(MAX_SHOWN) {
            0 => shown,
            more => format!("{shown} + {more} more..."),
        }
    }
}

pub(super) fn service_cidr_cells(object: &Value, now: i64) -> Vec<Value> {
    vec![name_cell(object), strings_at(object, &["spec", "cidrs"]).join(",").into(), age_cell(object, now)]
}

pub(super) fn ip_address_cells(object: &Value, now: i64) -> Vec<Value> {
    let parent = value_at(object, &["spec", "parentRef"]);
    let reference = if parent.is_null() {
        NONE.to_owned()
    } else {
        let part = |field: &str, separator: &str| match str_at(parent, &[field]) {
            "" => String::new(),
            part => format!("{separator}{part}"),
        };
        let resource = format!("{}{}", part("resource", ""), part("group", ".")).to_lowercase();
        format!("{resource}{}/{}", part("namespace", "/"), str_at(parent, &["name"]))
    };
    vec![name_cell(object), reference.into(), age_cell(object, now)]
}

pub(super) fn address_pool_cells(object: &Value, now: i64) -> Vec<Value> {
    let mut addresses = TruncatedList::default();
    addresses.add(array_at(object, &["spec", "addresses"]), |entry| entry.as_str().unwrap_or_default().to_owned());
    let interfaces = strings_at(object, &["spec", "interfaces"]).join(",");
    vec![
        name_cell(object),
        str_at(object, &["spec", "mode"]).into(),
        addresses.render().into(),
        int_at(object, &["status", "assigned"]).to_string().into(),
        int_at(object, &["status", "available"]).to_string().into(),
        age_cell(object, now),
        value_at(object, &["spec", "autoAssign"]).as_bool().unwrap_or(true).to_string().into(),
        str_at_or(object, &["spec", "loadBalancerClass"], NONE).into(),
        if interfaces.is_empty() { NONE.into() } else { interfaces.into() },
        format_selector(value_at(object, &["spec", "nodeSelector"])).into(),
    ]
}
