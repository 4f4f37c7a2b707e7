//! The `create`, `update` and `patch` verbs. The request body is admitted as an object, which then takes the same path
//! as a gRPC write.
//!
//! The caller has been authorized for the path before any function here runs.
//!
//! Invariant: a write computed from an existing object is conditional on that object's revision, so no concurrent
//! change is lost.

use crate::api::admission::{self, Admitted};
use crate::api::encoded_response::EncodedObjectResponse;
use crate::api::status;
use crate::kube::failure::{self, Failure};
use crate::kube::live_object::LiveObject;
use crate::kube::read::object_response;
use crate::kube::render::{render, render_text, render_unmanaged};
use crate::kube::request::{QueryOptions, Target};
use crate::kube::response::ApiResponse;
use crate::kube::view::View;
use crate::kube::{RestApi, derived};
use crate::machine;
use crate::pki::Identity;
use crate::runtime::time::{now_ms, rfc3339};
use fairlead_kube::accept::ResponseFormat;
use fairlead_kube::fields::{self, WriteContext};
use fairlead_kube::patch;
use fairlead_kube::schema_cursor::SchemaCursor;
use fairlead_kube::{openapi, type_errors};
use fairlead_proto::convert;
use fairlead_proto::model::{Invalid, Key, ObjectRef};
use fairlead_proto::v1::{Kind, Object, WriteOptions};
use serde_json::{Value, json};
use tonic::Status;

/// Maximum attempts of a read-modify-write that conflicts with concurrent writes.
const MAX_ATTEMPTS: u32 = 16;
/// The first machine version that stores `managedFields`.
const MANAGED_FIELDS_VERSION: u32 = 3;

/// Everything about a write request except its body.
pub(super) struct WriteRequest<'a> {
    /// The Kubernetes verb.
    pub verb: &'a str,
    /// The effective identity, after impersonation.
    pub identity: &'a Identity,
    /// The object or collection named by the path.
    pub target: &'a Target,
    /// The query parameters.
    pub query: &'a QueryOptions,
    /// The negotiated response format.
    pub format: ResponseFormat,
    /// The field manager that takes ownership of the changed fields.
    pub manager: String,
}

impl WriteRequest<'_> {
    pub(super) fn options(&self) -> WriteOptions {
        WriteOptions {
            dry_run: self.query.dry_run,
            field_validation: self.query.validation as i32,
            default_namespace: self.target.namespace.clone(),
            status: self.target.subresource == "status",
            ..WriteOptions::default()
        }
    }

    /// Returns the stored kind to write. Fails with 405 for a read-only (derived or synthetic) resource.
    pub(super) fn writable_kind(&self) -> Result<Kind, Failure> {
        View::for_resource(self.target.resource).and_then(View::stored_kind).ok_or_else(Failure::method_not_allowed)
    }

    fn patch_failure(&self, error: patch::PatchError) -> Failure {
        failure::patch_failure(self.target.resource, &self.target.name, error)
    }

    /// Replaces the details of a Secret's failed patch, which can quote the patch and the stored object. A conflict of
    /// field managers names only fields.
    fn without_secret_values(&self, failure: Failure) -> Failure {
        if failure.code == 409 || !self.target.resource.stored().is_some_and(|kind| kind.info().is_confidential) {
            return failure;
        }
        let message = "the patch cannot be applied; the cause is not shown because it may contain the Secret's values";
        Failure::new(failure.code, &failure.reason, message)
    }

    /// Builds the failure for a body or patch result that could not be decoded. Type mismatches use Kubernetes'
    /// wording.
    fn decode_failure(&self, error: admission::AdmissionError, body: &Value) -> Failure {
        let kind = self.target.resource.kind;
        match &error {
            admission::AdmissionError::Invalid(_, problems) if problems.iter().any(Invalid::is_wrong_type) => {
                let schema = schema_for(self.target);
                let message = schema.and_then(|schema| type_errors::describe_first(body, schema));
                let message =
                    message.unwrap_or_else(|| problems.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "));
                match self.verb {
                    "patch" => {
                        self.patch_failure(patch::PatchError::unprocessable(format!("Invalid value: {message}")))
                    }
                    _ => Failure::bad_request(admission::decode_error_message(kind, &message)),
                }
            }
            _ => crate::api::status::admission_failed(error).into(),
        }
    }

    pub(super) fn respond(&self, response: EncodedObjectResponse, code: u16) -> ApiResponse {
        let object = response.decode();
        let api_response = match self.format {
            ResponseFormat::Table { .. } | ResponseFormat::PartialObjectMetadata { .. } => {
                object_response(&render(&object), self.target, self.format, self.query)
            }
            _ => ApiResponse::json_bytes(render_text(&object).into()),
        };
        api_response.with_code(code).with_warnings(response.rest.warnings)
    }
}

impl RestApi {
    /// Creates an object (POST). `body` must have passed through [`with_type_meta`].
    pub(super) async fn create(&self, context: &WriteRequest<'_>, body: Value) -> Result<ApiResponse, Failure> {
        let kind = context.writable_kind()?;
        let (mut admitted, submitted) = admit_body(context, body)?;
        if admitted.object.metadata().revision != 0 {
            return Err(Failure::bad_request("resourceVersion should not be set on objects to be created"));
        }
        if admitted.object.metadata().name.is_empty() && admitted.object.metadata().generate_name.is_empty() {
            let problem = Invalid::required("metadata.name", "name or generateName is required");
            return Err(status::invalid(&Key::new(kind, "", ""), &[problem]).into());
        }
        let key = admitted.object.key();
        if derived::lookup(&self.consensus.local_snapshot(), &key).is_some() {
            return Err(failure::already_exists(context.target.resource, &key.name));
        }
        self.update_managed_fields(context, None, submitted.as_ref(), &mut admitted);
        let options = context.options();
        let response = self.objects.create_object(context.identity, &admitted, &options).await?;
        Ok(context.respond(response, 201))
    }

    /// Replaces an object (PUT).
    pub(super) async fn update(&self, context: &WriteRequest<'_>, body: Value) -> Result<ApiResponse, Failure> {
        let kind = context.writable_kind()?;
        let body = with_type_meta(body, context.target)?;
        let (admitted, _) = admit_body(context, body.clone())?;
        let name = &admitted.object.metadata().name;
        if *name != context.target.name {
            let message =
                format!("the name of the object ({name}) does not match the name on the URL ({})", context.target.name);
            return Err(Failure::bad_request(message));
        }
        let conditional = admitted.object.metadata().revision != 0;
        let key = Key::new(kind, &context.target.namespace, &context.target.name);
        let uid = admitted.object.metadata().uid.as_str();
        // Kubernetes lets a PUT create these kinds (AllowCreateOnUpdate).
        let may_create = (matches!(kind, Kind::Service | Kind::Endpoints | Kind::Lease) || kind.is_rbac())
            && context.target.subresource.is_empty();
        for attempt in 0..MAX_ATTEMPTS {
            let live = match self.live_object(&key, attempt, context).await {
                Err(failure) if failure.code == 404 && may_create => {
                    return self.create_by_update(context, body, uid).await;
                }
                live => live?,
            };
            let live_uid = &live.object.metadata().uid;
            if !uid.is_empty() && uid != live_uid {
                // The first attempt reads local state, which may still have the object's predecessor.
                if attempt == 0 {
                    continue;
                }
                return Err(failure::uid_conflict(context.target.resource, &key.name, uid, live_uid));
            }
            let mut body = body.clone();
            live.restore_read_only_fields(&mut body, &context.target.subresource);
            let (mut admitted, submitted) = admit_body(context, body)?;
            self.update_managed_fields(context, Some(&live), submitted.as_ref(), &mut admitted);
            if !conditional && let Some(metadata) = admitted.object.metadata_mut() {
                metadata.revision = live.object.metadata().revision;
            }
            match self.replace(context, &admitted).await {
                Ok(api_response) => return Ok(api_response),
                Err(error) => check_retryable(error, conditional || attempt + 1 == MAX_ATTEMPTS)?,
            }
        }
        Err(Failure::new(409, "Conflict", "the object is being modified concurrently; please try again"))
    }

    /// Creates the object that a PUT did not find. A `uid` means that the client read an object that is now deleted.
    async fn create_by_update(
        &self,
        context: &WriteRequest<'_>,
        mut body: Value,
        uid: &str,
    ) -> Result<ApiResponse, Failure> {
        if !uid.is_empty() {
            return Err(failure::uid_conflict(context.target.resource, &context.target.name, uid, ""));
        }
        if let Some(metadata) = body.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.remove("resourceVersion");
        }
        self.create(context, body).await
    }

    /// Patches an object, or applies a configuration with server-side apply (PATCH).
    pub(super) async fn patch(
        &self,
        context: &WriteRequest<'_>,
        media_type: &str,
        body: Value,
    ) -> Result<ApiResponse, Failure> {
        let kind = context.writable_kind()?;
        let key = Key::new(kind, &context.target.namespace, &context.target.name);
        let is_apply = media_type == APPLY_MEDIA_TYPE;
        if is_apply && context.query.manager.is_empty() {
            let problem = Invalid::required("fieldManager", "is required for apply patch");
            return Err(Failure::invalid_options("PatchOptions", &problem));
        }
        if context.query.force && !is_apply {
            let problem = Invalid::forbidden("force", "may not be specified for non-apply patch");
            return Err(Failure::invalid_options("PatchOptions", &problem));
        }
        let change = match patch::PatchType::from_content_type(media_type) {
            Some(kind) => PatchBody::Patch(kind, body),
            None => PatchBody::Apply(with_type_meta(body, context.target)?),
        };
        for attempt in 0..MAX_ATTEMPTS {
            let live = match self.live_object(&key, attempt, context).await {
                Ok(live) => Some(live),
                Err(failure) if failure.code == 404 && is_apply => None,
                Err(failure) => return Err(failure),
            };
            let is_last = attempt + 1 == MAX_ATTEMPTS;
            match self.try_patch(context, &change, live.as_ref()).await? {
                Ok(api_response) => return Ok(api_response),
                Err(error) => check_retryable(error, is_last || self.has_resource_version(&change))?,
            }
        }
        Err(Failure::new(409, "Conflict", "the object is being modified concurrently; please try again"))
    }

    /// Makes one attempt to patch, admit and write the object. The inner error comes from the write itself and may be
    /// retryable.
    async fn try_patch(
        &self,
        context: &WriteRequest<'_>,
        change: &PatchBody,
        live: Option<&LiveObject>,
    ) -> Result<Result<ApiResponse, Status>, Failure> {
        let after = change.apply_to(live, context).and_then(|after| with_type_meta(after, context.target));
        let mut after = after.map_err(|failure| context.without_secret_values(failure))?;
        if let Some(live) = live {
            live.restore_read_only_fields(&mut after, &context.target.subresource);
        }
        if after["metadata"]["name"] != context.target.name {
            let message = "the name of the object does not match the name on the URL".to_owned();
            return Err(Failure::bad_request(message));
        }
        admission::size::check_manifest(&after, live.map(|live| &*live.object)).map_err(status::admission_failed)?;
        let (mut admitted, submitted) = admit_body(context, after)?;
        match change {
            PatchBody::Apply(_) => {
                self.set_managed_fields(&mut admitted, |_| submitted.unwrap_or_else(|| json!([])).to_string());
            }
            PatchBody::Patch(..) => self.update_managed_fields(context, live, submitted.as_ref(), &mut admitted),
        }
        Ok(match live {
            None => {
                let created = self.objects.create_object(context.identity, &admitted, &context.options()).await;
                created.map(|response| context.respond(response, 201))
            }
            Some(live) => {
                if admitted.object.metadata().revision == 0
                    && let Some(metadata) = admitted.object.metadata_mut()
                {
                    metadata.revision = live.object.metadata().revision;
                }
                self.replace(context, &admitted).await
            }
        })
    }

    /// Replaces the live object. A derived object is left unchanged, and the response carries a warning that explains
    /// why.
    async fn replace(&self, context: &WriteRequest<'_>, admitted: &Admitted) -> Result<ApiResponse, Status> {
        let error = match self.objects.update_object(context.identity, admitted, &context.options()).await {
            Ok(response) => return Ok(context.respond(response, 200)),
            Err(error) => error,
        };
        let (key, expected) = (admitted.object.key(), admitted.object.metadata().revision);
        let check_revision = |live: &ObjectRef| {
            if [0, live.metadata().revision].contains(&expected) { Ok(()) } else { Err(machine::modified(&key)) }
        };
        let derived = self.treat_as_reverted(context.identity, &key, error, &check_revision).await?;
        let warning = format!("the change of {key} was undone: {}", derived.source);
        Ok(object_response(&derived.rendered, context.target, context.format, context.query)
            .with_warnings(vec![warning]))
    }

    /// Returns the live object. The first attempt uses this server's local state; retries and local misses use a
    /// linearizable read.
    async fn live_object(&self, key: &Key, attempt: u32, context: &WriteRequest<'_>) -> Result<LiveObject, Failure> {
        if attempt == 0
            && let Some(local) = self.consensus.local_snapshot().state.get(key)
        {
            return Ok(LiveObject::new(local));
        }
        let snapshot = self.snapshot(&QueryOptions::default()).await?;
        let live = snapshot.state.get(key).or_else(|| derived::lookup(&snapshot, key).map(|derived| derived.object));
        live.map(LiveObject::new).ok_or_else(|| failure::not_found(context.target.resource, &context.target.name))
    }

    /// Makes the request's field manager the owner of the fields that this write changes.
    fn update_managed_fields(
        &self,
        context: &WriteRequest<'_>,
        live: Option<&LiveObject>,
        submitted: Option<&Value>,
        admitted: &mut Admitted,
    ) {
        let Some(schema) = schema_for(context.target) else { return };
        self.set_managed_fields(admitted, |object| {
            let mut defaulted = object.clone();
            convert::default_object(&mut defaulted);
            let (old, managers) =
                (live.map(|live| &live.unmanaged), live.map(LiveObject::managers).unwrap_or_default());
            let (new, now) = (render_unmanaged(&defaulted), rfc3339(now_ms()));
            fields::update_managers(old, managers, &new, submitted, schema, &write_context_for(context, &now))
                .into_stored()
        });
    }

    fn set_managed_fields(&self, admitted: &mut Admitted, managed_fields: impl FnOnce(&Object) -> String) {
        if self.consensus.local_snapshot().state.machine_version() >= MANAGED_FIELDS_VERSION {
            let managed_fields = managed_fields(&admitted.object);
            if let Some(metadata) = admitted.object.metadata_mut() {
                metadata.managed_fields = managed_fields;
            }
        }
    }

    fn has_resource_version(&self, change: &PatchBody) -> bool {
        let (PatchBody::Apply(body) | PatchBody::Patch(_, body)) = change;
        body.pointer("/metadata/resourceVersion").is_some_and(|revision| !revision.is_null())
    }
}

/// Decodes a body. Also returns its `managedFields`, which is validated and updated separately.
fn admit_body(context: &WriteRequest<'_>, mut body: Value) -> Result<(Admitted, Option<Value>), Failure> {
    let submitted = body.get_mut("metadata").and_then(|metadata| metadata.as_object_mut()?.remove("managedFields"));
    let admitted = admission::decode_in_place(&mut body, &context.options())
        .map_err(|error| context.decode_failure(error, &body))?;
    let namespace = &admitted.object.metadata().namespace;
    if !context.target.namespace.is_empty() && *namespace != context.target.namespace {
        let message = "the namespace of the provided object does not match the namespace sent on the request";
        return Err(Failure::bad_request(message));
    }
    Ok((admitted, submitted))
}

/// The media type of server-side apply.
pub(super) const APPLY_MEDIA_TYPE: &str = "application/apply-patch+yaml";
/// All supported patch media types, as listed in a 415 response.
pub(super) const PATCH_MEDIA_TYPES: &str = "application/json-patch+json, application/merge-patch+json, \
    application/strategic-merge-patch+json, application/apply-patch+yaml";

/// The body of a PATCH request: a configuration to apply, or a patch.
enum PatchBody {
    Apply(Value),
    Patch(patch::PatchType, Value),
}

impl PatchBody {
    /// Returns the changed object. It lacks `managedFields` if the patch cannot refer to them.
    fn apply_to(&self, live: Option<&LiveObject>, context: &WriteRequest<'_>) -> Result<Value, Failure> {
        let schema = schema_for(context.target);
        match self {
            Self::Apply(config) => {
                let (before, now) = (live.map(LiveObject::with_managed_fields), rfc3339(now_ms()));
                let schema = schema.ok_or_else(Failure::method_not_allowed)?;
                fields::apply(before.as_ref(), config, schema, &write_context_for(context, &now)).map_err(apply_failure)
            }
            Self::Patch(kind, patch) => {
                let mut metadata = patch["metadata"].as_object().into_iter().flat_map(|metadata| metadata.keys());
                let needs_managers =
                    *kind == patch::PatchType::Json || metadata.any(|name| name.ends_with("managedFields"));
                let managed = live.filter(|_| needs_managers).map(LiveObject::with_managed_fields);
                let before = managed.as_ref().or(live.map(|live| &live.unmanaged)).unwrap_or(&Value::Null);
                patch::apply(*kind, before, patch, schema).map_err(|error| context.patch_failure(error))
            }
        }
    }
}

fn apply_failure(error: fields::ApplyError) -> Failure {
    match error {
        fields::ApplyError::Conflicts(conflicts) => {
            let mut failure = Failure::new(409, "Conflict", conflicts.to_string());
            failure.details.insert("causes".into(), conflicts.causes());
            failure
        }
        // Kubernetes returns 500 for a configuration that does not match the schema, but it is a client error.
        fields::ApplyError::BadRequest(message) | fields::ApplyError::Untyped(message) => Failure::bad_request(message),
    }
}

fn write_context_for<'a>(context: &'a WriteRequest<'_>, now: &'a str) -> WriteContext<'a> {
    WriteContext {
        manager: &context.manager,
        subresource: &context.target.subresource,
        now,
        force: context.query.force,
    }
}

fn schema_for(target: &Target) -> Option<SchemaCursor<'static>> {
    SchemaCursor::for_definition(openapi::definitions(), openapi::definition_name(target.resource))
}

/// Returns `Ok` if a failed write lost a race and should be retried. Otherwise, or if `is_last` is set, returns the
/// failure.
fn check_retryable(error: Status, is_last: bool) -> Result<(), Failure> {
    let failure = Failure::from(error);
    let should_retry = matches!(failure.reason.as_str(), "Conflict" | "AlreadyExists") && !is_last;
    if should_retry { Ok(()) } else { Err(failure) }
}

/// Sets `apiVersion` and `kind` in `body` to those of the target resource.
///
/// # Errors
/// Returns 400 if the body is not an object, or if its kind or version differs from the path's.
pub(super) fn with_type_meta(mut body: Value, target: &Target) -> Result<Value, Failure> {
    let resource = target.resource;
    let (version, kind) = (resource.api_version(), resource.kind);
    let Some(map) = body.as_object_mut() else {
        return Err(Failure::bad_request(format!("the request body must be a {kind} object")));
    };
    let string_field = |field: &str| match map.get(field) {
        None | Some(Value::Null) => Ok(String::new()),
        Some(Value::String(text)) => Ok(text.clone()),
        Some(_) => Err(Failure::bad_request(format!("{field} must be a string in a {kind} object"))),
    };
    let (body_version, body_kind) = (string_field("apiVersion")?, string_field("kind")?);
    if !body_kind.is_empty() && body_kind != kind {
        let message = format!(
            "{body_kind} in version {body_version:?} cannot be handled as a {kind}: the kind in the body \
                 must match the request path"
        );
        return Err(Failure::bad_request(message));
    }
    if !body_version.is_empty() && body_version != version {
        let message =
            format!("the API version in the data ({body_version}) does not match the expected API version ({version})");
        return Err(Failure::bad_request(message));
    }
    map.insert("apiVersion".into(), version.into());
    map.insert("kind".into(), kind.into());
    Ok(body)
}
