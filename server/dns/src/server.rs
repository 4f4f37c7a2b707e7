//! The DNS server: its listeners, and the responder that answers for them.

use crate::listen::Listeners;
use crate::serve::{Config, DnsError, LocalFn, ReadFn, Responder};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// A DNS server with bound sockets.
pub struct Server {
    pub(crate) listeners: Listeners,
    responder: Arc<Responder>,
}

impl Server {
    /// Binds the sockets.
    ///
    /// # Errors
    /// Returns a [`DnsError`] if the zone is invalid or the address cannot be bound.
    pub fn open(config: &Config, read: ReadFn, local: LocalFn) -> Result<Self, DnsError> {
        let listeners = Listeners::open(config.listen)?;
        Ok(Self { listeners, responder: Arc::new(Responder::new(config, read, local)?) })
    }

    /// Serves until cancelled.
    ///
    /// # Errors
    /// Returns [`DnsError::Socket`] if a socket fails.
    pub async fn serve(self, cancel: CancellationToken) -> Result<(), DnsError> {
        let freshness_checks = self.responder.clone().check_freshness();
        tokio::select! {
            () = cancel.cancelled() => Ok(()),
            () = freshness_checks => Ok(()),
            result = self.listeners.serve(self.responder) => result,
        }
    }
}
