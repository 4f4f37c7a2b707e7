//! Parses Docker API responses, as Docker and Podman send them, into [`Container`]s. Does no I/O.

use crate::plan::Family;
use crate::pods::workload::container::{self, Container, PortBinding};
use fairlead_proto::model::pod_network::ENGINE_NETWORK;
use serde::Deserialize;
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const SIGTERM: i64 = 15;
/// The networks in which containers do not find each other by name.
const BUILT_IN_NETWORKS: [&str; 6] = ["bridge", "host", "none", "podman", "pasta", "slirp4netns"];

/// The properties of an engine that affect how its responses are read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EngineInfo {
    /// The engine is Podman, whatever its socket is named.
    pub is_podman: bool,
    /// The engine is rootless, so the host has no route to its containers.
    pub is_rootless: bool,
    /// Networks that the engine does not forward published ports to.
    pub unpublished_networks: BTreeSet<String>,
}

impl EngineInfo {
    /// Reads the response of `/info`.
    pub fn new(info: &Value) -> Self {
        let options = info["SecurityOptions"].as_array().into_iter().flatten();
        Self {
            is_podman: info.get("BuildahVersion").is_some(),
            is_rootless: info["Rootless"] == true || options.into_iter().any(|option| option == "name=rootless"),
            unpublished_networks: BTreeSet::new(),
        }
    }

    /// Reads the response of `/networks`. A container's own data does not identify an internal network: it has a gateway too.
    pub fn set_networks(&mut self, networks: &Value) {
        let is_unpublished = |network: &&Value| network["Internal"] == true || network["Driver"] != "bridge";
        let unpublished = networks.as_array().into_iter().flatten().filter(is_unpublished);
        self.unpublished_networks =
            unpublished.filter_map(|network| network["Name"].as_str()).map(str::to_owned).collect();
    }
}

/// An element of `/containers/json`. Absent lists and maps are null.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerSummary {
    /// The container's ID.
    pub id: String,
    names: Option<Vec<String>>,
    image: String,
    labels: Option<BTreeMap<String, String>>,
    /// `running`, `exited` and so on.
    pub state: String,
    /// Podman lists only the first port of a range.
    ports: Option<BTreeSet<PortSummary>>,
    network_settings: Option<NetworkSettings>,
    /// Whether a file declares a workload for the container.
    #[serde(skip)]
    pub is_bound: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PortSummary {
    #[serde(rename = "IP")]
    ip: String,
    private_port: u16,
    public_port: u16,
    r#type: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NetworkSettings {
    networks: Option<BTreeMap<String, Option<Attachment>>>,
}

/// A container's connection to one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct Attachment {
    #[serde(rename = "IPAddress")]
    ipv4: String,
    #[serde(rename = "Gateway")]
    ipv4_gateway: String,
    #[serde(rename = "GlobalIPv6Address")]
    ipv6: String,
    #[serde(rename = "IPv6Gateway")]
    ipv6_gateway: String,
    #[serde(rename = "GwPriority")]
    priority: i64,
}

impl Attachment {
    /// The container's address in a family, if the network has a gateway in it.
    fn address(&self, family: Family) -> Option<IpAddr> {
        let (address, gateway) = match family {
            Family::V4 => (&self.ipv4, &self.ipv4_gateway),
            Family::V6 => (&self.ipv6, &self.ipv6_gateway),
        };
        address.parse().ok().filter(|_| !gateway.is_empty())
    }
}

/// Corrects an element of `/containers/json`. Newer versions of podman give a stopping container the state `running`,
/// and tell the truth only in the text for people.
pub(super) fn restore_stopping_state(summary: &mut Value) {
    if summary["Status"] == "Stopping" {
        summary["State"] = "stopping".into();
    }
}

impl ContainerSummary {
    /// Returns whether the container is on a network on which the engine's own resolver answers.
    pub(super) fn uses_resolver(&self) -> bool {
        !self.user_networks().is_empty()
    }

    /// Returns the container's addresses in each user-defined network.
    pub(super) fn user_networks(&self) -> BTreeMap<String, Vec<IpAddr>> {
        let addresses = |attachment: &Option<Attachment>| {
            attachment.iter().flat_map(|it| [&it.ipv4, &it.ipv6]).filter_map(|text| text.parse().ok()).collect()
        };
        let networks = self.network_settings.iter().flat_map(|settings| settings.networks.iter().flatten());
        let user_defined = networks.filter(|(name, _)| !BUILT_IN_NETWORKS.contains(&name.as_str()));
        user_defined.map(|(name, attachment)| (name.clone(), addresses(attachment))).collect()
    }

    /// Returns whether the container runs on the pod network.
    pub(super) fn is_in_pod_network(&self) -> bool {
        let mut networks = self.network_settings.iter().flat_map(|settings| &settings.networks);
        container::has_process(&self.state) && networks.any(|networks| networks.contains_key(ENGINE_NETWORK))
    }

    /// Returns the container's addresses in all its networks. Those of a rootless engine mean nothing on the host.
    pub(super) fn all_addresses(&self, engine: &EngineInfo) -> Vec<IpAddr> {
        let networks = self.network_settings.iter().flat_map(|settings| settings.networks.iter().flatten());
        let attachments = networks.filter(|_| !engine.is_rootless).filter_map(|(_, attachment)| attachment.as_ref());
        attachments.flat_map(|it| [&it.ipv4, &it.ipv6]).filter_map(|text| text.parse().ok()).collect()
    }

    /// Returns the container's name.
    pub fn name(&self) -> &str {
        self.names.iter().flatten().next().map_or("", |name| name.trim_start_matches('/'))
    }

    /// Returns whether the container has Fairlead's labels, or a file is bound to it.
    pub fn is_workload(&self) -> bool {
        self.is_bound || self.labels.as_ref().is_some_and(container::is_workload)
    }

    /// Returns whether the container publishes a port now. Podman also lists the ports of stopped containers.
    pub fn is_publishing(&self) -> bool {
        container::has_process(&self.state) && self.ports.iter().flatten().any(|port| port.public_port != 0)
    }

    /// Builds the container. `inspected` is the response of `/containers/ID/json`, or null if it was not requested.
    pub fn to_container(&self, inspected: &Value, engine: &EngineInfo) -> Container {
        let text = |pointer: &str| inspected.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
        let seconds = inspected.pointer("/Config/StopTimeout").and_then(Value::as_i64);
        let addresses = self.addresses(engine);
        let ports = match inspected.pointer("/NetworkSettings/Ports") {
            Some(ports) => inspected_ports(ports),
            None => self.ports.iter().flatten().cloned().collect(),
        };
        // A container that stopped between the two requests must not look like a running one without ports.
        let status = Some(text("/State/Status")).filter(|status| matches!(status.as_str(), "exited" | "restarting"));
        Container {
            id: self.id.clone(),
            name: self.name().to_owned(),
            image: self.image.clone(),
            labels: self.labels_with_pod_addresses(engine),
            status: status.unwrap_or_else(|| self.state.clone()),
            health: text("/State/Health/Status"),
            started: text("/State/StartedAt"),
            is_stopping: false,
            host_network: text("/HostConfig/NetworkMode") == "host",
            stop_signal: parse_signal(inspected.pointer("/Config/StopSignal")).unwrap_or(SIGTERM),
            stop_seconds: seconds.filter(|seconds| (0..=3_600).contains(seconds)).unwrap_or(10),
            published: ports.iter().flat_map(|port| port.bindings(engine, &addresses)).collect(),
            addresses,
        }
    }

    fn labels_with_pod_addresses(&self, engine: &EngineInfo) -> BTreeMap<String, String> {
        let mut labels = self.labels.clone().unwrap_or_default();
        labels.remove(container::POD_ADDRESSES);
        let networks = self.network_settings.as_ref().and_then(|settings| settings.networks.as_ref());
        let attachment =
            networks.and_then(|networks| networks.get(ENGINE_NETWORK)?.as_ref()).filter(|_| !engine.is_rootless);
        let addresses = attachment.into_iter().flat_map(|attachment| [attachment.ipv4.as_str(), &attachment.ipv6]);
        let addresses: Vec<&str> = addresses.filter(|text| text.parse::<IpAddr>().is_ok()).collect();
        labels.extend((!addresses.is_empty()).then(|| (container::POD_ADDRESSES.to_owned(), addresses.join(","))));
        labels
    }

    /// Returns the address in each family that published ports are forwarded to.
    fn addresses(&self, engine: &EngineInfo) -> Vec<IpAddr> {
        let networks = self.network_settings.iter().flat_map(|settings| settings.networks.iter().flatten());
        let usable = networks.filter(|(name, _)| !engine.is_rootless && !engine.unpublished_networks.contains(*name));
        let mut attachments: Vec<&Attachment> = usable.filter_map(|(_, attachment)| attachment.as_ref()).collect();
        // Podman forwards to every network, so the first by name will do. Docker uses only the default gateway's network.
        if !engine.is_podman {
            attachments.sort_by_key(|network| {
                Reverse((network.priority, Family::ALL.map(|family| network.address(family).is_some())))
            });
        }
        Family::ALL
            .into_iter()
            .filter_map(|family| attachments.iter().find_map(|network| network.address(family)))
            .collect()
    }
}

impl PortSummary {
    /// Returns one binding per address family. Podman reports a binding in both families as one, with an empty address
    /// before version 5 and `0.0.0.0` since, and forwards only the families in which the container has an address.
    fn bindings(&self, engine: &EngineInfo, addresses: &[IpAddr]) -> Vec<PortBinding> {
        let hosts: Vec<IpAddr> = if self.ip.is_empty() || (engine.is_podman && self.ip == "0.0.0.0") {
            let is_forwarded = |wildcard: &IpAddr| {
                addresses.is_empty() || addresses.iter().any(|ip| Family::from_ip(*ip) == Family::from_ip(*wildcard))
            };
            [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()].into_iter().filter(is_forwarded).collect()
        } else {
            self.ip.parse().into_iter().collect()
        };
        let (inside, outside, protocol) = (self.private_port, self.public_port, self.r#type.to_ascii_uppercase());
        hosts
            .iter()
            .map(|ip| PortBinding { inside, outside, protocol: protocol.clone(), address: ip.to_string() })
            .collect()
    }
}

/// Reads `{"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "8080"}]}`, with null where nothing is published.
fn inspected_ports(ports: &Value) -> Vec<PortSummary> {
    let mut summaries = Vec::new();
    for (port, bindings) in ports.as_object().into_iter().flatten() {
        let (container_port, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
        for binding in bindings.as_array().into_iter().flatten() {
            let text = |name: &str| binding[name].as_str().unwrap_or_default();
            if let (Ok(private_port), Ok(public_port)) = (container_port.parse(), text("HostPort").parse()) {
                summaries.push(PortSummary {
                    ip: text("HostIp").into(),
                    private_port,
                    public_port,
                    r#type: protocol.into(),
                });
            }
        }
    }
    summaries
}

/// Parses a signal given by number or by name.
pub fn parse_signal(value: Option<&Value>) -> Option<i64> {
    let text = match value? {
        Value::Number(number) => return number.as_i64(),
        Value::String(text) => text.to_ascii_uppercase(),
        _ => return None,
    };
    let name = if text.starts_with("SIG") { text.clone() } else { format!("SIG{text}") };
    let named = name.parse::<nix::sys::signal::Signal>().ok().map(|signal| i64::from(signal as i32));
    // Init systems stop on SIGRTMIN+3. In glibc, SIGRTMIN is 34.
    let realtime =
        name.strip_prefix("SIGRTMIN+").and_then(|number| number.parse::<i64>().ok()).map(|number| 34 + number);
    text.parse().ok().or(named).or(realtime)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pods::workload::bindings::forwarded_ports;
    use serde_json::json;

    #[test]
    fn parses_signal_numbers_and_names() {
        for (value, expected) in [
            (Value::from(15), Some(15)),
            (Value::from("15"), Some(15)),
            (Value::from("SIGTERM"), Some(15)),
            (Value::from("quit"), Some(3)),
            (Value::from("SIGRTMIN+3"), Some(37)),
            (Value::from(""), None),
            (Value::Null, None),
        ] {
            assert_eq!(parse_signal(Some(&value)), expected, "{value}");
        }
    }

    #[test]
    fn container_that_podman_lists_as_running_can_be_stopping() {
        for (status, expected) in [("Stopping", "stopping"), ("Up 2 seconds", "running")] {
            let mut summary = json!({"State": "running", "Status": status});
            restore_stopping_state(&mut summary);
            assert_eq!(summary["State"], expected);
        }
    }

    fn network(number: u8, is_dual_stack: bool) -> Value {
        let ipv6 = |host: u8| if is_dual_stack { format!("fd00:{number}::{host}") } else { String::new() };
        json!({"IPAddress": format!("10.89.{number}.2"), "Gateway": format!("10.89.{number}.1"),
            "GlobalIPv6Address": ipv6(2), "IPv6Gateway": ipv6(1)})
    }

    /// Returns `HOSTADDRESS HOSTPORT CONTAINER` for each forwarded port.
    fn forwards(info: &Value, networks: &Value, ports: &Value) -> Vec<String> {
        let mut engine = EngineInfo::new(info);
        engine.set_networks(&json!([{"Name": "a-internal", "Internal": true, "Driver": "bridge"},
            {"Name": "b", "Internal": false, "Driver": "bridge"}]));
        let listed: ContainerSummary =
            serde_json::from_value(json!({"NetworkSettings": {"Networks": networks}})).unwrap();
        let container = listed.to_container(&json!({"NetworkSettings": {"Ports": ports}}), &engine);
        let host = |address: Option<IpAddr>| address.map_or("*".to_owned(), |address| address.to_string());
        forwarded_ports(&container)
            .map(|port| format!("{} {} {}", host(port.host_address), port.host_port, port.container))
            .collect()
    }

    fn bound(addresses: &[&str]) -> Value {
        let bindings: Vec<Value> = addresses.iter().map(|ip| json!({"HostIp": ip, "HostPort": "8080"})).collect();
        json!({"80/tcp": bindings, "99/tcp": null})
    }

    /// The expected addresses are those in the NAT rules of Docker 20.10 and Podman 4.3.
    #[test]
    fn ports_forward_to_address_used_by_engine() {
        let (docker, podman) = (json!({}), json!({"BuildahVersion": "1.28.2", "Rootless": false}));
        let internal = json!({"a-internal": network(0, false), "b": network(1, false)});
        let dual = json!({"b": network(1, false), "c": network(2, true)});
        for (info, networks, addresses, expected) in [
            (&docker, &internal, vec!["0.0.0.0", "::"], vec!["* 8080 10.89.1.2:80"]),
            (&podman, &internal, vec![""], vec!["* 8080 10.89.1.2:80"]),
            (&docker, &dual, vec!["0.0.0.0", "::"], vec!["* 8080 10.89.2.2:80", "* 8080 [fd00:2::2]:80"]),
            (&docker, &dual, vec!["0.0.0.0"], vec!["* 8080 10.89.2.2:80"]),
            (&podman, &dual, vec![""], vec!["* 8080 10.89.1.2:80", "* 8080 [fd00:2::2]:80"]),
            (&podman, &dual, vec!["0.0.0.0"], vec!["* 8080 10.89.1.2:80", "* 8080 [fd00:2::2]:80"]),
            (&podman, &dual, vec!["fd00::11", "127.0.0.1", "::1"], vec!["fd00::11 8080 [fd00:2::2]:80"]),
            (&json!({"SecurityOptions": ["name=seccomp", "name=rootless"]}), &dual, vec!["0.0.0.0"], vec![]),
            (&json!({"BuildahVersion": "1.28.2", "Rootless": true}), &dual, vec![""], vec![]),
            (&docker, &Value::Null, vec!["0.0.0.0"], vec![]),
        ] {
            assert_eq!(forwards(info, networks, &bound(&addresses)), expected, "{info} {networks} {addresses:?}");
        }
    }
}
