//! Property tests of conntrack cleanup in the iptables and nftables data planes. Live flows are never deleted, stale
//! flows are always found, and a diff after a restart deletes no more than an incremental update does.

use crate::common::contract::node_facts;
use crate::common::strategies::any_view;
use fairlead_agent::plan::flows::{Bindings, Flow, FlowSelector, ReplySource, bindings};
use fairlead_agent::plan::service::{Protocol, plan_ports};
use fairlead_agent::plan::{
    Desired, DiffStyle, Family, IptablesPlane, NftablesPlane, Plane, compile, iptables, nftables,
};
use fairlead_proto::view::NodeView;
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// The flows that are deleted when one view changes to another.
struct Cleanups {
    /// Deleted by an incremental update.
    by_update: Vec<FlowSelector>,
    /// Deleted by the diff after an agent restart.
    by_diff: Vec<FlowSelector>,
    /// Also deleted after a restart, to cover changes that happened while no agent was running.
    by_sweep: Vec<FlowSelector>,
}

fn plan_cleanups<P: Plane>(
    from: &NodeView,
    to: &NodeView,
    mut observed: P::Observed,
    as_flows: fn(&P::Op) -> Option<FlowSelector>,
) -> Cleanups {
    let facts = node_facts();
    let mut desired: Desired<P> = compile(from, &facts);
    P::adopt(&mut desired, &observed);
    let ops = P::diff(&observed, &desired, DiffStyle::Edit);
    P::replay(&mut observed, &ops);
    let update_ops = desired.update_all(to).ops;
    let mut restarted: Desired<P> = compile(to, &facts);
    P::adopt(&mut restarted, &observed);
    let restart_ops = P::diff(&observed, &restarted, DiffStyle::Edit);
    let select_flows = |ops: Vec<P::Op>| ops.iter().filter_map(as_flows).collect();
    Cleanups {
        by_update: select_flows(update_ops),
        by_diff: select_flows(restart_ops),
        by_sweep: select_flows(P::strays(&restarted)),
    }
}

fn iptables_cleanups(from: &NodeView, to: &NodeView) -> Cleanups {
    let as_flows = |op: &iptables::Op| if let iptables::Op::Forget(stale) = op { Some(stale.clone()) } else { None };
    plan_cleanups::<IptablesPlane>(from, to, iptables::Observed::default(), as_flows)
}

fn nftables_cleanups(from: &NodeView, to: &NodeView) -> Cleanups {
    let as_flows = |op: &nftables::Op| if let nftables::Op::Forget(stale) = op { Some(stale.clone()) } else { None };
    plan_cleanups::<NftablesPlane>(from, to, nftables::Observed::default(), as_flows)
}

/// Returns the endpoints of each frontend in `view`.
fn frontend_bindings(view: &NodeView, family: Family) -> Bindings {
    let plans: Vec<_> =
        view.services.values().flat_map(|service| plan_ports(service, &node_facts(), "", family)).collect();
    bindings(&plans)
}

/// Returns every flow that the frontends of `view` may have created, and whether it is still live in `next_view`.
fn possible_flows(view: &NodeView, next_view: &NodeView) -> Vec<(Family, Flow, bool)> {
    let mut result = Vec::new();
    for family in Family::ALL {
        let after = frontend_bindings(next_view, family);
        for (frontend, before) in frontend_bindings(view, family) {
            let node_ip = node_facts().node_ips.into_iter().find(|ip| Family::from_ip(*ip) == family);
            let Some(ip) = frontend.address.or(node_ip) else { continue };
            let is_tcp = frontend.protocol == Protocol::Tcp;
            for endpoint in before.living {
                let is_live = match after.get(&frontend) {
                    Some(after) => after.living.contains(&endpoint),
                    None => is_tcp,
                };
                let destination = SocketAddr::new(ip, frontend.port);
                let protocol = frontend.protocol;
                result.push((family, Flow { protocol, destination, answered_from: endpoint }, is_live));
            }
        }
    }
    result
}

fn selects(selectors: &[FlowSelector], family: Family, flow: &Flow) -> bool {
    selectors.iter().any(|selector| {
        selector.family == family
            && selector.frontend.protocol == flow.protocol
            && selector.frontend.port == flow.destination.port()
            && selector.frontend.address.is_none_or(|ip| ip == flow.destination.ip())
            && selector.answered.matches(flow)
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn deletes_stale_flows_and_keeps_live_ones(from in any_view(), to in any_view()) {
        for cleanups in [iptables_cleanups(&from, &to), nftables_cleanups(&from, &to)] {
            for (family, flow, is_live) in possible_flows(&from, &to) {
                prop_assert_eq!(selects(&cleanups.by_update, family, &flow), !is_live, "incremental update: {:?}", flow);
                let deleted_on_restart = selects(&cleanups.by_diff, family, &flow) || selects(&cleanups.by_sweep, family, &flow);
                prop_assert!(!(deleted_on_restart && is_live), "a restart deletes the live flow {flow:?}");
                // If the frontend still exists, a restart finds all its stale flows. Flows of a removed frontend can
                // only be found from the leftover rules, which list only the serving endpoints.
                let frontend_remains = frontend_bindings(&to, family).keys().any(|frontend| (frontend.protocol, frontend.port) == (flow.protocol, flow.destination.port()) && frontend.address.is_none_or(|ip| ip == flow.destination.ip()));
                prop_assert!(!frontend_remains || deleted_on_restart != is_live, "a restart misses the stale flow {flow:?}");
            }
            let by_endpoint = |selectors: &[FlowSelector]| -> BTreeSet<FlowSelector> { selectors.iter().filter(|selector| matches!(selector.answered, ReplySource::By(_))).cloned().collect() };
            prop_assert!(by_endpoint(&cleanups.by_diff).is_subset(&by_endpoint(&cleanups.by_update)));
        }
    }
}
