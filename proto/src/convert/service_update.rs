//! Normalization and validation of Service updates (Kubernetes' ValidateServiceUpdate).

use crate::convert::needs::{drop_unneeded, needs_health_port};
use crate::convert::service::is_externally_accessible;
use crate::model::{CLUSTER_IP_NONE, ServiceType};
use crate::model::{DisplayValue, Invalid};
use crate::v1::{Service, ServiceSpec};

/// Rejects changes to immutable fields. An update that omits the ClusterIPs keeps the old ones and is not a change.
pub fn validate(new: &Service, old: &Service, problems: &mut Vec<Invalid>) {
    let (Some(new), Some(old)) = (&new.spec, &old.spec) else { return };
    if !new.is_external_name() && !old.is_external_name() {
        validate_cluster_ips(new, old, problems);
    }
    let stays_load_balancer = new.is_load_balancer() && old.is_load_balancer();
    if stays_load_balancer && new.load_balancer_class != old.load_balancer_class {
        let class = new.load_balancer_class.clone().unwrap_or_default();
        problems.push(Invalid::invalid("spec.loadBalancerClass", &class, "may not change once set"));
    }
    let (port, old_port) = (new.health_check_node_port, old.health_check_node_port);
    if needs_health_port(new) && needs_health_port(old) && port != 0 && old_port != 0 && port != old_port {
        problems.push(Invalid::forbidden("spec.healthCheckNodePort", "field is immutable"));
    }
}

/// Normalizes an update before validation.
pub fn normalize(new: &mut Service, old: &Service) {
    let (Some(new), Some(old)) = (&mut new.spec, &old.spec) else { return };
    if new.r#type.is_empty() {
        new.r#type = ServiceType::ClusterIp.as_str().into();
    }
    normalize_cluster_ips(new, old);
    drop_unneeded(new, old);
    // These rules are not in `drop_unneeded`, because the state machine runs that too, on members of mixed versions.
    let stops_external_traffic = is_externally_accessible(old) && !is_externally_accessible(new);
    if stops_external_traffic && new.external_traffic_policy == old.external_traffic_policy {
        new.external_traffic_policy.clear();
    }
    // Kubernetes accepts this, because it validates only `clusterIPs`.
    if new.is_external_name() && new.cluster_ip == CLUSTER_IP_NONE && new.cluster_ips.is_empty() {
        new.cluster_ip.clear();
    }
}

/// Updates `clusterIPs` if it is omitted or only `clusterIP` changed (Kubernetes' NormalizeClusterIPs).
fn normalize_cluster_ips(new: &mut ServiceSpec, old: &ServiceSpec) {
    if new.cluster_ips.is_empty() && !new.cluster_ip.is_empty() && new.cluster_ip == old.cluster_ip {
        new.cluster_ips.clone_from(&old.cluster_ips);
    }
    if new.cluster_ips != old.cluster_ips || new.cluster_ip == old.cluster_ip {
        return;
    }
    if new.cluster_ip.is_empty() {
        new.cluster_ips.clear();
    } else if let Some(first) = new.cluster_ips.first_mut() {
        first.clone_from(&new.cluster_ip);
    }
}

fn validate_cluster_ips(new: &ServiceSpec, old: &ServiceSpec, problems: &mut Vec<Invalid>) {
    fn addresses(spec: &ServiceSpec) -> &[String] {
        let has_only_singular = spec.cluster_ips.is_empty() && !spec.cluster_ip.is_empty();
        if has_only_singular { std::slice::from_ref(&spec.cluster_ip) } else { &spec.cluster_ips }
    }
    let (new_ips, old_ips) = (addresses(new), addresses(old));
    let (Some(first), Some(old_first)) = (new_ips.first(), old_ips.first()) else { return };
    if first != old_first {
        let display_value = DisplayValue(format!("{new_ips:?}"));
        problems.push(Invalid::invalid("spec.clusterIPs[0]", display_value, "may not change once set"));
    }
    match (new_ips.get(1), old_ips.get(1)) {
        (Some(second), Some(old_second)) if second != old_second => {
            let display_value = DisplayValue(format!("{new_ips:?}"));
            problems.push(Invalid::invalid("spec.clusterIPs[1]", display_value, "may not change once set"));
        }
        (None, Some(_)) => problems.extend(check_secondary_release(new, old, "cluster IP")),
        _ => {}
    }
    if new.ip_families.len() == 1 && old.ip_families.len() == 2 && *first != CLUSTER_IP_NONE {
        problems.extend(check_secondary_release(new, old, "IP family"));
    }
}

/// Requires an explicit `SingleStack` policy to release the secondary IP family. A shorter list alone may come from an
/// older client that does not support dual-stack.
fn check_secondary_release(new: &ServiceSpec, old: &ServiceSpec, resource: &str) -> Option<Invalid> {
    let policy =
        new.ip_family_policy.as_ref().or(old.ip_family_policy.as_ref()).filter(|value| *value != "SingleStack")?;
    let detail = format!("must be 'SingleStack' to release the secondary {resource}");
    Some(Invalid::invalid("spec.ipFamilyPolicy", policy, &detail))
}
