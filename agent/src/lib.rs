//! The agent of one node. It keeps the kernel's rules in line with the cluster's Services, and reports the node's pods.
//!
//! [`sync`] applies the servers' deltas to the view in `cluster`. `services` brings the kernel to that view: [`plan`]
//! alone decides what the rules are, and [`kernel`] installs them. `pods` looks after the node's own pods,
//! `load_balancer` attracts the traffic of LoadBalancer addresses, and `failover` finds the hosts that must lose theirs.
//!
//! The header of each folder says which others it may use, and the `tidy` test checks that.
//!
//! Invariant: losing the servers, or stopping or restarting the agent, removes no rule.

mod cluster;
#[cfg(not(without_compat))]
mod compat;
pub mod config;
pub mod diagnostics;
mod dns;
mod error;
mod failover;
pub mod host;
#[doc(hidden)]
pub mod internal;
pub mod kernel;
mod load_balancer;
mod packet;
mod pods;
mod run;
mod runtime;
mod services;
pub mod sync;

use fairlead_agent_plan::internal::packet_path;
use fairlead_proto::internal::failover_timers;

pub use config::{Config, DnsListen, DnsOptions, Mode, RunOptions, Security};
pub use dns::saved_members;
pub use error::AgentError;
pub use fairlead_agent_plan as plan;
pub use kernel::linux::child::system_command;
pub use load_balancer::address_hook::AddressHook;
pub use pods::network::{EngineSettings, forget_engine_network, remove_unused_bridges};
pub use pods::policy::HostPolicy;
pub use run::feature_trial::unsupported_features;
pub use run::modes::{clean, resolve as resolve_mode};
pub use run::{cleanup, run, run_dns_standby, run_with};
pub use services::traffic::TrafficHandle;

// Other crates know these modules by their own names.
pub use cluster::{server_link, view};
pub use failover::{host_monitor, shutdown};
pub use load_balancer::announce;
pub use pods::{readiness as probe, workload};
pub use runtime::metrics;
pub use services::{health_check_port as health, outlier, reconcile};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::*;
