//! Conversion between manifests (YAML or JSON documents) and protobuf messages. All functions are pure and never panic.
//!
//! Invariants:
//! - `decode(render(o))` equals `o`.
//! - `render(decode(m))` has every field of `m` that is in the Kubernetes schema.
//! - A three-way merge is idempotent.

mod codec;
mod decode;
mod documents;
mod endpoints;
mod merge;
pub mod merge_keys;
mod noted;
mod overlay;
mod render;
mod schema;
mod slices;

pub use decode::{Decoded, decode, decode_merged};
pub use documents::{MAX_DOCUMENT, ManifestError, documents, unopened};
pub use merge::three_way;
pub use noted::Noted;
pub use overlay::{canonical, with_part_of};
pub use render::render;
pub use slices::{record_of_slice, render_slices};

use crate::v1::Kind;

/// Returns the [`Kind`] for the value of a manifest's `kind` field.
#[must_use]
pub fn kind_by_name(name: &str) -> Option<Kind> {
    Kind::ALL.into_iter().find(|kind| kind.title() == name)
}
