//! The node's view of the cluster: shared between tasks, and saved in the state directory.

pub(crate) mod after_boot;
pub(crate) mod pending_reports;
pub(crate) mod records;
pub(crate) mod saver;
pub mod shared;
pub mod store;
pub(crate) mod subscription;
