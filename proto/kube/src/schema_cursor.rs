//! A cursor into Kubernetes' OpenAPI definitions, for looking up fields, list items and merge strategies.
//!
//! Definitions are OpenAPI schemas in JSON, keyed by name (`io.k8s.api.core.v1.Service`). A `$ref`, on its own or
//! inside an `allOf`, is resolved by its last path segment.

use serde_json::{Map, Value};

/// OpenAPI schemas, keyed by definition name.
pub type Definitions = Map<String, Value>;

/// How a list merges in server-side apply (`x-kubernetes-list-type`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum List<'a> {
    /// The list is owned and replaced as a whole.
    Atomic,
    /// The list holds unique scalars.
    Set,
    /// The list holds objects that are identified by these key fields.
    Map(Vec<&'a str>),
}

/// A position in an object's OpenAPI schema, with references resolved.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    definitions: &'a Definitions,
    /// The name of the definition at this position, or `None` for an inline schema.
    name: Option<&'a str>,
    /// The schema as written at this position, which may be a reference.
    said: &'a Value,
    /// The definition that `declared` refers to, or `declared` itself if it is not a reference.
    meant: &'a Value,
}

impl<'a> Place<'a> {
    /// Returns a cursor at the root of the definition `name`, or `None` if there is no such definition.
    #[must_use]
    pub fn of(definitions: &'a Definitions, name: &str) -> Option<Self> {
        let (name, meant) = definitions.get_key_value(name)?;
        Some(Self { definitions, name: Some(name), said: meant, meant })
    }

    fn at(self, said: &'a Value) -> Self {
        let refers = |schema: &'a Value| schema.get("$ref").and_then(Value::as_str);
        let all = said.get("allOf").and_then(Value::as_array).and_then(|all| all.first());
        let name = refers(said).or_else(|| all.and_then(refers)).and_then(|path| path.rsplit('/').next());
        let meant = name.and_then(|name| self.definitions.get(name)).unwrap_or(said);
        Self { definitions: self.definitions, name, said, meant }
    }

    /// Returns the name of the definition at this position, such as `io.k8s.api.core.v1.ServicePort`.
    #[must_use]
    pub fn name(self) -> Option<&'a str> {
        self.name
    }

    /// Descends into an object field or map value. Returns `None` if the schema has no such field.
    #[must_use]
    pub fn field(self, name: &str) -> Option<Self> {
        let own = self.meant.get("properties").and_then(|fields| fields.get(name));
        let any = || self.meant.get("additionalProperties").filter(|any| any.is_object());
        own.or_else(any).map(|said| self.at(said))
    }

    /// Descends into the items of a list. Returns `None` if the schema is not a list.
    #[must_use]
    pub fn item(self) -> Option<Self> {
        self.meant.get("items").map(|said| self.at(said))
    }

    /// Returns the value of a schema keyword such as `type` or `x-kubernetes-list-type`.
    ///
    /// A keyword at this position takes precedence over one in the referenced definition.
    #[must_use]
    pub fn says(self, word: &str) -> Option<&'a Value> {
        self.said.get(word).or_else(|| self.meant.get(word))
    }

    /// Returns how this list merges in server-side apply. The default is [`ListType::Atomic`].
    #[must_use]
    pub fn list(self) -> List<'a> {
        match self.says("x-kubernetes-list-type").and_then(Value::as_str) {
            Some("set") => List::Set,
            Some("map") => {
                let keys = self.says("x-kubernetes-list-map-keys").and_then(Value::as_array);
                List::Map(keys.into_iter().flatten().filter_map(Value::as_str).collect())
            }
            _ => List::Atomic,
        }
    }

    /// Returns `true` if this map or object is owned as a whole (`x-kubernetes-map-type: atomic`).
    #[must_use]
    pub fn is_atomic_map(self) -> bool {
        self.says("x-kubernetes-map-type").and_then(Value::as_str) == Some("atomic")
    }

    /// Returns the field that identifies this list's items in a strategic merge patch (`x-kubernetes-patch-merge-key`).
    ///
    /// Returns `None` if the items are scalars or if a patch replaces the list.
    #[must_use]
    pub fn merge_key(self) -> Option<&'a str> {
        self.says("x-kubernetes-patch-merge-key").and_then(Value::as_str)
    }

    /// Returns `true` if the comma-separated `x-kubernetes-patch-strategy` includes `strategy`, which is `merge`,
    /// `replace` or `retainKeys`.
    #[must_use]
    pub fn has_strategy(self, strategy: &str) -> bool {
        let said = self.says("x-kubernetes-patch-strategy").and_then(Value::as_str).unwrap_or_default();
        said.split(',').any(|one| one == strategy)
    }
}
