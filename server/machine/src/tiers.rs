//! Chooses the active endpoints of a Service whose pods have priorities, and puts the others on standby. Pure.
//!
//! An endpoint on standby is neither ready nor serving. Agents of any version, DNS and the readers of EndpointSlices
//! therefore follow the choice without knowing about tiers. Current agents also fall back to it by themselves, unless the
//! Service has a single active endpoint. That one changes only here, and not while its host is merely silent.

use crate::State;
use crate::version::FALLBACKS_VERSION;
use fairlead_proto::model::annotations::ACTIVE_ENDPOINTS;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Endpoint, Endpoints, Kind, Service};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Which of a Service's endpoints are active.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Active {
    All,
    Tier,
    One,
}

/// How well an endpoint can take new connections, from worst to best. Nodes fall back in the same order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Availability {
    Unreachable,
    Terminating,
    Ready,
}

impl Active {
    fn of(service: &Service) -> Self {
        // The members of a clustered program find each other through such a Service.
        if service.spec.as_ref().is_some_and(|spec| spec.publish_not_ready_addresses) {
            return Self::All;
        }
        let value = service.metadata.as_ref().and_then(|metadata| metadata.annotations.get(ACTIVE_ENDPOINTS));
        match value.map(String::as_str) {
            Some("all") => Self::All,
            Some("one") => Self::One,
            _ => Self::Tier,
        }
    }
}

/// Returns `None` for an endpoint that gets no new connections in any case, which includes one on standby.
fn availability(endpoint: &Endpoint) -> Option<Availability> {
    match endpoint {
        Endpoint { standby: true, .. } | Endpoint { lost: true, .. } => None,
        Endpoint { ready: true, .. } => Some(Availability::Ready),
        Endpoint { serving: true, .. } => Some(Availability::Terminating),
        _ => endpoint.unreachable.then_some(Availability::Unreachable),
    }
}

/// Returns whether two versions of a Service choose their active endpoints in the same way.
pub(crate) fn choose_alike(old: &Service, new: &Service) -> bool {
    Active::of(old) == Active::of(new)
}

/// Updates a derived record that has only the endpoints of pods. `old` tells which were active so far.
pub(crate) fn choose_active(state: &State, service: &Service, record: &mut Endpoints, old: Option<&Endpoints>) {
    record.endpoints.iter_mut().for_each(end_standby);
    let active = Active::of(service);
    record.tiered = match active {
        Active::All => false,
        Active::Tier => record.endpoints.iter().any(|endpoint| endpoint.priority != 0),
        Active::One => true,
    };
    if !record.tiered {
        return;
    }

    let previous = old.filter(|_| active == Active::One).into_iter().flat_map(|old| &old.endpoints);
    let incumbents: BTreeSet<&str> =
        previous.filter(|endpoint| availability(endpoint).is_some()).map(|endpoint| &*endpoint.pod_name).collect();
    let mut candidates: Vec<&mut Endpoint> =
        record.endpoints.iter_mut().filter(|endpoint| availability(endpoint).is_some()).collect();
    candidates.sort_by_cached_key(|endpoint| {
        let has_weight = endpoint.weight != Some(0);
        let is_incumbent = incumbents.contains(&*endpoint.pod_name);
        let is_awaited = is_incumbent && may_return(state, endpoint);
        let availability = if is_awaited { Some(Availability::Ready) } else { availability(endpoint) };
        (Reverse((has_weight, availability, is_incumbent, endpoint.priority)), endpoint.pod_name.clone())
    });

    // Pods may have different ports, as those of `fairlead expose` do. Each port goes to the best group that has it.
    let mut groups = BTreeMap::new();
    for endpoint in candidates {
        let group = (endpoint.priority, (active == Active::One).then(|| endpoint.pod_name.clone()));
        let ports = contested_ports(endpoint, active);
        if ports.iter().all(|port| groups.get(port).is_none_or(|chosen| *chosen == group)) {
            groups.extend(ports.into_iter().map(|port| (port, group.clone())));
        } else {
            endpoint.standby = true;
            endpoint.fallback = active == Active::Tier && state.machine_version() >= FALLBACKS_VERSION;
            endpoint.ready = false;
            endpoint.serving = false;
        }
    }
}

/// Returns whether an endpoint's host is only silent, or has returned and is about to report its pods.
fn may_return(state: &State, endpoint: &Endpoint) -> bool {
    if !endpoint.unreachable || endpoint.terminating || state.machine_version() < FALLBACKS_VERSION {
        return false;
    }
    state.may_return(&endpoint.node_name) || state.is_live(&endpoint.node_name)
}

/// Returns the name of each port, and whether it counts as one of IPv6. Each family has its own tier, but a single
/// writer must be the same in both.
fn contested_ports(endpoint: &Endpoint, active: Active) -> Vec<(Option<String>, bool)> {
    let is_ipv6 = active == Active::Tier && endpoint.address.contains(':');
    if endpoint.ports.is_empty() {
        return vec![(None, is_ipv6)];
    }
    endpoint.ports.iter().map(|port| (Some(port.name.clone()), is_ipv6)).collect()
}

/// Returns the Endpoints of another Service that has a single active endpoint among the same pods. Two such Services
/// that start with the same choice also make the same later ones.
pub(crate) fn endpoints_of_twin(state: &State, service: &Service) -> Option<ObjectRef> {
    let metadata = service.metadata.as_ref().filter(|_| Active::of(service) == Active::One)?;
    let selector = &service.spec.as_ref()?.selector;
    let is_twin = |other: &Service| {
        Active::of(other) == Active::One && other.spec.as_ref().is_some_and(|spec| spec.selector == *selector)
    };
    let mut others = state.list(Kind::Service, &metadata.namespace).filter(|it| it.metadata().name != metadata.name);
    let twin = others.find(|object| object.as_service().is_some_and(is_twin))?;
    state.get(&Key { kind: Kind::Endpoints, ..twin.key() })
}

/// Restores the conditions that the endpoint has from its pod.
fn end_standby(endpoint: &mut Endpoint) {
    endpoint.fallback = false;
    if std::mem::take(&mut endpoint.standby) && !endpoint.unreachable {
        endpoint.serving = true;
        endpoint.ready = !endpoint.terminating;
    }
}
