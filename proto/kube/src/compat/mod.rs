//! Names of release 0.1.0 that have changed since, kept for programs written against it.
#![allow(missing_docs, clippy::all)]

mod methods;
pub mod table;
