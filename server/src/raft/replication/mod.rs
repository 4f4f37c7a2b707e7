//! Carries openraft's entries, heartbeats, votes and snapshots to the other members.
//!
//! `network` is openraft's network layer, and `messages` has its encodings. A leader sends entries on an `append_stream`
//! and heartbeats on a `heartbeat_stream`, which `heartbeat` answers. `progress` decides whether the entries are getting
//! through to a quorum.

mod append_stream;
mod heartbeat;
mod heartbeat_stream;
pub(super) mod messages;
pub(super) mod network;
pub(super) mod progress;
