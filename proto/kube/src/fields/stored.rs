//! Reads and writes `managedFields` as the JSON text in which it is stored.
//!
//! Every write over the REST API does both, and the list is often larger than its object. These functions give the same
//! results as those for [`serde_json::Value`], without building one.

use std::fmt;

use serde::de::{Error as _, MapAccess, Visitor};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::managers::{ManagedFields, ManagedFieldsEntry, Operation};
use super::set::{FieldSet, PathElement};

impl ManagedFields {
    /// Parses the result of [`Self::into_stored`]. Any other text counts as an empty list.
    #[must_use]
    pub fn from_stored(text: &str) -> Self {
        let entries: Vec<StoredEntry<Subtree>> = serde_json::from_str(text).unwrap_or_default();
        Self(entries.into_iter().map(StoredEntry::into_entry).collect())
    }

    /// Serializes the list in Kubernetes' order.
    #[must_use]
    pub fn into_stored(mut self) -> String {
        self.sort();
        let entries: Vec<_> = self.0.into_iter().map(StoredEntry::from_entry).collect();
        // Serializing cannot fail, because all keys are strings.
        serde_json::to_string(&entries).unwrap_or_default()
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredEntry<Fields> {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    manager: String,
    operation: StoredOperation,
    api_version: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    time: Option<String>,
    fields_type: FieldsType,
    fields_v1: Fields,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    subresource: String,
}

#[derive(Serialize, Deserialize)]
enum StoredOperation {
    Apply,
    Update,
}

#[derive(Serialize, Deserialize)]
enum FieldsType {
    FieldsV1,
}

impl StoredEntry<Subtree> {
    fn into_entry(self) -> ManagedFieldsEntry {
        let Self { manager, api_version, time, subresource, fields_v1, operation, .. } = self;
        let operation = match operation {
            StoredOperation::Apply => Operation::Apply,
            StoredOperation::Update => Operation::Update,
        };
        ManagedFieldsEntry { manager, operation, api_version, time, fields: fields_v1.below, subresource }
    }

    fn from_entry(entry: ManagedFieldsEntry) -> Self {
        let ManagedFieldsEntry { manager, operation, api_version, time, fields, subresource } = entry;
        let operation = match operation {
            Operation::Apply => StoredOperation::Apply,
            Operation::Update => StoredOperation::Update,
        };
        let fields_v1 = Subtree { below: fields, is_member: false };
        Self { manager, operation, api_version, time, fields_type: FieldsType::FieldsV1, fields_v1, subresource }
    }
}

/// One object of a `FieldsV1` value.
struct Subtree<Set = FieldSet> {
    below: Set,
    /// Whether the field itself is in the set.
    is_member: bool,
}

impl<Set: std::borrow::Borrow<FieldSet>> Serialize for Subtree<Set> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (set, empty) = (self.below.borrow(), FieldSet::default());
        let mut map = serializer.serialize_map(None)?;
        if self.is_member && !set.is_empty() {
            map.serialize_entry(".", &Subtree { below: &empty, is_member: false })?;
        }
        let mut elements: Vec<&PathElement> = set.members.iter().chain(set.children.keys()).collect();
        elements.sort();
        elements.dedup();
        for element in elements {
            let (below, is_member) = (set.children.get(element).unwrap_or(&empty), set.members.contains(element));
            map.serialize_entry(&element.render(), &Subtree { below, is_member })?;
        }
        map.end()
    }
}

impl<'de> Deserialize<'de> for Subtree {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self { below: FieldSet::default(), is_member: false })
    }
}

impl<'de> Visitor<'de> for Subtree {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a fieldsV1 object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((key, child)) = map.next_entry::<String, Self>()? {
            if key == "." {
                self.is_member = true;
                continue;
            }
            let Some(element) = PathElement::parse(&key).map_err(A::Error::custom)? else { continue };
            if child.below.is_empty() {
                self.below.members.insert(element);
                continue;
            }
            if child.is_member {
                self.below.members.insert(element.clone());
            }
            self.below.insert_child(element, child.below);
        }
        Ok(self)
    }
}
