//! Readiness and startup probes (kubelet's fields).
//!
//! A startup probe is not a field of [`Container`]: it is stored in the pod's `extra_json`, and servers do not validate it.

use crate::model::Invalid;
use crate::model::{ip, names};
use crate::v1::{Container, IntOrString, Pod, Probe, int_or_string};
use serde_json::{Map, Value, json};

const CONTAINER_LISTS: [&str; 2] = ["containers", "initContainers"];
const STARTUP_PROBE: &str = "startupProbe";

/// The startup probe of one container.
#[derive(Clone, Debug, PartialEq)]
pub struct StartupProbe<'a> {
    /// Path of the probe in the manifest.
    pub field: String,
    /// The container that it belongs to.
    pub container: &'a Container,
    /// The probe, with defaults. It has no handler if the stored value is not a probe.
    pub probe: Probe,
}

/// Returns the startup probes of a pod's containers and init containers.
#[must_use]
pub fn startup_probes(pod: &Pod) -> Vec<StartupProbe<'_>> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let overlay: Value = serde_json::from_str(&pod.extra_json).unwrap_or_default();
    let mut probes = Vec::new();
    for (list, containers) in CONTAINER_LISTS.into_iter().zip([&spec.containers, &spec.init_containers]) {
        for (index, container) in containers.iter().enumerate() {
            let stored = &overlay["spec"][list][index][STARTUP_PROBE];
            if !stored.is_null() {
                let mut probe = serde_json::from_value(stored.clone()).unwrap_or_default();
                default(&mut probe);
                probes.push(StartupProbe { field: format!("spec.{list}[{index}].{STARTUP_PROBE}"), container, probe });
            }
        }
    }
    probes
}

/// Reduces a pod's `extra_json` to the startup probes, which is the part that the node's agent needs. The result is empty
/// if there are none.
#[must_use]
pub fn startup_overlay(extra_json: &str) -> String {
    if !extra_json.contains(STARTUP_PROBE) {
        return String::new();
    }
    let overlay: Value = serde_json::from_str(extra_json).unwrap_or_default();
    let reduce = |container: &Value| match &container[STARTUP_PROBE] {
        Value::Null => Value::Null,
        probe => json!({ STARTUP_PROBE: probe }),
    };
    let mut spec = Map::new();
    for list in CONTAINER_LISTS {
        let containers: Vec<Value> = overlay["spec"][list].as_array().into_iter().flatten().map(reduce).collect();
        if containers.iter().any(|container| !container.is_null()) {
            spec.insert(list.to_owned(), containers.into());
        }
    }
    if spec.is_empty() { String::new() } else { json!({ "spec": spec }).to_string() }
}

/// Checks a pod's startup probes. This is not part of admission, which is replicated and accepts any startup probe.
#[must_use]
pub fn validate_startup_probes(pod: &Pod) -> Vec<Invalid> {
    let mut problems = Vec::new();
    for StartupProbe { field, probe, .. } in startup_probes(pod) {
        validate(&field, &probe, &mut problems);
        if probe.success_threshold > 1 {
            problems.push(Invalid::invalid(format!("{field}.successThreshold"), probe.success_threshold, "must be 1"));
        }
    }
    problems
}

/// Applies the kubelet's probe defaults.
pub fn default(probe: &mut Probe) {
    for (field, value) in [
        (&mut probe.timeout_seconds, 1),
        (&mut probe.period_seconds, 10),
        (&mut probe.success_threshold, 1),
        (&mut probe.failure_threshold, 3),
    ] {
        if *field == 0 {
            *field = value;
        }
    }
    if let Some(http) = &mut probe.http_get {
        if http.path.is_empty() {
            http.path = "/".into();
        }
        if http.scheme.is_empty() {
            http.scheme = "HTTP".into();
        }
    }
}

/// Validates that a probe has exactly one valid handler and no negative timings or thresholds.
pub fn validate(field: &str, probe: &Probe, problems: &mut Vec<Invalid>) {
    let handlers = [
        ("httpGet", probe.http_get.is_some()),
        ("tcpSocket", probe.tcp_socket.is_some()),
        ("grpc", probe.grpc.is_some()),
        ("exec", probe.exec.is_some()),
    ];
    let given: Vec<&str> = handlers.iter().filter(|(_, given)| *given).map(|(name, _)| *name).collect();
    match given.as_slice() {
        [] => problems.push(Invalid::required(field, "must specify a handler type")),
        [_] => {}
        [_, extra @ ..] => {
            problems.extend(
                extra.iter().map(|name| {
                    Invalid::forbidden(format!("{field}.{name}"), "may not specify more than 1 handler type")
                }),
            );
        }
    }
    for (name, number) in [
        ("initialDelaySeconds", probe.initial_delay_seconds),
        ("timeoutSeconds", probe.timeout_seconds),
        ("periodSeconds", probe.period_seconds),
        ("successThreshold", probe.success_threshold),
        ("failureThreshold", probe.failure_threshold),
    ] {
        if number < 0 {
            problems.push(Invalid::invalid(format!("{field}.{name}"), number, "must be greater than or equal to 0"));
        }
    }
    validate_handler(field, probe, problems);
}

fn validate_handler(field: &str, probe: &Probe, problems: &mut Vec<Invalid>) {
    if let Some(http) = &probe.http_get {
        if http.path.is_empty() {
            problems.push(Invalid::required(format!("{field}.httpGet.path"), ""));
        }
        validate_port(&format!("{field}.httpGet.port"), http.port.as_ref(), problems);
        if !["HTTP", "HTTPS"].contains(&http.scheme.as_str()) {
            problems.push(Invalid::not_supported(format!("{field}.httpGet.scheme"), &http.scheme, &["HTTP", "HTTPS"]));
        }
    }
    if let Some(tcp) = &probe.tcp_socket {
        validate_port(&format!("{field}.tcpSocket.port"), tcp.port.as_ref(), problems);
    }
    if let Some(grpc) = &probe.grpc
        && !(1..=65_535).contains(&grpc.port)
    {
        problems.push(Invalid::invalid(
            format!("{field}.grpc.port"),
            grpc.port,
            "must be between 1 and 65535, inclusive",
        ));
    }
    if let Some(exec) = &probe.exec
        && exec.command.is_empty()
    {
        problems.push(Invalid::required(format!("{field}.exec.command"), ""));
    }
}

/// Validates a port given by number or by name.
pub fn validate_port(field: &str, port: Option<&IntOrString>, problems: &mut Vec<Invalid>) {
    match port.and_then(|port| port.value.as_ref()) {
        Some(int_or_string::Value::Int(number)) if (1..=65_535).contains(number) => {}
        Some(int_or_string::Value::Int(number)) => {
            problems.push(Invalid::invalid(field, *number, "must be between 1 and 65535, inclusive"))
        }
        Some(int_or_string::Value::Str(name)) => {
            problems.extend(
                names::port_name_problems(name).into_iter().map(|problem| Invalid::invalid(field, name, problem)),
            );
        }
        None => problems.push(Invalid::required(field, "")),
    }
}

/// Parses one of a pod's IP addresses, or records a problem for `field`.
pub fn check_pod_address(field: &str, text: &str, problems: &mut Vec<Invalid>) -> Option<std::net::IpAddr> {
    ip::check(field, text, problems)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::object;

    #[test]
    fn startup_overlay_keeps_only_startup_probes() {
        let manifest = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"}, "spec": {
            "containers": [
                {"name": "a", "image": "a", "env": [{"name": "PASSWORD", "value": "secret"}]},
                {"name": "b", "image": "b", "tty": true, "startupProbe": {"httpGet": {"port": "http"}}},
            ],
            "initContainers": [{"name": "c", "image": "c", "startupProbe": {"tcpSocket": {"port": 1}}}],
        }});
        let Some(object::Kind::Pod(pod)) = crate::manifest::decode(&manifest).unwrap().object.kind else { panic!() };
        let probes = startup_probes(&pod);
        assert_eq!(probes.iter().map(|startup| startup.container.name.as_str()).collect::<Vec<_>>(), ["b", "c"]);
        assert_eq!(
            (probes[0].probe.http_get.as_ref().unwrap().path.as_str(), probes[0].probe.period_seconds),
            ("/", 10)
        );
        let reduced = Pod { extra_json: startup_overlay(&pod.extra_json), ..pod.clone() };
        assert_eq!(startup_probes(&reduced), probes);
        assert!(!reduced.extra_json.contains("secret") && !reduced.extra_json.contains("tty"));
        for without in ["", "startupProbe", r#"{"spec":{"containers":[{"args":["startupProbe"]}]}}"#] {
            assert_eq!(startup_overlay(without), "");
        }
    }
}
