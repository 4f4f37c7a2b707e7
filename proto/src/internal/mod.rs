//! Messages that the servers of one cluster exchange and store (`fairlead.internal.v1`).

// The `internal` modules of other crates are hidden as a whole. This one cannot be, because `v1` is released.
#[doc(hidden)]
pub mod failover_timers;
#[doc(hidden)]
pub mod probes;

/// Version 1 of the internal protocol.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod v1 {
    include!(concat!(env!("OUT_DIR"), "/fairlead.internal.v1.rs"));
}
