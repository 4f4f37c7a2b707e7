//! Durable storage: one RocksDB database, whose WAL is shared by the Raft log and the state, plus a file for the latest
//! Raft snapshot. No other module uses `rocksdb`.
//!
//! Invariant: a crash leaves a prefix of the writes. One writer thread performs them in order, so a log entry reaches
//! the WAL before its effects do.

pub mod backup;
pub mod codec;
pub(crate) mod data_dir;
pub(crate) mod data_versions;
pub mod disk;
pub mod encryption;
mod events;
pub mod joined;
pub mod keys;
mod load;
mod log;
pub mod log_size;
mod machine;
mod objects;
mod open;
mod oversized;
pub mod raft_types;
pub mod recover;
pub mod repair;
mod snapshot;
mod snapshot_store;
mod sync_mark;
mod wal_space;
mod writer;

#[cfg(test)]
mod tests;

pub use log::LogStore;
pub(crate) use log::with_batch_bytes;
#[cfg(test)]
pub use machine::DIVERGING_MEMBER_DIR;
pub use machine::{Published, StateMachine};
#[cfg(test)]
pub use open::Database;
pub use open::{Identity, OpenError, OpenTracker, RejoinMarker, Storage};
pub use snapshot::SnapshotFile;
pub use snapshot_store::{IncomingSnapshot, SnapshotStore};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::storage::*;
