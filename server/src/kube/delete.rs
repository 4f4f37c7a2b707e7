//! The `delete` and `deletecollection` verbs. `DeleteOptions` are translated into a [`DeleteRequest`], which takes the
//! same path as a gRPC delete.

use crate::api::authz::Verb;
use crate::api::list::{self, Page};
use crate::kube::answer::Answer;
use crate::kube::failure::{self, Failure};
use crate::kube::read::selected;
use crate::kube::request::{Asked, dry_run};
use crate::kube::view::{self, View};
use crate::kube::write::Writing;
use crate::kube::{Kube, derived};
use crate::machine;
use fairlead_proto::model::{Invalid, Key, ObjectRef};
use fairlead_proto::v1::{DeleteRequest, Kind, WriteEffect};
use serde_json::{Value, json};
use uuid::Uuid;

impl Kube {
    /// Deletes one object.
    pub(super) async fn delete(&self, writing: &Writing<'_>, options: &Value) -> Result<Answer, Failure> {
        let kind = writing.kind()?;
        let key = Key::new(kind, &writing.target.namespace, &writing.target.name);
        let request = deletion(writing, &key, options)?;
        let expected = (request.uid.clone(), request.revision);
        let response = match self.objects.delete_for(writing.who, request).await {
            Ok(response) => response,
            Err(refused) => {
                let is_as_expected = |live: &ObjectRef| machine::check_expected((&expected.0, expected.1), &key, live);
                self.undone(writing.who, &key, (refused, &is_as_expected)).await?;
                // The object is derived, so it still exists. Clients wait for the deleted UID to disappear, so report a
                // random one, as if a controller had already recreated the object.
                return Ok(Answer::json(&failure::success(&key, &Uuid::new_v4().to_string())));
            }
        };
        let object = response.decoded();
        let gone = response.rest.effect() == WriteEffect::Deleted;
        // Like kube-apiserver, return the final object for Pods and Services, and a `Status` for other kinds.
        if gone && !matches!(kind, Kind::Pod | Kind::Service) {
            return Ok(Answer::json(&failure::success(&key, &object.metadata().uid)));
        }
        Ok(writing.answer(response, 200))
    }

    /// Deletes every object that matches the request's selectors.
    pub(super) async fn delete_all(&self, writing: &Writing<'_>, options: &Value) -> Result<Answer, Failure> {
        let kind = writing.kind()?;
        let view = View::Own(kind);
        self.may_read(writing.who, view, writing.target)?;
        let selected = selected(view, writing.target, writing.asked)?;
        let snapshot = self.snapshot(&Asked::default()).await?;
        let listed = list::page(&snapshot, &selected.bases, &Page::default());
        let listed = listed.map_err(|_| Failure::new(500, "InternalError", "failed to list the objects to delete"))?;
        // Skip derived objects only for callers with write access. Other callers must reach the first delete, whatever
        // its object, so that they are rejected and the rejection is audited.
        let may = self.objects.may(writing.who, (Verb::Write, &Key::new(kind, &writing.target.namespace, ""))).is_ok();
        let is_written = |object: &ObjectRef| !may || derived::at(&snapshot, &object.key()).is_none();
        let mut gone = Vec::new();
        for object in listed.items.into_iter().filter(is_written) {
            let mut request = deletion(writing, &object.key(), options)?;
            request.uid.clone_from(&object.metadata().uid);
            match self.objects.delete_for(writing.who, request).await.map_err(Failure::from) {
                Ok(response) => gone.push(view::render(&response.decoded())),
                // The object was deleted or replaced concurrently, or the servers protect it from deletion.
                Err(refused) if matches!(refused.code, 404 | 409) || (may && refused.code == 403) => {}
                Err(refused) => return Err(refused),
            }
        }
        let resource = writing.target.resource;
        Ok(Answer::json(&json!({
            "kind": format!("{}List", resource.kind), "apiVersion": resource.api_version(),
            "metadata": {"resourceVersion": self.consensus.local().state.revision().to_string()}, "items": gone,
        })))
    }
}

fn deletion(writing: &Writing<'_>, key: &Key, options: &Value) -> Result<DeleteRequest, Failure> {
    let wrong = |field: &str, what: &str| Failure::bad_request(format!("DeleteOptions: {field} must be {what}"));
    let part = |pointer: &str| options.pointer(pointer).filter(|part| !part.is_null());
    // Reject malformed options instead of ignoring them: dropping a precondition would change what gets deleted.
    let text = |pointer: &str| match part(pointer) {
        None => Ok(String::new()),
        Some(Value::String(text)) => Ok(text.clone()),
        Some(_) => Err(wrong(pointer, "a string")),
    };
    let is_some = options.is_object() || options.is_null();
    if !is_some || !["", "DeleteOptions"].contains(&text("/kind")?.as_str()) {
        return Err(wrong("the body", "an object of kind DeleteOptions"));
    }
    if part("/preconditions").is_some_and(|part| !part.is_object()) {
        return Err(wrong("/preconditions", "an object"));
    }
    let grace = match part("/gracePeriodSeconds") {
        None => writing.asked.grace_period_seconds,
        Some(grace) => Some(grace.as_i64().ok_or_else(|| wrong("/gracePeriodSeconds", "an integer"))?),
    };
    let mut write = writing.options();
    let words = part("/dryRun").map(|words| words.as_array().ok_or_else(|| wrong("/dryRun", "a list"))).transpose()?;
    for word in words.into_iter().flatten() {
        write.dry_run |= dry_run("DeleteOptions", word.as_str().unwrap_or_default())?;
    }
    let policy = text("/propagationPolicy")?;
    if !["", "Foreground", "Background", "Orphan"].contains(&policy.as_str()) {
        let known = ["Foreground", "Background", "Orphan", "nil"];
        let problem = Invalid::not_supported("propagationPolicy", &policy, &known);
        return Err(Failure::invalid_options("DeleteOptions", &problem));
    }
    if !policy.is_empty() && part("/orphanDependents").is_some() {
        let why = "orphanDependents and deletionPropagation cannot be both set";
        return Err(Failure::invalid_options("DeleteOptions", &Invalid::invalid("propagationPolicy", &policy, why)));
    }
    let revision = match text("/preconditions/resourceVersion")?.as_str() {
        "" => 0,
        digits => digits.parse().map_err(|_| {
            Failure::bad_request(format!(
                "DeleteOptions: /preconditions/resourceVersion must be a string of digits, got {digits:?}"
            ))
        })?,
    };
    Ok(DeleteRequest {
        key: Some(key.to_wire()),
        options: Some(write),
        uid: text("/preconditions/uid")?,
        revision,
        grace_period_seconds: grace,
    })
}
