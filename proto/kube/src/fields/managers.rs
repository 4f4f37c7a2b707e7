//! The `metadata.managedFields` list, which records the fields that each manager owns.
//!
//! A manager is identified by its name, operation and subresource, and for updates also by its API version
//! (apimachinery `managedfields/internal/managedfields.go`).
//!
//! Invariants:
//! - The list round-trips through JSON.
//! - Entries are serialized in Kubernetes' order.
//! - A list with an invalid entry is rejected as a whole.

use std::collections::BTreeMap;

use fairlead_proto::model::Invalid;
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::set::FieldSet;

/// Maximum length of a manager name in bytes (apimachinery `FieldManagerMaxLength`).
pub const MAX_MANAGER_NAME_BYTES: usize = 128;

/// Maximum number of update entries per object (apimachinery `DefaultMaxUpdateManagers`). Older entries are merged into
/// one.
pub const MAX_UPDATE_ENTRIES: usize = 10;

/// The manager name of the entry into which old updates are merged.
const ANCIENT_CHANGES_MANAGER: &str = "ancient-changes";

/// The operation through which a manager acquired its fields. The variant order is the sort order of `managedFields`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Server-side apply.
    Apply,
    /// Any other write.
    Update,
}

impl Operation {
    /// Returns the name used in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Apply => "Apply",
            Self::Update => "Update",
        }
    }
}

/// One entry of `managedFields`: a manager and the fields that it owns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagedFieldsEntry {
    /// The manager's name.
    pub manager: String,
    /// The operation through which the manager acquired the fields.
    pub operation: Operation,
    /// The API version that the field paths refer to, such as `apps/v1`.
    pub api_version: String,
    /// The time of the manager's last change, in RFC 3339 format with whole seconds.
    pub time: Option<String>,
    /// The owned fields.
    pub fields: FieldSet,
    /// The subresource that was written, or empty for the main resource.
    pub subresource: String,
}

impl ManagedFieldsEntry {
    /// Returns the manager's identity: name, operation, API version (for updates only) and subresource.
    pub(super) fn manager_id(&self) -> (&str, Operation, &str, &str) {
        let version = if self.operation == Operation::Update { self.api_version.as_str() } else { "" };
        (&self.manager, self.operation, version, &self.subresource)
    }

    fn unix_seconds(&self) -> i64 {
        let time = self.time.as_deref().and_then(|time| time.parse::<Timestamp>().ok());
        time.map_or(0, Timestamp::as_second)
    }

    /// Parses an entry from JSON.
    ///
    /// # Errors
    /// Returns a message that describes the invalid field.
    pub fn from_json(entry: &Value) -> Result<Self, String> {
        let Value::Object(entry) = entry else { return Err("a managed fields entry must be an object".to_owned()) };
        let text = |name: &str| match entry.get(name) {
            None | Some(Value::Null) => Ok(String::new()),
            Some(Value::String(text)) => Ok(text.clone()),
            Some(_) => Err(format!("{name} in a managed fields entry must be a string")),
        };
        let operation = match text("operation")?.as_str() {
            "Apply" => Operation::Apply,
            "Update" => Operation::Update,
            _ => return Err("operation must be `Apply` or `Update`".to_owned()),
        };
        let (api_version, fields_type, manager) = (text("apiVersion")?, text("fieldsType")?, text("manager")?);
        if api_version.is_empty() {
            return Err("apiVersion must not be empty".to_owned());
        }
        if fields_type != "FieldsV1" {
            return Err(format!("invalid fieldsType {fields_type:?} in managed fields entry"));
        }
        if manager.len() > MAX_MANAGER_NAME_BYTES {
            return Err(format!("manager in a managed fields entry must be at most {MAX_MANAGER_NAME_BYTES} bytes"));
        }
        let time = match text("time")?.as_str() {
            "" => None,
            time => {
                let time: Timestamp =
                    time.parse().map_err(|_| format!("{time:?} is not a valid RFC 3339 timestamp"))?;
                Some(time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
            }
        };
        let fields = entry.get("fieldsV1").filter(|fields| !fields.is_null());
        let fields = fields.map_or_else(|| Ok(FieldSet::default()), FieldSet::from_json)?;
        Ok(Self { manager, operation, api_version, time, fields, subresource: text("subresource")? })
    }

    /// Serializes the entry, with its keys in the same order as Kubernetes.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut entry = Map::new();
        let mut insert_nonempty = |name: &str, text: &str| {
            if !text.is_empty() {
                entry.insert(name.to_owned(), json!(text));
            }
        };
        insert_nonempty("manager", &self.manager);
        insert_nonempty("operation", self.operation.as_str());
        insert_nonempty("apiVersion", &self.api_version);
        insert_nonempty("time", self.time.as_deref().unwrap_or_default());
        insert_nonempty("fieldsType", "FieldsV1");
        entry.insert("fieldsV1".to_owned(), self.fields.to_json());
        if !self.subresource.is_empty() {
            entry.insert("subresource".to_owned(), json!(self.subresource));
        }
        Value::Object(entry)
    }
}

/// The entries of an object's `metadata.managedFields`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ManagedFields(pub Vec<ManagedFieldsEntry>);

impl ManagedFields {
    /// Parses an object's `metadata.managedFields`. A missing list is empty, and the later of two entries for the same
    /// manager wins.
    ///
    /// # Errors
    /// Returns an error if the value is not a list or any entry is invalid.
    pub fn from_object(object: &Value) -> Result<Self, String> {
        Self::from_list(object.get("metadata").and_then(|metadata| metadata.get("managedFields")))
    }

    /// Like [`Self::from_object`], given the value of `managedFields`.
    pub(super) fn from_list(list: Option<&Value>) -> Result<Self, String> {
        let entries = match list {
            None | Some(Value::Null) => return Ok(Self::default()),
            Some(Value::Array(entries)) => entries,
            Some(_) => return Err("metadata.managedFields must be a list".to_owned()),
        };
        let entries = entries.iter().map(ManagedFieldsEntry::from_json).collect::<Result<Vec<_>, _>>()?;
        let keyed = |entry: ManagedFieldsEntry| {
            let (manager, operation, version, subresource) = entry.manager_id();
            ((manager.to_owned(), operation, version.to_owned(), subresource.to_owned()), entry)
        };
        let latest: BTreeMap<_, ManagedFieldsEntry> = entries.into_iter().map(keyed).collect();
        let mut managers = Self(latest.into_values().collect());
        managers.sort();
        Ok(managers)
    }

    /// Returns `true` if there are no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Sorts as Kubernetes does: applies before updates, then oldest first, then by name.
    pub(super) fn sort(&mut self) {
        if self.0.len() < 2 {
            return;
        }
        self.0.sort_by_cached_key(|entry| {
            let names = (entry.manager.clone(), entry.api_version.clone(), entry.subresource.clone());
            (entry.operation, entry.unix_seconds(), names)
        });
    }

    /// Serializes the list in Kubernetes' order.
    #[must_use]
    pub fn to_json(mut self) -> Value {
        self.sort();
        Value::Array(self.0.iter().map(ManagedFieldsEntry::to_json).collect())
    }

    /// Removes and returns the entry of the given manager.
    pub(super) fn remove_entry(&mut self, id: (&str, Operation, &str, &str)) -> Option<ManagedFieldsEntry> {
        let index = self.0.iter().position(|entry| entry.manager_id() == id)?;
        Some(self.0.remove(index))
    }

    /// Removes `fields` from every entry, and drops entries that become empty.
    pub(super) fn remove_fields(&mut self, fields: &FieldSet) {
        for entry in &mut self.0 {
            entry.fields.remove_all(fields);
        }
        self.0.retain(|entry| !entry.fields.is_empty());
    }

    /// Merges the oldest update entries of each API version until at most [`MAX_UPDATE_ENTRIES`] remain (apimachinery
    /// `capmanagers.go`). Every version keeps at least one entry, even if that exceeds the limit.
    pub(super) fn cap_updates(&mut self) {
        let is_ancient = |entry: &ManagedFieldsEntry| entry.manager == ANCIENT_CHANGES_MANAGER;
        if self.0.len() <= MAX_UPDATE_ENTRIES && !self.0.iter().any(is_ancient) {
            return;
        }
        let (mut updates, applies): (Vec<ManagedFieldsEntry>, Vec<ManagedFieldsEntry>) =
            std::mem::take(&mut self.0).into_iter().partition(|entry| entry.operation == Operation::Update);
        self.0 = applies;
        updates.sort_by_cached_key(|entry| (entry.unix_seconds(), entry.manager.clone(), entry.subresource.clone()));
        let mut excess = updates.len().saturating_sub(MAX_UPDATE_ENTRIES);
        let mut oldest: BTreeMap<String, ManagedFieldsEntry> = BTreeMap::new();
        for entry in updates {
            match oldest.get_mut(&entry.api_version) {
                None => drop(oldest.insert(entry.api_version.clone(), entry)),
                Some(first)
                    if excess > 0
                        || (entry.manager == ANCIENT_CHANGES_MANAGER && first.manager == ANCIENT_CHANGES_MANAGER) =>
                {
                    first.fields.insert_all(entry.fields);
                    first.time = entry.time;
                    ANCIENT_CHANGES_MANAGER.clone_into(&mut first.manager);
                    first.subresource.clear();
                    excess = excess.saturating_sub(1);
                }
                Some(_) => self.0.push(entry),
            }
        }
        self.0.extend(oldest.into_values());
    }
}

/// Validates a client-supplied manager name (apimachinery `ValidateFieldManager`). An empty name means unset and is
/// valid.
///
/// # Errors
/// Returns an error for `fieldManager` if the name is too long or contains an unprintable character.
pub fn validate_manager_name(name: &str) -> Result<(), Invalid> {
    if name.len() > MAX_MANAGER_NAME_BYTES {
        return Err(Invalid::too_long("fieldManager", MAX_MANAGER_NAME_BYTES));
    }
    match name.char_indices().find(|(_, char)| !is_printable(*char)) {
        Some((index, char)) => {
            let reason = format!("invalid character U+{:04X} (at position {index})", u32::from(char));
            Err(Invalid::invalid("fieldManager", name, &reason))
        }
        None => Ok(()),
    }
}

fn is_printable(char: char) -> bool {
    char == ' ' || !(char.is_control() || char.is_whitespace())
}

/// Returns the manager name for a request: `field_manager` if set, otherwise the `User-Agent` up to its first slash
/// (apiserver `managerOrUserAgent`).
#[must_use]
pub fn resolve_manager_name(field_manager: &str, user_agent: &str) -> String {
    if !field_manager.is_empty() {
        return field_manager.to_owned();
    }
    let mut name = String::new();
    for char in user_agent.split('/').next().unwrap_or_default().chars().filter(|char| is_printable(*char)) {
        if name.len() + char.len_utf8() > MAX_MANAGER_NAME_BYTES {
            break;
        }
        name.push(char);
    }
    name
}
