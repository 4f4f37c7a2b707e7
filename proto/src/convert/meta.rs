//! ObjectMeta validation for all kinds (apimachinery's ValidateObjectMeta).

use crate::model::names;
use crate::model::{Invalid, annotations as fairlead_annotations};
use crate::v1::Object;
use std::collections::BTreeMap;

/// Maximum total size of an object's annotations, in bytes.
const MAX_ANNOTATION_BYTES: usize = 256 * 1024;
/// The number of problems at which the rest of a list is not checked. A message is much larger than a bad item.
pub(super) const MAX_PROBLEMS: usize = 1_000;

/// Validates the name, namespace, labels, annotations, finalizers and owner references.
pub fn validate(object: &Object, problems: &mut Vec<Invalid>) {
    let metadata = object.metadata();
    let kind = object.object_kind();
    let name_problems = |name: &str| match kind {
        _ if kind.is_rbac() => names::path_segment_problems(name),
        _ if kind.info().name_is_label => names::label_problems(name),
        _ => names::subdomain_problems(name),
    };
    if metadata.name.is_empty() {
        let detail = if metadata.generate_name.is_empty() { "name or generateName is required" } else { "" };
        problems.push(Invalid::required("metadata.name", detail));
    } else {
        problems.extend(
            name_problems(&metadata.name)
                .into_iter()
                .map(|problem| Invalid::invalid("metadata.name", &metadata.name, &problem)),
        );
    }
    if kind.is_namespaced() {
        if metadata.namespace.is_empty() {
            problems.push(Invalid::required("metadata.namespace", ""));
        } else {
            let details = names::label_problems(&metadata.namespace);
            problems.extend(
                details
                    .into_iter()
                    .map(|problem| Invalid::invalid("metadata.namespace", &metadata.namespace, &problem)),
            );
        }
    } else if !metadata.namespace.is_empty() {
        problems.push(Invalid::forbidden("metadata.namespace", "not allowed on this type"));
    }
    validate_labels("metadata.labels", &metadata.labels, problems);
    validate_annotations(&metadata.annotations, problems);
    fairlead_annotations::validate(kind, metadata, problems);
    for (index, finalizer) in metadata.finalizers.iter().enumerate() {
        if problems.len() >= MAX_PROBLEMS {
            return;
        }
        for problem in names::qualified_name_problems(finalizer) {
            problems.push(Invalid::invalid(format!("metadata.finalizers[{index}]"), finalizer, &problem));
        }
    }
    for (index, owner) in metadata.owner_references.iter().enumerate() {
        if problems.len() >= MAX_PROBLEMS {
            return;
        }
        for (field, value) in
            [("apiVersion", &owner.api_version), ("kind", &owner.kind), ("name", &owner.name), ("uid", &owner.uid)]
        {
            if value.is_empty() {
                problems.push(Invalid::invalid(
                    format!("metadata.ownerReferences[{index}].{field}"),
                    value,
                    "must not be empty",
                ));
            }
        }
    }
}

/// Validates the keys and values of labels or of a selector.
pub fn validate_labels(field: &str, labels: &BTreeMap<String, String>, problems: &mut Vec<Invalid>) {
    for (key, value) in labels {
        if problems.len() >= MAX_PROBLEMS {
            return;
        }
        problems.extend(
            names::qualified_name_problems(key).into_iter().map(|problem| Invalid::invalid(field, key, &problem)),
        );
        problems.extend(names::label_value_problem(value).map(|problem| Invalid::invalid(field, value, &problem)));
    }
}

fn validate_annotations(annotations: &BTreeMap<String, String>, problems: &mut Vec<Invalid>) {
    for key in annotations.keys() {
        if problems.len() >= MAX_PROBLEMS {
            return;
        }
        let details = names::qualified_name_problems(&key.to_lowercase());
        problems.extend(details.into_iter().map(|problem| Invalid::invalid("metadata.annotations", key, &problem)));
    }
    let total: usize = annotations.iter().map(|(key, value)| key.len() + value.len()).sum();
    if total > MAX_ANNOTATION_BYTES {
        problems.push(Invalid::too_long("metadata.annotations", MAX_ANNOTATION_BYTES));
    }
}
