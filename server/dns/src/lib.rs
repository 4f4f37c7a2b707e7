//! The DNS server of Fairlead's servers and agents. It is authoritative for the cluster zone and forwards other names.
//!
//! - `data` and `service` hold the zone's content, which a [`ZoneSource`] keeps current.
//! - `name` and `reverse` parse names, `lookup` finds their records, and `wire` encodes them.
//! - `message` decodes requests and encodes the other responses, whose records `record_writer` writes.
//! - `barrier` confirms that the zone is current, and `clients` decides who may use recursion.
//! - [`forward`] resolves other names, by default through the [`host_resolvers`].
//! - [`inspect`] lets the host's own tools ask a listener about its upstreams.
//! - `responder` chooses among these for each query, and `listen` owns the sockets.
//!
//! The modules of the first three lines do no IO.
//!
//! By default, an answer reflects every write acknowledged before the query arrived. Without a quorum, [`StalePolicy`]
//! decides whether the query fails or is answered from the last known zone and marked stale.

pub mod answer;
mod barrier;
mod clients;
#[cfg(not(without_compat))]
#[doc(hidden)]
pub mod compat;
mod config;
mod data;
#[cfg(any(test, feature = "fixtures"))]
pub mod exchange;
#[cfg(test)]
mod fixtures;
pub mod forward;
pub mod host_resolvers;
pub mod inspect;
#[doc(hidden)]
pub mod internal;
mod listen;
mod lookup;
pub mod message;
pub mod metrics;
mod name;
mod node_local;
mod record_writer;
mod responder;
mod reverse;
mod server;
mod service;
mod source;
mod wire;
pub mod zone;

pub use config::{Config, Consistency, DnsError, LocalNetworksFn, Options, Role, StalePolicy};
pub use data::ZoneData;
pub use listen::Listeners;
pub use node_local::{COSTLY_READS_HEADER, NODE_LOCAL_ADDRESS, NODE_LOCAL_PORT};
pub use responder::{ShortNames, ShortNamesFn};
pub use server::Server;
pub use service::encode_address;
pub use source::{ReadFailed, SharedZone, ZoneSource};
