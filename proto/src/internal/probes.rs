//! What marks Fairlead's probes. It is not offered to other programs, and can change in any release.

/// The value of `half_open::PROBE_HOP_LIMIT`, for crates that build without the `rpc` feature.
pub const HOP_LIMIT: u8 = 200;
