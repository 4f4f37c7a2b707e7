//! Answers the diagnostic queries of `fairlead dataplane`, `trace`, `connectivity`, `check` and `why`.
//!
//! May use `cluster`, `kernel`, `host`, `services` and `pods`.

pub mod connectivity;
pub mod inspect;
pub mod queries;
pub(crate) mod resolution;

pub use resolution::is_missing_name;
