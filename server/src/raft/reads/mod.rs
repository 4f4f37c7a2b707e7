//! Linearizable reads.
//!
//! `read` serves readers in batched ReadIndex rounds. A follower asks the leader for each index on its `read_stream`.

pub(super) mod read;
mod read_stream;
