//! The server's top-level error type.

use crate::maintenance::certificates::PkiError;
use crate::raft::StartError;
use fairlead_proto::enroll::EnrollError;
use fairlead_proto::tasks::Ended;
use std::net::SocketAddr;

/// An error that prevents a server from starting, or stops a running one.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// A listener could not be bound.
    #[error(
        "can't listen on {address} for {face}: {error}; is another process using the port? choose another with --listen-{face}"
    )]
    Listen {
        /// The listener's name as in its `--listen-*` flag, such as `grpc`.
        face: &'static str,
        /// The address that could not be bound.
        address: SocketAddr,
        /// The underlying I/O error.
        error: std::io::Error,
    },
    /// The configuration is inconsistent.
    #[error("{0}")]
    Config(String),
    /// Certificates could not be loaded or issued.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// Enrolling with the cluster failed.
    #[error(transparent)]
    Enroll(#[from] EnrollError),
    /// The member cannot join a cluster with its current configuration or data directory.
    #[error("cannot join the cluster: {0}")]
    Join(String),
    /// The audit log could not be opened.
    #[error("failed to open the audit log: {0}")]
    Audit(std::io::Error),
    /// The DNS server could not be started.
    #[error(transparent)]
    Dns(#[from] fairlead_server_dns::DnsError),
    /// Raft or storage failed to start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A background task ended unexpectedly.
    #[error(transparent)]
    Ended(#[from] Ended),
    /// The gRPC reflection service could not be built from its descriptors.
    #[error("failed to set up gRPC reflection: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
}
