//! Leads the connections that pass this node to the endpoints of their Services.
//!
//! - [`reconcile`] keeps the data plane's rules in line with the view.
//! - [`outlier`] ejects the endpoints that fail for this node's clients, and [`reset`] ends their connections.
//! - [`traffic`] counts connections. Its rules and those of `outlier` are in the [`shared_table`].
//! - That table also retries refused connections, and [`patience`] tells it for how long.
//! - [`health_check_port`] tells outside load balancers whether this node has endpoints.
//!
//! May use `runtime`, `packet`, `cluster`, `kernel` and `host`.

pub mod health_check_port;
pub mod outlier;
pub(crate) mod patience;
pub mod reconcile;
pub(crate) mod reset;
pub(crate) mod shared_table;
pub(crate) mod traffic;
