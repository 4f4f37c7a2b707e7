//! The node's view of the cluster: shared between tasks, and saved in the state directory.

pub mod shared;
pub mod store;
