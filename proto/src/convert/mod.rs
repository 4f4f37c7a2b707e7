//! Defaulting and validation, with one module per kind. The rules, field paths and messages follow Kubernetes
//! (pkg/apis/core/v1/defaults.go, pkg/apis/core/validation). All functions are pure, and validation reports all of an
//! object's problems at once.
//!
//! Invariant: defaulting is idempotent.

mod address_pool;
mod endpoints;
mod event;
mod meta;
mod namespace;
pub mod needs;
mod node;
mod pod;
pub mod probe;
pub mod record;
mod service;
mod service_update;
mod slice;

pub use crate::model::ip::parse_ip;
pub use crate::model::names::{
    is_dns1123_label, is_dns1123_subdomain, label_value_problem, port_name_problems, qualified_name_problems,
};

use crate::model::Invalid;
use crate::v1::{Object, object};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::convert::*;

/// Applies Kubernetes' defaults. ClusterIPs, NodePorts and IP families are left to the allocator.
pub fn default_object(object: &mut Object) {
    match &mut object.kind {
        Some(object::Kind::Namespace(inner)) => namespace::default(inner),
        Some(object::Kind::Node(inner)) => node::default(inner),
        Some(object::Kind::Endpoints(_) | object::Kind::Event(_)) | None => {}
        Some(object::Kind::Pod(inner)) => pod::default(inner),
        Some(object::Kind::Service(inner)) => service::default(inner),
        Some(object::Kind::EndpointSlice(inner)) => slice::default(inner),
        Some(object::Kind::AddressPool(inner)) => address_pool::default(inner),
        Some(_) => record::default(object),
    }
}

/// Normalizes an update before validation. Synchronizes redundant fields, such as `clusterIP` and `clusterIPs`, if only
/// one of them changed, and clears fields that a Service's new type does not use.
pub fn normalize_update(new: &mut Object, old: &Object) {
    if let (Some(object::Kind::Service(new)), Some(old)) = (&mut new.kind, old.as_service()) {
        service_update::normalize(new, old);
    }
    if let (Some(object::Kind::Pod(new)), Some(old)) = (&mut new.kind, old.as_pod()) {
        pod::normalize(new, old);
    }
}

/// Validates a new, defaulted object and returns all of its problems.
#[must_use]
pub fn validate_create(object: &Object) -> Vec<Invalid> {
    let mut problems = Vec::new();
    meta::validate(object, &mut problems);
    match &object.kind {
        None => problems.push(Invalid::required("kind", "")),
        Some(object::Kind::Namespace(_)) => {}
        Some(object::Kind::Node(inner)) => node::validate(inner, &mut problems),
        Some(object::Kind::Pod(inner)) => pod::validate(inner, &mut problems),
        Some(object::Kind::Service(inner)) => service::validate(inner, &mut problems),
        Some(object::Kind::Endpoints(inner)) => endpoints::validate(inner, &mut problems),
        Some(object::Kind::Event(inner)) => event::validate(inner, &mut problems),
        Some(object::Kind::EndpointSlice(inner)) => slice::validate(inner, &mut problems),
        Some(object::Kind::AddressPool(inner)) => address_pool::validate(inner, &mut problems),
        Some(_) => record::validate(object, &mut problems),
    }
    problems
}

/// Validates a defaulted object that replaces `old` and returns all of its problems.
#[must_use]
pub fn validate_update(new: &Object, old: &Object) -> Vec<Invalid> {
    let mut problems = validate_create(new);
    match (&new.kind, &old.kind) {
        (Some(object::Kind::Service(new)), Some(object::Kind::Service(old))) => {
            service_update::validate(new, old, &mut problems)
        }
        (Some(object::Kind::Pod(new)), Some(object::Kind::Pod(old))) => pod::validate_update(new, old, &mut problems),
        (Some(object::Kind::Node(new)), Some(object::Kind::Node(old))) => {
            node::validate_update(new, old, &mut problems)
        }
        (Some(object::Kind::EndpointSlice(new)), Some(object::Kind::EndpointSlice(old))) => {
            slice::validate_update(new, old, &mut problems)
        }
        _ => record::validate_update(new, old, &mut problems),
    }
    problems
}

/// Checks that an update does not change immutable fields stored in `extra_json`.
///
/// The state machine does not call this: it does not interpret those fields, and members on older versions would decide
/// differently.
#[must_use]
pub fn validate_extra_fields_update(new: &Object, old: &Object) -> Option<Invalid> {
    pod::validate_extra_fields_update(new.as_pod()?, old.as_pod()?)
}

/// Checks that a Pod's newly assigned addresses can receive traffic.
///
/// The state machine does not call this, because members on older versions would decide differently.
#[must_use]
pub fn validate_new_pod_ips(new: &Object, old: Option<&Object>) -> Vec<Invalid> {
    new.as_pod().map(|new| pod::validate_new_ips(new, old.and_then(Object::as_pod))).unwrap_or_default()
}

/// Returns the warnings for a write of `object`: those that Kubernetes would send, and those about what has no effect.
#[must_use]
pub fn warnings(object: &Object) -> Vec<String> {
    if let Some(inner) = object.as_endpoints() {
        return endpoints::warnings(inner);
    }
    if object.object_kind() == crate::v1::Kind::ResourceQuota {
        return record::quota::warnings(object);
    }
    if let Some(warning) = record::no_effect_warning(object.object_kind()) {
        return vec![warning];
    }
    let slice_warnings = object.as_slice().map(slice::warnings).unwrap_or_default();
    object.as_service().map(service::warnings).unwrap_or(slice_warnings)
}

#[cfg(test)]
mod tests;
