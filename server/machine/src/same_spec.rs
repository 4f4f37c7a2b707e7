//! Compares the specs of two Services. An update does that several times, to skip the work that depends on the spec.
//!
//! The result is that of `==`, which is slow here: it passes empty strings to `memcmp`, and a spec has several. An empty
//! `String` points to no memory, and glibc's `memcmp` for AVX-512 can then take a hundred times as long.

use fairlead_proto::v1::{Service, ServicePort, ServiceSpec};

/// Returns `old.spec == new.spec`.
pub(crate) fn same_spec(old: &Service, new: &Service) -> bool {
    match (&old.spec, &new.spec) {
        (Some(old), Some(new)) => same_fields(old, new),
        (old, new) => old.is_none() && new.is_none(),
    }
}

fn same_fields(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    // Without `..`, so that a new field cannot be forgotten.
    let ServiceSpec {
        r#type,
        ports,
        selector,
        cluster_ip,
        cluster_ips,
        ip_families,
        ip_family_policy,
        external_ips,
        session_affinity,
        session_affinity_config,
        load_balancer_ip,
        load_balancer_source_ranges,
        external_name,
        external_traffic_policy,
        internal_traffic_policy,
        health_check_node_port,
        publish_not_ready_addresses,
        allocate_load_balancer_node_ports,
        load_balancer_class,
        traffic_distribution,
    } = old;
    same_text(r#type, &new.r#type)
        && ports.len() == new.ports.len()
        && ports.iter().zip(&new.ports).all(|(old, new)| same_port(old, new))
        && *selector == new.selector
        && same_text(cluster_ip, &new.cluster_ip)
        && *cluster_ips == new.cluster_ips
        && *ip_families == new.ip_families
        && *ip_family_policy == new.ip_family_policy
        && *external_ips == new.external_ips
        && same_text(session_affinity, &new.session_affinity)
        && *session_affinity_config == new.session_affinity_config
        && same_text(load_balancer_ip, &new.load_balancer_ip)
        && *load_balancer_source_ranges == new.load_balancer_source_ranges
        && same_text(external_name, &new.external_name)
        && same_text(external_traffic_policy, &new.external_traffic_policy)
        && *internal_traffic_policy == new.internal_traffic_policy
        && *health_check_node_port == new.health_check_node_port
        && *publish_not_ready_addresses == new.publish_not_ready_addresses
        && *allocate_load_balancer_node_ports == new.allocate_load_balancer_node_ports
        && *load_balancer_class == new.load_balancer_class
        && *traffic_distribution == new.traffic_distribution
}

fn same_port(old: &ServicePort, new: &ServicePort) -> bool {
    let ServicePort { name, protocol, app_protocol, port, target_port, node_port } = old;
    same_text(name, &new.name)
        && same_text(protocol, &new.protocol)
        && *app_protocol == new.app_protocol
        && *port == new.port
        && *target_port == new.target_port
        && *node_port == new.node_port
}

fn same_text(old: &str, new: &str) -> bool {
    if old.is_empty() { new.is_empty() } else { old == new }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;

    /// Above the highest field number of a spec and of a port.
    const FIELDS: u32 = 40;

    /// Returns the empty message, and messages with one field each, for all fields and a few values of each wire type.
    fn with_each_field<T: prost::Message + Default>() -> Vec<T> {
        let mut encodings = vec![Vec::new()];
        for field in 1..FIELDS {
            for number in [0, 1] {
                let mut encoding = Vec::new();
                prost::encoding::uint32::encode(field, &number, &mut encoding);
                encodings.push(encoding);
            }
            for text in ["", "a", "b"] {
                let mut encoding = Vec::new();
                prost::encoding::string::encode(field, &text.to_owned(), &mut encoding);
                encodings.push(encoding);
            }
        }
        encodings.iter().filter_map(|encoding| T::decode(&encoding[..]).ok()).collect()
    }

    #[test]
    fn agrees_with_the_derived_comparison_on_every_field() {
        let with_port = |port| ServiceSpec { ports: vec![port], ..ServiceSpec::default() };
        let mut specs: Vec<ServiceSpec> = with_each_field();
        specs.extend(with_each_field().into_iter().map(with_port));
        specs.sort_by_key(ServiceSpec::encode_to_vec);
        specs.dedup();
        let specs = specs.into_iter().map(Some).chain([None]);
        let services: Vec<_> = specs.map(|spec| Service { spec, ..Service::default() }).collect();
        for old in &services {
            for new in &services {
                assert_eq!(same_spec(old, new), old.spec == new.spec, "{old:?} and {new:?}");
            }
        }
    }
}
