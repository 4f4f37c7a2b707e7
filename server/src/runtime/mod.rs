//! Building blocks without cluster logic: time, latencies, alarms, blocking calls, metric handles and trace contexts.

pub mod alarms;
pub(crate) mod beat;
pub(crate) mod blocking;
pub(crate) mod detached;
pub(crate) mod latency;
pub mod metrics;
pub(crate) mod notifier_slot;
pub(crate) mod open_files;
pub(crate) mod poll_on_wake;
pub(crate) mod starvation;
pub mod time;
pub mod trace_contexts;
pub(crate) mod turn;
