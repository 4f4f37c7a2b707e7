//! Infers the address families of a Service as the Kubernetes API server does
//! (pkg/registry/core/service/storage/alloc.go).

use crate::State;
use crate::ranges::{Ranges, Stack, family_of};
use fairlead_proto::model::DisplayValue;
use fairlead_proto::model::Invalid;
use fairlead_proto::v1::ServiceSpec;
use std::net::IpAddr;

const POLICY_FIELD: &str = "spec.ipFamilyPolicy";
pub(super) const SINGLE_STACK: &str = "SingleStack";

/// Fills in `ipFamilyPolicy` and `ipFamilies`. `old` is the stored spec, if any. A headless Service needs no address,
/// so it may name any family.
///
/// # Errors
/// Returns every requested value that contradicts the policy or that the cluster does not support.
pub(super) fn fill(state: &State, spec: &mut ServiceSpec, old: Option<&ServiceSpec>) -> Result<(), Vec<Invalid>> {
    let ranges = state.addresses();
    let headless = spec.is_headless();
    let requested_policy = spec.ip_family_policy.as_deref();
    let stored_policy = old.and_then(|old| old.ip_family_policy.as_deref());
    let policy = match requested_policy.or(stored_policy) {
        Some(policy) => policy.to_owned(),
        None if headless && spec.selector.is_empty() => "RequireDualStack".to_owned(),
        None => SINGLE_STACK.to_owned(),
    };
    let mut problems = check_single_stack(spec, &policy);
    problems.extend(check_address_families(spec, ranges));
    if !headless {
        problems.extend(check_cluster_support(spec, &policy, ranges));
    }
    if !problems.is_empty() {
        return Err(problems);
    }
    // Requested ClusterIPs imply their families.
    let addresses_without_family = spec.cluster_ips.iter().skip(spec.ip_families.len());
    for family in addresses_without_family.filter_map(|address| address.parse().ok()).map(family_of) {
        if !spec.ip_families.iter().any(|declared| declared == family) {
            spec.ip_families.push(family.to_owned());
        }
    }
    if spec.ip_families.is_empty() {
        spec.ip_families.push(ranges.family().to_owned());
    }
    let has_both = headless || ranges.stack() == Stack::Dual;
    if has_both && policy != SINGLE_STACK && spec.ip_families.len() == 1 {
        let first_is_ipv4 = spec.ip_families.iter().all(|first| first == "IPv4");
        let second = if first_is_ipv4 { "IPv6" } else { "IPv4" };
        spec.ip_families.push(second.to_owned());
    }
    spec.ip_family_policy = Some(policy);
    Ok(())
}

/// Drops the second ClusterIP and family if an update sets the policy to SingleStack and leaves them unchanged. A
/// client that does a read-modify-write sends both back.
pub(super) fn downgrade(spec: &mut ServiceSpec, old: &ServiceSpec) {
    if spec.ip_family_policy.as_deref() != Some(SINGLE_STACK) {
        return;
    }
    if spec.cluster_ips == old.cluster_ips {
        spec.cluster_ips.truncate(1);
    }
    if spec.ip_families == old.ip_families {
        spec.ip_families.truncate(1);
    }
}

/// Reports a SingleStack policy that is combined with multiple ClusterIPs or families.
fn check_single_stack(spec: &ServiceSpec, policy: &str) -> Vec<Invalid> {
    let counts = [(spec.cluster_ips.len(), "cluster IPs"), (spec.ip_families.len(), "IP families")];
    let conflicting = counts.into_iter().filter(|(count, _)| policy == SINGLE_STACK && *count > 1);
    conflicting
        .map(|(_, description)| {
            let detail =
                format!("must be 'RequireDualStack' or 'PreferDualStack' when multiple {description} are specified");
            Invalid::invalid(POLICY_FIELD, policy, &detail)
        })
        .collect()
}

/// Reports ClusterIPs of a family that the cluster does not have. Those that contradict their `ipFamilies` entry are
/// skipped because validation reports them.
fn check_address_families(spec: &ServiceSpec, ranges: &Ranges) -> Vec<Invalid> {
    let mut problems = Vec::new();
    for (index, address) in spec.cluster_ips.iter().enumerate() {
        let Ok(address) = address.parse::<IpAddr>() else {
            continue;
        };
        let family = family_of(address);
        let declared = spec.ip_families.get(index);
        if ranges.pool(family).is_none() && declared.is_none_or(|declared| declared == family) {
            problems.push(Invalid::invalid(
                format!("spec.clusterIPs[{index}]"),
                format_list(&spec.cluster_ips),
                &format!("{family} is not configured on this cluster"),
            ));
        }
    }
    problems
}

/// Reports a policy or family that the cluster is not configured for.
fn check_cluster_support(spec: &ServiceSpec, policy: &str, ranges: &Ranges) -> Vec<Invalid> {
    let mut problems = Vec::new();
    if policy == "RequireDualStack" && ranges.stack() == Stack::Single {
        let detail = "this cluster is not configured for dual-stack services";
        problems.push(Invalid::invalid(POLICY_FIELD, policy, detail));
    }
    for (index, family) in spec.ip_families.iter().enumerate() {
        if ranges.pool(family).is_none() {
            let field = format!("spec.ipFamilies[{index}]");
            problems.push(Invalid::invalid(field, family, "not configured on this cluster"));
        }
    }
    problems
}

/// Formats a list as JSON, as Kubernetes does in error messages.
pub(super) fn format_list(list: &[String]) -> DisplayValue {
    DisplayValue(format!("[{}]", list.iter().map(|item| format!("{item:?}")).collect::<Vec<_>>().join(",")))
}
