//! The `create`, `update` and `patch` verbs. The request body is admitted as an object, which then takes the same path
//! as a gRPC write.
//!
//! Invariant: a write computed from an existing object is conditional on that object's revision, so no concurrent
//! change is lost.

use crate::api::admit::{self, Admitted};
use crate::api::answer::ObjectAnswer;
use crate::api::authz::Verb;
use crate::api::status;
use crate::kube::answer::Answer;
use crate::kube::failure::{self, Failure};
use crate::kube::read::one;
use crate::kube::request::{Asked, Target};
use crate::kube::view::{self, View};
use crate::kube::{Kube, derived};
use crate::machine;
use crate::pki::Identity;
use crate::runtime::time::{now_ms, rfc3339};
use fairlead_kube::accept::Wanted;
use fairlead_kube::fields::{self, By};
use fairlead_kube::patch;
use fairlead_kube::schema_cursor::Place;
use fairlead_kube::{openapi, type_errors};
use fairlead_proto::model::{Invalid, Key, ObjectRef};
use fairlead_proto::v1::{Kind, WriteOptions};
use fairlead_proto::{convert, manifest};
use serde_json::{Value, json};
use tonic::Status;

/// Maximum attempts of a read-modify-write that conflicts with concurrent writes.
const ATTEMPTS: u32 = 16;
/// The first machine version that stores `managedFields`.
const OWNERS_FROM: u32 = 3;

/// Everything about a write request except its body.
pub(super) struct Writing<'a> {
    /// The Kubernetes verb.
    pub verb: &'a str,
    /// The effective identity, after impersonation.
    pub who: &'a Identity,
    /// The object or collection named by the path.
    pub target: &'a Target,
    /// The query parameters.
    pub asked: &'a Asked,
    /// The negotiated response format.
    pub wanted: Wanted,
    /// The field manager that takes ownership of the changed fields.
    pub manager: String,
}

impl Writing<'_> {
    pub(super) fn options(&self) -> WriteOptions {
        WriteOptions {
            dry_run: self.asked.dry_run,
            field_validation: self.asked.validation as i32,
            default_namespace: self.target.namespace.clone(),
            status: self.target.subresource == "status",
            ..WriteOptions::default()
        }
    }

    /// Returns the stored kind to write. Fails with 405 for a read-only (derived or synthetic) resource.
    pub(super) fn kind(&self) -> Result<Kind, Failure> {
        View::of(self.target.resource).and_then(View::own).ok_or_else(Failure::no_such_verb)
    }

    fn refused_patch(&self, refused: patch::Refused) -> Failure {
        failure::refused_patch(self.target.resource, &self.target.name, refused)
    }

    /// Builds the failure for a body or patch result that could not be decoded. Type mismatches use Kubernetes'
    /// wording.
    fn refused(&self, refused: admit::Refused, given: &Value) -> Failure {
        let kind = self.target.resource.kind;
        match &refused {
            admit::Refused::Invalid(_, problems) if problems.iter().any(Invalid::is_of_type) => {
                let place = place(self.target);
                let why = place.and_then(|place| type_errors::first(given, place));
                let why =
                    why.unwrap_or_else(|| problems.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "));
                match self.verb {
                    "patch" => self.refused_patch(patch::Refused::unfit(format!("Invalid value: {why}"))),
                    _ => Failure::bad_request(admit::undecodable(kind, &why)),
                }
            }
            _ => crate::api::status::refused(refused).into(),
        }
    }

    pub(super) fn answer(&self, response: ObjectAnswer, code: u16) -> Answer {
        let object = response.decoded();
        one(&view::render(&object), (self.target, self.wanted), self.asked)
            .with_code(code)
            .warning(response.rest.warnings)
    }
}

impl Kube {
    /// Creates an object (POST). `body` must have passed through [`with_type_meta`].
    pub(super) async fn create(&self, writing: &Writing<'_>, given: Value) -> Result<Answer, Failure> {
        let kind = writing.kind()?;
        let mut admitted = self.admitted(writing, &given)?;
        if admitted.object.metadata().revision != 0 {
            return Err(Failure::bad_request("resourceVersion should not be set on objects to be created"));
        }
        if admitted.object.metadata().name.is_empty() && admitted.object.metadata().generate_name.is_empty() {
            let problem = Invalid::required("metadata.name", "name or generateName is required");
            return Err(status::invalid(&Key::new(kind, "", ""), &[problem]).into());
        }
        let key = admitted.object.key();
        if derived::at(&self.consensus.local(), &key).is_some() {
            self.objects.may(writing.who, (Verb::Write, &key))?;
            return Err(failure::already_exists(writing.target.resource, &key.name));
        }
        self.own(writing, (None, &given), &mut admitted);
        let options = writing.options();
        let response = self.objects.create_admitted(writing.who, (&admitted, &options)).await?;
        Ok(writing.answer(response, 201))
    }

    /// Replaces an object (PUT).
    pub(super) async fn update(&self, writing: &Writing<'_>, given: Value) -> Result<Answer, Failure> {
        let kind = writing.kind()?;
        let given = whole(given, writing.target)?;
        let admitted = self.admitted(writing, &given)?;
        let name = &admitted.object.metadata().name;
        if *name != writing.target.name {
            let why =
                format!("the name of the object ({name}) does not match the name on the URL ({})", writing.target.name);
            return Err(Failure::bad_request(why));
        }
        let conditional = admitted.object.metadata().revision != 0;
        let key = Key::new(kind, &writing.target.namespace, &writing.target.name);
        for attempt in 0..ATTEMPTS {
            let live = match self.live(&key, attempt, writing).await {
                // Kubernetes lets a PUT create these kinds (AllowCreateOnUpdate).
                Err(missing)
                    if missing.code == 404 && matches!(kind, Kind::Service | Kind::Endpoints) && !conditional =>
                {
                    return self.create(writing, given).await;
                }
                live => live?,
            };
            let given = with_rest_of(given.clone(), &live, writing.target);
            let mut admitted = self.admitted(writing, &given)?;
            self.own(writing, (Some(&live), &given), &mut admitted);
            if !conditional && let Some(metadata) = admitted.object.metadata_mut() {
                metadata.revision = live.metadata().revision;
            }
            match self.replace(writing, &admitted).await {
                Ok(answer) => return Ok(answer),
                Err(refused) => again(refused, conditional || attempt + 1 == ATTEMPTS)?,
            }
        }
        Err(Failure::new(409, "Conflict", "the object is being modified concurrently; please try again"))
    }

    /// Patches an object, or applies a configuration with server-side apply (PATCH).
    pub(super) async fn patch(&self, writing: &Writing<'_>, media_type: &str, given: Value) -> Result<Answer, Failure> {
        let kind = writing.kind()?;
        let key = Key::new(kind, &writing.target.namespace, &writing.target.name);
        let apply = media_type == APPLY;
        if apply && writing.asked.manager.is_empty() {
            let problem = Invalid::required("fieldManager", "is required for apply patch");
            return Err(Failure::invalid_options("PatchOptions", &problem));
        }
        if writing.asked.force && !apply {
            let problem = Invalid::forbidden("force", "may not be specified for non-apply patch");
            return Err(Failure::invalid_options("PatchOptions", &problem));
        }
        let change = match patch::Type::of_content_type(media_type) {
            Some(kind) => Change::Patch(kind, given),
            None => Change::Apply(whole(given, writing.target)?),
        };
        for attempt in 0..ATTEMPTS {
            let live = match self.live(&key, attempt, writing).await {
                Ok(live) => Some(live),
                Err(missing) if missing.code == 404 && apply => None,
                Err(missing) => return Err(missing),
            };
            let last = attempt + 1 == ATTEMPTS;
            match self.patched(writing, &change, live.as_ref()).await? {
                Ok(answer) => return Ok(answer),
                Err(refused) => again(refused, last || self.names_a_revision(&change))?,
            }
        }
        Err(Failure::new(409, "Conflict", "the object is being modified concurrently; please try again"))
    }

    /// Makes one attempt to patch, admit and write the object. The inner error comes from the write itself and may be
    /// retryable.
    async fn patched(
        &self,
        writing: &Writing<'_>,
        change: &Change,
        live: Option<&ObjectRef>,
    ) -> Result<Result<Answer, Status>, Failure> {
        let before = live.map(|live| view::render(live));
        let place = place(writing.target);
        let now = rfc3339(now_ms());
        let after = match change {
            Change::Apply(config) => {
                let by = by(writing, &now);
                let place = place.ok_or_else(Failure::no_such_verb)?;
                fields::apply(before.as_ref(), config, place, &by).map_err(refused_apply)?
            }
            Change::Patch(kind, patch) => {
                let before = before.clone().unwrap_or(Value::Null);
                patch::apply(*kind, &before, patch, place).map_err(|refused| writing.refused_patch(refused))?
            }
        };
        let mut after = whole(after, writing.target)?;
        if let Some(live) = live {
            after = with_rest_of(after, live, writing.target);
        }
        if after.pointer("/metadata/name").and_then(Value::as_str) != Some(writing.target.name.as_str()) {
            let why = "the name of the object does not match the name on the URL".to_owned();
            return Err(Failure::bad_request(why));
        }
        let mut admitted = self.admitted(writing, &after)?;
        match change {
            Change::Apply(_) => self.keep_owners(&mut admitted, &after),
            Change::Patch(..) => self.own(writing, (live, &after), &mut admitted),
        }
        Ok(match live {
            None => {
                let created = self.objects.create_admitted(writing.who, (&admitted, &writing.options())).await;
                created.map(|response| writing.answer(response, 201))
            }
            Some(live) => {
                if admitted.object.metadata().revision == 0
                    && let Some(metadata) = admitted.object.metadata_mut()
                {
                    metadata.revision = live.metadata().revision;
                }
                self.replace(writing, &admitted).await
            }
        })
    }

    /// Replaces the live object. A derived object is left unchanged, and the response carries a warning that explains
    /// why.
    async fn replace(&self, writing: &Writing<'_>, admitted: &Admitted) -> Result<Answer, Status> {
        let refused = match self.objects.update_admitted(writing.who, (admitted, &writing.options())).await {
            Ok(response) => return Ok(writing.answer(response, 200)),
            Err(refused) => refused,
        };
        let (key, expected) = (admitted.object.key(), admitted.object.metadata().revision);
        let is_as_expected = |live: &ObjectRef| {
            if [0, live.metadata().revision].contains(&expected) { Ok(()) } else { Err(machine::modified(&key)) }
        };
        let derived = self.undone(writing.who, &key, (refused, &is_as_expected)).await?;
        let warning = format!("the change of {key} was undone: {}", derived.source);
        Ok(one(&derived.shown, (writing.target, writing.wanted), writing.asked).warning(vec![warning]))
    }

    /// Returns the live object. The first attempt uses this server's local state; retries and local misses use a
    /// linearizable read.
    async fn live(&self, key: &Key, attempt: u32, writing: &Writing<'_>) -> Result<ObjectRef, Failure> {
        if attempt == 0
            && let Some(known) = self.consensus.local().state.get(key)
        {
            return Ok(known);
        }
        let snapshot = self.snapshot(&Asked::default()).await?;
        let live = snapshot.state.get(key).or_else(|| derived::at(&snapshot, key).map(|derived| derived.object));
        live.ok_or_else(|| failure::not_found(writing.target.resource, &writing.target.name))
    }

    fn admitted(&self, writing: &Writing<'_>, given: &Value) -> Result<Admitted, Failure> {
        let mut admitted = admit::decode_value(given.clone(), &writing.options())
            .map_err(|refused| writing.refused(refused, given))?;
        let namespace = &admitted.object.metadata().namespace;
        if !writing.target.namespace.is_empty() && *namespace != writing.target.namespace {
            let why = "the namespace of the provided object does not match the namespace sent on the request";
            return Err(Failure::bad_request(why));
        }
        // `managedFields` is validated and updated separately.
        if let Some(map) = admitted.manifest.as_mut().and_then(|manifest| manifest.get_mut("metadata")?.as_object_mut())
        {
            map.remove("managedFields");
        }
        Ok(admitted)
    }

    fn keeps_owners(&self) -> bool {
        self.consensus.local().state.machine_version() >= OWNERS_FROM
    }

    /// Makes the request's field manager the owner of the fields that this write changes.
    fn own(&self, writing: &Writing<'_>, (live, given): (Option<&ObjectRef>, &Value), admitted: &mut Admitted) {
        let Some(place) = place(writing.target).filter(|_| self.keeps_owners()) else { return };
        let mut whole = admitted.object.clone();
        convert::default_object(&mut whole);
        let mut new = view::render(&whole);
        if let (Some(metadata), Some(said)) =
            (new.get_mut("metadata").and_then(Value::as_object_mut), given.pointer("/metadata/managedFields"))
        {
            metadata.insert("managedFields".into(), said.clone());
        }
        let now = rfc3339(now_ms());
        let owned = fields::update(live.map(|live| view::render(live)).as_ref(), &new, place, &by(writing, &now));
        self.keep_owners(admitted, &owned);
    }

    fn keep_owners(&self, admitted: &mut Admitted, owned: &Value) {
        if !self.keeps_owners() {
            return;
        }
        let owners = owned.pointer("/metadata/managedFields").cloned().unwrap_or_else(|| json!([]));
        if let Some(metadata) = admitted.object.metadata_mut() {
            metadata.managed_fields = owners.to_string();
        }
    }

    fn names_a_revision(&self, change: &Change) -> bool {
        let (Change::Apply(given) | Change::Patch(_, given)) = change;
        given.pointer("/metadata/resourceVersion").is_some_and(|revision| !revision.is_null())
    }
}

/// The media type of server-side apply.
pub(super) const APPLY: &str = "application/apply-patch+yaml";
/// All supported patch media types, as listed in a 415 response.
pub(super) const PATCHES: &str = "application/json-patch+json, application/merge-patch+json, \
    application/strategic-merge-patch+json, application/apply-patch+yaml";

/// The body of a PATCH request: a configuration to apply, or a patch.
enum Change {
    Apply(Value),
    Patch(patch::Type, Value),
}

fn refused_apply(refused: fields::Refused) -> Failure {
    match refused {
        fields::Refused::Conflicts(conflicts) => {
            let mut failure = Failure::new(409, "Conflict", conflicts.to_string());
            failure.details.insert("causes".into(), conflicts.causes());
            failure
        }
        // Kubernetes returns 500 for a configuration that does not match the schema, but it is a client error.
        fields::Refused::BadRequest(why) | fields::Refused::Untyped(why) => Failure::bad_request(why),
    }
}

fn by<'a>(writing: &'a Writing<'_>, now: &'a str) -> By<'a> {
    By { manager: &writing.manager, subresource: &writing.target.subresource, now, force: writing.asked.force }
}

fn place(target: &Target) -> Option<Place<'static>> {
    Place::of(openapi::definitions(), openapi::definition_of(target.resource))
}

/// Returns `Ok` if a failed write lost a race and should be retried. Otherwise, or if `is_last` is set, returns the
/// failure.
fn again(refused: Status, last: bool) -> Result<(), Failure> {
    let failure = Failure::from(refused);
    let raced = matches!(failure.reason.as_str(), "Conflict" | "AlreadyExists") && !last;
    if raced { Ok(()) } else { Err(failure) }
}

/// Sets `apiVersion` and `kind` in `body` to those of the target resource.
///
/// # Errors
/// Returns 400 if the body is not an object, or if its kind or version differs from the path's.
pub(super) fn whole(mut given: Value, target: &Target) -> Result<Value, Failure> {
    let resource = target.resource;
    let (version, kind) = (resource.api_version(), resource.kind);
    let Some(map) = given.as_object_mut() else {
        return Err(Failure::bad_request(format!("the request body must be a {kind} object")));
    };
    let said = |field: &str| match map.get(field) {
        None | Some(Value::Null) => Ok(String::new()),
        Some(Value::String(text)) => Ok(text.clone()),
        Some(_) => Err(Failure::bad_request(format!("{field} must be a string in a {kind} object"))),
    };
    let (given_version, given_kind) = (said("apiVersion")?, said("kind")?);
    if !given_kind.is_empty() && given_kind != kind {
        let why = format!(
            "{given_kind} in version {given_version:?} cannot be handled as a {kind}: the kind in the body \
                 must match the request path"
        );
        return Err(Failure::bad_request(why));
    }
    if !given_version.is_empty() && given_version != version {
        let why = format!(
            "the API version in the data ({given_version}) does not match the expected API version ({version})"
        );
        return Err(Failure::bad_request(why));
    }
    map.insert("apiVersion".into(), version.into());
    map.insert("kind".into(), kind.into());
    Ok(given)
}

/// Resets the part of `body` that this request cannot change to its stored value.
///
/// A write to the main resource keeps the stored status, without the fields that rendering adds. A write to the
/// `status` subresource keeps the stored spec, whatever the body contains; Kubernetes also resets it before validation.
/// Status fields that rendering added and the client sent back unchanged are dropped, because storing them would freeze
/// their current values.
fn with_rest_of(mut given: Value, live: &ObjectRef, target: &Target) -> Value {
    let kept = match target.subresource.as_str() {
        "" => "status",
        "status" => "spec",
        _ => return given,
    };
    let stored = manifest::render(live);
    if let Some(map) = given.as_object_mut() {
        map.remove(kept);
        if let Some(part) = stored.get(kept) {
            map.insert(kept.into(), part.clone());
        }
    }
    let written = if kept == "spec" { given.get_mut("status").and_then(Value::as_object_mut) } else { None };
    if let Some(written) = written {
        let stored = stored.get("status").and_then(Value::as_object);
        let shown = view::render(live);
        let shown = shown.get("status").and_then(Value::as_object).into_iter().flatten();
        for (name, value) in shown.filter(|(name, _)| !stored.is_some_and(|stored| stored.contains_key(*name))) {
            if written.get(name) == Some(value) {
                written.remove(name);
            }
        }
    }
    given
}
