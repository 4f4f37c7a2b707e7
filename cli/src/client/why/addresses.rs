//! Checks that a LoadBalancer Service has its address, and that a node announces it. Pure.

use super::ServiceFacts;
use crate::client::findings::Finding;
use fairlead_proto::model::pool::{ADDRESS_ANNOUNCED, ADDRESS_ASSIGNED};
use fairlead_proto::v1::{Condition, Service};

const DESCRIBE_POOLS: &str = "fairlead describe addresspools";

/// Returns the findings about the Service's addresses from pools. An address that a user has set is not examined.
pub(super) fn check_addresses(facts: &ServiceFacts, service: &Service) -> Vec<Finding> {
    let Some(spec) = service.spec.as_ref().filter(|spec| spec.r#type == "LoadBalancer") else {
        return Vec::new();
    };
    let status = service.status.clone().unwrap_or_default();
    let condition = |kind: &str| status.conditions.iter().find(|condition| condition.r#type == kind);
    let mut findings = Vec::new();
    match condition(ADDRESS_ASSIGNED) {
        Some(assigned) if assigned.status == "True" => {
            findings.push(Finding::ok(format!("LoadBalancer address assigned: {}", assigned.message)));
        }
        Some(Condition { reason, message, .. }) => {
            let text = format!("the LoadBalancer address is pending ({reason}): {message}");
            findings.push(Finding::wrong(text, DESCRIBE_POOLS));
        }
        None if status.load_balancer.as_ref().is_none_or(|balancer| balancer.ingress.is_empty()) => {
            let class = spec.load_balancer_class.as_ref().map(|class| format!("loadBalancerClass {class}"));
            let text = format!(
                "the LoadBalancer address is pending: no address pool serves {}; see `fairlead create addresspool \
                 --help`",
                class.as_deref().unwrap_or("the Service")
            );
            let consequence = "until then, clients can use only the ClusterIP and any NodePorts";
            findings.push(Finding::note(text).with_details(vec![consequence.to_owned()]));
        }
        None => {}
    }
    match condition(ADDRESS_ANNOUNCED) {
        Some(announced) if announced.status == "True" => {
            findings.push(Finding::ok(format!("LoadBalancer address announced: {}", announced.message)));
        }
        Some(Condition { reason, message, .. }) => {
            let mut details = vec![
                "a node must be ready and not drained, match the pool's nodeSelector and have one of its interfaces"
                    .to_owned(),
            ];
            if spec.external_traffic_policy == "Local" {
                let name = &facts.name;
                details.push(format!("externalTrafficPolicy is Local, so it also needs a ready endpoint of {name}"));
            }
            let text = format!("the LoadBalancer address is not announced ({reason}): {message}");
            findings.push(Finding::wrong(text, DESCRIBE_POOLS).with_details(details));
        }
        None => {}
    }
    findings
}
