//! The settings of a DNS server, and the errors that stop it.

use crate::forward::ForwardConfig;
use crate::zone::BadZone;
use ipnet::IpNet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

/// How queries are answered when there is no quorum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StalePolicy {
    /// Answer from the local snapshot, with a TTL of 0 and marked stale, for up to [`Config::max_stale`].
    #[default]
    ServeStale,
    /// Answer with SERVFAIL.
    Strict,
}

/// Configuration of the DNS server.
#[derive(Clone, Debug)]
pub struct Config {
    /// The listen address, for both UDP and TCP.
    pub listen: SocketAddr,
    /// The zone, e.g. `cluster.local`.
    pub zone: String,
    /// The TTL of answers, in seconds.
    pub ttl_seconds: u32,
    /// How queries are answered without a quorum.
    pub stale: StalePolicy,
    /// The maximum age of the snapshot behind a stale answer. By default there is none, because the nodes' rules do not
    /// expire either.
    pub max_stale: Duration,
}

/// Longer than any outage, and short enough for callers to add it to a time.
const UNLIMITED_AGE: Duration = Duration::from_secs(u32::MAX as u64);

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([0, 0, 0, 0], 53)),
            zone: "cluster.local".to_owned(),
            ttl_seconds: 5,
            stale: StalePolicy::default(),
            max_stale: UNLIMITED_AGE,
        }
    }
}

/// What an answer for the cluster zone reflects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Every write that was acknowledged before the query arrived.
    #[default]
    Linearizable,
    /// The changes that have reached this process.
    Local,
}

/// The part that a DNS server plays for its clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// One of several servers. It does not deny a name from stale data, so that the client asks the next one.
    #[default]
    Server,
    /// A node's own resolver. It denies names from stale data too, because a resolver library tries each search domain
    /// first, and some give up on the first failure.
    Agent,
    /// Like [`Role::Agent`], but receives the queries for [`crate::NODE_LOCAL_ADDRESS`] only while no agent listens.
    Standby,
}

/// Lists the addresses of this host and the networks of its containers. It may block briefly.
pub type LocalNetworksFn = Arc<dyn Fn() -> io::Result<Vec<IpNet>> + Send + Sync>;

/// Settings that were added after release 0.1.0. The default forwards nothing.
#[derive(Clone, Default)]
pub struct Options {
    /// The part that this server plays.
    pub role: Role,
    /// What answers for the cluster zone reflect.
    pub consistency: Consistency,
    /// Where other names are resolved.
    pub forward: ForwardConfig,
    /// Networks whose clients are trusted, in addition to the cluster's and this host's.
    pub allow_recursion: Vec<IpNet>,
    /// Finds this host's networks, whose clients are trusted.
    pub local_networks: Option<LocalNetworksFn>,
}

impl fmt::Debug for Options {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Options")
            .field("role", &self.role)
            .field("consistency", &self.consistency)
            .field("forward", &self.forward)
            .field("allow_recursion", &self.allow_recursion)
            .finish_non_exhaustive()
    }
}

/// An error that prevents the DNS server from starting, or stops it.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    /// The zone is not a valid domain name.
    #[error(transparent)]
    Zone(#[from] BadZone),
    /// A socket could not be bound.
    #[error("can't listen on {address} for DNS ({transport}): {error}{hint}")]
    Bind {
        /// The requested listen address.
        address: SocketAddr,
        /// UDP or TCP.
        transport: &'static str,
        /// The underlying I/O error.
        error: io::Error,
        /// Advice for the operator, appended to the message.
        hint: &'static str,
    },
    /// A socket failed with an unrecoverable error.
    #[error("DNS server on {address} failed: {error}")]
    Socket {
        /// The listen address.
        address: SocketAddr,
        /// The underlying I/O error.
        error: io::Error,
    },
}
