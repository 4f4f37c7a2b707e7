//! The rules of a workload's pod template. Nothing runs it, so only the parts that clients read are checked: its labels
//! and its containers' names and ports.

use super::field::{Field, drop_empty, fill, items_mut, mapping};
use crate::convert::meta;
use crate::model::{Invalid, names};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const CONTAINER_LISTS: [&str; 2] = ["containers", "initContainers"];

pub fn default(template: &mut Value) {
    drop_empty(mapping(template, "metadata"), &["labels", "annotations", "creationTimestamp"]);
    let spec = mapping(template, "spec");
    let defaults = json!({
        "restartPolicy": "Always",
        "dnsPolicy": "ClusterFirst",
        "schedulerName": "default-scheduler",
        "securityContext": {},
        "terminationGracePeriodSeconds": 30,
    });
    fill(spec, defaults);
    for list in CONTAINER_LISTS {
        items_mut(spec, list).for_each(default_container);
    }
}

fn default_container(container: &mut Value) {
    let defaults = json!({
        "imagePullPolicy": pull_policy(container["image"].as_str().unwrap_or_default()),
        "resources": {},
        "terminationMessagePath": "/dev/termination-log",
        "terminationMessagePolicy": "File",
    });
    fill(container, defaults);
    items_mut(container, "ports").for_each(|port| fill(port, json!({"protocol": "TCP"})));
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        let Some(probe) = container.get_mut(name) else { continue };
        fill(probe, json!({"timeoutSeconds": 1, "periodSeconds": 10, "successThreshold": 1, "failureThreshold": 3}));
        if let Some(request) = probe.get_mut("httpGet") {
            fill(request, json!({"path": "/", "scheme": "HTTP"}));
        }
    }
}

fn pull_policy(image: &str) -> &'static str {
    let (name, digest) = image.split_once('@').unwrap_or((image, ""));
    // A colon before the last slash belongs to the registry's port.
    let tag = name.rsplit('/').next().and_then(|last| last.split_once(':')).map(|(_, tag)| tag);
    let is_latest = tag.map_or(digest.is_empty() && !name.is_empty(), |tag| tag == "latest");
    if is_latest { "Always" } else { "IfNotPresent" }
}

pub fn validate(template: &Field<'_>, problems: &mut Vec<Invalid>) {
    let (labels, spec) = (template.get("metadata.labels"), template.get("spec"));
    meta::validate_labels(&labels.path, &labels.string_map(), problems);
    spec.get("restartPolicy").check_one_of(&["Always"], problems);
    if spec.get("containers").items().is_empty() {
        problems.push(spec.get("containers").required(""));
    }
    let mut seen = BTreeSet::new();
    for container in CONTAINER_LISTS.into_iter().flat_map(|list| spec.get(list).items()) {
        let name = container.get("name");
        if name.text().is_empty() {
            problems.push(name.required(""));
        } else if seen.insert(name.text()) {
            name.check_text(names::label_problems, problems);
        } else {
            problems.push(Invalid::duplicate(&name.path, name.text()));
        }
        container.get("ports").items().iter().for_each(|port| validate_port(port, problems));
    }
}

fn validate_port(port: &Field<'_>, problems: &mut Vec<Invalid>) {
    port.get("containerPort").check_port(problems);
    port.get("protocol").check_one_of(&["SCTP", "TCP", "UDP"], problems);
    let name = port.get("name");
    if !name.text().is_empty() {
        problems.extend(names::port_name_problems(name.text()).iter().map(|problem| name.invalid(problem)));
    }
}
