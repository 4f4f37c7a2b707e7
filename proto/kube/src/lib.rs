//! The pure parts of the Kubernetes REST API, shared by the server and the CLI: resource kinds, tables, patches,
//! server-side apply, OpenAPI documents and the protobuf encoding.

pub mod accept;
#[cfg(not(without_compat))]
#[doc(hidden)]
pub mod compat;
pub mod discovery;
pub mod fields;
pub mod kinds;
pub mod openapi;
pub mod patch;
pub mod protobuf;
pub mod schema_cursor;
pub mod table;
pub mod type_errors;
