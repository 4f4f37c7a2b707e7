//! Defaults and validates the label selectors in records.

use super::field::{Field, drop_empty, items_mut};
use crate::convert::meta;
use crate::model::{Invalid, names};
use serde_json::Value;

/// Removes the empty parts of the selector `name` of `parent`. The selector stays, because an empty one matches all.
pub fn default(parent: &mut Value, name: &str) {
    if let Some(selector) = parent.get_mut(name) {
        drop_empty(selector, &["matchLabels", "matchExpressions"]);
        items_mut(selector, "matchExpressions").for_each(|expression| drop_empty(expression, &["values"]));
    }
}

pub fn validate(selector: &Field<'_>, problems: &mut Vec<Invalid>) {
    let labels = selector.get("matchLabels");
    meta::validate_labels(&labels.path, &labels.string_map(), problems);
    selector.get("matchExpressions").check_items(problems, validate_expression);
}

fn validate_expression(expression: &Field<'_>, problems: &mut Vec<Invalid>) {
    expression.get("key").check_text(names::qualified_name_problems, problems);
    let (operator, values) = (expression.get("operator"), expression.get("values"));
    match (operator.text(), values.exists()) {
        ("In" | "NotIn", false) => {
            problems.push(values.required("must be specified when `operator` is 'In' or 'NotIn'"));
        }
        ("Exists" | "DoesNotExist", true) => {
            problems.push(values.forbidden("may not be specified when `operator` is 'Exists' or 'DoesNotExist'"));
        }
        ("In" | "NotIn" | "Exists" | "DoesNotExist", _) => {}
        _ => problems.push(operator.invalid("not a valid selector operator")),
    }
    for value in values.items() {
        problems.extend(names::label_value_problem(value.text()).map(|problem| value.invalid(&problem)));
    }
}
