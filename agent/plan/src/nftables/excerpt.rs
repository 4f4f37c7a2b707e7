//! Reduces two versions of a Service's rules to the endpoints that differ, so that only their elements are compared.
//!
//! Invariant: comparing the excerpts yields the same operations as comparing the whole rules.

use crate::nftables::pool::Pool;
use crate::nftables::rules::{PartialPool, PartialPools, Port, Rules};
use crate::service::{Backend, PortPlan};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// The part of one version of a Service's rules that a change affects. Its pools list endpoints, not slots.
#[derive(Default)]
pub(super) struct Excerpt {
    pub rules: Rules,
    pub pools: PartialPools,
}

impl Excerpt {
    pub fn whole(rules: Rules) -> Self {
        Self { rules, pools: PartialPools::new() }
    }

    /// Returns the excerpts of both versions. They are whole if more than their endpoints differs.
    pub fn pair(old: Rules, new: Rules) -> [Self; 2] {
        let pairs = || ports(&old).zip(ports(&new));
        let has_same_ports = old.v4.len() == new.v4.len() && old.v6.len() == new.v6.len();
        if !has_same_ports || !pairs().all(|(old, new)| differs_only_in_endpoints(old, new)) {
            return [Self::whole(old), Self::whole(new)];
        }

        // By IP address and for all ports together, because the ports share an address's hairpin element.
        let mut ips = BTreeSet::new();
        for (old, new) in pairs() {
            add_affected(old, new, &mut ips);
            add_affected(new, old, &mut ips);
        }
        let old_pools = changed_slots(&old, &new, &mut ips);
        let new_pools = changed_slots(&new, &old, &mut ips);
        [Self { rules: only_at(old, &ips), pools: old_pools }, Self { rules: only_at(new, &ips), pools: new_pools }]
    }
}

fn ports(rules: &Rules) -> impl Iterator<Item = &Port> {
    rules.v4.iter().chain(&rules.v6)
}

fn differs_only_in_endpoints(old: &Port, new: &Port) -> bool {
    let pool_ids = |port: &Port| [&port.cluster, &port.local].map(|pool| pool.as_ref().map(|pool| pool.id));
    let frontends =
        |port: &Port| PortPlan { cluster: Vec::new(), local: Vec::new(), kept: Vec::new(), ..port.plan.clone() };
    pool_ids(old) == pool_ids(new) && frontends(old) == frontends(new)
}

/// Adds the addresses of the endpoints that `other` lacks in the same list. It also adds one endpoint of each policy, so
/// that its list in an excerpt is empty only if the whole list is.
fn add_affected(port: &Port, other: &Port, ips: &mut BTreeSet<IpAddr>) {
    let (plan, other) = (&port.plan, &other.plan);
    for (backends, others) in [(&plan.cluster, &other.cluster), (&plan.local, &other.local)] {
        let missing = backends.iter().filter(|backend| others.binary_search(backend).is_err());
        ips.extend(missing.chain(backends.first()).map(|backend| backend.address.ip()));
    }
    let missing = plan.kept.iter().filter(|endpoint| other.kept.binary_search(endpoint).is_err());
    ips.extend(missing.map(SocketAddr::ip));
}

/// Returns each pool's detours, and its slots that differ from those in `other`. Adds the addresses in those slots to `ips`.
fn changed_slots(rules: &Rules, other: &Rules, ips: &mut BTreeSet<IpAddr>) -> PartialPools {
    let mut pools = PartialPools::new();
    let with_ports = ports(rules).flat_map(|port| port.pools().map(move |pool| (port, pool)));
    for ((port, pool), other) in with_ports.zip(other.pools()) {
        let Pool { id, slots } = pool;
        let mut changed = port.detours(pool);
        for (slot, endpoint) in (0..).zip(slots) {
            if other.slots.get(slot as usize) != Some(endpoint) {
                changed.push((slot, *endpoint));
                ips.insert(endpoint.ip());
            }
        }
        pools.insert(*id, PartialPool { size: slots.len(), slots: changed });
    }
    pools
}

/// Returns `rules` without the endpoints at other addresses than `ips`.
fn only_at(mut rules: Rules, ips: &BTreeSet<IpAddr>) -> Rules {
    let is_affected = |endpoint: &SocketAddr| ips.contains(&endpoint.ip());
    for port in rules.v4.iter_mut().chain(&mut rules.v6) {
        for backends in [&mut port.plan.cluster, &mut port.plan.local] {
            backends.retain(|backend: &Backend| is_affected(&backend.address));
        }
        port.plan.kept.retain(is_affected);
    }
    for pool in rules.pools_mut() {
        pool.slots.retain(is_affected);
    }
    rules
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeFacts;
    use crate::nftables::rules::WHOLE_POOLS;
    use crate::nftables::shared_resources::{ServiceChange, SharedResources};
    use fairlead_proto::model::annotations;
    use fairlead_proto::v1::{Endpoint, EndpointPort, ServiceItem, ServicePort};
    use fairlead_proto::view::{NamespacedName, ServiceView};
    use proptest::prelude::*;

    const PORTS: [(&str, &str); 2] = [("web", "TCP"), ("dns", "UDP")];

    /// Returns a Service whose endpoint `n` is in the state `states[n]`.
    fn service(kind: u8, states: &[u8]) -> ServiceView {
        let port = |(name, protocol): (&str, &str)| ServicePort {
            name: name.into(),
            protocol: protocol.into(),
            port: 80,
            node_port: 30_080,
            ..ServicePort::default()
        };
        let mut item = ServiceItem {
            r#type: "LoadBalancer".into(),
            cluster_ips: vec!["10.96.0.1".into(), "fd00:96::1".into()],
            load_balancer_ips: vec!["192.0.2.1".into()],
            load_balancer_source_ranges: vec!["198.51.100.0/24".into()],
            ports: PORTS.map(port).into(),
            external_local: kind == 1,
            internal_local: kind == 4,
            affinity_seconds: if kind == 2 { 60 } else { 0 },
            ..ServiceItem::default()
        };
        if kind == 3 {
            item.annotations.insert(annotations::SCHEDULER.into(), "mh".into());
        }
        let endpoint = |(number, state): (u8, &u8)| {
            let port = |(name, protocol): &(&str, &str)| EndpointPort {
                name: (*name).into(),
                protocol: (*protocol).into(),
                port: 8080 + i32::from(number % 2),
                app_protocol: None,
            };
            let ports = if *state == 4 { &PORTS[..1] } else { &PORTS[..] };
            let network = if (10..12).contains(&number) { "fd00:244::" } else { "10.244.0." };
            Endpoint {
                // Two endpoints share each address.
                address: format!("{network}{}", number / 2),
                pod_name: number.to_string(),
                node_name: if number < 4 { "here" } else { "there" }.into(),
                lost: *state == 0,
                serving: *state >= 2,
                ready: *state >= 3,
                weight: (*state == 5).then_some(3),
                ports: ports.iter().map(port).collect(),
                ..Endpoint::default()
            }
        };
        ServiceView::new(&item, (0..).zip(states).map(endpoint).collect())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn excerpts_yield_the_operations_of_the_whole_rules(
            kind in 0..5_u8,
            states in prop::collection::vec(0..8_u8, 12),
            edits in prop::collection::vec((0..12_usize, 0..8_u8), 1..4),
        ) {
            let facts = NodeFacts { node_name: "here".into(), ..NodeFacts::default() };
            let name = &NamespacedName::new("default", "web");
            let mut resources = SharedResources::default();
            let old = Rules::compile(&service(kind, &states), (&facts, ""), None, &mut resources.numbers);
            resources.register(name, &old, &facts);
            let mut states = states;
            for (number, state) in edits {
                states[number] = state;
            }
            let new = Rules::compile(&service(kind, &states), (&facts, ""), Some(&old), &mut resources.numbers);

            let compare = |old, new, pools| {
                let (mut resources, mut ops) = (resources.clone(), Vec::new());
                resources.apply_partial_change(ServiceChange { name, old: Some(old), new: Some(new) }, pools, &facts, &mut ops);
                (ops, resources)
            };
            let [before, after] = Excerpt::pair(old.clone(), new.clone());
            let partial = compare(&before.rules, &after.rules, [&before.pools, &after.pools]);
            prop_assert_eq!(partial, compare(&old, &new, [WHOLE_POOLS; 2]));
        }
    }

    #[test]
    fn excerpt_leaves_out_the_unchanged_endpoints() {
        let (facts, mut resources) = (NodeFacts::default(), SharedResources::default());
        let mut states = [3; 100];
        let old = Rules::compile(&service(0, &states), (&facts, ""), None, &mut resources.numbers);
        states[50] = 0;
        let new = Rules::compile(&service(0, &states), (&facts, ""), Some(&old), &mut resources.numbers);
        for excerpt in Excerpt::pair(old, new) {
            assert!(excerpt.rules.pools().all(|pool| pool.slots.len() <= 6));
        }
    }
}
