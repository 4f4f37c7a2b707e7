//! Renders a stored object as the Kubernetes API returns it. Pure.

use crate::kube::required_fields::add_required_fields;
use fairlead_proto::manifest;
use fairlead_proto::v1::{Container, Object, Pod};
use serde_json::{Value, json};

/// Renders an object with `managedFields`, and with the status fields that Kubernetes always includes.
#[must_use]
pub fn render(object: &Object) -> Value {
    let mut value = render_unmanaged(object);
    add_managed_fields(&mut value, object);
    value
}

/// Like [`render`], but with the zero values of required fields. Only responses have those, so that a patch that changes
/// nothing does not store them.
pub(super) fn render_response(object: &Object) -> Value {
    let mut value = render_unmanaged(object);
    add_required_fields(&mut value);
    add_managed_fields(&mut value, object);
    value
}

/// Like [`render`], but without `managedFields`.
pub(super) fn render_unmanaged(object: &Object) -> Value {
    let mut value = manifest::render(object);
    add_implied_fields(&mut value, object);
    value
}

/// Returns the JSON text of [`render_response`]. It copies the stored text of `managedFields`, which is often the larger
/// part.
pub(super) fn render_text(object: &Object) -> Vec<u8> {
    let (mut value, managed_fields) = (render_unmanaged(object), &object.metadata().managed_fields);
    add_required_fields(&mut value);
    let is_list =
        managed_fields.starts_with("[{") && serde_json::from_str::<serde::de::IgnoredAny>(managed_fields).is_ok();
    let mut text = Vec::with_capacity(managed_fields.len() + 1024);
    for (name, field) in value.as_object().into_iter().flatten() {
        text.push(if text.is_empty() { b'{' } else { b',' });
        // Writing to a `Vec` cannot fail.
        let _ = serde_json::to_writer(&mut text, name);
        text.push(b':');
        let _ = serde_json::to_writer(&mut text, field);
        if is_list && name == "metadata" && field.as_object().is_some_and(|metadata| !metadata.is_empty()) {
            text.pop();
            text.extend([b",\"managedFields\":", managed_fields.as_bytes(), b"}"].concat());
        }
    }
    text.push(b'}');
    text
}

/// Adds the object's `managedFields` to its manifest.
pub(super) fn add_managed_fields(value: &mut Value, object: &Object) {
    if let Some(metadata) = value.get_mut("metadata").and_then(Value::as_object_mut)
        && let Ok(Value::Array(managed_fields)) = serde_json::from_str(&object.metadata().managed_fields)
        && !managed_fields.is_empty()
    {
        metadata.insert("managedFields".into(), managed_fields.into());
    }
}

/// Adds the fields that Kubernetes always includes, but that are not stored, to the object's manifest.
pub(super) fn add_implied_fields(value: &mut Value, object: &Object) {
    if let Some(pod) = object.as_pod()
        && let Some(status) = value.get_mut("status").and_then(Value::as_object_mut)
        && !status.contains_key("containerStatuses")
    {
        status.insert("containerStatuses".into(), container_statuses(pod));
    }
    if object.as_service().is_some()
        && let Some(service) = value.as_object_mut()
    {
        let status = service.entry("status").or_insert_with(|| json!({}));
        if let Some(status) = status.as_object_mut() {
            status.entry("loadBalancer").or_insert_with(|| json!({}));
        }
    }
    // Clients that validate responses require this list, even if it is empty.
    if object.as_slice().is_some()
        && let Some(slice) = value.as_object_mut()
    {
        slice.entry("endpoints").or_insert_with(|| json!([]));
    }
}

/// Synthesizes the `containerStatuses` that a kubelet would report. Readiness is tracked per pod, so all containers
/// share it.
fn container_statuses(pod: &Pod) -> Value {
    let spec = pod.spec.as_ref();
    let ready = pod.is_ready();
    let containers = spec.map(|spec| spec.containers.as_slice()).unwrap_or_default();
    let container_status = |container: &Container| {
        json!({
            "name": container.name, "image": container.image, "imageID": "", "restartCount": 0,
            "ready": ready, "started": ready, "state": if ready { json!({"running": {}}) } else { json!({}) },
        })
    };
    containers.iter().map(container_status).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{pod, service};

    #[test]
    fn text_is_that_of_the_rendered_value() {
        let entry = r#"[{"manager":"a \"b\"","fieldsV1":{"f:spec":{}}}]"#;
        for mut object in [Object::from(service("web")), pod("web-1", "web", "10.0.0.1").into()] {
            for managed_fields in ["", "[]", entry, "[{", "[{}]}"] {
                object.metadata_mut().unwrap().managed_fields = managed_fields.to_owned();
                assert_eq!(String::from_utf8(render_text(&object)).unwrap(), render_response(&object).to_string());
            }
        }
    }
}
