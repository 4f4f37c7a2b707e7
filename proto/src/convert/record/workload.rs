//! The rules of Deployments, StatefulSets and DaemonSets.

use super::field::{Field, fill, is_empty, mapping};
use super::{Rules, pod_template, selector};
use crate::model::{Invalid, names};
use serde_json::{Value, json};

const ROLLING_UPDATE: &str = "RollingUpdate";

pub const DEPLOYMENT: Rules = Rules {
    default: |fields| {
        let spec = default_spec(fields, json!({"replicas": 1, "progressDeadlineSeconds": 600}));
        default_strategy(mapping(spec, "strategy"), json!({"maxUnavailable": "25%", "maxSurge": "25%"}));
    },
    validate: |_, root, problems| {
        validate_spec(root, problems);
        validate_strategy(&root.get("spec.strategy"), "Recreate", problems);
    },
    validate_update: validate_selector_update,
    initial_status: || json!({}),
};

pub const STATEFUL_SET: Rules = Rules {
    default: |fields| {
        let defaults = json!({"replicas": 1, "podManagementPolicy": "OrderedReady", "serviceName": ""});
        let spec = default_spec(fields, defaults);
        default_strategy(mapping(spec, "updateStrategy"), json!({"partition": 0}));
        let retention = json!({"whenDeleted": "Retain", "whenScaled": "Retain"});
        fill(mapping(spec, "persistentVolumeClaimRetentionPolicy"), retention);
    },
    validate: |_, root, problems| {
        validate_spec(root, problems);
        validate_strategy(&root.get("spec.updateStrategy"), "OnDelete", problems);
        root.get("spec.podManagementPolicy").check_one_of(&["OrderedReady", "Parallel"], problems);
        root.get("spec.ordinals.start").check_not_negative(problems);
        let service = root.get("spec.serviceName");
        if !service.text().is_empty() {
            service.check_text(names::label_problems, problems);
        }
    },
    validate_update: |new, old, problems| {
        for path in ["spec.selector", "spec.serviceName", "spec.podManagementPolicy"] {
            new.get(path).check_unchanged(&old.get(path), problems);
        }
    },
    initial_status: || json!({"replicas": 0, "availableReplicas": 0}),
};

pub const DAEMON_SET: Rules = Rules {
    default: |fields| {
        let spec = default_spec(fields, json!({}));
        default_strategy(mapping(spec, "updateStrategy"), json!({"maxUnavailable": 1, "maxSurge": 0}));
    },
    validate: |_, root, problems| {
        validate_spec(root, problems);
        validate_strategy(&root.get("spec.updateStrategy"), "OnDelete", problems);
    },
    validate_update: validate_selector_update,
    initial_status: || json!({"currentNumberScheduled": 0, "numberMisscheduled": 0, "desiredNumberScheduled": 0, "numberReady": 0}),
};

/// Applies `defaults` and those that all three kinds share, and returns the spec.
fn default_spec(fields: &mut Value, defaults: Value) -> &mut Value {
    let spec = mapping(fields, "spec");
    fill(spec, defaults);
    fill(spec, json!({"revisionHistoryLimit": 10}));
    selector::default(spec, "selector");
    pod_template::default(mapping(spec, "template"));
    spec
}

fn default_strategy(strategy: &mut Value, rolling_update: Value) {
    fill(strategy, json!({"type": ROLLING_UPDATE}));
    if strategy["type"] == ROLLING_UPDATE {
        fill(mapping(strategy, "rollingUpdate"), rolling_update);
    } else if let Value::Object(fields) = strategy {
        // An apply that changes the type still carries the defaults of the old one.
        fields.remove("rollingUpdate");
    }
}

fn validate_spec(root: &Field<'_>, problems: &mut Vec<Invalid>) {
    let spec = root.get("spec");
    for name in ["replicas", "minReadySeconds", "revisionHistoryLimit", "progressDeadlineSeconds"] {
        spec.get(name).check_not_negative(problems);
    }
    let (selector, labels) = (spec.get("selector"), spec.get("template.metadata.labels"));
    if !selector.exists() {
        problems.push(selector.required(""));
    } else if is_empty(selector.value) {
        problems.push(selector.invalid("empty selector is invalid"));
    } else if !selects(&selector, labels.value) {
        problems.push(labels.invalid("`selector` does not match template `labels`"));
    }
    selector::validate(&selector, problems);
    pod_template::validate(&spec.get("template"), problems);
}

/// Returns whether `selector` matches `labels`. An unknown operator matches, because it is reported by itself.
fn selects(selector: &Field<'_>, labels: &Value) -> bool {
    let holds = |expression: &Field<'_>| {
        let label = &labels[expression.get("key").text()];
        let is_listed = expression.get("values").items().iter().any(|value| value.value == label);
        match expression.get("operator").text() {
            "In" => is_listed,
            "NotIn" => !is_listed,
            "Exists" => !label.is_null(),
            "DoesNotExist" => label.is_null(),
            _ => true,
        }
    };
    selector.get("matchLabels").entries().iter().all(|(key, entry)| labels[*key] == *entry.value)
        && selector.get("matchExpressions").items().iter().all(holds)
}

fn validate_strategy(strategy: &Field<'_>, other_type: &str, problems: &mut Vec<Invalid>) {
    let (strategy_type, rolling) = (strategy.get("type"), strategy.get("rollingUpdate"));
    strategy_type.check_one_of(&[other_type, ROLLING_UPDATE], problems);
    rolling.get("partition").check_not_negative(problems);
    for limit in [rolling.get("maxUnavailable"), rolling.get("maxSurge")] {
        limit.check_not_negative(problems);
        let digits = limit.text().strip_suffix('%').unwrap_or_default();
        if limit.value.is_string() && (digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit())) {
            problems.push(limit.invalid("must be an integer or percentage (e.g '5%')"));
        }
    }
}

fn validate_selector_update(new: &Field<'_>, old: &Field<'_>, problems: &mut Vec<Invalid>) {
    new.get("spec.selector").check_unchanged(&old.get("spec.selector"), problems);
}
