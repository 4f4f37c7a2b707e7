//! What only Fairlead's own crates need. It is not offered to other programs, and can change in any release.

use super::table;
use crate::v1::{Kind, ObjectMeta};

/// Returns the lowest machine version that accepts all annotations of an object.
#[must_use]
pub fn required_version(kind: Kind, metadata: &ObjectMeta) -> u32 {
    let present = table::of_kind(kind).filter(|annotation| metadata.annotations.contains_key(annotation.name));
    present.map(|annotation| annotation.version).max().unwrap_or(1)
}
