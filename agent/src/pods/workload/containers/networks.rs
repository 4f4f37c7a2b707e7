//! Parses what an engine says about its networks, and about how its containers resolve names. Does no I/O.

use fairlead_proto::model::pod_network::ENGINE_NETWORK;
use ipnet::IpNet;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// From this version on, Docker drops packets that other hosts route to a container, unless its network allows them.
const FIRST_PROTECTING_DOCKER: u32 = 28;
/// The digits of a network's ID that Docker puts into the name of its bridge.
const DOCKER_ID_DIGITS: usize = 12;

/// The networks of one rootful engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EngineNetworks {
    pub is_podman: bool,
    /// The network that `fairlead network create` makes.
    pub pod_network: Option<PodNetwork>,
    /// The subnets of the other bridge networks, except the internal ones.
    pub outward_subnets: Vec<IpNet>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodNetwork {
    pub bridge: String,
    pub subnets: Vec<IpNet>,
    pub mtu: Option<u32>,
    /// Where the engine drops the packets of other hosts, if it does.
    pub protection: Option<FirewallBackend>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirewallBackend {
    Iptables,
    Nftables,
}

/// The settings of a container that decide what short names mean.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NameSettings {
    pub is_podman: bool,
    /// Its user-defined networks, each with the addresses that it has there while it runs.
    pub networks: BTreeMap<String, Vec<IpAddr>>,
    /// Its Compose project.
    pub project: Option<String>,
    /// The name of its workload, if it is labelled.
    pub workload: Option<String>,
    /// The names by which other containers reach it, in lower case.
    pub names: BTreeSet<String>,
    /// Its own search domains, which replace the host's.
    pub search_domains: Vec<String>,
    /// Whether `ndots` makes it try the search domains before the bare name.
    pub searches_first: bool,
}

fn elements(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    elements(list).filter_map(Value::as_str)
}

fn subnets(list: &Value, key: &str) -> Vec<IpNet> {
    elements(list).filter_map(|entry| entry[key].as_str()?.parse().ok()).collect()
}

/// Engines give every option as text.
fn number(option: &Value) -> Option<u32> {
    option.as_str()?.parse().ok()
}

impl EngineNetworks {
    /// Reads Docker's responses to `/info` and `/networks`.
    pub(super) fn from_docker(info: &Value, networks: &Value) -> Self {
        let mut found = Self::default();
        for network in elements(networks).filter(|network| network["Driver"] == "bridge") {
            let subnets = subnets(&network["IPAM"]["Config"], "Subnet");
            if network["Name"] == ENGINE_NETWORK {
                let options = &network["Options"];
                found.pod_network = Some(PodNetwork {
                    bridge: docker_bridge(network),
                    mtu: number(&options["com.docker.network.driver.mtu"]),
                    protection: docker_protection(info, options, &subnets),
                    subnets,
                });
            } else if network["Internal"] != true {
                found.outward_subnets.extend(subnets);
            }
        }
        found.outward_subnets.sort();
        found
    }

    /// Reads podman's response to `/libpod/networks/json`. Only its own API names a network's bridge.
    pub(super) fn from_podman(networks: &Value) -> Self {
        let mut found = Self { is_podman: true, ..Self::default() };
        for network in elements(networks).filter(|network| network["driver"] == "bridge") {
            let subnets = subnets(&network["subnets"], "subnet");
            if network["name"] == ENGINE_NETWORK {
                let bridge = network["network_interface"].as_str().unwrap_or_default().to_owned();
                let mtu = number(&network["options"]["mtu"]);
                found.pod_network = Some(PodNetwork { bridge, subnets, mtu, protection: None });
            } else if network["internal"] != true {
                found.outward_subnets.extend(subnets);
            }
        }
        found.outward_subnets.sort();
        found
    }
}

fn docker_bridge(network: &Value) -> String {
    if let Some(name) = network["Options"]["com.docker.network.bridge.name"].as_str() {
        return name.to_owned();
    }
    let id: String = network["Id"].as_str().unwrap_or_default().chars().take(DOCKER_ID_DIGITS).collect();
    format!("br-{id}")
}

fn docker_protection(info: &Value, options: &Value, subnets: &[IpNet]) -> Option<FirewallBackend> {
    let major_version: u32 = info["ServerVersion"].as_str()?.split('.').next()?.parse().ok()?;
    let is_open = |subnet: &IpNet| {
        let family = if subnet.addr().is_ipv4() { "ipv4" } else { "ipv6" };
        options[format!("com.docker.network.bridge.gateway_mode_{family}")] == "nat-unprotected"
    };
    if major_version < FIRST_PROTECTING_DOCKER || subnets.iter().all(is_open) {
        return None;
    }
    let has_nftables = info["FirewallBackend"]["Driver"].as_str().is_some_and(|name| name.starts_with("nftables"));
    Some(if has_nftables { FirewallBackend::Nftables } else { FirewallBackend::Iptables })
}

impl NameSettings {
    /// Returns its addresses in the pod network.
    pub fn pod_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.networks.get(ENGINE_NETWORK).into_iter().flatten().copied()
    }

    /// Reads the response to `/containers/ID/json`, for the settings that the list of containers lacks.
    pub(super) fn new(inspected: &Value) -> Self {
        let attachments = inspected["NetworkSettings"]["Networks"].as_object().into_iter().flat_map(|all| all.values());
        let names =
            attachments.flat_map(|attachment| texts(&attachment["Aliases"]).chain(texts(&attachment["DNSNames"])));
        let settings = &inspected["HostConfig"];
        let ndots = texts(&settings["DnsOptions"]).filter_map(|option| option.strip_prefix("ndots:")).last();
        Self {
            names: names.map(str::to_ascii_lowercase).collect(),
            search_domains: texts(&settings["DnsSearch"]).map(str::to_owned).collect(),
            searches_first: ndots.is_some_and(|dots| dots != "0"),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn docker_network(name: &str, subnet: &str, is_internal: bool, options: &Value) -> Value {
        json!({"Name": name, "Id": "0123456789abcdef", "Driver": "bridge", "Internal": is_internal,
            "IPAM": {"Config": [{"Subnet": subnet}]}, "Options": options})
    }

    #[test]
    fn docker_protects_a_network_from_before_its_upgrade() {
        let protection = |version: &str, backend: &str, options: Value| {
            let info = json!({"ServerVersion": version, "FirewallBackend": {"Driver": backend}});
            let networks = json!([docker_network("fairlead", "10.244.1.0/24", false, &options)]);
            EngineNetworks::from_docker(&info, &networks).pod_network.unwrap().protection
        };
        let open = json!({"com.docker.network.bridge.gateway_mode_ipv4": "nat-unprotected"});
        assert_eq!(protection("20.10.24+dfsg1", "", json!({})), None);
        assert_eq!(protection("28.5.2", "iptables", open), None);
        assert_eq!(protection("28.5.2", "iptables+firewalld", json!({})), Some(FirewallBackend::Iptables));
        assert_eq!(protection("29.0.0", "nftables", json!({})), Some(FirewallBackend::Nftables));
    }

    #[test]
    fn internal_networks_do_not_lead_outward() {
        let networks = json!([
            docker_network("back", "172.18.0.0/16", true, &Value::Null),
            docker_network("front", "172.19.0.0/16", false, &Value::Null),
        ]);
        let found = EngineNetworks::from_docker(&Value::Null, &networks);
        assert_eq!((found.pod_network, found.outward_subnets), (None, vec!["172.19.0.0/16".parse().unwrap()]));
    }

    #[test]
    fn podman_names_its_bridge() {
        let networks = json!([{"name": "fairlead", "driver": "bridge", "network_interface": "podman1",
            "subnets": [{"subnet": "10.244.1.0/24"}], "options": {"mtu": "1420"}}]);
        let network = EngineNetworks::from_podman(&networks).pod_network.unwrap();
        assert_eq!((network.bridge.as_str(), network.subnets.len(), network.mtu), ("podman1", 1, Some(1_420)));
    }
}
