//! Server-side printing: renders objects as the `meta.k8s.io/v1` `Table` that `kubectl get` displays. Pure.
//!
//! Columns and cells match Kubernetes (pkg/printers/internalversion/printers.go); the column descriptions are our own.
//!
//! Invariants: a row has a cell for every column, whichever fields the object lacks, and a table depends only on its
//! arguments.

mod age;
mod columns;
mod event;
mod network;
mod node;
mod pod;
mod policy;
mod record;

use crate::accept::MetaVersion;
use serde_json::{Map, Value, json};

pub use age::{format_age, human_duration};
pub use columns::{Column, Layout, TableKind, column_list, row_cells};
pub use node::format_roles;
pub use record::format_label_selector;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::table_by_kind::*;

/// How much of its object each row includes in addition to the cells (the `includeObject` parameter).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum IncludeObject {
    /// No object.
    None,
    /// The object's metadata, as `PartialObjectMetadata`.
    #[default]
    Metadata,
    /// The full object.
    Object,
}

impl IncludeObject {
    /// Parses the `includeObject` parameter.
    ///
    /// # Errors
    /// For an unknown value, returns Kubernetes' message for the 400 response (endpoints/handlers/response.go).
    pub fn parse(text: &str) -> Result<Self, String> {
        match text {
            "None" => Ok(Self::None),
            "Metadata" | "" => Ok(Self::Metadata),
            "Object" => Ok(Self::Object),
            _ => Err(format!(
                "Unable to convert to Table as requested: includeObject: Invalid value: {text:?}: must be 'Metadata', \
                 'Object', 'None', or empty"
            )),
        }
    }
}

/// Options for [`Layout::render_table`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TableOptions {
    /// The table's metadata: `resourceVersion`, plus `continue` and `remainingItemCount` for a list.
    pub metadata: Value,
    /// How much of its object each row includes.
    pub include: IncludeObject,
    /// Omits the column definitions, as every watch event after the first does.
    pub without_columns: bool,
    /// The requested `meta.k8s.io` version.
    pub version: MetaVersion,
    /// The time that ages are relative to, in seconds since the Unix epoch.
    pub now: i64,
}

impl Layout {
    /// Renders `objects` as a table.
    #[must_use]
    pub fn render_table<'a>(self, objects: impl Iterator<Item = &'a Value>, options: TableOptions) -> Value {
        let rows =
            objects.map(|object| self.render_row(object, options.include, options.version, options.now)).collect();
        json!({
            "kind": "Table",
            "apiVersion": options.version.api_version(),
            "metadata": if options.metadata.is_null() { json!({}) } else { options.metadata },
            "columnDefinitions": if options.without_columns { Value::Null } else { self.column_definitions() },
            "rows": Value::Array(rows),
        })
    }

    /// Renders an object's row: its cells, any row conditions, and the included object. `now` is in seconds since the
    /// Unix epoch.
    #[must_use]
    pub fn render_row(self, object: &Value, include: IncludeObject, version: MetaVersion, now: i64) -> Value {
        let mut fields = Map::new();
        fields.insert("cells".to_owned(), self.row_cells(object, now).into());
        if self == Self::Kind(TableKind::Pod)
            && let Some(conditions) = pod::row_conditions(object)
        {
            fields.insert("conditions".to_owned(), conditions);
        }
        let included = match include {
            IncludeObject::None => Value::Null,
            IncludeObject::Metadata => partial_metadata(object, version),
            IncludeObject::Object => object.clone(),
        };
        fields.insert("object".to_owned(), included);
        Value::Object(fields)
    }
}

/// Returns an object's metadata as `PartialObjectMetadata`.
#[must_use]
pub fn partial_metadata(object: &Value, version: MetaVersion) -> Value {
    let metadata = object.get("metadata").cloned().unwrap_or_else(|| json!({}));
    json!({"kind": "PartialObjectMetadata", "apiVersion": version.api_version(), "metadata": metadata})
}

const NONE: &str = "<none>";

/// Returns the value at `path`, or null if it is missing.
fn value_at<'a>(object: &'a Value, path: &[&str]) -> &'a Value {
    const NULL: &Value = &Value::Null;
    path.iter().fold(object, |value, key| value.get(key).unwrap_or(NULL))
}

/// Returns the string at `path`, or an empty string if it is missing.
fn str_at<'a>(object: &'a Value, path: &[&str]) -> &'a str {
    value_at(object, path).as_str().unwrap_or_default()
}

/// Returns the string at `path`, or `fallback` if it is missing or empty.
fn str_at_or<'a>(object: &'a Value, path: &[&str], fallback: &'a str) -> &'a str {
    Some(str_at(object, path)).filter(|text| !text.is_empty()).unwrap_or(fallback)
}

fn int_at(object: &Value, path: &[&str]) -> i64 {
    value_at(object, path).as_i64().unwrap_or_default()
}

/// Returns the array at `path`, or an empty slice if it is missing.
fn array_at<'a>(object: &'a Value, path: &[&str]) -> &'a [Value] {
    value_at(object, path).as_array().map_or(&[], Vec::as_slice)
}

/// Returns the strings in the array at `path`.
fn strings_at<'a>(object: &'a Value, path: &[&str]) -> Vec<&'a str> {
    array_at(object, path).iter().filter_map(Value::as_str).collect()
}

fn name_cell(object: &Value) -> Value {
    str_at(object, &["metadata", "name"]).into()
}

/// Returns the cell that shows an object's age.
fn age_cell(object: &Value, now: i64) -> Value {
    format_age(str_at(object, &["metadata", "creationTimestamp"]), now).into()
}

/// Returns the status of the condition of this type, or an empty string if there is none.
fn condition_status<'a>(object: &'a Value, condition_type: &str) -> &'a str {
    let found = array_at(object, &["status", "conditions"])
        .iter()
        .find(|condition| str_at(condition, &["type"]) == condition_type);
    found.map_or("", |condition| str_at(condition, &["status"]))
}

#[cfg(test)]
mod tests;
