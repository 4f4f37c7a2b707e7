//! Finds out when traffic has to leave a host.
//!
//! - [`host_monitor`] notices that another host is dead.
//! - [`path_probe`] notices that a running host cannot carry a Service's packets.
//! - [`shutdown`] hands this node's traffic over before it stops.
//!
//! May use `runtime`, `packet`, `cluster`, `kernel`, `host`, `services`, `pods` and `load_balancer`.

pub mod host_monitor;
pub(crate) mod path_probe;
pub mod shutdown;
