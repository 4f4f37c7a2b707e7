//! The `cordon` and `uncordon` commands. A cordon is a drain that deletes no pod, so open connections have no time limit.

use super::caller::Caller;
use super::{Drain, parse_targets, undo};
use crate::client::failure::Failure;
use crate::client::targets::Targets;
use crate::options::{GlobalOptions, duration};
use clap::Args;
use fairlead_proto::v1::Kind;
use std::time::Duration;

/// Flags of `cordon`.
#[derive(Args, Debug)]
pub struct CordonArgs {
    /// Names of the hosts
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<String>,
    /// Maximum time to wait for all nodes to program the change; 0 checks once, and a negative value waits up to a week
    #[arg(long, default_value = "30s", value_parser = duration::parse_wait, allow_hyphen_values = true)]
    timeout: Duration,
    /// Cordon even a host that has the last endpoints of a Service
    #[arg(long)]
    force: bool,
}

/// Flags of `uncordon`.
#[derive(Args, Debug)]
pub struct UncordonArgs {
    /// Names of the hosts
    #[arg(value_name = "HOST", required = true)]
    hosts: Vec<String>,
    /// Maximum time to wait for the hosts' pods to be ready, and for all nodes to use them; 0 checks once, and a negative
    /// value waits up to a week
    #[arg(long, default_value = "30s", value_parser = duration::parse_wait, allow_hyphen_values = true)]
    timeout: Duration,
    /// Do not wait for the pods, as when a workload was removed during the drain
    #[arg(long)]
    no_wait: bool,
}

/// Runs `cordon`.
///
/// # Errors
/// Returns every failure that occurred. After an error, new connections may still reach the hosts' pods.
pub async fn cordon(global: &GlobalOptions, args: &CordonArgs) -> Result<(), Failure> {
    let targets = parse_targets(&args.hosts)?;
    let nodes = node_names(&targets)?;
    let caller = &Caller::new(global, &nodes)?;
    let drain = Drain { caller, session: caller.session(), grace: None };
    let leaving = drain.find_pods(&[], &nodes).await?;
    if !args.force {
        drain.require_other_endpoints(&leaving).await?;
    }
    drain.run(&[], &nodes, args.timeout).await.map(drop)
}

/// Runs `uncordon`.
///
/// # Errors
/// Fails if a host does not exist, or its pods do not return in time.
pub async fn uncordon(global: &GlobalOptions, args: &UncordonArgs) -> Result<(), Failure> {
    let targets = parse_targets(&args.hosts)?;
    let nodes = node_names(&targets)?;
    let caller = &Caller::new(global, &nodes)?;
    let drain = Drain { caller, session: caller.session(), grace: None };
    undo::run(&drain, &nodes, undo::Wait { timeout: args.timeout, for_pods: !args.no_wait }).await
}

fn node_names(targets: &Targets) -> Result<Vec<&str>, Failure> {
    if targets.named.is_empty() || targets.named.iter().any(|(resource, _)| resource.kind != Kind::Node) {
        return Err(Failure::local("expected the names of hosts; `fairlead get hosts` lists them"));
    }
    Ok(targets.named.iter().map(|(_, name)| name.as_str()).collect())
}
