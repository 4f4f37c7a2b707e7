//! Admission: turns client input into a command, or reports all of its validation errors at once. Performs no IO.
//!
//! Admission can reject a write early, but only the state machine can accept one. The gRPC and REST APIs share this
//! code.

pub(in crate::api) mod destinations;
pub(crate) mod size;
pub(in crate::api) mod wire;

use crate::api::pool_status;
use fairlead_proto::convert;
use fairlead_proto::internal::v1::{Put, put};
use fairlead_proto::manifest;
use fairlead_proto::model::{DEFAULT_NAMESPACE, Invalid, Key};
use fairlead_proto::v1::{Endpoint, FieldValidation, Input, Object, WriteEffect, WriteOptions, input, object};
use ipnet::IpNet;
use prost::Message as _;
use serde_json::Value;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Why admission rejected a request.
#[derive(Debug)]
pub enum AdmissionError {
    /// The object failed validation.
    Invalid(Key, Vec<Invalid>),
    /// The request is malformed.
    BadRequest(String),
}

/// A decoded object that has not yet been compared with the current state.
#[derive(Debug)]
pub struct Admitted {
    /// The object, with its namespace set. Defaults are not applied yet.
    pub object: Object,
    /// The manifest, with its namespace set. `None` if the object was accepted without converting it to one.
    pub manifest: Option<Value>,
    /// Warnings about fields that are not in the Kubernetes schema, when field validation is set to warn.
    pub warnings: Vec<String>,
}

impl Admitted {
    /// Returns the manifest, rendering it from the object if there is none.
    fn manifest(&self) -> Cow<'_, Value> {
        self.manifest.as_ref().map_or_else(|| Cow::Owned(manifest::render(&self.object)), Cow::Borrowed)
    }
}

/// The `managedFields` value that clears all field ownership. An empty string keeps the current owners instead.
const CLEAR_MANAGED_FIELDS: &str = "[]";
/// Maximum number of unknown fields reported for one manifest, as in Kubernetes.
const MAX_UNKNOWN_FIELDS: usize = 100;
const MISSING_INPUT: &str = "a write request must contain an object or a manifest";

/// Random values that the proposer generates beforehand, so that admission stays deterministic.
pub struct RandomValues {
    /// A UUID v4 for a new object.
    pub uid: String,
    /// Five characters to append to `generateName`.
    pub suffix: String,
}

/// Decodes `input`, sets its namespace and checks its fields against the Kubernetes schema.
///
/// # Errors
/// Returns an [`AdmissionError`] that lists every problem found.
pub fn decode(input: Option<Input>, options: &WriteOptions) -> Result<Admitted, AdmissionError> {
    decode_replacing(input, options, None)
}

/// Like [`decode`], but the input may be as large as the `stored` object.
pub(in crate::api) fn decode_replacing(
    input: Option<Input>,
    options: &WriteOptions,
    stored: Option<&Object>,
) -> Result<Admitted, AdmissionError> {
    let form = input.and_then(|input| input.form);
    if let Some(input::Form::Object(object)) = &form {
        size::check_json(object.extra_json().as_bytes())?;
        size::check_json(object.metadata().last_applied.as_bytes())?;
    }
    let decode_checked =
        |value: Value| size::check_manifest(&value, stored).and_then(|()| decode_value(value, options));
    match form {
        None => Err(AdmissionError::BadRequest(MISSING_INPUT.into())),
        Some(input::Form::Object(mut object)) if is_plain_service(&object) => {
            set_namespace(&mut object, options);
            pool_status::clear_assignments(&mut object);
            if let Some(metadata) = object.metadata_mut() {
                metadata.managed_fields.clear();
            }
            Ok(Admitted { object, manifest: None, warnings: Vec::new() })
        }
        Some(input::Form::Object(mut object)) => {
            // Manifests do not carry `last_applied`, but a client that restores an object sends it, so preserve it.
            let last_applied = object.metadata_mut().map(|metadata| std::mem::take(&mut metadata.last_applied));
            let mut admitted = decode_checked(manifest::render(&without_slice_endpoints(&object)))?;
            if let Some(metadata) = admitted.object.metadata_mut() {
                metadata.last_applied = last_applied.unwrap_or_default();
            }
            Ok(admitted)
        }
        Some(input::Form::ManifestJson(text)) => {
            size::check_json(text.as_bytes())?;
            decode_checked(serde_json::from_str(&text).map_err(|error| invalid_json(&error))?)
        }
    }
}

fn invalid_json(error: &serde_json::Error) -> AdmissionError {
    AdmissionError::BadRequest(format!("the manifest is not valid JSON: {error}"))
}

/// Returns whether `object` is a Service that uses only typed protobuf fields.
///
/// Such a Service cannot have unknown or malformed fields, so a round trip through its manifest would give the same
/// result for three times the work.
fn is_plain_service(object: &Object) -> bool {
    let Some(service) = object.as_service() else { return false };
    let Some(spec) = service.spec.as_ref().filter(|_| service.metadata.is_some()) else { return false };
    let mut targets = spec.ports.iter().flat_map(|port| &port.target_port);
    service.extra_json.is_empty() && targets.all(|target| target.value.is_some())
}

/// Removes the endpoints that come from EndpointSlices. A client that reads an Endpoints object and writes it back does
/// not intend to write those.
fn without_slice_endpoints(object: &Object) -> Cow<'_, Object> {
    let is_from_slice = |endpoint: &Endpoint| !endpoint.slice.is_empty();
    match &object.kind {
        Some(object::Kind::Endpoints(record)) if record.endpoints.iter().any(is_from_slice) => {
            let mut record = record.clone();
            record.endpoints.retain(|endpoint| !is_from_slice(endpoint));
            Cow::Owned(record.into())
        }
        _ => Cow::Borrowed(object),
    }
}

/// Like [`decode`], but for a parsed manifest.
///
/// # Errors
/// See [`decode`].
pub fn decode_value(value: Value, options: &WriteOptions) -> Result<Admitted, AdmissionError> {
    let decoded =
        manifest::decode(&value).map_err(|problems| AdmissionError::Invalid(manifest_key(&value), problems))?;
    let mut object = decoded.object;
    let warnings = check_unknown_fields(&object, &decoded.unknown, options)?;
    let mut value = if decoded.unknown.is_empty() { value } else { manifest::render(&object) };
    set_namespace(&mut object, options);
    if let (Some(metadata), Some(map)) =
        (object.metadata_mut(), value.get_mut("metadata").and_then(Value::as_object_mut))
    {
        if metadata.namespace.is_empty() {
            map.remove("namespace");
        } else {
            map.insert("namespace".into(), metadata.namespace.clone().into());
        }
    }
    Ok(Admitted { object, manifest: Some(value), warnings })
}

/// Like [`decode_value`], for a write that does not need the manifest afterwards. Saves copies by changing `value`.
///
/// # Errors
/// See [`decode`].
pub fn decode_in_place(value: &mut Value, options: &WriteOptions) -> Result<Admitted, AdmissionError> {
    let manifest::Decoded { mut object, unknown } =
        manifest::decode_in_place(value).map_err(|problems| AdmissionError::Invalid(manifest_key(value), problems))?;
    let warnings = check_unknown_fields(&object, &unknown, options)?;
    set_namespace(&mut object, options);
    Ok(Admitted { object, manifest: None, warnings })
}

/// Defaults the namespace of a namespaced object and clears that of a cluster-scoped one.
fn set_namespace(object: &mut Object, options: &WriteOptions) {
    let namespaced = object.object_kind().is_namespaced();
    let Some(metadata) = object.metadata_mut() else { return };
    if !namespaced {
        metadata.namespace.clear();
    } else if metadata.namespace.is_empty() {
        namespace_or_default("", options).clone_into(&mut metadata.namespace);
    }
}

fn namespace_or_default<'a>(namespace: &'a str, options: &'a WriteOptions) -> &'a str {
    [namespace, &options.default_namespace].into_iter().find(|name| !name.is_empty()).unwrap_or(DEFAULT_NAMESPACE)
}

fn check_unknown_fields(
    object: &Object,
    unknown: &[String],
    options: &WriteOptions,
) -> Result<Vec<String>, AdmissionError> {
    let issues = unknown.iter().take(MAX_UNKNOWN_FIELDS).map(|path| format!("unknown field {path:?}")).collect();
    apply_field_validation(object.object_kind().title(), issues, options.field_validation())
}

/// Applies the field validation mode to `issues`, such as unknown fields, and returns the resulting warnings.
///
/// # Errors
/// Fails if the mode is strict and there are issues.
pub fn apply_field_validation(
    kind: &str,
    issues: Vec<String>,
    validation: FieldValidation,
) -> Result<Vec<String>, AdmissionError> {
    match validation {
        FieldValidation::Ignore => Ok(Vec::new()),
        FieldValidation::Strict if !issues.is_empty() => Err(AdmissionError::BadRequest(decode_error_message(
            kind,
            &format!("strict decoding error: {}", issues.join(", ")),
        ))),
        FieldValidation::Strict | FieldValidation::Warn => Ok(issues),
    }
}

/// Formats the Kubernetes error message for an object that cannot be decoded.
#[must_use]
pub fn decode_error_message(kind: &str, message: &str) -> String {
    format!("{kind} in version \"v1\" cannot be handled as a {kind}: {message}")
}

/// Builds the command that creates the decoded object.
///
/// # Errors
/// Returns all of the object's validation errors.
pub fn create(admitted: &Admitted, random: RandomValues) -> Result<Put, AdmissionError> {
    let mut object = admitted.object.clone();
    if let Some(metadata) = object.metadata_mut() {
        if metadata.name.is_empty() && !metadata.generate_name.is_empty() {
            // Kubernetes truncates the prefix to 58 characters so that the name fits in a DNS label.
            let prefix: String = metadata.generate_name.chars().take(58).collect();
            metadata.name = prefix + &random.suffix;
        }
        metadata.uid = random.uid;
        metadata.revision = 0;
        metadata.generation = 1;
        metadata.creation_timestamp.clear();
        metadata.deletion_timestamp.clear();
        metadata.deletion_grace_period_seconds = None;
        if metadata.managed_fields == CLEAR_MANAGED_FIELDS {
            metadata.managed_fields.clear();
        }
    }
    pool_status::clear_copied_status(&mut object);
    drop_duplicate_owners(&mut object);
    convert::default_object(&mut object);
    let mut problems = convert::validate_create(&object);
    problems.extend(check_secondary_cluster_ip(&object));
    problems.extend(convert::validate_new_pod_ips(&object, None));
    problems.extend(size::check_object(&object, None, false));
    if !problems.is_empty() {
        return Err(rejected(object.key(), problems));
    }
    Ok(Put { object: Some(object.into()), precondition: Some(put::Precondition::Create(true)), status_only: false })
}

/// Builds the command that replaces `live` with the decoded object. The object's `resourceVersion`, if set, becomes a
/// precondition.
///
/// # Errors
/// Returns all of the object's validation errors.
pub fn update(admitted: &Admitted, live: &Object, status_only: bool) -> Result<Put, AdmissionError> {
    let mut object = admitted.object.clone();
    let requested_revision = object.metadata().revision;
    keep_server_fields(&mut object, live);
    drop_duplicate_owners(&mut object);
    convert::normalize_update(&mut object, live);
    convert::default_object(&mut object);
    let mut problems = validate_replacement(&object, live, status_only);
    let uid = &admitted.object.metadata().uid;
    if !uid.is_empty() && *uid != live.metadata().uid {
        problems.push(Invalid::invalid("metadata.uid", uid, "field is immutable"));
    }
    if !problems.is_empty() {
        return Err(rejected(object.key(), problems));
    }
    let precondition = if requested_revision == 0 {
        put::Precondition::Exists(true)
    } else {
        put::Precondition::ExpectRevision(requested_revision)
    };
    Ok(Put { object: Some(object.into()), precondition: Some(precondition), status_only })
}

/// Builds the command for an apply: a three-way merge of the last applied manifest, the `live` object and the new
/// manifest. Creates the object if `live` is `None`.
///
/// # Errors
/// Returns all of the merged object's validation errors.
pub fn apply(
    admitted: &Admitted,
    live: Option<&Object>,
    random: RandomValues,
    status_only: bool,
) -> Result<(Put, WriteEffect), AdmissionError> {
    let manifest = admitted.manifest();
    let applied = manifest.to_string();
    let Some(live) = live else {
        let mut put = create(admitted, random)?;
        if let Some(metadata) = put.object.as_mut().and_then(|object| object.metadata_mut()) {
            metadata.last_applied = applied;
        }
        return Ok((put, WriteEffect::Created));
    };
    let previous_manifest = &live.metadata().last_applied;
    let previous_manifest: Option<Value> =
        if previous_manifest.is_empty() { None } else { serde_json::from_str(previous_manifest).ok() };
    let live_json = manifest::render(live);
    let merged = manifest::three_way(previous_manifest.as_ref(), &live_json, &without_server_fields(&manifest));
    size::check_manifest(&merged, Some(live))?;
    let mut object =
        manifest::decode_merged(merged).map_err(|problems| AdmissionError::Invalid(live.key(), problems))?;
    keep_server_fields(&mut object, live);
    if let Some(metadata) = object.metadata_mut() {
        metadata.last_applied = applied;
    }
    drop_duplicate_owners(&mut object);
    convert::normalize_update(&mut object, live);
    convert::default_object(&mut object);
    let problems = validate_replacement(&object, live, status_only);
    if !problems.is_empty() {
        return Err(rejected(object.key(), problems));
    }
    // The merge is valid only for the live revision, so a concurrent write forces another merge. A `resourceVersion` in
    // the manifest takes precedence.
    let requested_revision = admitted.object.metadata().revision;
    let expected_revision = if requested_revision == 0 { live.metadata().revision } else { requested_revision };
    let precondition = Some(put::Precondition::ExpectRevision(expected_revision));
    Ok((Put { object: Some(object.into()), precondition, status_only }, WriteEffect::Configured))
}

/// Returns the error for an object's first problems. The response repeats each of them several times.
fn rejected(key: Key, mut problems: Vec<Invalid>) -> AdmissionError {
    const MAX_PROBLEMS: usize = 1_000;
    problems.truncate(MAX_PROBLEMS);
    AdmissionError::Invalid(key, problems)
}

/// Returns all validation errors for replacing `live` with `object`.
fn validate_replacement(object: &Object, live: &Object, status_only: bool) -> Vec<Invalid> {
    let mut problems = convert::validate_update(object, live);
    let extra_field_error = convert::validate_extra_fields_update(object, live)
        .filter(|extra_field_error| !problems.contains(extra_field_error));
    problems.extend(extra_field_error);
    problems.extend(convert::validate_new_pod_ips(object, Some(live)));
    problems.extend(size::check_object(object, Some(live), status_only));
    problems.extend(check_secondary_cluster_ip(object).filter(|_| check_secondary_cluster_ip(live).is_none()));
    problems
}

/// Rejects an empty second ClusterIP, which would be stored alongside the allocated one. The state machine does not
/// check this, because members on older versions would decide differently.
fn check_secondary_cluster_ip(object: &Object) -> Option<Invalid> {
    let addresses = &object.as_service()?.spec.as_ref()?.cluster_ips;
    let is_blank = matches!(&addresses[..], [first, second, ..] if !first.is_empty() && second.is_empty());
    is_blank.then(|| Invalid::invalid("spec.clusterIPs[1]", "", "must be an IP address; omit it to have one allocated"))
}

/// Keeps the first of identical owner references, as Kubernetes does.
fn drop_duplicate_owners(object: &mut Object) {
    let Some(metadata) = object.metadata_mut().filter(|metadata| metadata.owner_references.len() > 1) else { return };
    let mut seen = BTreeSet::new();
    metadata.owner_references.retain(|owner| seen.insert(owner.encode_to_vec()));
}

/// The external addresses that a caller may assign to Services.
#[derive(Clone, Copy, Debug)]
pub struct ExternalAddressPolicy<'a> {
    /// The ranges that the operator allows with `--external-ip-cidrs`.
    pub ranges: &'a [IpNet],
    /// Whether any load balancer ingress address is allowed. True for callers with cluster-wide write access, such as
    /// load balancer controllers.
    pub balancers: bool,
}

/// Rejects external addresses that the policy does not allow, because they could intercept other traffic
/// (CVE-2020-8554). Addresses that the `live` Service already has stay allowed.
///
/// # Errors
/// Lists every disallowed address.
pub fn check_external_addresses(
    put: &Put,
    live: Option<&Object>,
    policy: ExternalAddressPolicy<'_>,
) -> Result<(), AdmissionError> {
    let Some(object) = &put.object else {
        return Ok(());
    };
    let is_allowed =
        |ip: &str| ip.parse::<IpAddr>().is_ok_and(|address| policy.ranges.iter().any(|range| range.contains(&address)));
    let mut problems = Vec::new();
    let existing: BTreeSet<&String> = live.into_iter().flat_map(external_ips).collect();
    for (index, ip) in
        external_ips(object).iter().enumerate().filter(|(_, ip)| !existing.contains(ip) && !is_allowed(ip))
    {
        let detail = format!("{ip} is outside the ranges allowed by the servers' --external-ip-cidrs");
        problems.push(Invalid::forbidden(format!("spec.externalIPs[{index}]"), &detail));
    }
    // Only creates and status updates can change the status.
    if !policy.balancers && (live.is_none() || put.status_only) {
        let existing: BTreeSet<&str> = live.into_iter().flat_map(ingress_ips).collect();
        let requested = ingress_ips(object).enumerate();
        for (index, ip) in requested.filter(|(_, ip)| !ip.is_empty() && !existing.contains(ip) && !is_allowed(ip)) {
            let detail = format!(
                "{ip} is outside the ranges allowed by the servers' --external-ip-cidrs; other addresses \
                     require cluster-wide write access"
            );
            problems.push(Invalid::forbidden(format!("status.loadBalancer.ingress[{index}].ip"), &detail));
        }
    }
    if problems.is_empty() { Ok(()) } else { Err(rejected(object.key(), problems)) }
}

fn external_ips(object: &Object) -> &[String] {
    object.as_service().and_then(|service| service.spec.as_ref()).map_or(&[], |spec| &spec.external_ips)
}

/// Returns a Service's load balancer ingress IPs.
fn ingress_ips(object: &Object) -> impl Iterator<Item = &str> {
    let status = object.as_service().and_then(|service| service.status.as_ref()?.load_balancer.as_ref());
    status.into_iter().flat_map(|status| &status.ingress).map(|entry| entry.ip.as_str())
}

/// Copies the server-owned metadata (UID, timestamps, revision) from `live`, overwriting what the client sent.
fn keep_server_fields(object: &mut Object, live: &Object) {
    let live_metadata = live.metadata();
    if let Some(metadata) = object.metadata_mut() {
        metadata.uid.clone_from(&live_metadata.uid);
        metadata.revision = live_metadata.revision;
        metadata.generation = live_metadata.generation;
        metadata.creation_timestamp.clone_from(&live_metadata.creation_timestamp);
        metadata.deletion_timestamp.clone_from(&live_metadata.deletion_timestamp);
        metadata.deletion_grace_period_seconds = live_metadata.deletion_grace_period_seconds;
        if metadata.generate_name.is_empty() {
            metadata.generate_name.clone_from(&live_metadata.generate_name);
        }
        // Manifests do not carry `last_applied`. A client that restores an object sends it, so that the next apply
        // merges against the restored value.
        if metadata.last_applied.is_empty() {
            metadata.last_applied.clone_from(&live_metadata.last_applied);
        }
        match metadata.managed_fields.as_str() {
            "" => metadata.managed_fields.clone_from(&live_metadata.managed_fields),
            CLEAR_MANAGED_FIELDS => metadata.managed_fields.clear(),
            _ => {}
        }
    }
}

fn without_server_fields(manifest: &Value) -> Value {
    let mut manifest = manifest.clone();
    if let Some(map) = manifest.get_mut("metadata").and_then(Value::as_object_mut) {
        for field in ["resourceVersion", "uid", "creationTimestamp", "generation", "deletionTimestamp", "managedFields"]
        {
            map.remove(field);
        }
    }
    manifest
}

/// Extracts the key from a manifest that failed to decode, for use in the error.
fn manifest_key(value: &Value) -> Key {
    let text = |pointer: &str| value.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
    let kind = manifest::kind_by_name(&text("/kind")).unwrap_or(fairlead_proto::v1::Kind::Unspecified);
    Key::new(kind, text("/metadata/namespace"), text("/metadata/name"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{LoadBalancerIngress, LoadBalancerStatus, Service, ServiceSpec, ServiceStatus};

    fn service(addresses: &[&str]) -> Object {
        let external_ips = addresses.iter().map(|text| (*text).to_owned()).collect();
        Service { spec: Some(ServiceSpec { external_ips, ..ServiceSpec::default() }), ..Service::default() }.into()
    }

    #[test]
    fn plain_service_decodes_same_as_its_manifest() {
        use fairlead_proto::v1::{
            IntOrString, ObjectMeta, ServicePort,
            int_or_string::Value::{Int, Str},
        };
        let text = |text: &str| text.to_owned();
        let metadata = ObjectMeta {
            name: text("web"),
            revision: 7,
            labels: [(text("app"), text("web"))].into(),
            annotations: [(text("note"), text("é\n"))].into(),
            last_applied: text("{}"),
            managed_fields: text("[]"),
            ..ObjectMeta::default()
        };
        let port = |port, value| ServicePort {
            port,
            target_port: Some(IntOrString { value: Some(value) }),
            ..ServicePort::default()
        };
        let spec = |ports| ServiceSpec { ports, external_ips: vec![text("192.0.2.1")], ..ServiceSpec::default() };
        let status = ServiceStatus {
            load_balancer: Some(LoadBalancerStatus { ingress: vec![LoadBalancerIngress::default()] }),
            ..ServiceStatus::default()
        };
        for spec in [
            ServiceSpec::default(),
            spec(Vec::new()),
            spec(vec![
                ServicePort { port: 80, ..ServicePort::default() },
                port(81, Int(8080)),
                port(82, Str(text("http"))),
            ]),
        ] {
            for status in [None, Some(status.clone())] {
                let service = Object::from(Service {
                    metadata: Some(metadata.clone()),
                    spec: Some(spec.clone()),
                    status,
                    assignments: vec![fairlead_proto::v1::AddressAssignment::default()],
                    ..Service::default()
                });
                assert!(is_plain_service(&service));
                let input = Input { form: Some(input::Form::Object(service.clone())) };
                let options = WriteOptions { default_namespace: text("shop"), ..WriteOptions::default() };
                let admitted = decode(Some(input), &options).unwrap();
                let mut from_manifest = decode_value(manifest::render(&service), &options).unwrap();
                assert_eq!(admitted.manifest(), from_manifest.manifest());
                from_manifest.object.metadata_mut().unwrap().last_applied = text("{}");
                assert_eq!(admitted.object, from_manifest.object);
            }
        }
    }

    #[test]
    fn external_ip_must_be_in_allowed_range() {
        let allowed: [IpNet; 2] = ["198.51.100.0/24".parse().unwrap(), "2001:db8::/32".parse().unwrap()];
        let check = |addresses: &[&str], live: Option<&Object>, allowed: &[IpNet]| {
            let put = Put { object: Some(service(addresses).into()), ..Put::default() };
            match check_external_addresses(&put, live, ExternalAddressPolicy { ranges: allowed, balancers: false }) {
                Ok(()) => Vec::new(),
                Err(AdmissionError::Invalid(_, problems)) => {
                    problems.into_iter().map(|problem| problem.field).collect()
                }
                Err(AdmissionError::BadRequest(message)) => vec![message],
            }
        };
        assert_eq!(check(&[], None, &[]), [""; 0]);
        assert_eq!(check(&["198.51.100.7", "2001:db8::7"], None, &allowed), [""; 0]);
        assert_eq!(check(&["198.51.100.7", "203.0.113.1"], None, &allowed), ["spec.externalIPs[1]"]);
        assert_eq!(check(&["198.51.100.7"], None, &[]), ["spec.externalIPs[0]"], "no range is allowed by default");
        let live = service(&["203.0.113.1"]);
        assert_eq!(check(&["203.0.113.1"], Some(&live), &[]), [""; 0], "existing addresses stay allowed");
        assert_eq!(check(&["203.0.113.1", "203.0.113.2"], Some(&live), &[]), ["spec.externalIPs[1]"]);
    }

    #[test]
    fn load_balancer_ip_requires_cluster_write_access_or_allowed_range() {
        let service = |address: &str| {
            let ingress = vec![LoadBalancerIngress { ip: address.into(), ..LoadBalancerIngress::default() }];
            let status =
                ServiceStatus { load_balancer: Some(LoadBalancerStatus { ingress }), ..ServiceStatus::default() };
            Object::from(Service { status: Some(status), ..Service::default() })
        };
        let ranges: [IpNet; 1] = ["198.51.100.0/24".parse().unwrap()];
        let check = |address: &str, live: Option<&str>, status_only: bool, balancers: bool| {
            let put = Put { object: Some(service(address).into()), status_only, ..Put::default() };
            check_external_addresses(
                &put,
                live.map(service).as_ref(),
                ExternalAddressPolicy { ranges: &ranges, balancers },
            )
            .is_ok()
        };
        assert!(!check("10.0.0.1", None, false, false), "a namespace editor must not be able to intercept traffic");
        assert!(!check("10.0.0.1", Some("10.0.0.2"), true, false));
        assert!(check("10.0.0.1", Some("10.0.0.1"), true, false), "existing addresses stay allowed");
        assert!(check("10.0.0.1", Some("10.0.0.2"), false, false), "a normal update does not change the status");
        assert!(check("198.51.100.7", None, false, false) && check("", None, false, false));
        assert!(check("10.0.0.1", None, false, true) && check("10.0.0.1", Some("10.0.0.2"), true, true));
    }
}
