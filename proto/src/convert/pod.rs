//! Defaulting and validation of the Pod fields that Fairlead uses: node, ports, addresses and readiness.

use crate::convert::probe;
use crate::model::Invalid;
use crate::model::{ip, names};
use crate::v1::{Container, ContainerPort, Pod, PodIp, PodSpec};
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::IpAddr;

const IMMUTABLE_ERROR: &str = "pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

/// Mutable spec fields. All are stored in `extra_json`, because [`PodSpec`] does not have them.
const MUTABLE_FIELDS: [&str; 3] = ["activeDeadlineSeconds", "schedulingGates", "tolerations"];
/// Defaults that Kubernetes applies and Fairlead does not. Setting one explicitly does not count as a change.
/// `imagePullPolicy` has two, because its default depends on the image tag.
const KUBERNETES_DEFAULTS: [(&str, &str); 9] = [
    ("dnsPolicy", "ClusterFirst"),
    ("imagePullPolicy", "Always"),
    ("imagePullPolicy", "IfNotPresent"),
    ("restartPolicy", "Always"),
    ("schedulerName", "default-scheduler"),
    ("serviceAccount", "default"),
    ("serviceAccountName", "default"),
    ("terminationMessagePath", "/dev/termination-log"),
    ("terminationMessagePolicy", "File"),
];

/// Applies Kubernetes' Pod defaults.
pub fn default(pod: &mut Pod) {
    let spec = pod.spec.get_or_insert_default();
    spec.termination_grace_period_seconds.get_or_insert(30);
    let host_network = spec.host_network;
    for container in spec.containers.iter_mut().chain(&mut spec.init_containers) {
        for port in &mut container.ports {
            if port.protocol.is_empty() {
                port.protocol = "TCP".into();
            }
            if host_network && port.host_port == 0 {
                port.host_port = port.container_port;
            }
        }
        if let Some(readiness) = &mut container.readiness_probe {
            probe::default(readiness);
        }
    }
    let status = pod.status.get_or_insert_default();
    if status.phase.is_empty() {
        status.phase = "Pending".into();
    }
    if status.pod_ip.is_empty() {
        status.pod_ip = status.pod_ips.first().map(|ip| ip.ip.clone()).unwrap_or_default();
    }
    if status.pod_ips.is_empty() && !status.pod_ip.is_empty() {
        status.pod_ips = vec![PodIp { ip: status.pod_ip.clone() }];
    }
}

/// Validates a Pod's spec and status.
pub fn validate(pod: &Pod, problems: &mut Vec<Invalid>) {
    let default_spec = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&default_spec);
    if !spec.node_name.is_empty() {
        let details = names::subdomain_problems(&spec.node_name);
        problems
            .extend(details.into_iter().map(|problem| Invalid::invalid("spec.nodeName", &spec.node_name, &problem)));
    }
    for (field, name) in [("spec.hostname", &spec.hostname), ("spec.subdomain", &spec.subdomain)] {
        if !name.is_empty() {
            problems
                .extend(names::label_problems(name).into_iter().map(|problem| Invalid::invalid(field, name, &problem)));
        }
    }
    if spec.termination_grace_period_seconds.is_some_and(|seconds| seconds < 0) {
        let seconds = spec.termination_grace_period_seconds.unwrap_or_default();
        problems.push(Invalid::invalid(
            "spec.terminationGracePeriodSeconds",
            seconds,
            "must be greater than or equal to 0",
        ));
    }
    if spec.containers.is_empty() {
        problems.push(Invalid::required("spec.containers", ""));
    }
    let mut container_names = BTreeSet::new();
    let mut ports = HostPorts::default();
    for (list, containers) in [("containers", &spec.containers), ("initContainers", &spec.init_containers)] {
        for (index, container) in containers.iter().enumerate() {
            let field = format!("spec.{list}[{index}]");
            validate_container(&field, container, &mut container_names, problems);
            if list == "initContainers" {
                // Init containers run sequentially, so host ports can conflict only within one container.
                ports = HostPorts::default();
            }
            validate_ports(&field, container, spec.host_network, &mut ports, problems);
        }
    }
    validate_addresses(pod, problems);
}

fn validate_container(
    field: &str,
    container: &Container,
    container_names: &mut BTreeSet<String>,
    problems: &mut Vec<Invalid>,
) {
    let name_field = format!("{field}.name");
    if container.name.is_empty() {
        problems.push(Invalid::required(&name_field, ""));
    } else {
        let details = names::label_problems(&container.name);
        problems.extend(details.into_iter().map(|problem| Invalid::invalid(&name_field, &container.name, &problem)));
        if !container_names.insert(container.name.clone()) {
            problems.push(Invalid::duplicate(&name_field, &container.name));
        }
    }
    if container.image.is_empty() {
        problems.push(Invalid::required(format!("{field}.image"), ""));
    }
    if let Some(readiness) = &container.readiness_probe {
        let field = format!("{field}.readinessProbe");
        if container.restart_policy != "Always" && field.contains("initContainers") {
            problems
                .push(Invalid::forbidden(&field, "may not be set for init containers without restartPolicy=Always"));
        }
        probe::validate(&field, readiness, problems);
    }
}

/// The host ports used by one pod, as (protocol, host IP, port).
#[derive(Default)]
struct HostPorts(BTreeSet<(String, String, i32)>);

fn validate_ports(
    field: &str,
    container: &Container,
    host_network: bool,
    host_ports: &mut HostPorts,
    problems: &mut Vec<Invalid>,
) {
    let mut names_seen = BTreeSet::new();
    for (index, port) in container.ports.iter().enumerate() {
        let field = format!("{field}.ports[{index}]");
        validate_port(&field, port, host_network, problems);
        if !port.name.is_empty() {
            let name_field = format!("{field}.name");
            let details = names::port_name_problems(&port.name);
            problems.extend(details.into_iter().map(|problem| Invalid::invalid(&name_field, &port.name, problem)));
            if !names_seen.insert(port.name.clone()) {
                problems.push(Invalid::duplicate(&name_field, &port.name));
            }
        }
        let unique = host_ports.0.insert((port.protocol.clone(), port.host_ip.clone(), port.host_port));
        if port.host_port != 0 && !unique {
            let display_value = format!("{}/{}/{}", port.protocol, port.host_ip, port.host_port);
            problems.push(Invalid::duplicate(format!("{field}.hostPort"), &display_value));
        }
    }
}

fn validate_port(field: &str, port: &ContainerPort, host_network: bool, problems: &mut Vec<Invalid>) {
    let in_range = |port: i32| (1..=65_535).contains(&port);
    const PORT_RANGE_ERROR: &str = "must be between 1 and 65535, inclusive";
    if port.container_port == 0 {
        problems.push(Invalid::required(format!("{field}.containerPort"), ""));
    } else if !in_range(port.container_port) {
        problems.push(Invalid::invalid(format!("{field}.containerPort"), port.container_port, PORT_RANGE_ERROR));
    }
    if port.host_port != 0 && !in_range(port.host_port) {
        problems.push(Invalid::invalid(format!("{field}.hostPort"), port.host_port, PORT_RANGE_ERROR));
    }
    if host_network && port.host_port != port.container_port {
        let detail = "must match `containerPort` when `hostNetwork` is true";
        problems.push(Invalid::invalid(format!("{field}.hostPort"), port.host_port, detail));
    }
    if !["TCP", "UDP", "SCTP"].contains(&port.protocol.as_str()) {
        problems.push(Invalid::not_supported(format!("{field}.protocol"), &port.protocol, &["SCTP", "TCP", "UDP"]));
    }
    if !port.host_ip.is_empty() {
        probe::check_pod_address(&format!("{field}.hostIP"), &port.host_ip, problems);
    }
}

fn validate_addresses(pod: &Pod, problems: &mut Vec<Invalid>) {
    let Some(status) = &pod.status else { return };
    let mut families = BTreeSet::new();
    for (index, ip) in status.pod_ips.iter().enumerate() {
        let field = format!("status.podIPs[{index}]");
        if let Some(address) = probe::check_pod_address(&field, &ip.ip, problems)
            && !families.insert(address.is_ipv6())
        {
            problems.push(Invalid::invalid(field, &ip.ip, "may specify no more than one IP for each IP family"));
        }
    }
    if !status.pod_ip.is_empty() && status.pod_ips.first().is_some_and(|first| first.ip != status.pod_ip) {
        problems.push(Invalid::invalid("status.podIPs[0].ip", &status.pod_ip, "must be equal to podIP"));
    }
    if !["Pending", "Running", "Succeeded", "Failed", "Unknown"].contains(&status.phase.as_str()) {
        let supported = ["Failed", "Pending", "Running", "Succeeded", "Unknown"];
        problems.push(Invalid::not_supported("status.phase", &status.phase, &supported));
    }
}

/// Rejects changes to immutable spec fields. `nodeName` may be set once.
pub fn validate_update(new: &Pod, old: &Pod, problems: &mut Vec<Invalid>) {
    if new.spec == old.spec {
        return;
    }
    let (mut new, old) = (new.spec.clone().unwrap_or_default(), old.spec.clone().unwrap_or_default());
    if old.node_name.is_empty() {
        new.node_name.clear();
    }
    let comparable = |mut spec: PodSpec| {
        for container in spec.containers.iter_mut().chain(&mut spec.init_containers) {
            container.image.clear();
        }
        spec.termination_grace_period_seconds = None;
        spec
    };
    if comparable(new) != comparable(old) {
        problems.push(Invalid::forbidden("spec", IMMUTABLE_ERROR));
    }
}

/// Synchronizes `podIP` and `podIPs[0]` if an update changes only one of them.
pub fn normalize(new: &mut Pod, old: &Pod) {
    let (Some(new), Some(old)) = (&mut new.status, &old.status) else { return };
    let Some(first) = new.pod_ips.first_mut() else { return };
    if new.pod_ip != old.pod_ip && old.pod_ips.first() == Some(first) {
        first.ip.clone_from(&new.pod_ip);
    } else if new.pod_ip == old.pod_ip {
        new.pod_ip.clone_from(&first.ip);
    }
}

/// Checks that a pod's newly assigned addresses can receive Service traffic. Loopback addresses are allowed for
/// single-host setups (`fairlead dev`).
pub fn validate_new_ips(new: &Pod, old: Option<&Pod>) -> Vec<Invalid> {
    let addresses = |pod: Option<&Pod>| pod.and_then(|pod| pod.status.as_ref()).map(|status| status.pod_ips.clone());
    let (new, old) = (addresses(Some(new)).unwrap_or_default(), addresses(old).unwrap_or_default());
    let mut problems = Vec::new();
    for (index, ip) in new.iter().enumerate().filter(|(_, ip)| !old.contains(ip)) {
        if let Some(address) = ip.ip.parse::<IpAddr>().ok().filter(|address| !address.is_loopback()) {
            ip::check_not_special(&format!("status.podIPs[{index}]"), &ip.ip, address, &mut problems);
        }
    }
    problems
}

/// Rejects changes to immutable spec fields that are stored in `extra_json`.
pub fn validate_extra_fields_update(new: &Pod, old: &Pod) -> Option<Invalid> {
    (immutable_fields(&new.extra_json) != immutable_fields(&old.extra_json))
        .then(|| Invalid::forbidden("spec", IMMUTABLE_ERROR))
}

/// Returns the immutable spec fields in an `extra_json` overlay, without empty and default values.
fn immutable_fields(overlay: &str) -> Value {
    let overlay: Value = serde_json::from_str(overlay).unwrap_or_default();
    let mut spec = overlay.get("spec").cloned().unwrap_or_default();
    if let Some(fields) = spec.as_object_mut() {
        fields.retain(|name, _| !MUTABLE_FIELDS.contains(&name.as_str()));
    }
    if prune_defaults(&mut spec) { Value::Null } else { spec }
}

/// Recursively removes empty and default values. Returns true if nothing is left.
fn prune_defaults(value: &mut Value) -> bool {
    match value {
        Value::Null => true,
        Value::Object(fields) => {
            let is_default = |name: &str, value: &Value| {
                value.as_str().is_some_and(|text| KUBERNETES_DEFAULTS.contains(&(name, text)))
            };
            fields.retain(|name, inner| !is_default(name, inner) && !prune_defaults(inner));
            fields.is_empty()
        }
        Value::Array(items) => {
            // Items correspond to containers by index, so empty ones become null instead of being removed.
            for item in items.iter_mut() {
                if prune_defaults(item) {
                    *item = Value::Null;
                }
            }
            items.iter().all(Value::is_null)
        }
        _ => false,
    }
}
