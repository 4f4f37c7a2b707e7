//! Answers the diagnostic queries of `fairlead dataplane`, `trace` and `connectivity`.

pub mod connectivity;
pub mod inspect;
pub mod queries;
