//! The authoritative DNS server for the cluster zone and for reverse lookups of ClusterIPs.
//!
//! - `source` defines [`ZoneSource`], the cluster state that answers are computed from.
//! - `zone` and `reverse` parse names.
//! - `answer` looks a name up in the state, using `backends` for the data of one Service.
//! - `message` decodes requests and encodes responses.
//! - `serve` chooses the snapshot to answer from.
//! - `listen` owns the sockets.
//!
//! All but the last two are pure.
//!
//! Each query is answered from one snapshot that includes every write acknowledged before the query arrived. Without a
//! quorum, [`StalePolicy`] decides whether it fails or is answered from the local snapshot and marked stale.

pub mod answer;
mod backends;
mod compat;
#[cfg(test)]
mod fixtures;
mod listen;
pub mod message;
mod reverse;
mod serve;
mod server;
mod source;
pub mod zone;

pub use serve::{Config, DnsError, LocalFn, ReadFailed, ReadFn, StalePolicy};
pub use server::Server;
pub use source::ZoneSource;
