//! The workload file that `fairlead expose` writes, and how the agent recognizes one that nobody has edited. Does no I/O.
//!
//! The probe of such a file is half-open, although the files of versions up to 0.4.0 do not say so.
//!
//! Invariant: for a Service's first port, [`document`] returns what version 0.3.0 wrote. If that changed, existing files
//! would count as edited.

use fairlead_proto::model::exposed;
use serde_json::{Value, json};

/// The first line of the file.
pub const HEADER: &str = "# Written by `fairlead expose`. Delete this file to take this host out of the Service.\n";
/// The end of the file's name.
pub const FILE_SUFFIX: &str = ".exposed.yaml";
/// How much of the Service's name goes into the workload's name, in bytes.
const MAX_NAME_BYTES: usize = 50;

/// Returns the workload that puts a port of this host behind a Service, which knows that port as `port_name`. With a
/// `unit`, it exists only while that runs.
#[must_use]
pub fn document(
    namespace: &str,
    service: &str,
    port_name: &str,
    port: u16,
    protocol: &str,
    unit: Option<&str>,
) -> Value {
    let mut workload = json!({
        "apiVersion": "fairlead.io/v1",
        "kind": "Workload",
        "name": format!("{}-{port_name}", service.get(..MAX_NAME_BYTES).unwrap_or(service)),
        "namespace": namespace,
        "labels": {exposed::LABEL: service},
        "ports": [{"name": port_name, "port": port, "protocol": protocol}],
    });
    if let Some(unit) = unit {
        workload["systemd"] = unit.into();
    }
    if protocol == "TCP" {
        workload["readinessProbe"] = json!({"tcpSocket": {"port": port}, "periodSeconds": 1, "failureThreshold": 2});
    }
    workload
}

/// Makes the probe half-open if `documents`, which were parsed from `text`, are what `fairlead expose` writes.
pub fn apply_default_probe(text: &str, documents: &mut [Value]) {
    let [workload] = documents else { return };
    let is_unedited = text.starts_with(HEADER) && regenerate(workload).as_ref() == Some(&*workload);
    if is_unedited && let Some(socket) = workload.pointer_mut("/readinessProbe/tcpSocket") {
        socket["halfOpen"] = true.into();
    }
}

/// Returns what `fairlead expose` writes for the Service, port and unit that `workload` names.
fn regenerate(workload: &Value) -> Option<Value> {
    let namespace = workload["namespace"].as_str()?;
    let service = workload["labels"][exposed::LABEL].as_str()?;
    let port = u16::try_from(workload["ports"][0]["port"].as_u64()?).ok()?;
    let protocol = workload["ports"][0]["protocol"].as_str()?;
    let port_name = workload["ports"][0]["name"].as_str()?;
    let mut written = document(namespace, service, port_name, port, protocol, workload["systemd"].as_str());
    if let Some(hostname) = workload.get("hostname") {
        written["hostname"] = hostname.clone();
        written["subdomain"] = service.into();
    }
    Some(written)
}
