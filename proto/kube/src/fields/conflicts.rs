//! Apply conflicts: fields that a configuration would change but that other managers own.
//!
//! The messages match apimachinery `managedfields/internal/conflict.go`, because clients depend on them.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Value, json};

use super::managers::{ManagedFieldsEntry, Operation};
use super::set::{FieldPath, FieldSet};

/// A field that another manager owns and the configuration would change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The name of the manager that owns the field.
    pub manager: String,
    /// The operation through which the owner acquired the field.
    pub operation: Operation,
    /// The API version that the owner used.
    pub api_version: String,
    /// The time of the owner's last write. Kubernetes does not include it in the message.
    pub time: Option<String>,
    /// The subresource that the owner wrote to, or empty for the main resource.
    pub subresource: String,
    /// The path of the conflicting field.
    pub path: FieldPath,
}

impl Conflict {
    fn describe_owner(&self) -> String {
        let mut text = format!("{:?}", self.manager);
        if !self.subresource.is_empty() {
            text.push_str(&format!(" with subresource {:?}", self.subresource));
        }
        if self.operation == Operation::Update {
            text.push_str(&format!(" using {}", self.api_version));
        }
        text
    }
}

/// The conflicts of one apply request; never empty. Displays as the message of the 409 response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflicts(pub Vec<Conflict>);

impl Conflicts {
    /// Returns the conflicts in the form of a `Status` object's `details.causes`.
    #[must_use]
    pub fn causes(&self) -> Value {
        let cause = |conflict: &Conflict| {
            let (message, field) = (format!("conflict with {}", conflict.describe_owner()), conflict.path.to_string());
            json!({ "reason": "FieldManagerConflict", "message": message, "field": field })
        };
        Value::Array(self.0.iter().map(cause).collect())
    }

    /// Returns one conflict with the manager of `entry` for each path in `fields`.
    pub(super) fn for_entry(entry: &ManagedFieldsEntry, fields: &FieldSet) -> Vec<Conflict> {
        let to_conflict = |path| Conflict {
            manager: entry.manager.clone(),
            operation: entry.operation,
            api_version: entry.api_version.clone(),
            time: entry.time.clone(),
            subresource: entry.subresource.clone(),
            path,
        };
        fields.paths().into_iter().map(to_conflict).collect()
    }
}

impl fmt::Display for Conflicts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let [conflict] = self.0.as_slice() {
            return write!(
                f,
                "Apply failed with 1 conflict: conflict with {}: {}",
                conflict.describe_owner(),
                conflict.path
            );
        }
        let mut owners: BTreeMap<_, Vec<&Conflict>> = BTreeMap::new();
        for conflict in &self.0 {
            let version = if conflict.operation == Operation::Update { conflict.api_version.as_str() } else { "" };
            owners
                .entry((&conflict.manager, conflict.operation, version, &conflict.subresource))
                .or_default()
                .push(conflict);
        }
        let mut lines = Vec::new();
        for (_, conflicts) in owners {
            lines.extend(conflicts.first().map(|conflict| format!("conflicts with {}:", conflict.describe_owner())));
            lines.extend(conflicts.iter().map(|conflict| format!("- {}", conflict.path)));
        }
        write!(f, "Apply failed with {} conflicts: {}", self.0.len(), lines.join("\n"))
    }
}

impl std::error::Error for Conflicts {}
