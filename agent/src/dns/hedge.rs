//! A second zone stream, which races one that is late.
//!
//! When a link returns, the zone stream may still be in TCP's retransmission backoff or between two attempts, while the
//! sync stream already works. The *hedge* then goes to the sync stream's server. It replaces the first stream only if it
//! delivers a message sooner, so a server that is merely slow loses no work.

use super::followed_zone::FollowedZone;
use super::stream::{StreamError, ZoneStream};
use crate::runtime::overload::stretch;
use crate::sync::certificate::NodeCertificate;
use futures::future::{BoxFuture, OptionFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The shortest time between the starts of two hedges.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Each hedge that loses its race doubles that time, up to this. A distant or busy server is always late.
const MAX_INTERVAL: Duration = Duration::from_secs(30);

/// Opens at most one hedge at a time.
pub(super) struct Hedge {
    certificate: Arc<NodeCertificate>,
    followed: Arc<FollowedZone>,
    attempt: Option<BoxFuture<'static, Result<ZoneStream, StreamError>>>,
    /// When the latest attempt started.
    started_at: Instant,
    /// The next one starts at least this much later.
    interval: Duration,
    /// When the zone stream last delivered a message.
    delivered_at: Instant,
}

impl Hedge {
    pub fn new(certificate: Arc<NodeCertificate>, followed: Arc<FollowedZone>) -> Self {
        let now = Instant::now();
        Self { certificate, followed, attempt: None, started_at: now, interval: MIN_INTERVAL, delivered_at: now }
    }

    /// Records that the zone stream has delivered a message. That ends the attempt, whose position is now outdated.
    pub fn cancel(&mut self) {
        self.delivered_at = Instant::now();
        let has_lost = self.attempt.take().is_some();
        if has_lost {
            self.interval = (self.interval * 2).min(MAX_INTERVAL);
        }
    }

    /// Lets the next hedge start soon, because a stream has failed and the server is not merely slow.
    pub fn reset_interval(&mut self) {
        self.interval = MIN_INTERVAL;
    }

    /// Returns a stream whose first message has arrived. Cancel safe: the next call continues the same attempt.
    pub async fn opened(&mut self) -> ZoneStream {
        loop {
            let next_server = async {
                sleep_until(self.started_at + stretch(self.interval)).await;
                // Only a newer message shows that the sync stream knows a better way.
                self.certificate.contact().heard_after(self.started_at.max(self.delivered_at)).await
            };
            tokio::select! {
                biased;
                Some(result) = OptionFuture::from(self.attempt.as_mut()) => {
                    self.attempt = None;
                    match result {
                        Ok(stream) => return stream,
                        Err(error) => tracing::debug!(%error, "failed to open a second DNS zone stream"),
                    }
                }
                // An attempt that started during the outage is in a backoff too, so it is replaced.
                server = next_server => {
                    self.started_at = Instant::now();
                    self.attempt = Some(Box::pin(open(self.certificate.clone(), self.followed.clone(), server)));
                }
            }
        }
    }
}

async fn open(
    certificate: Arc<NodeCertificate>,
    followed: Arc<FollowedZone>,
    server: String,
) -> Result<ZoneStream, StreamError> {
    let mut stream = ZoneStream::open(&certificate, &followed, &server).await?;
    let has_message = Pin::new(&mut stream.messages).peek().await.is_some_and(Result::is_ok);
    if has_message { Ok(stream) } else { Err("the stream ended before its first message".into()) }
}
