//! Checks manifests against the Kubernetes schema. A field is unknown if the kind's schema type ignores it.

use crate::model::Invalid;
use crate::model::kinds::stored_kinds;
use crate::v1::Kind;
use serde::de::DeserializeOwned;
use serde_ignored::Path;
use serde_json::Value;

/// The schema types that the table of kinds names.
mod api {
    pub(super) use crate::manifest::fairlead_kinds as fairlead;
    pub(super) use k8s_openapi::api::{core, discovery};
}

/// Maximum number of fields in a document for which a type error is located. The search decodes the document once per
/// candidate field.
const MAX_SEARCHED_FIELDS: usize = 1_000;

/// Returns the paths of the fields that are not in the schema of `kind`.
///
/// # Errors
/// Returns the problem if a field has the wrong type.
pub fn unknown_fields(kind: Kind, manifest: &Value) -> Result<Vec<String>, Invalid> {
    macro_rules! check_by_kind {
        ($($kind:ident, $accessor:ident, $($schema:ident)::+ { $($fields:tt)* })*) => {
            match kind {
                Kind::Unspecified => Ok(Vec::new()),
                $(Kind::$kind => ignored_fields::<api::$($schema)::+>(manifest),)*
            }
        };
    }
    stored_kinds!(check_by_kind)
}

fn ignored_fields<T: DeserializeOwned>(manifest: &Value) -> Result<Vec<String>, Invalid> {
    let mut ignored = Vec::new();
    let result: Result<T, _> = serde_ignored::deserialize(manifest, |path| {
        let mut text = String::new();
        write_path(&path, &mut text);
        ignored.push(text);
    });
    result.map(|_| ignored).map_err(|error| type_error::<T>(manifest, &error.to_string()))
}

/// Appends `path` in Kubernetes notation, such as `spec.ports[0].portz`.
fn write_path(path: &Path<'_>, text: &mut String) {
    match path {
        Path::Root => {}
        Path::Seq { parent, index } => {
            write_path(parent, text);
            text.push_str(&format!("[{index}]"));
        }
        Path::Map { parent, key } => {
            write_path(parent, text);
            if !text.is_empty() {
                text.push('.');
            }
            text.push_str(key);
        }
        Path::Some { parent } | Path::NewtypeStruct { parent } | Path::NewtypeVariant { parent } => {
            write_path(parent, text);
        }
    }
}

fn type_error<T: DeserializeOwned>(manifest: &Value, message: &str) -> Invalid {
    let path =
        if count_fields(manifest) > MAX_SEARCHED_FIELDS { String::new() } else { locate_type_error::<T>(manifest) };
    let field = if path.is_empty() { "<document>".to_owned() } else { path };
    Invalid::wrong_type(field, message)
}

/// Returns the path of the field that has the wrong type, which serde_json does not report. It is the field whose
/// removal lets the document decode. If several fields are wrong, returns their common ancestor, which is empty for the
/// root.
fn locate_type_error<T: DeserializeOwned>(manifest: &Value) -> String {
    let decodes = |value: Value| T::deserialize(value).is_ok();
    let (mut path, mut pointer) = (String::new(), String::new());
    while let Some(inner) = manifest.pointer(&pointer) {
        let names: Vec<String> = match inner {
            Value::Object(map) => map.keys().cloned().collect(),
            Value::Array(list) => (0..list.len()).map(|index| index.to_string()).collect(),
            _ => Vec::new(),
        };
        let culprit = names.into_iter().find(|name| {
            let mut candidate = manifest.clone();
            match candidate.pointer_mut(&pointer) {
                Some(Value::Object(map)) => drop(map.remove(name)),
                Some(Value::Array(list)) => drop(name.parse::<usize>().map(|index| list.remove(index))),
                _ => {}
            }
            decodes(candidate)
        });
        let Some(name) = culprit else { break };
        match inner {
            Value::Array(_) => path.push_str(&format!("[{name}]")),
            _ if path.is_empty() => path.push_str(&name),
            _ => path.push_str(&format!(".{name}")),
        }
        pointer.push_str(&format!("/{}", name.replace('~', "~0").replace('/', "~1")));
    }
    path
}

fn count_fields(value: &Value) -> usize {
    match value {
        Value::Object(map) => map.values().map(count_fields).sum::<usize>() + map.len(),
        Value::Array(list) => list.iter().map(count_fields).sum::<usize>() + list.len(),
        _ => 0,
    }
}
