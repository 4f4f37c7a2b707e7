//! The rules of PodDisruptionBudgets.

use super::field::{Field, mapping};
use super::{Rules, selector};
use crate::model::Invalid;
use crate::v1::Object;
use serde_json::json;

pub const DISRUPTION_BUDGET: Rules = Rules {
    default: |fields| selector::default(mapping(fields, "spec"), "selector"),
    validate,
    // There is no `observedGeneration`, because Helm 4 would wait for it to follow each change.
    initial_status: || json!({"currentHealthy": 0, "desiredHealthy": 0, "disruptionsAllowed": 0, "expectedPods": 0}),
    ..Rules::NONE
};

fn validate(_: &Object, root: &Field<'_>, problems: &mut Vec<Invalid>) {
    let spec = root.get("spec");
    let limits = [spec.get("minAvailable"), spec.get("maxUnavailable")];
    if limits.iter().all(Field::exists) {
        problems.push(spec.forbidden("only one of minAvailable and maxUnavailable may be set"));
    }
    for limit in limits {
        limit.check_not_negative(problems);
        let digits = limit.text().strip_suffix('%').filter(|digits| !digits.starts_with('+'));
        let percent = digits.and_then(|digits| digits.parse::<u8>().ok());
        if limit.value.is_string() && percent.is_none_or(|percent| percent > 100) {
            problems.push(limit.invalid("must be an integer, or a percentage from 0% to 100%"));
        }
    }
    selector::validate(&spec.get("selector"), problems);
    let policy = spec.get("unhealthyPodEvictionPolicy");
    if policy.exists() {
        policy.check_one_of(&["AlwaysAllow", "IfHealthyBudget"], problems);
    }
}
