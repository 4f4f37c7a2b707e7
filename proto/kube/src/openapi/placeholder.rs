//! The OpenAPI definitions of the kinds that are always empty. They only tell `kubectl explain` why.

use super::definitions::{META_V1_PREFIX, reference};
use crate::kinds::{Kind, kinds};
use serde_json::{Value, json};

/// Returns the definitions by name.
pub(super) fn definitions() -> impl Iterator<Item = (String, Value)> {
    kinds().iter().filter(|kind| kind.is_placeholder()).map(|kind| (kind.definition.to_owned(), definition(kind)))
}

fn definition(kind: &Kind) -> Value {
    // Any content is valid, so that a client that validates manifests goes on to get the server's explanation.
    let unused = json!({ "description": "Not used.", "type": "object", "x-kubernetes-preserve-unknown-fields": true });
    let metadata = reference(&format!("{META_V1_PREFIX}ObjectMeta"));
    json!({
        "description": format!("Fairlead does not store {}. The list is always empty.", kind.plural),
        "type": "object",
        "properties": {
            "apiVersion": { "description": "The API group and version.", "type": "string" },
            "kind": { "description": "The kind of this object.", "type": "string" },
            "metadata": { "description": "Standard object metadata.", "allOf": [metadata] },
            "spec": unused,
            "status": unused,
        },
    })
}
