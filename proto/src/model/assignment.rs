//! The form in which a Service's address assignments reach agents: one entry of `ServiceItem.annotations`.
//!
//! An agent that does not know the entry keeps it like any other annotation, and so computes the same view digest as
//! the server. The value is a JSON list, in which readers ignore unknown fields.

use crate::json::is_default;
use crate::v1::{AddressAssignment, FormerOwner, ServiceItem, SkippedAddress};
use serde::{Deserialize, Serialize};

/// The key of the entry. It is not a valid annotation name, so no user's annotation can have it.
pub const ITEM_KEY: &str = "fairlead.io/internal/assignments";

#[derive(Serialize, Deserialize)]
#[serde(remote = "AddressAssignment", default = "AddressAssignment::default")]
#[allow(dead_code, reason = "serde requires the skipped fields too")]
struct Entry {
    ip: String,
    pool: String,
    nodes: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    interfaces: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    routed: bool,
    #[serde(skip_serializing_if = "is_default")]
    single_owner: bool,
    #[serde(skip_serializing_if = "is_default")]
    successors: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    generation: u64,
    #[serde(skip_serializing_if = "is_default")]
    probing: bool,
    #[serde(skip_serializing_if = "is_default")]
    conflict: String,
    #[serde(skip_serializing_if = "is_default")]
    former_owner: String,
    #[serde(skip_serializing_if = "Vec::is_empty", with = "former_owners")]
    former_owners: Vec<FormerOwner>,
    #[serde(skip_serializing_if = "is_default")]
    backups: Vec<String>,
    #[serde(skip)]
    skipped: Vec<SkippedAddress>,
    #[serde(skip)]
    never_owned: bool,
    #[serde(skip)]
    last_resort: bool,
    #[serde(skip)]
    services_without_endpoint: Vec<String>,
}

/// Encodes each former owner as a pair of its name and its generation.
mod former_owners {
    use super::{Deserialize as _, FormerOwner};

    pub(super) fn serialize<S: serde::Serializer>(owners: &[FormerOwner], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(owners.iter().map(|owner| (&owner.node, owner.generation)))
    }

    pub(super) fn deserialize<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Vec<FormerOwner>, D::Error> {
        let pairs = Vec::<(String, u64)>::deserialize(deserializer)?;
        Ok(pairs.into_iter().map(|(node, generation)| FormerOwner { node, generation }).collect())
    }
}

/// Returns the value for [`ITEM_KEY`]. Equal assignments give equal values.
#[must_use]
pub fn encode(assignments: &[AddressAssignment]) -> String {
    #[derive(Serialize)]
    struct Borrowed<'a>(#[serde(with = "Entry")] &'a AddressAssignment);
    // Serializing strings, numbers and booleans cannot fail.
    serde_json::to_string(&assignments.iter().map(Borrowed).collect::<Vec<_>>()).unwrap_or_default()
}

/// Returns the assignments of a Service. Empty if it has none, or if the value is malformed.
#[must_use]
pub fn from_item(item: &ServiceItem) -> Vec<AddressAssignment> {
    #[derive(Deserialize)]
    struct Owned(#[serde(with = "Entry")] AddressAssignment);
    let entries = item.annotations.get(ITEM_KEY).and_then(|value| serde_json::from_str::<Vec<Owned>>(value).ok());
    entries.into_iter().flatten().map(|Owned(assignment)| assignment).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(value: &str) -> ServiceItem {
        ServiceItem { annotations: [(ITEM_KEY.to_owned(), value.to_owned())].into(), ..ServiceItem::default() }
    }

    #[test]
    fn assignments_round_trip() {
        let layer2 = AddressAssignment {
            ip: "192.0.2.200".into(),
            pool: "lan".into(),
            nodes: vec!["n1".into()],
            ..AddressAssignment::default()
        };
        assert_eq!(encode(std::slice::from_ref(&layer2)), r#"[{"ip":"192.0.2.200","pool":"lan","nodes":["n1"]}]"#);
        let routed = AddressAssignment { interfaces: vec!["a\",b".into()], routed: true, ..layer2.clone() };
        let both =
            [AddressAssignment { successors: vec!["n2".into()], generation: 7, probing: true, ..layer2 }, routed];
        assert_eq!(from_item(&item(&encode(&both))), both);
    }

    #[test]
    fn ignores_unknown_fields_and_malformed_values() {
        assert_eq!(from_item(&item(r#"[{"ip":"192.0.2.200","later":1}]"#))[0].ip, "192.0.2.200");
        for value in ["", "[", "{}", "[1]"] {
            assert_eq!(from_item(&item(value)), [], "{value}");
        }
        assert_eq!(from_item(&ServiceItem::default()), []);
    }
}
