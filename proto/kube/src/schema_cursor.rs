//! A cursor into Kubernetes' OpenAPI definitions, for looking up fields, list items and merge strategies.
//!
//! Definitions are OpenAPI schemas in JSON, keyed by name (`io.k8s.api.core.v1.Service`). A `$ref`, on its own or
//! inside an `allOf`, is resolved by its last path segment.

use serde_json::{Map, Value};

/// OpenAPI schemas, keyed by definition name.
pub type Definitions = Map<String, Value>;

/// How a list merges in server-side apply (`x-kubernetes-list-type`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListType<'a> {
    /// The list is owned and replaced as a whole.
    Atomic,
    /// The list holds unique scalars.
    Set,
    /// The list holds objects that are identified by these key fields.
    Map(Vec<&'a str>),
}

/// A position in an object's OpenAPI schema, with references resolved.
#[derive(Clone, Copy, Debug)]
pub struct SchemaCursor<'a> {
    definitions: &'a Definitions,
    /// The name of the definition at this position, or `None` for an inline schema.
    name: Option<&'a str>,
    /// The schema as written at this position, which may be a reference.
    declared: &'a Value,
    /// The definition that `declared` refers to, or `declared` itself if it is not a reference.
    resolved: &'a Value,
}

impl<'a> SchemaCursor<'a> {
    /// Returns a cursor at the root of the definition `name`, or `None` if there is no such definition.
    #[must_use]
    pub fn for_definition(definitions: &'a Definitions, name: &str) -> Option<Self> {
        let (name, resolved) = definitions.get_key_value(name)?;
        Some(Self { definitions, name: Some(name), declared: resolved, resolved })
    }

    fn descend(self, declared: &'a Value) -> Self {
        let reference_of = |schema: &'a Value| schema.get("$ref").and_then(Value::as_str);
        let all_of = declared.get("allOf").and_then(Value::as_array).and_then(|all_of| all_of.first());
        let name =
            reference_of(declared).or_else(|| all_of.and_then(reference_of)).and_then(|path| path.rsplit('/').next());
        let resolved = name.and_then(|name| self.definitions.get(name)).unwrap_or(declared);
        Self { definitions: self.definitions, name, declared, resolved }
    }

    /// Returns the name of the definition at this position, such as `io.k8s.api.core.v1.ServicePort`.
    #[must_use]
    pub fn name(self) -> Option<&'a str> {
        self.name
    }

    /// Descends into an object field or map value. Returns `None` if the schema has no such field.
    #[must_use]
    pub fn field(self, name: &str) -> Option<Self> {
        let property = self.resolved.get("properties").and_then(|fields| fields.get(name));
        let additional = || self.resolved.get("additionalProperties").filter(|additional| additional.is_object());
        property.or_else(additional).map(|declared| self.descend(declared))
    }

    /// Descends into the items of a list. Returns `None` if the schema is not a list.
    #[must_use]
    pub fn item(self) -> Option<Self> {
        self.resolved.get("items").map(|declared| self.descend(declared))
    }

    /// Returns the value of a schema keyword such as `type` or `x-kubernetes-list-type`.
    ///
    /// A keyword at this position takes precedence over one in the referenced definition.
    #[must_use]
    pub fn keyword(self, name: &str) -> Option<&'a Value> {
        self.declared.get(name).or_else(|| self.resolved.get(name))
    }

    /// Returns how this list merges in server-side apply. The default is [`ListType::Atomic`].
    #[must_use]
    pub fn list_type(self) -> ListType<'a> {
        match self.keyword("x-kubernetes-list-type").and_then(Value::as_str) {
            Some("set") => ListType::Set,
            Some("map") => {
                let keys = self.keyword("x-kubernetes-list-map-keys").and_then(Value::as_array);
                ListType::Map(keys.into_iter().flatten().filter_map(Value::as_str).collect())
            }
            _ => ListType::Atomic,
        }
    }

    /// Returns `true` if this map or object is owned as a whole (`x-kubernetes-map-type: atomic`).
    #[must_use]
    pub fn is_atomic_map(self) -> bool {
        self.keyword("x-kubernetes-map-type").and_then(Value::as_str) == Some("atomic")
    }

    /// Returns the field that identifies this list's items in a strategic merge patch (`x-kubernetes-patch-merge-key`).
    ///
    /// Returns `None` if the items are scalars or if a patch replaces the list.
    #[must_use]
    pub fn merge_key(self) -> Option<&'a str> {
        self.keyword("x-kubernetes-patch-merge-key").and_then(Value::as_str)
    }

    /// Returns `true` if the comma-separated `x-kubernetes-patch-strategy` includes `strategy`, which is `merge`,
    /// `replace` or `retainKeys`.
    #[must_use]
    pub fn has_strategy(self, strategy: &str) -> bool {
        let strategies = self.keyword("x-kubernetes-patch-strategy").and_then(Value::as_str).unwrap_or_default();
        strategies.split(',').any(|candidate| candidate == strategy)
    }
}
