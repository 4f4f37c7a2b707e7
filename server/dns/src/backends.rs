//! Pure lookups of what a Service's DNS names resolve to: its ClusterIPs, or its ready endpoints with their own names.
//!
//! Invariant: an endpoint that is not ready is never returned. `Endpoint::ready` already accounts for
//! `publishNotReadyAddresses`.

use crate::source::ZoneSource;
use crate::zone::Zone;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Endpoint, Kind, ServiceSpec};
use hickory_proto::rr::Name;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

/// An address with its DNS name and the ports that it serves.
pub(super) struct Backend {
    pub name: Name,
    pub address: IpAddr,
    pub ports: Vec<NamedPort>,
}

/// A port of a [`Backend`].
#[derive(Clone)]
pub(super) struct NamedPort {
    /// The lower-case port name, or empty if the port is unnamed.
    pub name: String,
    /// The protocol as Kubernetes spells it, such as `TCP`.
    pub protocol: String,
    pub port: u16,
}

impl NamedPort {
    fn new(name: &str, protocol: &str, port: i32) -> Option<Self> {
        let protocol = if protocol.is_empty() { "TCP" } else { protocol };
        Some(Self { name: name.to_ascii_lowercase(), protocol: protocol.to_owned(), port: u16::try_from(port).ok()? })
    }
}

/// Selects the ports of a Service that an SRV query refers to.
#[derive(Clone, Copy)]
pub(super) struct PortFilter<'a> {
    pub protocol: &'a str,
    /// The port name, or `None` to match any named port.
    pub name: Option<&'a str>,
}

impl PortFilter<'_> {
    /// Returns whether `port` is selected. Unnamed ports never match, because they have no SRV names.
    fn matches(self, port: &NamedPort) -> bool {
        port.protocol == self.protocol && !port.name.is_empty() && self.name.is_none_or(|name| name == port.name)
    }
}

/// Looks up the addresses and backends of one Service.
pub(super) struct ServiceLookup<'a> {
    zone: &'a Zone,
    state: &'a dyn ZoneSource,
    key: &'a Key,
    service: ObjectRef,
}

impl<'a> ServiceLookup<'a> {
    /// Returns the lookup for the Service at `key`, or `None` if it does not exist.
    pub fn find(zone: &'a Zone, state: &'a dyn ZoneSource, key: &'a Key) -> Option<Self> {
        let service = state.get(key)?;
        service.as_service()?.spec.as_ref()?;
        Some(Self { zone, state, key, service })
    }

    fn spec(&self) -> Option<&ServiceSpec> {
        self.service.as_service()?.spec.as_ref()
    }

    /// Returns whether the Service is headless, so that its name resolves to endpoints instead of a ClusterIP.
    pub fn is_headless(&self) -> bool {
        self.spec().is_some_and(|spec| spec.cluster_ip == "None")
    }

    /// Returns the CNAME target of an ExternalName Service.
    pub fn external_name(&self) -> Option<&str> {
        self.spec().filter(|spec| spec.r#type == "ExternalName").map(|spec| spec.external_name.as_str())
    }

    /// Returns the addresses of the Service's name: its ClusterIPs, or the ready endpoints if it is headless.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        if self.is_headless() {
            return self.map_ready(|_, address| Some(address)).into_iter().collect();
        }
        let Some(spec) = self.spec() else { return BTreeSet::new() };
        let cluster_ips = spec.cluster_ips.iter().chain(spec.cluster_ips.is_empty().then_some(&spec.cluster_ip));
        cluster_ips.filter_map(|address| address.parse().ok()).collect()
    }

    /// Returns the same addresses as [`Self::addresses`], with their names and ports.
    pub fn backends(&self) -> Vec<Backend> {
        if self.is_headless() {
            return self.map_ready(|endpoint, ip| Some(self.backend(endpoint, ip)));
        }
        let ports = self.spec().into_iter().flat_map(|spec| &spec.ports);
        let ports = ports.filter_map(|port| NamedPort::new(&port.name, &port.protocol, port.port));
        let ports: Vec<NamedPort> = ports.collect();
        let backend = |address| Backend { name: self.zone.service(self.key), address, ports: ports.clone() };
        self.addresses().into_iter().map(backend).collect()
    }

    /// Returns the backends that have a port matching `filter`, each with only its matching ports.
    pub fn backends_with(&self, filter: PortFilter<'_>) -> Vec<Backend> {
        let mut backends = if self.external_name().is_some() { Vec::new() } else { self.backends() };
        for backend in &mut backends {
            backend.ports.retain(|candidate| filter.matches(candidate));
        }
        backends.retain(|backend| !backend.ports.is_empty());
        backends
    }

    /// Returns the ready endpoints whose hostname or dashed address is `label`.
    pub fn backends_named(&self, label: &str) -> Vec<Backend> {
        if self.external_name().is_some() {
            return Vec::new();
        }
        let address = parse_dashed_label(label);
        self.map_ready(|endpoint, ip| {
            let is_named = match endpoint.hostname.as_str() {
                "" => Some(ip) == address && dashed_label(ip) == label,
                hostname => hostname.eq_ignore_ascii_case(label),
            };
            is_named.then(|| self.backend(endpoint, ip))
        })
    }

    /// Applies `map` to each ready endpoint and collects the results that are `Some`.
    fn map_ready<T>(&self, map: impl Fn(&Endpoint, IpAddr) -> Option<T>) -> Vec<T> {
        let record = self.state.get(&Key::new(Kind::Endpoints, &*self.key.namespace, &*self.key.name));
        let record = record.as_ref().and_then(|object| object.as_endpoints());
        let ready = record.into_iter().flat_map(|record| &record.endpoints).filter(|endpoint| endpoint.ready);
        ready.filter_map(|endpoint| map(endpoint, endpoint.address.parse().ok()?)).collect()
    }

    fn backend(&self, endpoint: &Endpoint, address: IpAddr) -> Backend {
        let label = match endpoint.hostname.as_str() {
            "" => dashed_label(address),
            hostname => hostname.to_ascii_lowercase(),
        };
        let ports = endpoint.ports.iter();
        let ports = ports.filter_map(|port| NamedPort::new(&port.name, &port.protocol, port.port));
        Backend { name: self.zone.endpoint(self.key, &label), address, ports: ports.collect() }
    }
}

/// Returns the DNS label of an endpoint without a hostname: its address with dashes as separators. A `0` is appended if
/// necessary, because a label must not end in a dash.
fn dashed_label(address: IpAddr) -> String {
    let mut label = address.to_string().replace(['.', ':'], "-");
    if label.ends_with('-') {
        label.push('0');
    }
    label
}

/// Parses a dashed label back into an IP address.
fn parse_dashed_label(label: &str) -> Option<IpAddr> {
    let v4 = label.replace('-', ".").parse().ok();
    v4.or_else(|| label.replace('-', ":").parse::<Ipv6Addr>().ok().map(IpAddr::V6))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dashed_labels_round_trip() {
        for (address, expected) in
            [("10.0.0.1", "10-0-0-1"), ("5678:abcd::1", "5678-abcd--1"), ("fd00::", "fd00--0"), ("::1", "--1")]
        {
            let address: IpAddr = address.parse().unwrap();
            assert_eq!(dashed_label(address), expected);
            assert_eq!(parse_dashed_label(expected), Some(address));
        }
        assert_eq!(parse_dashed_label("web-0"), None);
    }
}
