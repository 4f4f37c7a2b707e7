//! The read-modify-write cycle of `patch` and `edit`. It retries on conflicts, so concurrent changes are not lost.

use super::manifests::{ManifestWriter, WriteArgs, WriteMode};
use super::{DryRun, Subresource, print_warnings};
use crate::client::Session;
use crate::client::failure::Failure;
use crate::client::files::Files;
use crate::client::kinds::Resource;
use crate::client::output::{DisplayObject, str_at};
use crate::client::targets::{self, Targets};
use clap::Args;
use fairlead_proto::manifest::{self, MAX_MANIFEST_BYTES};
use fairlead_proto::model::Key;
use fairlead_proto::text;
use fairlead_proto::v1::{Object, object};
use serde_json::Value;
use std::fs::File;
use std::path::Path;

/// Maximum number of attempts to update an object when concurrent writes conflict.
const MAX_ATTEMPTS: u32 = 16;
/// Maximum size of a patch file or an edited file. Indentation and UTF-16 make it larger than its object.
const MAX_TEXT_BYTES: u64 = 4 * MAX_MANIFEST_BYTES as u64;

/// The flags that name the objects to modify.
#[derive(Args, Debug)]
pub struct ObjectArgs {
    /// Objects to change, as KIND NAME… or KIND/NAME…
    #[arg(value_name = "KIND NAME", conflicts_with = "filename")]
    objects: Vec<String>,
    #[command(flatten)]
    files: Files,
    /// Write only this subresource of each object
    #[arg(long, value_enum)]
    subresource: Option<Subresource>,
}

/// The result of [`ObjectArgs::modify`].
pub struct Modified {
    /// The object after the write.
    pub object: DisplayObject,
    /// Whether it differs from the object before.
    pub changed: bool,
}

impl ObjectArgs {
    /// Returns the keys of the named objects.
    ///
    /// # Errors
    /// Fails if no object is named, or one cannot be written.
    pub fn keys(&self, session: &Session, verb: &str) -> Result<Vec<Key>, Failure> {
        if !self.files.filename.is_empty() {
            let (mut keys, mut failures) = (Vec::new(), Vec::new());
            for document in self.files.documents(verb)? {
                match document.identify(session) {
                    Ok((_, key)) => keys.push(key),
                    Err(failure) => failures.push(failure),
                }
            }
            return Failure::combine(failures).map(|()| keys);
        }
        let targets = Targets::parse(&self.objects)?;
        if targets.is_empty() {
            return Err(targets::no_resources_failure());
        }
        if targets.named.is_empty() {
            return Err(Failure::local("resource(s) were provided, but no name was specified"));
        }
        let key_of = |(resource, name): &(&'static Resource, String)| -> Result<Key, Failure> {
            if resource.rendered_from().is_some() && manifest::record_of_slice(name).is_some() {
                return Err(Failure::local(format!(
                    "the EndpointSlice {name:?} is derived; change its Service, pods or Endpoints instead"
                )));
            }
            Ok(Key::new(resource.must_be_stored()?.kind, session.namespace.as_str(), name))
        };
        targets.named.iter().map(key_of).collect()
    }

    /// Replaces an object with the result of `change` on its current manifest. If that result has another
    /// `resourceVersion`, it is a precondition.
    ///
    /// # Errors
    /// Fails if `change` fails or names another object, or if a request is rejected.
    pub async fn modify(
        &self,
        session: &Session,
        key: &Key,
        args: &WriteArgs,
        change: impl Fn(&Value) -> Result<Value, Failure>,
    ) -> Result<Modified, Failure> {
        let writer = ManifestWriter { session, mode: WriteMode::Replace, args, subresource: self.subresource };
        let resource = Resource::from_kind(key.kind);
        let mut attempt = 1;
        loop {
            let live = read(session, key).await?;
            let mut value = change(&live)?;
            check_identity(&live, &value)?;
            let version = str_at(&live, "/metadata/resourceVersion");
            if value["metadata"]["resourceVersion"].as_str().is_none_or(str::is_empty) {
                value["metadata"]["resourceVersion"] = version.into();
            }
            let can_retry = attempt < MAX_ATTEMPTS && str_at(&value, "/metadata/resourceVersion") == version;
            if args.dry_run != DryRun::Client {
                match writer.send(&value).await {
                    Ok(response) => {
                        print_warnings(&response.warnings);
                        value = editable_manifest(response.object.unwrap_or_default());
                    }
                    Err(failure) if failure.is_conflict() && can_retry => {
                        attempt += 1;
                        continue;
                    }
                    Err(failure) => return Err(failure),
                }
            }
            return Ok(Modified { changed: value != live, object: DisplayObject { resource, value } });
        }
    }
}

/// Returns the current manifest of an object.
///
/// # Errors
/// Fails if the request fails, with `NotFound` if the object does not exist.
pub async fn read(session: &Session, key: &Key) -> Result<Value, Failure> {
    session.get_object(key).await.map(editable_manifest)
}

/// Reads a patch file or an edited file.
///
/// # Errors
/// Fails if the file cannot be read, is too large or is not text.
pub fn read_text(path: &Path) -> Result<String, Failure> {
    File::open(path)
        .and_then(|file| text::read(file, MAX_TEXT_BYTES))
        .map_err(|error| Failure::local(format!("error reading {}: {error}", path.display())))
}

fn editable_manifest(mut object: Object) -> Value {
    // Writing back the endpoints that come from EndpointSlices would make them outlive their slices.
    if let Some(object::Kind::Endpoints(record)) = &mut object.kind {
        record.endpoints.retain(|endpoint| endpoint.slice.is_empty());
    }
    if let Some(metadata) = object.metadata_mut() {
        metadata.managed_fields.clear();
    }
    manifest::render(&object)
}

/// Rejects a manifest that an update would write to another object.
fn check_identity(live: &Value, changed: &Value) -> Result<(), Failure> {
    let mut pointers = ["/apiVersion", "/kind", "/metadata/name", "/metadata/namespace"].into_iter();
    match pointers.find(|pointer| str_at(live, pointer) != str_at(changed, pointer)) {
        Some(pointer) => Err(Failure::local(format!("{} cannot be changed", pointer[1..].replace('/', ".")))),
        None => Ok(()),
    }
}
