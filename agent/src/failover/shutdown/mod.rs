//! Hands the node's traffic over to other nodes before the agent stops, unless it is only restarting.
//!
//! | Why the agent stops | What happens first |
//! |---|---|
//! | The host shuts down | Its endpoints are drained, and its LoadBalancer addresses move |
//! | Its systemd unit is stopped | Its LoadBalancer addresses move |
//! | A restart, or an unknown reason | Nothing |
//!
//! At a shutdown, the connections that the host only forwards are reset once all tasks have stopped.
//!
//! Invariant: every other task keeps running during the handover, which takes at most 7 s.

mod reason;

pub use reason::{StopReason, ask_systemd};

use crate::cluster::server_link::ServerLink;
use crate::pods::workload::systemd::Bus;
use fairlead_proto::v1::Leave;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Stops an agent after a handover. Clones stop the same agent, and only the first request counts.
#[derive(Clone, Debug, Default)]
pub struct StopHandle(watch::Sender<Option<Request>>);

#[derive(Clone, Copy, Debug)]
enum Request {
    Terminate,
    HostShutdown,
}

impl StopHandle {
    /// Stops the agent, which asks systemd for the reason.
    pub fn terminate(&self) {
        self.request(Request::Terminate);
    }

    /// Stops the agent as for a shutdown of its host.
    pub fn shut_down_host(&self) {
        self.request(Request::HostShutdown);
    }

    /// Returns whether the agent stops because its host shuts down, as requested or as systemd has said.
    pub(crate) fn is_host_shutdown(&self) -> bool {
        matches!(*self.0.borrow(), Some(Request::HostShutdown))
    }

    fn request(&self, request: Request) {
        self.0.send_modify(|first| *first = first.or(Some(request)));
    }
}

/// Waits for a request on `stop`, hands over, and then cancels `cancel`. Returns early if that is cancelled otherwise.
pub(crate) async fn run(stop: StopHandle, bus: Bus, link: ServerLink, cancel: CancellationToken) {
    cancel.run_until_cancelled(hand_over(&stop, &bus, &link)).await;
    cancel.cancel();
}

async fn hand_over(stop: &StopHandle, bus: &Bus, link: &ServerLink) {
    let request = stop.0.subscribe().wait_for(Option::is_some).await.ok().and_then(|request| *request);
    let reason = match request {
        Some(Request::HostShutdown) => StopReason::HostShutdown,
        _ => ask_systemd(bus).await,
    };
    if reason == StopReason::HostShutdown {
        stop.0.send_replace(Some(Request::HostShutdown));
    }
    let owns_addresses = *link.owns_addresses().borrow();
    let host_shutdown = match reason {
        StopReason::HostShutdown => true,
        StopReason::UnitStop if owns_addresses => false,
        StopReason::UnitStop | StopReason::Other => return,
    };
    tracing::info!(host_shutdown, owns_addresses, "handing traffic over to other nodes before stopping");
    if !link.leave(Leave { host_shutdown }).await {
        tracing::warn!("no server confirmed the handover in time; stopping anyway");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stops_even_if_no_server_confirms() {
        let (stop, cancel) = (StopHandle::default(), CancellationToken::new());
        stop.shut_down_host();
        stop.terminate();
        let started = tokio::time::Instant::now();
        run(stop, Bus::Off, ServerLink::default(), cancel.clone()).await;
        assert!(cancel.is_cancelled());
        assert_eq!(started.elapsed().as_secs(), 5, "the first request counts");
    }
}
