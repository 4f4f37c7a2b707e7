//! Building blocks without cluster logic: time, latencies, alarms, metric handles and trace contexts.

pub mod alarms;
pub(crate) mod latency;
pub mod metrics;
pub(crate) mod poll_on_wake;
pub mod time;
pub mod trace_contexts;
