//! Names of earlier releases that have changed since, kept for programs written against them.
#![allow(missing_docs, clippy::all)]

mod methods;
pub mod table;
pub(crate) mod table_by_kind;
