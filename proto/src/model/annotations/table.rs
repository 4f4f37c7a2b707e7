//! The table of all `fairlead.io/` annotations that users may set. Admission and the state machine both read it.

use super::internal::{CONNECTION_RETRIES, MAX_WAIT_SECONDS, WAIT_FOR_ENDPOINT, parse_wait};
use super::{
    ACTIVE_ENDPOINTS, ADDRESS_POOL, ALLOW_SHARED_IP, CLOSE_ON_UNREADY, DRAIN, FAILOVER_PATIENCE, LOAD_BALANCER_IPS,
    MAX_PATIENCE_SECONDS, MOVE_TO, OUTLIER_EJECTION, PATH_PROBES, POLICY_AUDIT, POLICY_MODE, PREFERRED_NODES, PRIORITY,
    SCHEDULER, SETTINGS_NAMESPACE, SLOW_START, Scheduler, WEIGHT, parse_failover_patience, parse_slow_start,
    parse_weight, preferred_nodes, preferred_nodes_problem,
};
use crate::model::{names, pool};
use crate::v1::{Kind, ObjectMeta, PolicyMode};

/// Maximum absolute value of [`PRIORITY`].
const MAX_PRIORITY: u32 = 1_000;
/// Maximum length of [`ALLOW_SHARED_IP`], in bytes.
const MAX_SHARING_KEY_BYTES: usize = 253;

/// The error says what the value must be.
type Validation = Result<(), String>;

pub(super) struct Annotation {
    pub name: &'static str,
    /// The kind of object that may have it.
    pub kind: Kind,
    /// The machine version from which it is accepted. An older server would reject it as unknown.
    pub version: u32,
    /// Checks a value, given the metadata of the object that has it.
    pub validate: fn(&str, &ObjectMeta) -> Validation,
}

/// An error lists the supported annotations in this order.
const ANNOTATIONS: &[Annotation] = &[
    Annotation { name: WEIGHT, kind: Kind::Pod, version: 1, validate: weight },
    Annotation { name: PRIORITY, kind: Kind::Pod, version: 20, validate: priority },
    Annotation { name: SLOW_START, kind: Kind::Service, version: 1, validate: slow_start },
    Annotation { name: SCHEDULER, kind: Kind::Service, version: 1, validate: scheduler },
    Annotation { name: OUTLIER_EJECTION, kind: Kind::Service, version: 10, validate: boolean },
    Annotation { name: CLOSE_ON_UNREADY, kind: Kind::Service, version: 16, validate: boolean },
    Annotation { name: LOAD_BALANCER_IPS, kind: Kind::Service, version: 10, validate: load_balancer_ips },
    Annotation { name: ADDRESS_POOL, kind: Kind::Service, version: 10, validate: pool_name },
    Annotation { name: ALLOW_SHARED_IP, kind: Kind::Service, version: 10, validate: sharing_key },
    Annotation { name: PATH_PROBES, kind: Kind::Service, version: 18, validate: boolean },
    Annotation { name: ACTIVE_ENDPOINTS, kind: Kind::Service, version: 20, validate: active_endpoints },
    Annotation { name: PREFERRED_NODES, kind: Kind::Service, version: 20, validate: node_list },
    Annotation { name: MOVE_TO, kind: Kind::Service, version: 20, validate: optional_node },
    Annotation { name: CONNECTION_RETRIES, kind: Kind::Service, version: 22, validate: boolean },
    Annotation { name: WAIT_FOR_ENDPOINT, kind: Kind::Service, version: 22, validate: wait },
    Annotation { name: DRAIN, kind: Kind::Node, version: 1, validate: drain },
    Annotation { name: FAILOVER_PATIENCE, kind: Kind::Namespace, version: 18, validate: patience },
    Annotation { name: POLICY_MODE, kind: Kind::Namespace, version: 19, validate: policy_mode },
    Annotation { name: POLICY_AUDIT, kind: Kind::Namespace, version: 19, validate: boolean },
];

pub(super) fn of_kind(kind: Kind) -> impl Iterator<Item = &'static Annotation> {
    ANNOTATIONS.iter().filter(move |annotation| annotation.kind == kind)
}

pub(super) fn find(kind: Kind, name: &str) -> Option<&'static Annotation> {
    of_kind(kind).find(|annotation| annotation.name == name)
}

fn require(is_valid: bool, problem: &str) -> Validation {
    if is_valid { Ok(()) } else { Err(problem.to_owned()) }
}

fn boolean(value: &str, _: &ObjectMeta) -> Validation {
    require(matches!(value, "true" | "false"), "must be \"true\" or \"false\"")
}

fn weight(value: &str, _: &ObjectMeta) -> Validation {
    require(parse_weight(value).is_some(), "must be a whole number between 0 and 1000")
}

fn priority(value: &str, _: &ObjectMeta) -> Validation {
    let is_valid = value.parse::<i32>().is_ok_and(|priority| priority.unsigned_abs() <= MAX_PRIORITY);
    require(is_valid, "must be a whole number between -1000 and 1000")
}

fn slow_start(value: &str, _: &ObjectMeta) -> Validation {
    require(parse_slow_start(value).is_some(), "must be a duration such as 30s or 2m, at most 60m")
}

fn scheduler(value: &str, _: &ObjectMeta) -> Validation {
    let names = Scheduler::ALL.map(|(_, name)| name);
    require(names.contains(&value), &format!("must be one of {}", names.join(", ")))
}

fn load_balancer_ips(value: &str, _: &ObjectMeta) -> Validation {
    let is_valid = pool::parse_load_balancer_ips(value).is_some();
    require(is_valid, "must be an IP address, or an IPv4 and an IPv6 address separated by a comma")
}

fn pool_name(value: &str, _: &ObjectMeta) -> Validation {
    require(names::is_dns1123_subdomain(value), "must be the name of an AddressPool")
}

fn sharing_key(value: &str, _: &ObjectMeta) -> Validation {
    let is_valid = (1..=MAX_SHARING_KEY_BYTES).contains(&value.len());
    require(is_valid, &format!("must be a sharing key of 1 to {MAX_SHARING_KEY_BYTES} bytes"))
}

fn active_endpoints(value: &str, _: &ObjectMeta) -> Validation {
    require(matches!(value, "tier" | "one" | "all"), "must be tier, one or all")
}

fn node_list(_: &str, metadata: &ObjectMeta) -> Validation {
    match preferred_nodes_problem(&preferred_nodes(metadata)) {
        Some(problem) => Err(format!("{problem}, separated by commas")),
        None => Ok(()),
    }
}

fn optional_node(value: &str, _: &ObjectMeta) -> Validation {
    require(value.is_empty() || names::is_dns1123_subdomain(value), "must be the name of a node")
}

fn wait(value: &str, _: &ObjectMeta) -> Validation {
    let problem = format!("must be a whole number of seconds such as 10s, at most {MAX_WAIT_SECONDS}s");
    require(parse_wait(value).is_some(), &problem)
}

fn drain(value: &str, _: &ObjectMeta) -> Validation {
    require(value == "true", "must be \"true\"; remove the annotation to stop draining")
}

fn patience(value: &str, metadata: &ObjectMeta) -> Validation {
    require_settings_namespace(metadata)?;
    let problem = format!("must be a whole number of seconds such as 5s, at most {MAX_PATIENCE_SECONDS}s");
    require(parse_failover_patience(value).is_some(), &problem)
}

fn policy_mode(value: &str, metadata: &ObjectMeta) -> Validation {
    require_settings_namespace(metadata)?;
    require(PolicyMode::from_name(value).is_some(), "must be off, audit or enforce")
}

fn require_settings_namespace(metadata: &ObjectMeta) -> Validation {
    let problem = format!("applies to the whole cluster; set it on the namespace {SETTINGS_NAMESPACE}");
    require(metadata.name == SETTINGS_NAMESPACE, &problem)
}
