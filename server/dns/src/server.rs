//! The DNS server: its listeners, the responder that answers for them, and their background tasks.

#[cfg(test)]
mod tests;

use crate::config::{Config, Consistency, DnsError, Options, Role};
use crate::listen::Listeners;
use crate::responder::{Responder, ShortNamesFn};
use crate::source::ZoneSource;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Interval of the reads that confirm the zone even when there are no queries.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// That interval for a linearizable agent. There are many agents, and a query reveals an outage anyway.
const AGENT_CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// A standby stops serving after this long without a query, because the agent has taken over again.
const STANDBY_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A DNS server with bound sockets.
pub struct Server {
    listeners: Listeners,
    responder: Arc<Responder>,
    role: Role,
    check_interval: Duration,
}

impl Server {
    /// Creates a server that answers on `listeners`. Of `config`, only the settings for stale answers are used here; the
    /// others describe the listeners and the source's zone.
    #[must_use]
    pub fn new(listeners: Listeners, config: &Config, options: Options, source: Arc<dyn ZoneSource>) -> Self {
        let check_interval = match (options.role, options.consistency) {
            (Role::Server, _) | (_, Consistency::Local) => CHECK_INTERVAL,
            _ => AGENT_CHECK_INTERVAL,
        };
        Self {
            role: options.role,
            check_interval: check_interval.min(config.max_stale / 4).max(Duration::from_millis(100)),
            responder: Arc::new(Responder::new(config, options, listeners.address(), source)),
            listeners,
        }
    }

    /// Lets a bare name, such as `web.`, stand for a Service whenever `settings` says so. Only the first call counts.
    #[must_use]
    pub fn with_short_names(self, settings: ShortNamesFn) -> Self {
        self.responder.short_names.get_or_init(|| settings);
        self
    }

    /// Serves until cancelled, and then answers the queries in flight. A standby also returns when it has become idle.
    ///
    /// # Errors
    /// Returns [`DnsError::Socket`] if a socket fails.
    pub async fn serve(self, cancel: CancellationToken) -> Result<(), DnsError> {
        let Self { listeners, responder, role, check_interval } = self;
        let address = listeners.address();
        let idle = async {
            while responder.is_active.swap(false, Ordering::Relaxed) {
                tokio::time::sleep(STANDBY_IDLE_TIMEOUT).await;
            }
        };
        tokio::select! {
            result = listeners.serve(responder.clone(), cancel) => result.map_err(|error| DnsError::Socket { address, error }),
            () = responder.barrier.run(&*responder.source, check_interval) => Ok(()),
            () = responder.forwarder.clone().run() => Ok(()),
            () = idle, if role == Role::Standby => Ok(()),
        }
    }
}
