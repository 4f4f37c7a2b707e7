//! The rules of HorizontalPodAutoscalers.

use super::Rules;
use super::field::{Field, fill, mapping};
use crate::model::Invalid;
use crate::v1::Object;
use serde_json::{Value, json};

pub const AUTOSCALER: Rules =
    Rules { default, validate, initial_status: || json!({"desiredReplicas": 0}), ..Rules::NONE };

/// Rows of (type of a metric, the field that describes it, the required fields of that description).
const METRIC_TYPES: [(&str, &str, &[&str]); 5] = [
    ("ContainerResource", "containerResource", &["name", "container"]),
    ("External", "external", &["metric.name"]),
    ("Object", "object", &["metric.name", "describedObject.kind", "describedObject.name"]),
    ("Pods", "pods", &["metric.name"]),
    ("Resource", "resource", &["name"]),
];

fn default(fields: &mut Value) {
    let spec = mapping(fields, "spec");
    let cpu = json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}});
    fill(spec, json!({"minReplicas": 1, "metrics": [{"type": "Resource", "resource": cpu}]}));
    if let Some(behavior) = spec.get_mut("behavior").filter(|behavior| behavior.is_object()) {
        let pods = json!({"type": "Pods", "value": 4, "periodSeconds": 15});
        let percent = json!({"type": "Percent", "value": 100, "periodSeconds": 15});
        let up = json!({"selectPolicy": "Max", "stabilizationWindowSeconds": 0, "policies": [pods, percent]});
        fill(mapping(behavior, "scaleUp"), up);
        fill(mapping(behavior, "scaleDown"), json!({"selectPolicy": "Max", "policies": [percent]}));
    }
}

fn validate(_: &Object, root: &Field<'_>, problems: &mut Vec<Invalid>) {
    let spec = root.get("spec");
    let (min, max) = (spec.get("minReplicas"), spec.get("maxReplicas"));
    min.check_not_negative(problems);
    if max.value.as_i64() < min.value.as_i64().max(Some(1)) {
        problems.push(max.invalid("must be greater than 0, and at least `minReplicas`"));
    }
    spec.get("scaleTargetRef.kind").check_present(problems);
    spec.get("scaleTargetRef.name").check_present(problems);
    spec.get("metrics").check_items(problems, validate_metric);
    for rules in [spec.get("behavior.scaleUp"), spec.get("behavior.scaleDown")].into_iter().filter(Field::exists) {
        rules.get("stabilizationWindowSeconds").check_not_negative(problems);
        rules.get("selectPolicy").check_one_of(&["Disabled", "Max", "Min"], problems);
        rules.get("policies").check_items(problems, validate_policy);
    }
}

fn validate_metric(metric: &Field<'_>, problems: &mut Vec<Invalid>) {
    let metric_type = metric.get("type");
    metric_type.check_one_of(&METRIC_TYPES.map(|(name, _, _)| name), problems);
    for (name, field, required) in METRIC_TYPES {
        let source = metric.get(field);
        if source.exists() {
            required.iter().for_each(|path| source.get(path).check_present(problems));
            source.get("target.type").check_one_of(&["AverageValue", "Utilization", "Value"], problems);
        } else if metric_type.text() == name {
            problems.push(source.required("must describe the metric of this type"));
        }
    }
}

fn validate_policy(policy: &Field<'_>, problems: &mut Vec<Invalid>) {
    policy.get("type").check_one_of(&["Percent", "Pods"], problems);
    for number in [policy.get("value"), policy.get("periodSeconds")] {
        if number.value.as_i64().is_none_or(|number| number <= 0) {
            problems.push(number.invalid("must be greater than 0"));
        }
    }
}
