//! The released functions that take a [`TableKind`]. Each forwards to the method of [`Layout`] with the same name.

use crate::accept::MetaVersion;
use crate::table::{IncludeObject, Layout, TableKind, TableOptions};
use serde_json::Value;

pub fn column_definitions(kind: TableKind) -> Value {
    Layout::Kind(kind).column_definitions()
}

pub fn render_table<'a>(kind: TableKind, objects: impl Iterator<Item = &'a Value>, options: TableOptions) -> Value {
    Layout::Kind(kind).render_table(objects, options)
}

pub fn render_row(kind: TableKind, object: &Value, include: IncludeObject, version: MetaVersion, now: i64) -> Value {
    Layout::Kind(kind).render_row(object, include, version, now)
}
