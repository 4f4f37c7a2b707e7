//! Keeps a member that has forgotten its votes and acknowledgements from voting until it has caught up.
//!
//! `rejoin` brings back a member that has lost its data. `rollback` detects one that runs on an older copy of it.

pub(super) mod rejoin;
pub(super) mod rollback;
