//! Errors that prevent an agent from starting, or that stop it.

use crate::cluster::view::store::StateError;
use crate::kernel::KernelError;
use crate::plan::InvalidPrefix;
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::tasks::Ended;

/// An error that prevents the agent from starting, or stops it.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The configuration is invalid.
    #[error("{0}")]
    Config(String),
    /// The chain prefix is invalid.
    #[error(transparent)]
    Prefix(#[from] InvalidPrefix),
    /// The process lacks the privileges to change packet filters. The field names the operation.
    #[error("{0} needs root or the capability CAP_NET_ADMIN: run as root, or with --mode dry-run")]
    Unprivileged(&'static str),
    /// Cleanup was requested while an agent is running, which would restore the rules.
    #[error(
        "an agent is running on this host and would restore the rules; stop it first (systemctl stop fairlead-agent)"
    )]
    Running,
    /// Another program manages iptables chains with the same prefix.
    #[error(
        "{prefix}-SERVICES and related chains are already managed by {owner} on this node; stop it and remove \
             its chains (kube-proxy --cleanup), or choose another prefix with --chain-prefix"
    )]
    Foreign {
        /// The conflicting chain prefix.
        prefix: String,
        /// The likely owner of the chains.
        owner: &'static str,
    },
    /// Reading or programming the kernel failed.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// The state directory is unusable.
    #[error(transparent)]
    State(#[from] StateError),
    /// The node certificate could not be loaded.
    #[error("failed to load the node certificate: {0}")]
    Certificate(#[from] std::io::Error),
    /// A task exited unexpectedly.
    #[error(transparent)]
    Ended(#[from] Ended),
}

pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, AgentError> + Send + 'static,
) -> Result<T, AgentError> {
    match spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(AgentError::Config(error.to_string())),
    }
}
