//! Checks that a LoadBalancer Service has its address, and that a node announces it. Pure.

use super::ServiceFacts;
use crate::client::diagnosis::findings::Finding;
use fairlead_proto::model::pool::{ADDRESS_ANNOUNCED, ADDRESS_ASSIGNED, reason};
use fairlead_proto::v1::{Condition, Service, ServiceSpec};

const DESCRIBE_POOLS: &str = "fairlead describe addresspools";

/// Returns the findings about the Service's addresses from pools. An address that a user has set is not examined.
pub(super) fn check_addresses(facts: &ServiceFacts, service: &Service) -> Vec<Finding> {
    let Some(spec) = service.spec.as_ref().filter(|spec| spec.is_load_balancer()) else {
        return Vec::new();
    };
    let status = service.status.clone().unwrap_or_default();
    let condition = |kind: &str| status.conditions.iter().find(|condition| condition.r#type == kind);
    let mut findings = Vec::new();
    match condition(ADDRESS_ASSIGNED) {
        Some(assigned) if assigned.is_true() => {
            findings.push(Finding::ok(format!("LoadBalancer address assigned: {}", assigned.message)));
        }
        Some(Condition { reason, message, .. }) => {
            let text = format!("the LoadBalancer address is pending ({reason}): {message}");
            findings.push(Finding::wrong(text, DESCRIBE_POOLS).with_details(explain(facts, spec, reason)));
        }
        None if status.load_balancer.as_ref().is_none_or(|balancer| balancer.ingress.is_empty()) => {
            let class = spec.load_balancer_class.as_ref().map(|class| format!("loadBalancerClass {class}"));
            let text = format!(
                "the LoadBalancer address is pending: no address pool serves {}; see `fairlead create addresspool \
                 --help`",
                class.as_deref().unwrap_or("the Service")
            );
            let consequence = "until then, clients can use only the ClusterIP and any NodePorts";
            findings.push(Finding::partial(text).with_details(vec![consequence.to_owned()]));
        }
        None => {}
    }
    match condition(ADDRESS_ANNOUNCED) {
        Some(announced) if announced.is_true() => {
            // The condition says which node should announce the address. Whether it does is measured.
            let fails = facts.paths.as_ref().is_some_and(|tests| tests.has_failing_address(service, &facts.nodes));
            findings.push(if fails {
                Finding::note(format!("LoadBalancer address should be announced: {}", announced.message))
            } else {
                Finding::ok(format!("LoadBalancer address announced: {}", announced.message))
            });
        }
        Some(Condition { reason, message, .. }) => {
            let text = format!("the LoadBalancer address is not announced ({reason}): {message}");
            findings.push(Finding::wrong(text, DESCRIBE_POOLS).with_details(explain(facts, spec, reason)));
        }
        None => {}
    }
    findings
}

/// Returns what the reason of a failed condition means, or how to fix it.
fn explain(facts: &ServiceFacts, spec: &ServiceSpec, cause: &str) -> Vec<String> {
    let line = match cause {
        reason::ADDRESS_CONFLICT => {
            "fix: free the address on the other machine, or request another with spec.loadBalancerIP and remove this \
             one from the pool"
        }
        reason::ADDRESS_PROBING => {
            "its owner first checks that no other machine uses it; if that takes more than a few seconds, check the \
             owner's agent and link"
        }
        reason::NO_ELIGIBLE_NODE => {
            "a node must be ready and not drained, match the pool's nodeSelector and have one of its interfaces; for a \
             floating address, it also needs the address hook"
        }
        _ => return Vec::new(),
    };
    let needs_endpoint = cause == reason::NO_ELIGIBLE_NODE && spec.is_external_traffic_local();
    let local = format!("externalTrafficPolicy is Local, so it also needs a ready endpoint of {}", facts.name);
    [line.to_owned()].into_iter().chain(needs_endpoint.then_some(local)).collect()
}
