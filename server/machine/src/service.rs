//! Completes a Service on write: carries over the values that an update omits, fills in the address families, and
//! allocates ClusterIPs and NodePorts.
//!
//! Kubernetes needs several writes and a repair loop for this. Here it happens in one entry, so an address can neither
//! leak nor be allocated twice.
//!
//! This module only reads the pools. `State::replace` allocates what the completed Service holds and releases what the
//! old one held.

use crate::allocate::{AddressPool, Pool, seed};
use crate::families::format_list;
use crate::ranges::{Stack, family_of};
use crate::reservations::Reservation;
use crate::same_spec::same_spec;
use crate::state::{cluster_addresses, node_ports};
use crate::version::{APPLICATIONS_VERSION, RECORDS_VERSION};
use crate::{State, families, outcome};
use fairlead_proto::convert::needs::{drop_unneeded, needs_cluster_ip, needs_health_port, needs_node_ports};
use fairlead_proto::internal::v1::Rejection;
use fairlead_proto::model::{CLUSTER_IP_NONE, ServiceType};
use fairlead_proto::model::{Invalid, Key};
use fairlead_proto::v1::{FieldProblem, Service, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

const PORT_ALLOCATED_MESSAGE: &str = "provided port is already allocated";

/// Why a Service cannot be completed.
#[derive(Debug, PartialEq)]
pub(super) enum ServiceError {
    Invalid(Vec<Invalid>),
    /// A pool is full. Holds the error message, and the affected field with a suggested remedy.
    Exhausted(String, FieldProblem),
}

impl ServiceError {
    /// Converts the error to the rejection of a write to the Service `key`.
    pub(super) fn into_rejection(self, key: &Key) -> Rejection {
        match self {
            Self::Invalid(problems) => outcome::invalid(key, &problems),
            Self::Exhausted(message, hint) => outcome::exhausted(key, &message, hint),
        }
    }
}

/// Copies allocated values that an update omits and that the Service's type still needs. Drops those that the type no
/// longer needs, unless the update also changes them. Corresponds to Kubernetes' `patchAllocatedValues` and
/// `dropTypeDependentFields`.
pub(super) fn keep_allocations(state: &State, new: &mut Service, old: &Service) {
    let (Some(old), Some(spec)) = (&old.spec, &mut new.spec) else {
        return;
    };
    if needs_cluster_ip(old) && needs_cluster_ip(spec) {
        carry_addresses(spec, old);
        // A headless Service can have two families in a single-stack cluster too.
        if state.stack() == Stack::Dual || state.machine_version() >= APPLICATIONS_VERSION {
            families::downgrade(spec, old);
        }
    }
    // With `allocateLoadBalancerNodePorts: false`, omitting a NodePort is the only way to release it.
    let keeps_node_ports =
        if state.machine_version() >= RECORDS_VERSION { allocates_node_ports } else { needs_node_ports };
    if keeps_node_ports(old) && keeps_node_ports(spec) {
        carry_node_ports(spec, old);
    }
    if needs_health_port(old) && needs_health_port(spec) && spec.health_check_node_port == 0 {
        spec.health_check_node_port = old.health_check_node_port;
    }
    drop_unneeded(spec, old);
    if !spec.is_load_balancer()
        && let Some(status) = &mut new.status
    {
        status.load_balancer = None;
    }
}

/// Fills in the address families and allocates missing ClusterIPs and NodePorts. `old` is the stored Service, whose
/// addresses and ports may be reused.
pub(super) fn complete(state: &State, service: &mut Service, old: Option<&Service>) -> Result<(), ServiceError> {
    let is_unchanged = old.is_some_and(|old| same_spec(old, service));
    if is_unchanged && service.spec.as_ref().is_some_and(|spec| is_complete(state, spec)) {
        return Ok(());
    }
    allocate(state, service, old)
}

/// Returns true only if [`allocate`] would accept a stored spec and leave it as it is.
///
/// Being stored does not prove that, because an older version may have written the spec. A member that skips the
/// allocation must get the same result as one that does not, so anything unusual counts as incomplete.
fn is_complete(state: &State, spec: &ServiceSpec) -> bool {
    let ([family], [address]) = (&spec.ip_families[..], &spec.cluster_ips[..]) else { return false };
    let has_address = spec.ip_family_policy.as_deref() == Some(families::SINGLE_STACK)
        && *address == spec.cluster_ip
        && address.parse().is_ok_and(|address| family_of(address) == family.as_str())
        && state.addresses().pool(family).is_some();
    let is_settled = |port: i32, is_needed: bool| match port {
        0 => !is_needed,
        _ => u16::try_from(port).is_ok_and(|port| state.node_ports().contains(port.into())),
    };
    let needs_ports = allocates_node_ports(spec);
    has_address
        && !spec.r#type.is_empty()
        && spec.ports.iter().all(|port| is_settled(port.node_port, needs_ports))
        && is_settled(spec.health_check_node_port, needs_health_port(spec))
}

fn allocate(state: &State, service: &mut Service, old: Option<&Service>) -> Result<(), ServiceError> {
    let metadata = service.metadata.as_ref();
    let uid = metadata.map(|metadata| metadata.uid.as_str()).unwrap_or_default();
    let name = metadata.map(|metadata| [&metadata.namespace, "/", &metadata.name].concat()).unwrap_or_default();
    let spec = service.spec.get_or_insert_default();
    if spec.r#type.is_empty() {
        spec.r#type = ServiceType::ClusterIp.as_str().to_owned();
    }
    if needs_cluster_ip(spec) {
        if spec.cluster_ips.is_empty() && !spec.cluster_ip.is_empty() {
            spec.cluster_ips = vec![spec.cluster_ip.clone()];
        }
        families::fill(state, spec, old.and_then(|old| old.spec.as_ref())).map_err(ServiceError::Invalid)?;
    }
    let identity = [uid, name.as_str()];
    let mut problems = Vec::new();
    if state.machine_version() >= RECORDS_VERSION {
        problems.extend(check_health_port(spec, old.and_then(|old| old.spec.as_ref())));
    }
    let mut exhausted = None;
    let owned = old.map(cluster_addresses).unwrap_or_default();
    match allocate_addresses(state, spec, &owned, identity) {
        Err(ServiceError::Invalid(invalid)) => problems.extend(invalid),
        Err(error) => exhausted = Some(error),
        Ok(()) => {}
    }
    match allocate_ports(state, spec, old.map(node_ports).unwrap_or_default(), identity) {
        Err(ServiceError::Invalid(invalid)) => problems.extend(invalid),
        Err(error) => exhausted = exhausted.or(Some(error)),
        Ok(()) => {}
    }
    if !problems.is_empty() {
        return Err(ServiceError::Invalid(problems));
    }
    exhausted.map_or(Ok(()), Err)
}

/// Reports a NodePort that is also the health check port. A stored Service that already has this conflict may keep it.
fn check_health_port(spec: &ServiceSpec, old: Option<&ServiceSpec>) -> Option<Invalid> {
    let health_port = Some(spec.health_check_node_port).filter(|port| *port != 0)?;
    let conflict = |spec: &ServiceSpec| spec.ports.iter().position(|port| port.node_port == health_port);
    let index = conflict(spec)?;
    if old.is_some_and(|old| old.health_check_node_port == health_port && conflict(old).is_some()) {
        return None;
    }
    let detail = format!("{PORT_ALLOCATED_MESSAGE} as this Service's healthCheckNodePort");
    Some(Invalid::invalid(format!("spec.ports[{index}].nodePort"), health_port, &detail))
}

/// Returns true if missing NodePorts are allocated automatically. A LoadBalancer Service can opt out, but still gets
/// the NodePorts that it requests explicitly.
fn allocates_node_ports(spec: &ServiceSpec) -> bool {
    needs_node_ports(spec)
        && (spec.service_type() == Some(ServiceType::NodePort) || spec.allocate_load_balancer_node_ports != Some(false))
}

fn carry_addresses(spec: &mut ServiceSpec, old: &ServiceSpec) {
    // An update to only one of `clusterIP` and `clusterIPs` applies to the other too.
    if spec.cluster_ip != old.cluster_ip && spec.cluster_ips == old.cluster_ips && !spec.cluster_ip.is_empty() {
        spec.cluster_ips = vec![spec.cluster_ip.clone()];
    }
    if spec.cluster_ip.is_empty() {
        spec.cluster_ip = spec.cluster_ips.first().unwrap_or(&old.cluster_ip).clone();
    }
    if spec.cluster_ips.is_empty() && spec.cluster_ip == old.cluster_ip {
        spec.cluster_ips.clone_from(&old.cluster_ips);
    }
    if spec.ip_family_policy.is_none() {
        spec.ip_family_policy.clone_from(&old.ip_family_policy);
    }
    if spec.ip_families.is_empty() {
        spec.ip_families.clone_from(&old.ip_families);
    }
}

/// Carries over omitted NodePorts. Ports are matched by name because all their other fields may have changed.
fn carry_node_ports(spec: &mut ServiceSpec, old: &ServiceSpec) {
    let used = |spec: &ServiceSpec| {
        spec.ports.iter().map(|port| port.node_port).filter(|port| *port != 0).collect::<BTreeSet<_>>()
    };
    let mut taken = used(spec);
    taken.retain(|port| used(old).contains(port));
    let by_name: BTreeMap<&str, i32> = old.ports.iter().map(|port| (port.name.as_str(), port.node_port)).collect();
    for port in spec.ports.iter_mut().filter(|port| port.node_port == 0) {
        if let Some(old_node_port) =
            by_name.get(port.name.as_str()).filter(|old_node_port| !taken.contains(old_node_port))
        {
            port.node_port = *old_node_port;
        }
    }
}

fn allocate_addresses(
    state: &State,
    spec: &mut ServiceSpec,
    owned: &[IpAddr],
    identity: [&str; 2],
) -> Result<(), ServiceError> {
    if !needs_cluster_ip(spec) {
        return Ok(());
    }
    if spec.is_headless() {
        spec.cluster_ip = CLUSTER_IP_NONE.to_owned();
        spec.cluster_ips = vec![CLUSTER_IP_NONE.to_owned()];
        return Ok(());
    }
    let mut problems = Vec::new();
    for address in spec.cluster_ips.iter().filter(|address| !address.is_empty()) {
        let failure = match address.parse::<IpAddr>() {
            Ok(parsed) if owned.contains(&parsed) => continue,
            Ok(parsed) => unavailable_reason(state, parsed),
            Err(_) => Some("must be a valid IP address".to_owned()),
        };
        problems.extend(failure.map(|reason| {
            Invalid::invalid(
                "spec.clusterIPs",
                format_list(&spec.cluster_ips),
                &format!("failed to allocate IP {address}: {reason}"),
            )
        }));
    }
    if !problems.is_empty() {
        return Err(ServiceError::Invalid(problems));
    }
    if spec.cluster_ips.first().is_none_or(String::is_empty) {
        spec.cluster_ips.retain(|address| state.stack() == Stack::Dual && !address.is_empty());
    }
    for range in spec.ip_families.iter().filter_map(|family| state.addresses().pool(family)) {
        let is_in_family = |address: &String| address.parse().is_ok_and(|address| family_of(address) == range.family());
        if !spec.cluster_ips.iter().any(is_in_family) {
            spec.cluster_ips.push(next_address(state, range, identity)?.to_string());
        }
    }
    spec.cluster_ip = spec.cluster_ips.first().cloned().unwrap_or_default();
    Ok(())
}

/// Returns why a Service cannot have an address that it requests.
fn unavailable_reason(state: &State, address: IpAddr) -> Option<String> {
    if let Err(error) = state.addresses().check(address) {
        return Some(error.to_string());
    }
    let reserved = state.reservations(address).find(|reserved| !reserved.resolver)?;
    Some(format!("it is in {reserved}; choose another address, or omit clusterIP to have one allocated"))
}

fn next_address(state: &State, range: &AddressPool, identity: [&str; 2]) -> Result<IpAddr, ServiceError> {
    let mut widest: Option<Reservation<'_>> = None;
    let next = range.next_except(seed(&identity), |address| {
        let reserved = state.reservations(address).next()?;
        if widest.is_none_or(|widest| reserved.network.prefix_len() < widest.network.prefix_len()) {
            widest = Some(reserved);
        }
        Some(reserved.network)
    });
    next.ok_or_else(|| {
        if let Some(widest) = widest {
            let message = format!(
                "failed to allocate a serviceIP: range is full: every free address of {} is in a network that a host uses, such as {widest}",
                range.cidr_string()
            );
            let hint = "remove that network from the host, remove the host from the cluster, or delete a service";
            return exhausted_error(&message, "spec.clusterIPs", "ServiceCIDRFull", hint.to_owned());
        }
        let hint = format!(
            "every address of {} is in use; delete a Service, or make this one headless (clusterIP: None)",
            range.cidr_string()
        );
        exhausted_error("failed to allocate a serviceIP: range is full", "spec.clusterIPs", "ServiceCIDRFull", hint)
    })
}

fn allocate_ports(
    state: &State,
    spec: &mut ServiceSpec,
    owned: BTreeSet<u16>,
    identity: [&str; 2],
) -> Result<(), ServiceError> {
    // Work on a copy of the pool in which this Service's NodePorts are free, so that it can swap them among its ports.
    let mut pool = state.node_ports().clone();
    for port in &owned {
        pool.release((*port).into());
    }
    let mut problems = Vec::new();
    let mut taken = BTreeSet::new();
    let requested = spec.ports.iter().enumerate().map(|(index, port)| (Some(index), port.node_port));
    for (index, port) in requested.chain([(None, spec.health_check_node_port)]).filter(|(_, port)| *port != 0) {
        let field =
            index.map_or("spec.healthCheckNodePort".to_owned(), |index| format!("spec.ports[{index}].nodePort"));
        // Ports of one Service may share a NodePort. Validation has ensured that their protocols differ.
        if taken.contains(&port) {
            continue;
        }
        match u16::try_from(port).ok().filter(|number| pool.contains((*number).into())) {
            Some(number) if pool.take(number.into()) => {
                taken.insert(port);
            }
            Some(_) => problems.push(Invalid::invalid(field, port, PORT_ALLOCATED_MESSAGE)),
            None => {
                let (first, last) = state.settings().node_ports;
                let detail =
                    format!("provided port is not in the valid range. The range of valid ports is {first}-{last}");
                problems.push(Invalid::invalid(field, port, &detail));
            }
        }
    }
    if !problems.is_empty() {
        return Err(ServiceError::Invalid(problems));
    }
    fill_ports(spec, &mut pool, identity)
}

fn fill_ports(spec: &mut ServiceSpec, pool: &mut Pool, identity: [&str; 2]) -> Result<(), ServiceError> {
    let ports_exhausted = || {
        let hint = "every NodePort is in use; delete a Service of type NodePort or LoadBalancer, or set \
             allocateLoadBalancerNodePorts: false";
        exhausted_error(
            "failed to allocate a nodePort: range is full",
            "spec.ports",
            "NodePortRangeFull",
            hint.to_owned(),
        )
    };
    if allocates_node_ports(spec) {
        // Ports with the same number share a NodePort if their protocols differ. This maps port to NodePort to
        // protocols.
        let mut assigned: BTreeMap<i32, BTreeMap<i32, BTreeSet<String>>> = BTreeMap::new();
        for port in spec.ports.iter().filter(|port| port.node_port != 0) {
            assigned.entry(port.port).or_default().entry(port.node_port).or_default().insert(port.protocol.clone());
        }
        for (index, port) in spec.ports.iter_mut().enumerate().filter(|(_, port)| port.node_port == 0) {
            let protocols_by_node_port = assigned.entry(port.port).or_default();
            let shared = protocols_by_node_port
                .iter()
                .find(|(_, protocols)| !protocols.contains(&port.protocol))
                .map(|(node_port, _)| *node_port);
            port.node_port = match shared {
                Some(node_port) => node_port,
                None => next_port(pool, identity, &index.to_string()).ok_or_else(ports_exhausted)?,
            };
            protocols_by_node_port.entry(port.node_port).or_default().insert(port.protocol.clone());
        }
    }
    if needs_health_port(spec) && spec.health_check_node_port == 0 {
        spec.health_check_node_port = next_port(pool, identity, "health").ok_or_else(ports_exhausted)?;
    }
    Ok(())
}

fn next_port(pool: &mut Pool, identity: [&str; 2], salt: &str) -> Option<i32> {
    let port = pool.next(seed(&[identity[0], identity[1], salt]))?;
    pool.take(port);
    i32::try_from(port).ok()
}

fn exhausted_error(message: &str, field: &str, reason: &str, hint: String) -> ServiceError {
    ServiceError::Exhausted(
        message.to_owned(),
        FieldProblem { field: field.to_owned(), reason: reason.to_owned(), message: hint },
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{World, port, service_with};
    use proptest::prelude::*;
    use proptest::sample::select;

    /// Generates specs that are complete, or that differ from such a one in ways that no current version stores.
    fn stored_specs() -> impl Strategy<Value = ServiceSpec> {
        let usually = |usual: &'static str, others: &'static [&'static str]| {
            prop_oneof![8 => Just(usual), 2 => select(others)].prop_map(str::to_owned)
        };
        let address = move || usually("10.96.0.5", &["", "None", "10.96.0.6", "192.0.2.1", "fd00:96::5", "010.96.0.5"]);
        let family = usually("IPv4", &["IPv6", ""]);
        let count = || prop_oneof![8 => Just(1_usize), 1 => Just(0), 1 => Just(2)];
        let addresses = count().prop_flat_map(move |count| prop::collection::vec(address(), count));
        let families = count().prop_flat_map(move |count| prop::collection::vec(family.clone(), count));
        let policy = prop::option::weighted(0.9, usually("SingleStack", &["PreferDualStack", "RequireDualStack"]));
        let node_port = || prop_oneof![4 => Just(0), 4 => 30_000..30_003, 1 => select(&[-1, 80, 70_000][..])];
        let kind = select(&["ClusterIP", "NodePort", "LoadBalancer", "ExternalName", ""][..]);
        let ports = (prop::collection::vec(node_port(), 0..3), node_port(), any::<Option<bool>>(), any::<bool>());
        (kind, (address(), addresses, families, policy), ports).prop_map(|(kind, addresses, ports)| {
            let (cluster_ip, cluster_ips, ip_families, ip_family_policy) = addresses;
            let (node_ports, health_check_node_port, allocate_load_balancer_node_ports, is_local) = ports;
            let with_node_port = |node_port| fairlead_proto::v1::ServicePort { node_port, ..port("", 80) };
            ServiceSpec {
                r#type: kind.into(),
                cluster_ip,
                cluster_ips,
                ip_families,
                ip_family_policy,
                ports: node_ports.into_iter().map(with_node_port).collect(),
                health_check_node_port,
                allocate_load_balancer_node_ports,
                external_traffic_policy: if is_local { "Local" } else { "Cluster" }.into(),
                ..ServiceSpec::default()
            }
        })
    }

    /// Returns clusters with one and with two families, in which some of the generated values are taken.
    fn states() -> [State; 2] {
        [World::new(), World::dual_stack()].map(|mut world| {
            world.create(service_with("other", |spec| {
                spec.r#type = "NodePort".into();
                spec.cluster_ip = "10.96.0.6".into();
                spec.ports[0].node_port = 30_001;
            }));
            world.state().clone()
        })
    }

    #[test]
    fn skipping_the_allocation_never_changes_the_result() {
        let states = states();
        proptest!(ProptestConfig::with_cases(10_000), |(spec in stored_specs(), version in 1..=crate::MACHINE_VERSION)| {
            let old = service_with("web", |stored| *stored = spec);
            for mut state in states.clone() {
                state.raise_machine_version(version);
                let (mut skipped, mut allocated) = (old.clone(), old.clone());
                prop_assert_eq!(complete(&state, &mut skipped, Some(&old)), allocate(&state, &mut allocated, Some(&old)));
                prop_assert_eq!(skipped, allocated);
            }
        });
    }

    #[test]
    fn ordinary_services_are_complete_once_stored() {
        for kind in ["ClusterIP", "NodePort", "LoadBalancer"] {
            let mut world = World::newest();
            world.create(service_with("web", |spec| spec.r#type = kind.into()));
            assert!(is_complete(world.state(), &world.service("web").spec.unwrap()), "{kind}");
        }
    }
}
