//! `events.k8s.io/v1`, which serves the stored `v1` Events with some fields under other names. Requests are translated
//! to `v1`, and responses back. Pure.

use crate::kube::request::Target;
use crate::kube::required_fields::{add_required_fields, micro_time};
use bytes::Bytes;
use fairlead_kube::kinds;
use serde_json::Value;

const GROUP: &str = "events.k8s.io";
const API_VERSION: &str = "events.k8s.io/v1";
const CORE_VERSION: &str = "v1";

/// The top-level fields whose names differ, as (name in `events.k8s.io/v1`, name in `v1`).
const RENAMED_FIELDS: [(&str, &str); 7] = [
    ("regarding", "involvedObject"),
    ("note", "message"),
    ("reportingController", "reportingComponent"),
    ("deprecatedSource", "source"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
];

/// Returns whether `resource` is the Event of this API.
pub(super) fn serves(resource: &kinds::Kind) -> bool {
    resource.group == GROUP
}

/// Returns the `v1` Events that `target` refers to, or `None` if it belongs to another API.
pub(super) fn core_target(target: &Target) -> Option<Target> {
    let resource = serves(target.resource).then(|| kinds::at_path("", CORE_VERSION, target.resource.plural))??;
    Some(Target { resource, ..target.clone() })
}

/// Translates a field selector to `v1`.
pub(super) fn core_field_selector(selector: &str) -> String {
    selector.split(',').map(|requirement| core_path(requirement, &['.', '=', '!'])).collect::<Vec<_>>().join(",")
}

/// Translates a request body to `v1`: an Event, or a patch of any type.
pub(super) fn body_to_core(body: &mut Value) {
    let Value::Array(operations) = body else {
        return convert(body, (API_VERSION, CORE_VERSION), RENAMED_FIELDS);
    };
    for (name, value) in operations.iter_mut().filter_map(Value::as_object_mut).flatten() {
        if matches!(name.as_str(), "path" | "from")
            && let Some(pointer) = value.as_str().and_then(|pointer| pointer.strip_prefix('/'))
        {
            *value = format!("/{}", core_path(pointer, &['/'])).into();
        }
    }
}

/// Translates the `v1` Events in a response: a single object, a list, a table or a table row.
pub(super) fn response_from_core(json: &[u8]) -> Bytes {
    let Ok(mut value) = serde_json::from_slice::<Value>(json) else { return Bytes::copy_from_slice(json) };
    convert_events(&mut value);
    value.to_string().into()
}

/// Recursion ends at the objects, which are at most two levels below the response.
fn convert_events(value: &mut Value) {
    if value["kind"] == "Event" {
        convert(value, (CORE_VERSION, API_VERSION), RENAMED_FIELDS.map(|(own, core)| (core, own)));
        add_event_time(value);
        return add_required_fields(value);
    }
    for (name, field) in value.as_object_mut().into_iter().flatten() {
        match (name.as_str(), field) {
            ("items" | "rows", Value::Array(items)) => items.iter_mut().for_each(convert_events),
            ("object", object) => convert_events(object),
            _ => {}
        }
    }
}

/// Sets a missing `eventTime`, which is optional in `v1` and required in this API.
fn add_event_time(event: &mut Value) {
    let mut times = ["/deprecatedFirstTimestamp", "/metadata/creationTimestamp"].into_iter();
    if event["eventTime"].is_null()
        && let Some(time) = times.find_map(|pointer| micro_time(event.pointer(pointer)?.as_str()?))
        && let Some(fields) = event.as_object_mut()
    {
        fields.insert("eventTime".to_owned(), time);
    }
}

/// Replaces an object's `apiVersion` and field names. Each pair is (old, new).
fn convert(object: &mut Value, versions: (&str, &str), names: [(&str, &str); RENAMED_FIELDS.len()]) {
    let Value::Object(fields) = object else { return };
    let convert_field = |(name, value): (String, Value)| match names.iter().find(|(old, _)| *old == name) {
        Some((_, new)) => ((*new).to_owned(), value),
        None if name == "apiVersion" && value == versions.0 => (name, versions.1.into()),
        None => (name, value),
    };
    *fields = std::mem::take(fields).into_iter().map(convert_field).collect();
}

/// Translates the field name at the start of `path`, which ends at any of the `separators`.
fn core_path(path: &str, separators: &[char]) -> String {
    let (field, rest) = path.split_at(path.find(separators).unwrap_or(path.len()));
    let renamed = RENAMED_FIELDS.iter().find(|(own, _)| *own == field.trim());
    format!("{}{rest}", renamed.map_or(field, |(_, core)| *core))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn event_round_trips_in_every_kind_of_response() {
        let event = json!({
            "apiVersion": API_VERSION, "kind": "Event", "metadata": {"labels": {"note": "a"}}, "note": "Started",
            "regarding": {"kind": "Node", "apiVersion": "v1"}, "series": {"count": 2}, "deprecatedCount": 3,
        });
        let mut core = event.clone();
        body_to_core(&mut core);
        let expected = json!({
            "apiVersion": "v1", "kind": "Event", "metadata": {"labels": {"note": "a"}}, "message": "Started",
            "involvedObject": {"kind": "Node", "apiVersion": "v1"}, "series": {"count": 2}, "count": 3,
        });
        assert_eq!(core, expected);
        let wrappers: [fn(&Value) -> Value; 4] = [
            Value::clone,
            |event| json!({"kind": "EventList", "items": [event]}),
            |event| json!({"kind": "Table", "rows": [{"cells": [], "object": event}]}),
            |_| json!({"kind": "Status", "apiVersion": "v1", "message": "deleted"}),
        ];
        for wrap in wrappers {
            let response = response_from_core(wrap(&core).to_string().as_bytes());
            assert_eq!(serde_json::from_slice::<Value>(&response).unwrap(), wrap(&event));
        }
    }

    #[test]
    fn event_time_defaults_to_first_occurrence_then_creation() {
        for (field, value, expected) in [
            ("eventTime", "2027-01-15T07:00:00.000001Z", "2027-01-15T07:00:00.000001Z"),
            ("firstTimestamp", "2027-01-15T07:00:00Z", "2027-01-15T07:00:00.000000Z"),
            ("reason", "Started", "2027-01-15T08:00:00.000000Z"),
        ] {
            let metadata = json!({"creationTimestamp": "2027-01-15T08:00:00Z"});
            let mut event = json!({"apiVersion": "v1", "kind": "Event", "metadata": metadata, field: value});
            convert_events(&mut event);
            assert_eq!(event["eventTime"], expected);
        }
    }

    #[test]
    fn translates_field_names_but_not_values() {
        assert_eq!(
            core_field_selector("regarding.name=note,reportingController!=a,reason==regarding"),
            "involvedObject.name=note,reportingComponent!=a,reason==regarding"
        );
        assert_eq!(core_field_selector(""), "");
        let mut patch = json!([{"op": "copy", "from": "/regarding/name", "path": "/note", "value": "/note"}, 5]);
        body_to_core(&mut patch);
        assert_eq!(
            patch,
            json!([{"op": "copy", "from": "/involvedObject/name", "path": "/message", "value": "/note"}, 5])
        );
    }
}
