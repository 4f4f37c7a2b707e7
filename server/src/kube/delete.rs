//! The `delete` and `deletecollection` verbs. `DeleteOptions` are translated into a [`DeleteRequest`], which takes the
//! same path as a gRPC delete.

use crate::api::list::{self, PageRequest};
use crate::kube::failure::{self, Failure};
use crate::kube::list_body::{ListBody, StartedList};
use crate::kube::read::{list_head, parse_selector};
use crate::kube::render::render_text;
use crate::kube::request::{QueryOptions, parse_dry_run};
use crate::kube::response::ApiResponse;
use crate::kube::view::View;
use crate::kube::write::WriteRequest;
use crate::kube::{RestApi, derived};
use crate::machine;
use bytes::Bytes;
use fairlead_kube::accept::ResponseFormat;
use fairlead_proto::model::{Invalid, Key, ObjectRef};
use fairlead_proto::v1::{DeleteRequest, Kind, WriteEffect};
use serde_json::Value;
use uuid::Uuid;

impl RestApi {
    /// Deletes one object.
    pub(super) async fn delete(&self, context: &WriteRequest<'_>, options: &Value) -> Result<ApiResponse, Failure> {
        let kind = context.writable_kind()?;
        let key = Key::new(kind, &context.target.namespace, &context.target.name);
        let request = build_delete_request(context, &key, options)?;
        let expected = (request.uid.clone(), request.revision);
        let response = match self.objects.delete_for(context.identity, request).await {
            Ok(response) => response,
            Err(status) => {
                let check_preconditions =
                    |live: &ObjectRef| machine::check_delete_preconditions(&expected.0, expected.1, &key, live);
                self.treat_as_reverted(context.identity, &key, status, &check_preconditions).await?;
                // The object is derived, so it still exists. Clients wait for the deleted UID to disappear, so report a
                // random one, as if a controller had already recreated the object.
                return Ok(ApiResponse::json(&failure::delete_success(&key, &Uuid::new_v4().to_string())));
            }
        };
        let object = response.decode();
        let is_deleted = response.rest.effect() == WriteEffect::Deleted;
        // Like kube-apiserver, return the final object for these kinds, and a `Status` for the others.
        let returns_object = matches!(
            kind,
            Kind::PersistentVolumeClaim | Kind::Pod | Kind::ResourceQuota | Kind::Service | Kind::ServiceAccount
        );
        if is_deleted && !returns_object {
            return Ok(ApiResponse::json(&failure::delete_success(&key, &object.metadata().uid)));
        }
        Ok(context.respond(response, 200))
    }

    /// Deletes every object that matches the request's selectors.
    pub(super) async fn delete_collection(
        &self,
        context: &WriteRequest<'_>,
        options: &Value,
    ) -> Result<StartedList, Failure> {
        let kind = context.writable_kind()?;
        let view = View::Own(kind);
        let selector = parse_selector(view, context.target, context.query)?;
        let snapshot = self.snapshot(&QueryOptions::default()).await?;
        let page = list::stored_page(&snapshot, &selector.bases, &PageRequest::default());
        let page = page.map_err(|_| Failure::new(500, "InternalError", "failed to list the objects to delete"))?;
        let mut deleted = Vec::new();
        for item in page.items {
            let object = item.object();
            if derived::lookup(&snapshot, &object.key()).is_some() {
                continue;
            }
            let mut request = build_delete_request(context, &object.key(), options)?;
            request.uid.clone_from(&object.metadata().uid);
            match self.objects.delete_for(context.identity, request).await.map_err(Failure::from) {
                Ok(response) => deleted.push(response),
                // The object was deleted or replaced concurrently, or the servers protect it from deletion.
                Err(failure) if matches!(failure.code, 403 | 404 | 409) => {}
                Err(failure) => return Err(failure),
            }
        }
        let head = list_head(context.target, ResponseFormat::Json, self.consensus.local_snapshot().state.revision());
        let held_bytes = deleted.iter().map(|response| response.object.len()).sum();
        let items = deleted.into_iter().map(|response| Bytes::from(render_text(&response.decode())));
        self.build_list(context.identity, move || ListBody::new(head, items, held_bytes).start()).await
    }
}

fn build_delete_request(context: &WriteRequest<'_>, key: &Key, options: &Value) -> Result<DeleteRequest, Failure> {
    let type_error =
        |field: &str, expected: &str| Failure::bad_request(format!("DeleteOptions: {field} must be {expected}"));
    let lookup = |pointer: &str| options.pointer(pointer).filter(|value| !value.is_null());
    // Reject malformed options instead of ignoring them: dropping a precondition would change what gets deleted.
    let string_at = |pointer: &str| match lookup(pointer) {
        None => Ok(String::new()),
        Some(Value::String(text)) => Ok(text.clone()),
        Some(_) => Err(type_error(pointer, "a string")),
    };
    let is_object_or_null = options.is_object() || options.is_null();
    if !is_object_or_null || !["", "DeleteOptions"].contains(&string_at("/kind")?.as_str()) {
        return Err(type_error("the body", "an object of kind DeleteOptions"));
    }
    if lookup("/preconditions").is_some_and(|value| !value.is_object()) {
        return Err(type_error("/preconditions", "an object"));
    }
    let grace = match lookup("/gracePeriodSeconds") {
        None => context.query.grace_period_seconds,
        Some(grace) => Some(grace.as_i64().ok_or_else(|| type_error("/gracePeriodSeconds", "an integer"))?),
    };
    let mut write_options = context.options();
    let values =
        lookup("/dryRun").map(|values| values.as_array().ok_or_else(|| type_error("/dryRun", "a list"))).transpose()?;
    for value in values.into_iter().flatten() {
        write_options.dry_run |= parse_dry_run("DeleteOptions", value.as_str().unwrap_or_default())?;
    }
    let policy = string_at("/propagationPolicy")?;
    if !["", "Foreground", "Background", "Orphan"].contains(&policy.as_str()) {
        let supported = ["Foreground", "Background", "Orphan", "nil"];
        let problem = Invalid::not_supported("propagationPolicy", &policy, &supported);
        return Err(Failure::invalid_options("DeleteOptions", &problem));
    }
    if !policy.is_empty() && lookup("/orphanDependents").is_some() {
        let message = "orphanDependents and deletionPropagation cannot be both set";
        return Err(Failure::invalid_options(
            "DeleteOptions",
            &Invalid::invalid("propagationPolicy", &policy, message),
        ));
    }
    let revision = match string_at("/preconditions/resourceVersion")?.as_str() {
        "" => 0,
        digits => digits.parse().map_err(|_| {
            Failure::bad_request(format!(
                "DeleteOptions: /preconditions/resourceVersion must be a string of digits, got {digits:?}"
            ))
        })?,
    };
    Ok(DeleteRequest {
        key: Some(key.to_wire()),
        options: Some(write_options),
        uid: string_at("/preconditions/uid")?,
        revision,
        grace_period_seconds: grace,
    })
}
