//! Finds the workloads that a Service lacks only because their own labels have replaced `app=NAME`. Pure.
//!
//! The agent cannot simply keep that label: existing pods would join Services and match policies at an upgrade.

use crate::client::diagnosis::check::{Section, topic};
use crate::client::diagnosis::findings::Finding;
use crate::client::diagnosis::paths::{bounded, service_path};
use fairlead_proto::model::exposed;
use fairlead_proto::model::workload::WorkloadAnnotations;
use fairlead_proto::v1::{Pod, Service};

/// The label that a workload without labels gets.
pub const APP_LABEL: &str = "app";
/// Maximum number of pods listed in the finding.
const MAX_LISTED: usize = 10;
/// Length of the hash in the pod name of a container's replica.
const REPLICA_HASH_DIGITS: usize = 8;

/// Returns the value of [`APP_LABEL`] that a Service selects.
pub fn selected_app(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.selector.get(APP_LABEL).map(String::as_str)
}

/// Describes `pod` if `service` would select it with the default label.
pub fn describe_left_out(service: &Service, pod: &Pod) -> Option<String> {
    let (app, metadata) = (selected_app(service)?, pod.metadata.as_ref()?);
    let workload = WorkloadAnnotations::parse(&metadata.annotations)?;
    let labels = &metadata.labels;
    let suffix = metadata.name.strip_prefix(app)?.strip_suffix(&format!("-{}", pod.spec.as_ref()?.node_name))?;
    let is_hash = |text: &str| text.len() == REPLICA_HASH_DIGITS && text.chars().all(|digit| digit.is_ascii_hexdigit());
    let has_name = suffix.is_empty() || suffix.strip_prefix('-').is_some_and(is_hash);
    let mut selector = service.spec.iter().flat_map(|spec| &spec.selector);
    let is_left_out = has_name
        && metadata.namespace == service.metadata.as_ref()?.namespace
        && metadata.deletion_timestamp.is_empty()
        && !labels.contains_key(APP_LABEL)
        && !labels.contains_key(exposed::LABEL)
        && selector.all(|(key, value)| key == APP_LABEL || labels.get(key) == Some(value));
    is_left_out.then(|| {
        let (source, origin, path) = (workload.source, workload.origin, service_path(service));
        format!("pod {} ({source} {origin}) needs {APP_LABEL}={app} to be in {path}", metadata.name)
    })
}

/// Returns the warning for the results of [`describe_left_out`], if there are any.
pub fn evaluate(left_out: Vec<String>) -> Option<Finding> {
    let text = "a workload's own labels have replaced app=NAME, so its Service does not select it";
    let hint = "add that label to the workload's declaration; to keep it out, give `app` another value";
    (!left_out.is_empty()).then(|| Finding::warn(text, hint).with_details(bounded(left_out, MAX_LISTED)))
}

/// Returns the section of `check`, given the results of [`describe_left_out`] or the error from listing the pods.
pub fn section(left_out: Result<Vec<String>, String>) -> Option<Section> {
    let finding = match left_out {
        Ok(left_out) => evaluate(left_out)?,
        Err(error) => Finding::unexamined(format!("failed to list the pods: {error}"), "run `fairlead get pods -A`"),
    };
    Some(Section::new("labels", vec![finding.with_topic(topic::ENDPOINTS)]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_agent::workload::spec::{Placement, build_pod, parse_file};
    use fairlead_proto::model::workload::Source;
    use fairlead_proto::v1::{ObjectMeta, ServiceSpec};

    #[test]
    fn only_a_workload_that_would_have_the_label_is_named() {
        let service = Service {
            metadata: Some(ObjectMeta { namespace: "default".into(), name: "web".into(), ..ObjectMeta::default() }),
            spec: Some(ServiceSpec { selector: [("app".into(), "web".into())].into(), ..ServiceSpec::default() }),
            ..Service::default()
        };
        for (file, is_named) in [
            ("{name: web, labels: {tier: front}}", true),
            ("{name: web-0123abcd, labels: {tier: front}}", true),
            ("{name: web}", false),
            ("{name: web, labels: {app: canary}}", false),
            ("{name: web-admin, labels: {tier: front}}", false),
            ("{name: web, namespace: other, labels: {tier: front}}", false),
        ] {
            let placement = Placement { node: "n1", source: Source::File, origin: "web.yaml", run: "" };
            let pod = build_pod(&parse_file(file).unwrap()[0], placement).unwrap();
            assert_eq!(describe_left_out(&service, &pod).is_some(), is_named, "{file}");
        }
    }
}
