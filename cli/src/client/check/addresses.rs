//! Checks that LoadBalancer Services have their addresses, and that nodes announce them. Pure.

use crate::client::check::{Section, topic};
use crate::client::findings::Finding;
use fairlead_proto::model::pool::{ADDRESS_ANNOUNCED, ADDRESS_ASSIGNED};
use fairlead_proto::v1::Object;

/// Maximum number of Services listed in one finding.
const MAX_LISTED: usize = 10;

/// Evaluates the LoadBalancer Services, or the error from listing them. Returns `None` if there are none.
pub fn evaluate(services: &Result<Vec<Object>, String>) -> Option<Section> {
    let findings = match services {
        Ok(services) if services.is_empty() => return None,
        Ok(services) => check_services(services),
        Err(error) => {
            let text = format!("failed to list the LoadBalancer Services: {error}");
            vec![Finding::unexamined(text, "run `fairlead get services -A`").with_topic(topic::LOAD_BALANCERS)]
        }
    };
    Some(Section::new("load balancers", findings))
}

fn check_services(services: &[Object]) -> Vec<Finding> {
    let (mut pending, mut unannounced, mut unserved) = (Vec::new(), Vec::new(), Vec::new());
    for object in services {
        let name = format!("{}/{}", object.metadata().namespace, object.metadata().name);
        let status = object.as_service().and_then(|service| service.status.clone()).unwrap_or_default();
        let failure = |kind: &str| {
            let failed = status.conditions.iter().find(|it| it.r#type == kind && it.status != "True")?;
            Some(format!("{name} ({}): {}", failed.reason, failed.message))
        };
        if let Some(detail) = failure(ADDRESS_ASSIGNED) {
            pending.push(detail);
        } else if let Some(detail) = failure(ADDRESS_ANNOUNCED) {
            unannounced.push(detail);
        } else if status.load_balancer.as_ref().is_none_or(|balancer| balancer.ingress.is_empty()) {
            unserved.push(name);
        }
    }
    // Only a warning, as for other faults of one Service: the cluster itself works.
    let warn: fn(String) -> Finding =
        |text| Finding::warn(text, "run `fairlead why NAME -n NAMESPACE`, and `fairlead describe addresspools`");
    let groups = [
        (pending, "have a pending address", warn),
        (unannounced, "have an address that no node announces", warn),
        (unserved, "have no address, and no address pool serves them", |text| Finding::note(text)),
    ];
    let mut findings = Vec::new();
    for (mut details, problem, finding) in groups.into_iter().filter(|(details, ..)| !details.is_empty()) {
        let text = format!("{} of {} LoadBalancer Service(s) {problem}", details.len(), services.len());
        details.truncate(MAX_LISTED);
        findings.push(finding(text).with_details(details).with_topic(topic::LOAD_BALANCERS));
    }
    if findings.is_empty() {
        findings.push(Finding::ok(format!("{} LoadBalancer Service(s) have their addresses", services.len())));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::findings::Level;
    use fairlead_proto::v1::{Condition, ObjectMeta, Service, ServiceStatus};

    fn service(name: &str, conditions: &[(&str, &str)]) -> Object {
        let condition = |(kind, status): &(&str, &str)| Condition {
            r#type: (*kind).into(),
            status: (*status).into(),
            reason: "Reason".into(),
            message: "message".into(),
            ..Condition::default()
        };
        let metadata = ObjectMeta { namespace: "default".into(), name: name.into(), ..ObjectMeta::default() };
        let status = ServiceStatus { conditions: conditions.iter().map(condition).collect(), ..Default::default() };
        Service { metadata: Some(metadata), status: Some(status), ..Service::default() }.into()
    }

    #[test]
    fn groups_services_by_their_problem() {
        assert_eq!(evaluate(&Ok(Vec::new())), None);
        assert!(evaluate(&Err("refused".into())).unwrap().findings[0].incomplete);
        let mut services = vec![service("pending", &[(ADDRESS_ASSIGNED, "False")]); 11];
        services.push(service("silent", &[(ADDRESS_ASSIGNED, "True"), (ADDRESS_ANNOUNCED, "False")]));
        services.push(service("foreign", &[]));
        let findings = evaluate(&Ok(services)).unwrap().findings;
        let summary: Vec<_> = findings.iter().map(|finding| (finding.level, finding.details.len())).collect();
        assert_eq!(summary, [(Level::Warn, MAX_LISTED), (Level::Warn, 1), (Level::Note, 1)]);
        assert_eq!(findings[0].text, "11 of 13 LoadBalancer Service(s) have a pending address");
        assert_eq!(findings[1].details, ["default/silent (Reason): message"]);
    }
}
