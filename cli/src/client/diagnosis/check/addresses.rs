//! Checks that LoadBalancer Services have their addresses, and that nodes announce them. Pure.

use crate::client::diagnosis::check::{Section, topic};
use crate::client::diagnosis::findings::Finding;
use crate::client::diagnosis::paths::{bounded, service_path};
use crate::client::plural::{counted, counted_as};
use fairlead_proto::model::pool::{ADDRESS_ANNOUNCED, ADDRESS_ASSIGNED, reason};
use fairlead_proto::v1::{Condition, Service};
use std::time::Duration;

/// How long `check` and `why` wait for the owner of a new address to probe it, which takes about a second.
pub const PROBING_TIMEOUT: Duration = Duration::from_secs(3);
/// How often they look meanwhile.
pub const PROBING_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of Services listed in one finding.
const MAX_LISTED: usize = 10;

/// Returns true while the owner of a Service's new address checks that no other machine uses it.
pub fn is_probing(service: &Service) -> bool {
    failed_condition(service, ADDRESS_ANNOUNCED).is_some_and(|condition| condition.reason == reason::ADDRESS_PROBING)
}

fn failed_condition<'a>(service: &'a Service, kind: &str) -> Option<&'a Condition> {
    service.status.as_ref()?.conditions.iter().find(|it| it.r#type == kind && !it.is_true())
}

/// Evaluates the LoadBalancer Services among `services`. Returns `None` if there are none.
pub fn evaluate<'a>(services: impl Iterator<Item = &'a Service>) -> Option<Section> {
    let is_balanced = |service: &&Service| service.spec.as_ref().is_some_and(|spec| spec.is_load_balancer());
    let services: Vec<&Service> = services.filter(is_balanced).collect();
    (!services.is_empty()).then(|| Section::new("load balancers", check_services(&services)))
}

fn check_services(services: &[&Service]) -> Vec<Finding> {
    let (mut conflicting, mut unannounced, mut pending, mut unserved) = (vec![], vec![], vec![], vec![]);
    for service in services {
        let name = service_path(service);
        let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        match failed_condition(service, ADDRESS_ASSIGNED).or_else(|| failed_condition(service, ADDRESS_ANNOUNCED)) {
            Some(failed) => {
                let group = match failed.r#type.as_str() {
                    _ if failed.reason == reason::ADDRESS_CONFLICT => &mut conflicting,
                    ADDRESS_ASSIGNED => &mut pending,
                    _ => &mut unannounced,
                };
                group.push(format!("{name} ({}): {}", failed.reason, failed.message));
            }
            None if balancer.is_none_or(|balancer| balancer.ingress.is_empty()) => unserved.push(name),
            None => {}
        }
    }
    const HINT: &str = "run `fairlead why NAME -n NAMESPACE`, and `fairlead describe addresspools`";
    // Clients may know an assigned address, so their connections fail. A pending one has no clients yet.
    let wrong: fn(String) -> Finding = |text| Finding::wrong(text, HINT);
    let groups = [
        (conflicting, "an address that another machine uses", wrong),
        (unannounced, "an address that no node announces", wrong),
        (pending, "a pending address", |text| Finding::problem(text, HINT)),
        (unserved, "no address, because no address pool applies", |text| Finding::note(text)),
    ];
    let mut findings = Vec::new();
    for (details, problem, finding) in groups.into_iter().filter(|(details, ..)| !details.is_empty()) {
        let verb = if details.len() == 1 { "has" } else { "have" };
        let text = format!("{} of {} {verb} {problem}", details.len(), counted(services.len(), "LoadBalancer Service"));
        findings.push(finding(text).with_details(bounded(details, MAX_LISTED)).with_topic(topic::LOAD_BALANCERS));
    }
    if findings.is_empty() {
        findings.push(Finding::ok(counted_as(
            services.len(),
            "LoadBalancer Service has its addresses",
            "LoadBalancer Services have their addresses",
        )));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::diagnosis::findings::Level;
    use fairlead_proto::v1::{ObjectMeta, ServiceSpec, ServiceStatus};

    fn service(name: &str, failed: Option<(&str, &str)>) -> Service {
        let condition = |(kind, reason): (&str, &str)| Condition {
            r#type: kind.into(),
            status: "False".into(),
            reason: reason.into(),
            message: "message".into(),
            ..Condition::default()
        };
        Service {
            metadata: Some(ObjectMeta { namespace: "default".into(), name: name.into(), ..ObjectMeta::default() }),
            spec: Some(ServiceSpec { r#type: "LoadBalancer".into(), ..ServiceSpec::default() }),
            status: Some(ServiceStatus { conditions: Vec::from_iter(failed.map(condition)), ..Default::default() }),
            ..Service::default()
        }
    }

    #[test]
    fn groups_services_by_their_problem() {
        assert_eq!(evaluate([Service::default()].iter()), None);
        let mut services = vec![service("pending", Some((ADDRESS_ASSIGNED, reason::POOL_EXHAUSTED))); 12];
        services.push(service("silent", Some((ADDRESS_ANNOUNCED, reason::NO_ELIGIBLE_NODE))));
        services.push(service("taken", Some((ADDRESS_ANNOUNCED, reason::ADDRESS_CONFLICT))));
        services.push(service("foreign", None));
        let findings = evaluate(services.iter()).unwrap().findings;
        let summary: Vec<_> = findings.iter().map(|finding| (finding.level, finding.details.len())).collect();
        assert_eq!(summary, [(Level::Wrong, 1), (Level::Wrong, 1), (Level::Warn, MAX_LISTED + 1), (Level::Note, 1)]);
        assert_eq!(findings[0].details, ["default/taken (AddressConflict): message"]);
        assert_eq!(findings[2].text, "12 of 15 LoadBalancer Services have a pending address");
        assert!(!services.iter().any(is_probing));
        assert!(is_probing(&service("new", Some((ADDRESS_ANNOUNCED, reason::ADDRESS_PROBING)))));
    }
}
