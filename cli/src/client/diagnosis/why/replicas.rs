//! Compares the replicas of the Deployments, StatefulSets and DaemonSets behind a Service with what they ask for.

use super::{MAX_LISTED, ServiceFacts};
use crate::client::diagnosis::findings::Finding;
use crate::client::output::{i64_at, join_labels, str_at};
use fairlead_kube::table::format_label_selector;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Reports the missing replicas of the objects whose pod template matches the Service's `selector`.
pub(super) fn check_replicas(facts: &ServiceFacts, selector: &BTreeMap<String, String>) -> Vec<Finding> {
    let is_selected = |manifest: &&Value| {
        let labels = &manifest["spec"]["template"]["metadata"]["labels"];
        !selector.is_empty() && selector.iter().all(|(key, value)| labels[key] == *value)
    };
    let mut findings: Vec<Finding> =
        facts.apps.iter().map(Arc::as_ref).filter(is_selected).filter_map(check_object).collect();
    findings.sort_by_key(|finding| finding.hint.is_empty());
    findings.truncate(MAX_LISTED);
    findings
}

/// Returns `None` while the status is older than the spec.
fn check_object(manifest: &Value) -> Option<Finding> {
    if i64_at(manifest, "/status/observedGeneration") < i64_at(manifest, "/metadata/generation") {
        return None;
    }
    let (kind, name) = (str_at(manifest, "/kind"), str_at(manifest, "/metadata/name"));
    let fields = match kind {
        "DaemonSet" => ["/status/desiredNumberScheduled", "/status/currentNumberScheduled", "/status/numberReady"],
        _ => ["/spec/replicas", "/status/replicas", "/status/readyReplicas"],
    };
    let [desired, registered, ready] = fields.map(|field| i64_at(manifest, field));
    let summary = format!("{kind} {name} has {ready} of {desired} replicas ready");
    if ready >= desired {
        return Some(Finding::ok(summary));
    }
    let selector = format_label_selector(&manifest["spec"]["selector"]);
    let hint = format!("fairlead get pods -n {} -l '{selector}' -o wide", str_at(manifest, "/metadata/namespace"));
    let text = match desired - registered {
        ..=0 => return Some(Finding::warn(summary, hint)),
        1 => format!("{summary}; 1 replica is missing"),
        missing => format!("{summary}; {missing} replicas are missing"),
    };
    let labels = join_labels(manifest.pointer("/spec/template/metadata/labels"));
    let advice = format!("Fairlead starts no containers: run the workload on a node with the labels {labels}");
    Some(Finding::warn(text, hint).with_details(vec![advice]))
}
