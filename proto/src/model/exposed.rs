//! The Services that `fairlead expose` creates for a host's ports and units.

use crate::v1::{IntOrString, ServicePort, ServiceSpec, int_or_string};
use serde_json::{Value, json};

/// The label by which such a Service selects its pods. The value is the Service's name.
pub const LABEL: &str = "fairlead.io/exposed";
/// The name of the pods' port behind the Service's first port. Its number may differ between hosts.
pub const PORT_NAME: &str = "exposed";
/// The label, and its value, with which a namespace lets nodes create such Services.
pub const NAMESPACE_LABEL: (&str, &str) = ("fairlead.io/node-services", "allowed");

/// Returns the manifest of such a Service.
#[must_use]
pub fn service(namespace: &str, name: &str, port: u32, protocol: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {"selector": {LABEL: name}, "ports": [{"port": port, "protocol": protocol, "targetPort": PORT_NAME}]},
    })
}

/// Returns the name of a port that is added to a Service, and of the pods' port behind it.
#[must_use]
pub fn added_port_name(port: i32, protocol: &str) -> String {
    format!("{}-{port}", protocol.to_ascii_lowercase())
}

/// Returns the name that the pods behind a port of such a Service give their own port.
#[must_use]
pub fn pod_port_name(port: &ServicePort) -> &str {
    match port.target_port.as_ref().and_then(|target| target.value.as_ref()) {
        Some(int_or_string::Value::Str(name)) => name,
        _ => PORT_NAME,
    }
}

/// Returns the port of a Service that has this number and protocol.
#[must_use]
pub fn find_port<'a>(spec: &'a ServiceSpec, port: i32, protocol: &str) -> Option<&'a ServicePort> {
    spec.ports.iter().find(|found| found.port == port && found.protocol == protocol)
}

/// Adds a port to a Service that lacks it.
pub fn add_port(spec: &mut ServiceSpec, port: i32, protocol: &str) {
    if find_port(spec, port, protocol).is_some() {
        return;
    }
    // Only a Service with a single port may leave it without a name.
    for unnamed in spec.ports.iter_mut().filter(|existing| existing.name.is_empty()) {
        unnamed.name = added_port_name(unnamed.port, &unnamed.protocol);
    }
    let name = added_port_name(port, protocol);
    let target_port = Some(IntOrString { value: Some(int_or_string::Value::Str(name.clone())) });
    spec.ports.push(ServicePort { name, port, protocol: protocol.to_owned(), target_port, ..ServicePort::default() });
}

/// Removes a port from a Service.
pub fn remove_port(spec: &mut ServiceSpec, port: i32, protocol: &str) {
    spec.ports.retain(|existing| existing.port != port || existing.protocol != protocol);
}
