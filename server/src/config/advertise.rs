//! Pure functions that derive a server's advertised addresses and the names in its certificates.

use crate::config::{Config, TlsConfig};
use crate::controller::apiservers;
use std::net::{IpAddr, SocketAddr};

/// Returns the address to advertise for a listener, replacing a wildcard with the host of `grpc_address`.
///
/// Returns an empty string if the host or port is unknown, or if the listener is on loopback and `grpc_address` is not.
#[must_use]
pub fn advertised_address(listen_address: SocketAddr, grpc_address: &str) -> String {
    let grpc_host = host(grpc_address);
    let is_local = grpc_host.parse::<IpAddr>().map_or(grpc_host == "localhost", |ip| ip.is_loopback());
    match listen_address.ip() {
        _ if listen_address.port() == 0 => String::new(),
        ip if ip.is_loopback() && !is_local => String::new(),
        ip if !ip.is_unspecified() => listen_address.to_string(),
        _ if grpc_host.is_empty() => String::new(),
        _ if grpc_host.contains(':') => format!("[{grpc_host}]:{}", listen_address.port()),
        _ => format!("{grpc_host}:{}", listen_address.port()),
    }
}

/// Returns the address at which pods reach this server's REST API, or `None` if TLS is off or no IP address is known.
#[must_use]
pub fn https_address(config: &Config, grpc_address: &str) -> Option<String> {
    config.tls.as_ref()?;
    if let Some(advertised) = &config.advertise_https {
        return Some(advertised.to_string());
    }
    let port = config.listen_https.port();
    if !config.listen_https.ip().is_unspecified() {
        return Some(config.listen_https.to_string());
    }
    host(grpc_address).parse::<IpAddr>().ok().map(|ip| SocketAddr::new(ip, port).to_string())
}

/// Returns the DNS names and the ClusterIP of the `kubernetes` Service.
fn in_cluster_names(config: &Config) -> impl Iterator<Item = String> + '_ {
    let name = apiservers::NAME;
    let names = [name.to_owned(), format!("{name}.default"), format!("{name}.default.svc")];
    let fqdn = format!("{name}.default.svc.{}", config.cluster_domain);
    let address = apiservers::first_address(&config.service_cidr.first()).map(|address| address.to_string());
    names.into_iter().chain([fqdn]).chain(address)
}

/// Returns every DNS name and IP address that a client may use to reach this server.
#[must_use]
pub fn certificate_names(config: &Config, tls: &TlsConfig, grpc_address: &str) -> Vec<String> {
    let listen_ips = [config.listen_grpc, config.listen_https].map(|address| address.ip());
    let bound = listen_ips.iter().filter(|ip| !ip.is_unspecified()).map(ToString::to_string);
    let peer_host =
        config.initial_cluster.iter().find(|(name, _)| *name == config.name).map(|(_, address)| host(address));
    let mut names: Vec<String> =
        ["localhost".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned(), config.name.clone()]
            .into_iter()
            .chain(bound)
            .chain(peer_host)
            .chain([host(grpc_address)])
            .chain(in_cluster_names(config))
            .chain(tls.names.iter().cloned())
            .filter(|name| !name.is_empty())
            .collect();
    names.sort();
    names.dedup();
    names
}

fn host(address: &str) -> String {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derives_advertised_address() {
        for (listen_address, grpc, expected) in [
            ("0.0.0.0:7490", "10.0.0.11:7400", "10.0.0.11:7490"),
            ("0.0.0.0:7490", "n1.example:7400", "n1.example:7490"),
            ("[::]:7490", "[2001:db8::1]:7400", "[2001:db8::1]:7490"),
            ("10.0.1.1:7490", "10.0.0.11:7400", "10.0.1.1:7490"),
            ("127.0.0.1:7490", "127.0.0.1:7400", "127.0.0.1:7490"),
            ("127.0.0.1:7490", "localhost:7400", "127.0.0.1:7490"),
            ("127.0.0.1:7490", "10.0.0.11:7400", ""),
            ("0.0.0.0:0", "10.0.0.11:7400", ""),
            ("0.0.0.0:7490", "", ""),
        ] {
            assert_eq!(advertised_address(listen_address.parse().unwrap(), grpc), expected, "{listen_address} {grpc}");
        }
    }
}
