//! Checks manifests against the Kubernetes schema. A field is unknown if the kind's schema type ignores it.

use crate::manifest::typed::{self, FieldError};
use crate::model::Invalid;
use crate::model::kinds::stored_kinds;
use crate::v1::Kind;
use serde::de::DeserializeOwned;
use serde_ignored::Path;
use serde_json::Value;
use std::fmt;

/// The schema types that the table of kinds names.
mod api {
    pub(super) use crate::manifest::fairlead_kinds as fairlead;
    pub(super) use k8s_openapi::api::{apps, autoscaling, coordination, core, discovery, networking, policy, rbac};
}

/// The location of a field in a manifest.
pub struct FieldPath(Vec<Step>);

enum Step {
    Key(String),
    Index(usize),
}

impl FieldPath {
    fn new(path: &Path<'_>) -> Self {
        let (parent, step) = match path {
            Path::Root => return Self(Vec::new()),
            Path::Seq { parent, index } => (parent, Some(Step::Index(*index))),
            Path::Map { parent, key } => (parent, Some(Step::Key(key.clone()))),
            Path::Some { parent } | Path::NewtypeStruct { parent } | Path::NewtypeVariant { parent } => (parent, None),
        };
        let mut path = Self::new(parent);
        path.0.extend(step);
        path
    }

    /// Removes the field from `manifest`.
    pub fn remove_from(&self, manifest: &mut Value) {
        let Some((Step::Key(name), parents)) = self.0.split_last() else { return };
        let parent = parents.iter().try_fold(manifest, |value, step| match step {
            Step::Key(key) => value.get_mut(key),
            Step::Index(index) => value.get_mut(*index),
        });
        if let Some(Value::Object(fields)) = parent {
            fields.remove(name);
        }
    }
}

/// Kubernetes' notation, such as `spec.ports[0].portz`.
impl fmt::Display for FieldPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().enumerate().try_for_each(|(position, step)| match step {
            Step::Key(key) if position == 0 => f.write_str(key),
            Step::Key(key) => write!(f, ".{key}"),
            Step::Index(index) => write!(f, "[{index}]"),
        })
    }
}

/// Returns the paths of the fields that are not in the schema of `kind`.
///
/// # Errors
/// Returns the problem if a field has the wrong type.
pub fn unknown_fields(kind: Kind, manifest: &Value) -> Result<Vec<FieldPath>, Invalid> {
    macro_rules! check_by_kind {
        ($($kind:ident, $($schema:ident)::+ { $($fields:tt)* })*) => {
            match kind {
                Kind::Unspecified => Ok(Vec::new()),
                $(Kind::$kind => ignored_fields::<api::$($schema)::+>(manifest),)*
            }
        };
    }
    stored_kinds!(check_by_kind)
}

fn ignored_fields<T: DeserializeOwned>(manifest: &Value) -> Result<Vec<FieldPath>, Invalid> {
    let mut ignored = Vec::new();
    // A closure has another type for each `T`, so the decoders that the kinds share would be compiled for each of them.
    let record: &mut dyn FnMut(Path<'_>) = &mut |path| ignored.push(FieldPath::new(&path));
    let result: Result<T, _> = serde_ignored::deserialize(manifest, record);
    // Tracking the path costs time, so only a failed manifest is decoded again to locate its error.
    result.map(|_| ignored).map_err(|_| type_error(manifest, typed::deserialize::<T>(manifest).err()))
}

fn type_error(manifest: &Value, error: Option<FieldError>) -> Invalid {
    let Some(FieldError { path, message }) = error else { return Invalid::wrong_type("<document>", "") };
    // The base64 decoder's own messages quote a byte of the value.
    let is_base64 =
        base64_field(manifest).is_some_and(|field| path.split_once('.').is_some_and(|(top, _)| top == field));
    let message = if is_base64 { "must be a base64-encoded string" } else { message.as_str() };
    Invalid::wrong_type(if path.is_empty() { "<document>" } else { path.as_str() }, message)
}

/// Returns the name of the manifest's top-level mapping whose values are base64-encoded, if it has one.
pub fn base64_field(manifest: &Value) -> Option<&'static str> {
    match manifest.get("kind")?.as_str()? {
        "Secret" => Some("data"),
        "ConfigMap" => Some("binaryData"),
        _ => None,
    }
}
