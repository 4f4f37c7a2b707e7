//! Derives the cluster's DNS zone from the replicated state, for this server's listener and for the agents.
//!
//! `changes` computes zone updates, [`ReplicatedZone`] applies them as the state advances, and [`NodeDnsService`] streams
//! them. Answering queries is the job of [`fairlead_server_dns`].

pub mod changes;
mod members;
mod replicated;
mod service;

pub use replicated::{ConsensusSource, ReplicatedZone};
pub use service::NodeDnsService;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::dns::*;
