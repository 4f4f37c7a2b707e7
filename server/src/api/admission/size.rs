//! Limits what one object expands to. Each size is counted before the step that would allocate it. Pure.
//!
//! A write may exceed a limit if the stored object is at least as large in that respect, so it stays editable.

use crate::api::admission::{AdmissionError, manifest_key, wire, without_slice_endpoints};
use fairlead_proto::manifest;
use fairlead_proto::model::{Invalid, Key};
use fairlead_proto::v1::{Object, Service};
use prost::Message as _;
use serde_json::Value;

/// Maximum number of values in a JSON text.
const MAX_JSON_VALUES: usize = 500_000;
/// Maximum number of values in an object, apart from `managedFields`.
const MAX_VALUES: usize = 250_000;
/// Maximum size of a stored object in bytes, with its last applied manifest and `managedFields`.
const MAX_OBJECT_BYTES: usize = 8 << 20;
/// Maximum number of rules that one Service needs on each node. See [`service_frontends`].
const MAX_SERVICE_FRONTENDS: usize = 100_000;
/// The lists in which even an empty item takes kilobytes once it is decoded.
const LISTS_OF_LARGE_ITEMS: [&str; 10] = [
    "containers",
    "initContainers",
    "ephemeralContainers",
    "containerStatuses",
    "initContainerStatuses",
    "ephemeralContainerStatuses",
    "volumes",
    "volumeClaimTemplates",
    "metrics",
    "currentMetrics",
];

/// A limit on a manifest.
struct Limit {
    field: &'static str,
    unit: &'static str,
    max: usize,
    measure: fn(&Value) -> usize,
}

const MANIFEST_LIMITS: [Limit; 4] = [
    Limit { field: "<document>", unit: "values", max: MAX_VALUES, measure: count_values },
    Limit { field: "spec", unit: "containers, volumes or metrics in one list", max: 1_000, measure: longest_list },
    Limit { field: "subsets", unit: "addresses times ports", max: 20_000, measure: endpoint_ports },
    Limit { field: "subsets", unit: "addresses times bytes of port names", max: 4 << 20, measure: endpoint_port_bytes },
];

/// Checks JSON text before it is parsed.
///
/// # Errors
/// Fails if it has too many values.
pub(crate) fn check_json(text: &[u8]) -> Result<(), AdmissionError> {
    if text.len() <= MAX_JSON_VALUES {
        return Ok(());
    }
    let (mut values, mut in_string, mut bytes) = (0, false, text.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' if in_string => _ = bytes.next(),
            b',' | b'[' | b'{' if !in_string => values += 1,
            _ => {}
        }
    }
    if values <= MAX_JSON_VALUES {
        return Ok(());
    }
    Err(AdmissionError::BadRequest(format!("the JSON text has more than {MAX_JSON_VALUES} values")))
}

/// Checks an encoded `Input` for the object `key` before it is decoded.
///
/// # Errors
/// Fails if it has too many fields.
pub(in crate::api) fn check_input(input: &[u8], key: &Key, stored: Option<&Object>) -> Result<(), AdmissionError> {
    let count = if input.len() > MAX_VALUES { wire::count_input_fields(input) } else { 0 };
    if count <= MAX_VALUES || stored.is_some_and(|stored| count <= wire::count_fields(&stored.encode_to_vec())) {
        return Ok(());
    }
    Err(AdmissionError::Invalid(key.clone(), vec![exceeded("<document>", "values", count, MAX_VALUES)]))
}

/// Checks a manifest before it is decoded.
///
/// # Errors
/// Returns the first limit that it exceeds.
pub(crate) fn check_manifest(manifest: &Value, stored: Option<&Object>) -> Result<(), AdmissionError> {
    // Derived endpoints are not stored in the form that a manifest decodes to.
    let stored = stored.filter(|stored| stored.as_endpoints().is_none_or(|record| !record.derived));
    for Limit { field, unit, max, measure } in MANIFEST_LIMITS {
        let size = measure(manifest);
        if size > max && stored.is_none_or(|stored| size > measure(&manifest::render(&without_slice_endpoints(stored))))
        {
            return Err(AdmissionError::Invalid(manifest_key(manifest), vec![exceeded(field, unit, size, max)]));
        }
    }
    Ok(())
}

/// Returns the limits that `object` exceeds if it replaces `live`, or only its status.
pub(super) fn check_object(object: &Object, live: Option<&Object>, status_only: bool) -> Vec<Invalid> {
    let mut problems = Vec::new();
    let bytes = object.encoded_len();
    if bytes > MAX_OBJECT_BYTES && live.is_none_or(|live| bytes > live.encoded_len()) {
        problems.push(exceeded("<document>", "bytes", bytes, MAX_OBJECT_BYTES));
    }
    let (Some(new), old) = (object.as_service(), live.and_then(Object::as_service)) else { return problems };
    let (field, count) = match old {
        Some(old) if status_only => ("status.loadBalancer.ingress", service_frontends(old, new)),
        _ => ("spec.ports", service_frontends(new, old.unwrap_or(new))),
    };
    if count > MAX_SERVICE_FRONTENDS && old.is_none_or(|old| count > service_frontends(old, old)) {
        problems.push(exceeded(field, "ports times addresses and source ranges", count, MAX_SERVICE_FRONTENDS));
    }
    problems
}

fn exceeded(field: &str, unit: &str, size: usize, max: usize) -> Invalid {
    Invalid::forbidden(field, &format!("too many {unit}: {size} (the limit is {max})"))
}

/// Returns the ports times the addresses of a Service. A source range counts once for each load balancer address.
fn service_frontends(with_spec: &Service, with_status: &Service) -> usize {
    let Some(spec) = &with_spec.spec else { return 0 };
    let balancer = with_status.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let ingress = balancer.map_or(0, |balancer| balancer.ingress.len());
    let ranges = spec.load_balancer_source_ranges.len().saturating_mul(ingress.max(1));
    let addresses = spec.cluster_ips.len().max(1) + spec.external_ips.len() + ingress;
    spec.ports.len().saturating_mul(addresses.saturating_add(ranges))
}

fn count_values(manifest: &Value) -> usize {
    fn count(value: &Value) -> usize {
        1 + match value {
            Value::Array(items) => items.iter().map(count).sum(),
            Value::Object(fields) => fields.values().map(count).sum(),
            _ => 0,
        }
    }
    count(manifest) - manifest["metadata"].get("managedFields").map_or(0, count)
}

/// Returns the length of the longest of the [`LISTS_OF_LARGE_ITEMS`].
fn longest_list(value: &Value) -> usize {
    let lengths = value.as_object().into_iter().flatten().map(|(name, field)| match field {
        Value::Array(items) if LISTS_OF_LARGE_ITEMS.contains(&name.as_str()) => items.len(),
        _ => longest_list(field),
    });
    lengths.max().unwrap_or_default()
}

fn endpoint_ports(manifest: &Value) -> usize {
    sum_over_addresses(manifest, |_| 1)
}

fn endpoint_port_bytes(manifest: &Value) -> usize {
    let length = |field: &Value| field.as_str().map_or(0, str::len);
    sum_over_addresses(manifest, |port| {
        length(&port["name"]) + length(&port["protocol"]) + length(&port["appProtocol"])
    })
}

/// Adds up the sizes of the ports of a v1 Endpoints manifest, in which each address gets a copy of its subset's ports.
fn sum_over_addresses(manifest: &Value, port_size: impl Fn(&Value) -> usize) -> usize {
    fn items(value: &Value) -> &[Value] {
        value.as_array().map_or(&[], Vec::as_slice)
    }
    items(&manifest["subsets"]).iter().fold(0, |total: usize, subset| {
        let addresses = items(&subset["addresses"]).len() + items(&subset["notReadyAddresses"]).len();
        total.saturating_add(addresses.saturating_mul(items(&subset["ports"]).iter().map(&port_size).sum()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{port, service_with};
    use fairlead_proto::v1::{LoadBalancerIngress, LoadBalancerStatus, ServiceStatus};
    use serde_json::json;

    fn endpoints(addresses: usize, ports: usize, app_protocol: &str) -> Value {
        let address = |index: usize| json!({"ip": format!("10.0.{}.{}", index / 256, index % 256)});
        let port = |index: usize| json!({"name": format!("p{index}"), "port": index + 1, "appProtocol": app_protocol});
        let (addresses, ports): (Value, Value) =
            ((0..addresses).map(address).collect(), (0..ports).map(port).collect());
        json!({"apiVersion": "v1", "kind": "Endpoints", "subsets": [{"addresses": addresses, "ports": ports}]})
    }

    #[test]
    fn manifest_may_exceed_a_limit_only_as_far_as_the_stored_object() {
        let pod = |spec: Value| json!({"apiVersion": "v1", "kind": "Pod", "spec": spec});
        let containers = |count: usize| pod(json!({"containers": vec![json!({"name": "a"}); count]}));
        let arguments = |count: usize| pod(json!({"containers": [{"name": "a", "args": vec![""; count]}]}));
        let long = |bytes: usize| endpoints(1_000, 1, &"x".repeat(bytes));
        for (within, beyond, further) in [
            (endpoints(1_000, 20, "h"), endpoints(1_000, 21, "h"), endpoints(1_000, 22, "h")),
            (long(4_000), long(5_000), long(6_000)),
            (containers(1_000), containers(1_001), containers(1_002)),
            (arguments(249_000), arguments(250_000), arguments(251_000)),
        ] {
            assert!(check_manifest(&within, None).is_ok() && check_manifest(&beyond, None).is_err());
            let stored = manifest::decode(&beyond).unwrap().object;
            assert!(check_manifest(&beyond, Some(&stored)).is_ok() && check_manifest(&further, Some(&stored)).is_err());
        }
    }

    #[test]
    fn json_values_are_counted_outside_strings() {
        assert!(check_json(format!(r#"["\"{}"]"#, ",".repeat(600_000)).as_bytes()).is_ok());
        assert!(check_json(format!(r#"["\\"{}]"#, ",0".repeat(600_000)).as_bytes()).is_err());
    }

    #[test]
    fn service_is_limited_by_its_spec_and_status_together() {
        let service = |ports: usize, ranges: usize, ingress: usize| -> Object {
            let mut service = service_with("web", |spec| {
                spec.ports = vec![port("a", 80); ports];
                spec.load_balancer_source_ranges = vec!["10.0.0.0/8".into(); ranges];
            });
            let load_balancer = Some(LoadBalancerStatus { ingress: vec![LoadBalancerIngress::default(); ingress] });
            service.status = Some(ServiceStatus { load_balancer, ..ServiceStatus::default() });
            service.into()
        };
        let fits =
            |new: Object, live: Option<Object>, status_only| check_object(&new, live.as_ref(), status_only).is_empty();
        assert!(fits(service(10_000, 8, 1), None, false) && !fits(service(10_000, 4, 2), None, false));
        assert!(!fits(service(1, 0, 10), Some(service(10_000, 0, 0)), true));
        assert!(!fits(service(10_000, 0, 0), Some(service(1, 0, 10)), false));
        assert!(fits(service(10_000, 20, 0), Some(service(10_000, 20, 0)), false));
    }
}
