//! Diagnoses a Service as one node sees it.

use super::check::{Examination, examine, judge_exposure, say_where};
use super::endpoints::check_endpoints;
use super::{LocalNode, objects};
use crate::client::diagnosis::exposure::is_exposed;
use crate::client::diagnosis::findings::{Finding, Level};
use crate::client::diagnosis::why::{Diagnosis, ServiceFacts};
use crate::client::diagnosis::workloads::evaluate_with_details;
use fairlead_proto::v1::ExposureQuery;
use fairlead_proto::view::NamespacedName;
use std::sync::Arc;

/// Completes `facts`, which have the Service's name, and returns the diagnosis.
pub async fn diagnose(local: &LocalNode, facts: &mut ServiceFacts) -> Diagnosis {
    let on_server = format!("on a server: fairlead why {}", facts.path());
    let mut findings = vec![Finding::note(format!("this is the view of node {} alone", local.name))];
    match local.saved.view.services.get(&NamespacedName::new(&facts.namespace, &facts.name)) {
        None => findings.push(Finding::wrong(
            "this node has no rules for such a Service: it does not exist, or is headless or an ExternalName",
            "fairlead get services -A",
        )),
        Some(view) => {
            let item = view.item();
            facts.service = Some(objects::service(&item));
            findings.extend(check_endpoints(
                &item,
                &view.endpoints.values().collect::<Vec<_>>(),
                &local.name,
                &on_server,
            ));
            match examine(local, Some(&item), Some(facts.path())).await {
                Err(finding) => findings.push(*finding),
                Ok(Examination { node, findings: of_node, tests }) => {
                    // A node does not know the selector, so any workload of the namespace may be one of the Service's.
                    let inactive = local.inactive_workloads().await.unwrap_or_default().workloads;
                    findings
                        .extend(evaluate_with_details(inactive.iter().filter(|it| it.namespace == facts.namespace)));
                    findings.extend(of_node);
                    findings.extend(tests.evaluate_service(&objects::cluster_ip_service(&item), &[node]));
                    facts.paths = Some(Arc::new(tests));
                    if let Some(service) = facts.service.as_ref().filter(|service| is_exposed(service)) {
                        let query = ExposureQuery { services: vec![facts.path()], ..ExposureQuery::default() };
                        let exposure = judge_exposure(local, query).await;
                        findings.extend(exposure.explain(service));
                        facts.exposure = Some(Arc::new(exposure));
                    }
                }
            }
        }
    }
    findings.iter_mut().for_each(say_where);
    let first_failure = findings.iter().find(|finding| finding.level == Level::Wrong && !finding.hint.is_empty());
    let next_command = first_failure.map_or(on_server, |finding| finding.hint.clone());
    Diagnosis { findings, next_command }
}
