//! Looks after the pods on this node, as the kubelet and a network plugin do in Kubernetes.
//!
//! - [`workload`] finds files, systemd units and containers, and registers them as pods.
//! - [`readiness`] runs their probes.
//! - [`network`] connects containers across hosts, and [`policy`] enforces NetworkPolicies.
//!
//! May use `runtime`, `packet`, `cluster`, `kernel`, `host` and `services`.

pub(crate) mod network;
pub(crate) mod open_connections;
pub(crate) mod policy;
pub mod readiness;
pub mod workload;
