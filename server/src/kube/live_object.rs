//! The stored object that an update or a patch starts from. Pure.

use crate::kube::render::{add_implied_fields, add_managed_fields};
use fairlead_kube::fields::ManagedFields;
use fairlead_proto::manifest;
use fairlead_proto::model::ObjectRef;
use serde_json::Value;

/// A stored object, rendered once for all steps of a write.
pub(super) struct LiveObject {
    pub object: ObjectRef,
    /// The object as the API returns it, but without `managedFields`.
    pub unmanaged: Value,
    /// The status without the fields that rendering adds.
    stored_status: Option<Value>,
}

impl LiveObject {
    pub(super) fn new(object: ObjectRef) -> Self {
        let mut unmanaged = manifest::render(&object);
        let stored_status = unmanaged.get("status").cloned();
        add_implied_fields(&mut unmanaged, &object);
        Self { object, unmanaged, stored_status }
    }

    /// Returns the object as the API returns it.
    pub(super) fn with_managed_fields(&self) -> Value {
        let mut value = self.unmanaged.clone();
        add_managed_fields(&mut value, &self.object);
        value
    }

    pub(super) fn managers(&self) -> ManagedFields {
        ManagedFields::from_stored(&self.object.metadata().managed_fields)
    }

    /// Resets the part of `body` that a write to `subresource` cannot change to its stored value.
    ///
    /// A write to the main resource keeps the stored status, without the fields that rendering adds. A write to the
    /// `status` subresource keeps the stored spec, whatever the body contains; Kubernetes also resets it before
    /// validation. Status fields that rendering added and the client sent back unchanged are dropped, because storing
    /// them would freeze their current values.
    pub(super) fn restore_read_only_fields(&self, body: &mut Value, subresource: &str) {
        let (field, stored) = match subresource {
            "" => ("status", self.stored_status.as_ref()),
            "status" => ("spec", self.unmanaged.get("spec")),
            _ => return,
        };
        let Some(body) = body.as_object_mut() else { return };
        match stored {
            Some(stored) => body.insert(field.into(), stored.clone()),
            None => body.remove(field),
        };
        if let Some(new_status) = body.get_mut("status").and_then(Value::as_object_mut).filter(|_| field == "spec") {
            let is_stored = |name: &str| self.stored_status.as_ref().is_some_and(|status| status.get(name).is_some());
            let rendered = self.unmanaged.get("status").and_then(Value::as_object).into_iter().flatten();
            for (name, value) in rendered.filter(|(name, _)| !is_stored(name)) {
                if new_status.get(name) == Some(value) {
                    new_status.remove(name);
                }
            }
        }
    }
}
