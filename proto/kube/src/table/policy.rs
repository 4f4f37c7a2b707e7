//! Table rows for the record kinds that state a policy or a claim, none of which has an effect.

use crate::table::record::format_label_selector;
use crate::table::{NONE, age_cell, array_at, int_at, name_cell, str_at, str_at_or, strings_at, value_at};
use serde_json::Value;

/// Maximum number of metrics listed in an autoscaler's cell. The rest are only counted.
const MAX_METRICS: usize = 2;
const UNSET: &str = "<unset>";
const ACCESS_MODES: [(&str, &str); 4] =
    [("ReadWriteOnce", "RWO"), ("ReadOnlyMany", "ROX"), ("ReadWriteMany", "RWX"), ("ReadWriteOncePod", "RWOP")];

pub(super) fn service_account_cells(object: &Value, now: i64) -> Vec<Value> {
    vec![name_cell(object), array_at(object, &["secrets"]).len().to_string().into(), age_cell(object, now)]
}

pub(super) fn role_cells(object: &Value, _: i64) -> Vec<Value> {
    vec![name_cell(object), str_at(object, &["metadata", "creationTimestamp"]).into()]
}

pub(super) fn binding_cells(object: &Value, now: i64) -> Vec<Value> {
    let subjects = |kind: &str| {
        let subjects = array_at(object, &["subjects"]).iter().filter(|subject| str_at(subject, &["kind"]) == kind);
        let names = subjects.map(|subject| match kind {
            "ServiceAccount" => format!("{}/{}", str_at(subject, &["namespace"]), str_at(subject, &["name"])),
            _ => str_at(subject, &["name"]).to_owned(),
        });
        Value::from(names.collect::<Vec<_>>().join(", "))
    };
    vec![
        name_cell(object),
        reference_cell(value_at(object, &["roleRef"])),
        age_cell(object, now),
        subjects("User"),
        subjects("Group"),
        subjects("ServiceAccount"),
    ]
}

pub(super) fn disruption_budget_cells(object: &Value, now: i64) -> Vec<Value> {
    vec![
        name_cell(object),
        scalar_or(object, &["spec", "minAvailable"], "N/A").into(),
        scalar_or(object, &["spec", "maxUnavailable"], "N/A").into(),
        int_at(object, &["status", "disruptionsAllowed"]).to_string().into(),
        age_cell(object, now),
    ]
}

pub(super) fn autoscaler_cells(object: &Value, now: i64) -> Vec<Value> {
    let metrics = array_at(object, &["spec", "metrics"]);
    let shown = metrics.iter().take(MAX_METRICS).map(format_metric).collect::<Vec<_>>().join(", ");
    let targets = match metrics.len().saturating_sub(MAX_METRICS) {
        0 => shown,
        rest => format!("{shown} + {rest} more..."),
    };
    vec![
        name_cell(object),
        reference_cell(value_at(object, &["spec", "scaleTargetRef"])),
        targets.into(),
        scalar_or(object, &["spec", "minReplicas"], UNSET).into(),
        scalar_or(object, &["spec", "maxReplicas"], UNSET).into(),
        int_at(object, &["status", "currentReplicas"]).to_string().into(),
        age_cell(object, now),
    ]
}

pub(super) fn volume_claim_cells(object: &Value, now: i64) -> Vec<Value> {
    let is_terminating = !str_at(object, &["metadata", "deletionTimestamp"]).is_empty();
    let phase = if is_terminating { "Terminating" } else { str_at(object, &["status", "phase"]) };
    let modes = strings_at(object, &["status", "accessModes"]);
    let modes = ACCESS_MODES.into_iter().filter(|(mode, _)| modes.contains(mode)).map(|(_, short)| short);
    vec![
        name_cell(object),
        phase.into(),
        str_at(object, &["spec", "volumeName"]).into(),
        scalar_or(object, &["status", "capacity", "storage"], "").into(),
        modes.collect::<Vec<_>>().join(",").into(),
        str_at(object, &["spec", "storageClassName"]).into(),
        str_at_or(object, &["spec", "volumeAttributesClassName"], UNSET).into(),
        age_cell(object, now),
        str_at_or(object, &["spec", "volumeMode"], UNSET).into(),
    ]
}

pub(super) fn network_policy_cells(object: &Value, now: i64) -> Vec<Value> {
    let selector = format_label_selector(value_at(object, &["spec", "podSelector"]));
    vec![name_cell(object), if selector.is_empty() { NONE.into() } else { selector.into() }, age_cell(object, now)]
}

/// Formats a metric's target. Its current value is unknown, because nothing measures it.
fn format_metric(metric: &Value) -> String {
    let sources = ["resource", "containerResource", "pods", "object", "external"];
    let source = sources.into_iter().find_map(|name| metric.get(name)).unwrap_or(metric);
    let target = match str_at(source, &["target", "type"]) {
        "Utilization" => format!("{}%", int_at(source, &["target", "averageUtilization"])),
        "Value" => scalar_or(source, &["target", "value"], UNSET),
        _ => scalar_or(source, &["target", "averageValue"], UNSET),
    };
    match str_at(source, &["name"]) {
        "" => format!("<unknown>/{target}"),
        resource => format!("{resource}: <unknown>/{target}"),
    }
}

fn reference_cell(reference: &Value) -> Value {
    format!("{}/{}", str_at(reference, &["kind"]), str_at(reference, &["name"])).into()
}

/// Returns the string or number at `path` as text.
fn scalar_or(object: &Value, path: &[&str], fallback: &str) -> String {
    match value_at(object, path) {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        _ => fallback.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use crate::table::Layout;
    use fairlead_proto::v1::Kind;
    use serde_json::json;

    #[test]
    fn every_stored_kind_has_a_cell_for_each_column() {
        for layout in Kind::ALL.map(Layout::stored) {
            assert_eq!(layout.row_cells(&json!({}), 0).len(), layout.column_list().len(), "{layout:?}");
        }
    }

    #[test]
    fn binding_row_groups_subjects_by_kind() {
        let subjects = json!([
            {"kind": "User", "name": "anna"},
            {"kind": "ServiceAccount", "name": "web", "namespace": "shop"},
            {"kind": "User", "name": "bob"},
        ]);
        let binding = json!({"roleRef": {"kind": "Role", "name": "view"}, "subjects": subjects});
        let row = Layout::stored(Kind::RoleBinding).row_cells(&binding, 0);
        assert_eq!(row, ["", "Role/view", "<unknown>", "anna, bob", "", "shop/web"]);
    }

    #[test]
    fn autoscaler_row_lists_two_targets() {
        let cpu = json!({"resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}}});
        let queue = json!({"pods": {"target": {"type": "AverageValue", "averageValue": "5"}}});
        let autoscaler = json!({"spec": {"metrics": [cpu, queue, queue]}});
        let row = Layout::stored(Kind::HorizontalPodAutoscaler).row_cells(&autoscaler, 0);
        assert_eq!(row[2], "cpu: <unknown>/80%, <unknown>/5 + 1 more...");
    }
}
