//! What this node knows about the rest of the cluster.
//!
//! - [`view`] has what the servers have sent: Services, endpoints, nodes and policies.
//! - [`host_table`] has what the node has found out itself, by pinging other hosts.
//! - [`server_link`] lets a task tell the servers something.
//!
//! May use `runtime` and `packet`.

pub(crate) mod host_table;
pub mod server_link;
pub mod view;
