//! Names of earlier releases that have changed since, kept for programs written against them.
#![allow(missing_docs, clippy::all)]

pub mod message;
mod methods;
pub mod zone;
