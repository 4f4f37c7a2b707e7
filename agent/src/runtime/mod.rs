//! What all tasks need: timers, metrics, local sockets, and ways to cope with a hung disk or a busy host.
//!
//! May use no other folder.

pub(crate) mod disk_worker;
pub(crate) mod last_error;
pub(crate) mod local_socket;
pub mod metrics;
pub(crate) mod overload;
pub(crate) mod timer;
