//! Listeners, connection limits and the gRPC server that the APIs and the Raft peers share.

pub mod connection_limit;
pub mod grpc;
pub mod listener;
pub mod trace_layer;

use std::time::Duration;

/// Idle time after which a client is sent an HTTP/2 ping, and also the timeout for its reply.
pub(crate) const KEEPALIVE: Duration = Duration::from_secs(10);

/// Maximum size of an HTTP/2 header list, in bytes.
pub(crate) const MAX_HEADERS: u32 = 16 * 1024;
