//! Table rows for Events.

use crate::table::{format_age, int_at, name_cell, str_at, str_at_or, value_at};
use serde_json::Value;

pub(super) fn event_cells(object: &Value, now: i64) -> Vec<Value> {
    let text = |path: &[&str]| str_at(object, path);
    // Newer reporters set only `eventTime`, and add a `series` if the event recurs.
    let first = Some(text(&["firstTimestamp"])).filter(|time| !time.is_empty()).unwrap_or(text(&["eventTime"]));
    let last = Some(text(&["lastTimestamp"])).filter(|time| !time.is_empty()).unwrap_or(first);
    let (last, count) = match value_at(object, &["series"]) {
        Value::Object(_) => (text(&["series", "lastObservedTime"]), int_at(object, &["series", "count"])),
        _ => (last, int_at(object, &["count"]).max(1)),
    };
    vec![
        format_age(last, now).into(),
        text(&["type"]).into(),
        text(&["reason"]).into(),
        involved_object(object).into(),
        text(&["involvedObject", "fieldPath"]).into(),
        format_source(object).into(),
        text(&["message"]).trim().into(),
        format_age(first, now).into(),
        count.to_string().into(),
        name_cell(object),
    ]
}

fn involved_object(object: &Value) -> String {
    let kind = str_at(object, &["involvedObject", "kind"]).to_lowercase();
    match str_at(object, &["involvedObject", "name"]) {
        "" => kind,
        name => format!("{kind}/{name}"),
    }
}

fn format_source(object: &Value) -> String {
    let component = str_at_or(object, &["source", "component"], str_at(object, &["reportingComponent"]));
    match str_at_or(object, &["source", "host"], str_at(object, &["reportingInstance"])) {
        "" => component.to_owned(),
        host => format!("{component}, {host}"),
    }
}
