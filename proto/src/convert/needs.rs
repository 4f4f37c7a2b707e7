//! The allocations that each Service type needs, and the fields to clear when the type changes.

use crate::model::ServiceType;
use crate::v1::ServiceSpec;
use std::collections::BTreeSet;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::convert::needs::*;

/// Returns whether the Service's type uses the `clusterIP` field. This includes headless Services.
#[must_use]
pub fn needs_cluster_ip(spec: &ServiceSpec) -> bool {
    !spec.is_external_name()
}

/// Returns whether the Service's type uses NodePorts.
#[must_use]
pub fn needs_node_ports(spec: &ServiceSpec) -> bool {
    spec.service_type().is_some_and(ServiceType::has_node_ports)
}

/// Returns whether the Service needs a health check NodePort, which load balancers query to find nodes with local
/// endpoints.
#[must_use]
pub fn needs_health_port(spec: &ServiceSpec) -> bool {
    spec.is_load_balancer() && spec.is_external_traffic_local()
}

/// Clears fields carried over from `old` that the new type does not use, unless the update also changes them
/// (Kubernetes' `dropTypeDependentFields`). A client that reads a Service, changes its type and writes it back sends
/// all of these fields.
pub fn drop_unneeded(spec: &mut ServiceSpec, old: &ServiceSpec) {
    if needs_cluster_ip(old) && !needs_cluster_ip(spec) {
        if spec.cluster_ip == old.cluster_ip && spec.cluster_ips == old.cluster_ips {
            spec.cluster_ip.clear();
            spec.cluster_ips.clear();
        }
        if spec.ip_families == old.ip_families {
            spec.ip_families.clear();
        }
        if spec.ip_family_policy == old.ip_family_policy {
            spec.ip_family_policy = None;
        }
        if spec.internal_traffic_policy == old.internal_traffic_policy {
            spec.internal_traffic_policy = None;
        }
    }
    if needs_node_ports(old) && !needs_node_ports(spec) {
        let old_node_ports: BTreeSet<i32> = old.ports.iter().map(|port| port.node_port).collect();
        if spec.ports.iter().all(|port| port.node_port == 0 || old_node_ports.contains(&port.node_port)) {
            spec.ports.iter_mut().for_each(|port| port.node_port = 0);
        }
        if spec.external_traffic_policy == old.external_traffic_policy && spec.external_ips.is_empty() {
            spec.external_traffic_policy.clear();
        }
    }
    if needs_health_port(old) && !needs_health_port(spec) && spec.health_check_node_port == old.health_check_node_port {
        spec.health_check_node_port = 0;
    }
    if old.is_load_balancer() && !spec.is_load_balancer() {
        if spec.allocate_load_balancer_node_ports == old.allocate_load_balancer_node_ports {
            spec.allocate_load_balancer_node_ports = None;
        }
        if spec.load_balancer_class == old.load_balancer_class {
            spec.load_balancer_class = None;
        }
    }
}
