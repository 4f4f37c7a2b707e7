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

use crate::accept::Version;
use fairlead_proto::v1::Kind;
use serde_json::{Map, Value, json};

pub use age::{age, human_duration};
pub use columns::{Column, column_list, columns};
pub use node::roles;

/// The kind of object that a table displays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Of {
    /// Namespaces.
    Namespace,
    /// Nodes.
    Node,
    /// Pods.
    Pod,
    /// Services.
    Service,
    /// Legacy v1 Endpoints.
    Endpoints,
    /// Events.
    Event,
    /// EndpointSlices.
    EndpointSlice,
    /// Leases.
    Lease,
    /// ServiceCIDRs.
    ServiceCidr,
    /// IPAddresses.
    IpAddress,
}

impl Of {
    /// Returns the table that shows objects of a stored kind.
    #[must_use]
    pub fn stored(kind: Kind) -> Self {
        match kind {
            Kind::Namespace | Kind::Unspecified => Self::Namespace,
            Kind::Node => Self::Node,
            Kind::Pod => Self::Pod,
            Kind::Service => Self::Service,
            Kind::Endpoints => Self::Endpoints,
            Kind::Event => Self::Event,
            Kind::EndpointSlice => Self::EndpointSlice,
        }
    }
}

/// How much of its object each row includes in addition to the cells (the `includeObject` parameter).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Include {
    /// No object.
    None,
    /// The object's metadata, as `PartialObjectMetadata`.
    #[default]
    Metadata,
    /// The full object.
    Object,
}

impl Include {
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

/// Options for [`render_table`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Shape {
    /// The table's metadata: `resourceVersion`, plus `continue` and `remainingItemCount` for a list.
    pub metadata: Value,
    /// How much of its object each row includes.
    pub include: Include,
    /// Omits the column definitions, as every watch event after the first does.
    pub without_columns: bool,
    /// The requested `meta.k8s.io` version.
    pub version: Version,
    /// The time that ages are relative to, in seconds since the Unix epoch.
    pub now: i64,
}

/// Renders `objects` as a table.
#[must_use]
pub fn table<'a>(of: Of, objects: impl Iterator<Item = &'a Value>, shape: Shape) -> Value {
    let how = (shape.include, shape.version, shape.now);
    let rows = objects.map(|object| full_row(of, object, how)).collect();
    json!({
        "kind": "Table",
        "apiVersion": shape.version.api_version(),
        "metadata": if shape.metadata.is_null() { json!({}) } else { shape.metadata },
        "columnDefinitions": if shape.without_columns { Value::Null } else { columns(of) },
        "rows": Value::Array(rows),
    })
}

/// Renders an object's row: its cells, any row conditions, and the included object. `now` is in seconds since the Unix
/// epoch.
#[must_use]
pub fn full_row(of: Of, object: &Value, (include, version, now): (Include, Version, i64)) -> Value {
    let mut full = Map::new();
    full.insert("cells".to_owned(), row(of, object, now).into());
    if of == Of::Pod
        && let Some(conditions) = pod::conditions(object)
    {
        full.insert("conditions".to_owned(), conditions);
    }
    let shown = match include {
        Include::None => Value::Null,
        Include::Metadata => partial(object, version),
        Include::Object => object.clone(),
    };
    full.insert("object".to_owned(), shown);
    Value::Object(full)
}

/// Returns the cells of an object's row, one for each column.
#[must_use]
pub fn row(of: Of, object: &Value, now: i64) -> Vec<Value> {
    match of {
        Of::Namespace => node::namespace(object, now),
        Of::Node => node::node(object, now),
        Of::Pod => pod::pod(object, now),
        Of::Service => network::service(object, now),
        Of::Endpoints => network::endpoints(object, now),
        Of::Event => event::event(object, now),
        Of::EndpointSlice => network::endpoint_slice(object, now),
        Of::Lease => node::lease(object, now),
        Of::ServiceCidr => network::service_cidr(object, now),
        Of::IpAddress => network::ip_address(object, now),
    }
}

/// Returns an object's metadata as `PartialObjectMetadata`.
#[must_use]
pub fn partial(object: &Value, version: Version) -> Value {
    let metadata = object.get("metadata").cloned().unwrap_or_else(|| json!({}));
    json!({"kind": "PartialObjectMetadata", "apiVersion": version.api_version(), "metadata": metadata})
}

const NONE: &str = "<none>";

/// Returns the value at `path`, or null if it is missing.
fn at<'a>(object: &'a Value, path: &[&str]) -> &'a Value {
    const NULL: &Value = &Value::Null;
    path.iter().fold(object, |value, key| value.get(key).unwrap_or(NULL))
}

/// Returns the string at `path`, or an empty string if it is missing.
fn text<'a>(object: &'a Value, path: &[&str]) -> &'a str {
    at(object, path).as_str().unwrap_or_default()
}

/// Returns the string at `path`, or `fallback` if it is missing or empty.
fn text_or<'a>(object: &'a Value, path: &[&str], other: &'a str) -> &'a str {
    Some(text(object, path)).filter(|text| !text.is_empty()).unwrap_or(other)
}

fn number(object: &Value, path: &[&str]) -> i64 {
    at(object, path).as_i64().unwrap_or_default()
}

/// Returns the array at `path`, or an empty slice if it is missing.
fn list<'a>(object: &'a Value, path: &[&str]) -> &'a [Value] {
    at(object, path).as_array().map_or(&[], Vec::as_slice)
}

/// Returns the strings in the array at `path`.
fn texts<'a>(object: &'a Value, path: &[&str]) -> Vec<&'a str> {
    list(object, path).iter().filter_map(Value::as_str).collect()
}

fn name(object: &Value) -> Value {
    text(object, &["metadata", "name"]).into()
}

/// Returns the cell that shows an object's age.
fn created(object: &Value, now: i64) -> Value {
    age(text(object, &["metadata", "creationTimestamp"]), now).into()
}

/// Returns the status of the condition of this type, or an empty string if there is none.
fn condition<'a>(object: &'a Value, of: &str) -> &'a str {
    let found = list(object, &["status", "conditions"]).iter().find(|condition| text(condition, &["type"]) == of);
    found.map_or("", |condition| text(condition, &["status"]))
}

#[cfg(test)]
mod tests;
