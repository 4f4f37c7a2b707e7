//! Retries and failover: sends a request to each server in turn until one responds or the request times out.
//!
//! Invariants for [`RequestKind::Write`]:
//! - Every retry carries the same request ID.
//! - Once an attempt may have been executed, the outcome is reported as unknown unless a later response settles it.

use crate::client::connect::{CONNECT, FOREVER, Link, Servers};
use crate::client::failure::{self, Failure};
use fairlead_proto::tls::SERVER_NAME;
use fairlead_proto::v1::access_client::AccessClient;
use fairlead_proto::v1::{CanIRequest, RequestId};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

/// Timeout for one attempt when there are other servers to try.
pub(super) const ATTEMPT: Duration = Duration::from_secs(10);
/// How long to retry while no server accepts a connection. A mistyped address should fail well before the request
/// timeout.
const UNREACHABLE: Duration = Duration::from_secs(2);
/// Backoff after the first round over all servers. It doubles with each round.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum backoff between rounds.
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Minimum time that must remain to start another attempt. A shorter one would likely time out with an unknown outcome.
const SHORTEST: Duration = Duration::from_millis(100);
/// Text in the TLS error when the server rejects the client certificate.
const TURNED_AWAY: &str = "received fatal alert";
/// How long to wait for the response to a read before also sending it to the next server, in case the first one hangs.
const HESITATION: Duration = Duration::from_secs(1);

/// The kind of a request, which determines how it is retried.
pub(super) enum What {
    /// A request without side effects. It may be in flight on several servers at once.
    Read,
    /// A request without a request ID that is sent to one server at a time. Retries are not deduplicated.
    Once,
    /// A write whose retries the servers deduplicate by this request ID.
    Write(RequestId),
}

impl What {
    /// Returns the kind for a write. A dry run has no request ID and is treated as a read.
    pub(super) fn write(id: Option<RequestId>) -> Self {
        id.map_or(Self::Read, Self::Write)
    }

    fn id(&self) -> Option<&RequestId> {
        match self {
            Self::Write(id) => Some(id),
            Self::Read | Self::Once => None,
        }
    }
}

/// The result of one attempt on one server.
pub(super) enum Attempt<A> {
    /// The server responded successfully.
    Answer(A),
    /// The server returned an error that a retry would not fix.
    Refused(Status),
    /// The request was not executed, and a retry may succeed.
    Again(String),
    /// No connection could be established, so the request was not executed.
    Unreachable(String),
    /// The request may or may not have been executed.
    InDoubt(String),
}

impl Servers {
    /// Sends a request to each server in turn until one succeeds, one rejects it, or the request times out.
    ///
    /// A read that gets no response within [`HEDGE_DELAY`] is also sent to the next server, so that a hung server or
    /// host does not delay it.
    pub(super) async fn ask<Q: Clone, A>(
        &self,
        (request, what): (Q, What),
        call: impl AsyncFn(Link, Q) -> Result<Response<A>, Status>,
    ) -> Result<A, Failure> {
        let begun = Instant::now();
        let deadline = begun + self.limit;
        let (mut doubt, mut trouble, mut reached, mut told) = (None, String::new(), false, false);
        let asked = async |index| self.attempt(index, deadline, async |link| call(link, request.clone()).await).await;
        let mut waiting = FuturesUnordered::new();
        let mut busy = BTreeSet::new();
        for round in 1_usize.. {
            let index = self.current.load(Ordering::Relaxed) % self.addresses.len().max(1);
            if busy.insert(index) {
                let attempt = asked(index);
                waiting.push(async move { (index, attempt.await) });
            }
            let patience = if matches!(what, What::Read) && self.addresses.len() > 1 { HESITATION } else { FOREVER };
            let Ok(Some((index, attempt))) = timeout(patience, waiting.next()).await else {
                self.turn();
                continue;
            };
            busy.remove(&index);
            match attempt {
                Attempt::Answer(answer) => {
                    self.current.store(index, Ordering::Relaxed);
                    return Ok(answer);
                }
                Attempt::Refused(status) => {
                    return Err(refused(&status, doubt.filter(|_| what.id().is_some()), what.id()));
                }
                Attempt::Again(said) => (trouble, reached, told) = (said, true, true),
                // A server's error is more informative than a connection failure or a timeout, so do not overwrite it.
                Attempt::Unreachable(said) if !reached => trouble = said,
                Attempt::Unreachable(_) => {}
                Attempt::InDoubt(said) => {
                    if !told {
                        trouble.clone_from(&said);
                    }
                    reached = true;
                    doubt = Some(said);
                }
            }
            self.turn();
            let typo = !reached && busy.is_empty() && begun.elapsed() >= UNREACHABLE && round >= self.addresses.len();
            let left = deadline.saturating_duration_since(Instant::now());
            if typo || left < SHORTEST {
                break;
            }
            if round.is_multiple_of(self.addresses.len()) {
                let rounds = u32::try_from(round / self.addresses.len()).unwrap_or(u32::MAX).min(8);
                let pause = (INITIAL_BACKOFF * 2_u32.pow(rounds - 1)).min(MAX_BACKOFF);
                // Leave enough time for a final attempt.
                tokio::time::sleep(pause.min(left - SHORTEST)).await;
            }
        }
        match (what, doubt) {
            (What::Write(id), Some(said)) => Err(Failure::Unknown(unknown(&said, &id))),
            _ => Err(Failure::Connection(trouble)),
        }
    }

    /// Sends a request once to the server at `index` and classifies the result.
    pub(super) async fn attempt<A>(
        &self,
        index: usize,
        deadline: Instant,
        call: impl AsyncFn(Link) -> Result<Response<A>, Status>,
    ) -> Attempt<A> {
        let address = self.addresses.get(index).map_or("", String::as_str);
        let left = deadline.saturating_duration_since(Instant::now());
        let channel = match timeout(left, self.channel(index)).await {
            Ok(Ok(channel)) => channel,
            Ok(Err(said)) => return Attempt::Unreachable(said),
            Err(_) => {
                return Attempt::Unreachable(format!(
                    "Unable to connect to the server: timed out connecting to {address}"
                ));
            }
        };
        let left = deadline.saturating_duration_since(Instant::now());
        let patience = if self.addresses.len() > 1 { left.min(ATTEMPT) } else { left };
        let link = InterceptedService::new(channel, self.along.clone());
        let answer = timeout(patience, call(link)).await;
        let status = match answer {
            Ok(Ok(response)) => return Attempt::Answer(response.into_inner()),
            Ok(Err(status)) => status,
            Err(_) => {
                return Attempt::InDoubt(format!("No response from the server {address} within {:.1?}", patience));
            }
        };
        let problem = failure::problem(&status);
        if status.details().is_empty() && failure::words(&status).contains(TURNED_AWAY) {
            // With TLS 1.3, the rejection arrives after the client has finished its handshake. The server read no
            // request.
            self.forget(index).await;
            return Attempt::Unreachable(format!(
                "Unable to connect to the server: {address} rejected the client certificate ({})",
                failure::words(&status)
            ));
        }
        if status.details().is_empty() {
            // Errors from the API carry details. Without them, the connection broke or a proxy responded.
            match status.code() {
                Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal | Code::DeadlineExceeded => {
                    self.forget(index).await;
                    // A TLS server closes the connection on plaintext clients and on certificates from a retired CA.
                    let hint = if self.transport.is_tls() {
                        "; if this persists, check that the client certificate's CA has not been retired"
                    } else {
                        "; if the server uses TLS, connect without --insecure"
                    };
                    Attempt::InDoubt(format!(
                        "Lost the connection to the server {address} before it responded ({}){hint}",
                        failure::words(&status)
                    ))
                }
                _ => Attempt::Refused(status),
            }
        } else if problem.unknown_outcome {
            Attempt::InDoubt(format!("the server {address} reported: {}", problem.message))
        } else if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
            || problem.reason == "TooManyRequests"
        {
            Attempt::Again(format!("The cluster is unavailable: {} (reported by {address})", problem.message))
        } else {
            Attempt::Refused(status)
        }
    }

    /// Returns the cached connection to the server at `index`, connecting if there is none.
    async fn channel(&self, index: usize) -> Result<Channel, String> {
        let (Some(address), Some(slot)) = (self.addresses.get(index), self.channels.get(index)) else {
            return Err("Unable to connect to the server: no server address is configured".to_owned());
        };
        let mut slot = slot.lock().await;
        if let Some(channel) = slot.as_ref() {
            return Ok(channel.clone());
        }
        let unable = |said: String| format!("Unable to connect to the server: {address}: {said}");
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .and_then(|endpoint| endpoint.user_agent(concat!("fairlead/", env!("CARGO_PKG_VERSION"))))
            .map_err(|error| unable(error.to_string()))?
            .connect_timeout(CONNECT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(Duration::from_secs(10))
            .keep_alive_timeout(Duration::from_secs(5));
        let channel = self.transport.connect(endpoint, SERVER_NAME).await.map_err(|error| {
            let causes = failure::causes(&error);
            if causes.contains("refused") {
                format!("The connection to the server {address} was refused - did you specify the right host or port?")
            } else {
                unable(causes)
            }
        })?;
        if let Some(ended) = self.expired
            && !accepts(&channel).await
        {
            return Err(unable(format!(
                "the client certificate was rejected because it expired at {ended}; ask an administrator to \
                     issue a new one with `fairlead user create`, or use the current admin.yaml from a server's \
                     data directory"
            )));
        }
        *slot = Some(channel.clone());
        Ok(channel)
    }

    /// Drops a broken connection, so that the next attempt can distinguish a failure to connect from a lost response.
    async fn forget(&self, index: usize) {
        if let Some(slot) = self.channels.get(index) {
            *slot.lock().await = None;
        }
    }
}

/// Returns true if the server accepts the client certificate. Any API response to a harmless request proves that.
///
/// With TLS 1.3, the handshake appears to succeed even if the certificate is rejected. Without this test, the client
/// could not tell whether its first real request was executed.
async fn accepts(channel: &Channel) -> bool {
    let mut client = AccessClient::new(channel.clone());
    match timeout(CONNECT, client.can_i(CanIRequest::default())).await {
        Ok(Err(status)) => !status.details().is_empty(),
        Ok(Ok(_)) => true,
        Err(_) => false,
    }
}

/// Converts a server's rejection into a [`Failure`].
///
/// If an earlier attempt of a write had an unknown outcome, the rejection applies only to the latest attempt and the
/// outcome stays unknown. The exception is an invalid request, which every attempt would have had rejected.
fn refused(status: &Status, doubt: Option<String>, write: Option<&RequestId>) -> Failure {
    let problem = failure::problem(status);
    match (doubt, write) {
        (Some(said), Some(id)) if !matches!(problem.reason.as_str(), "Invalid" | "BadRequest") => Failure::Doubtful(
            Box::new(problem),
            unknown(&format!("an earlier attempt may still be executed ({said})"), id),
        ),
        _ => Failure::from_status(status),
    }
}

fn unknown(said: &str, id: &RequestId) -> String {
    format!(
        "{said}. The write may or may not have been applied; a retry with the same request ID (client {}, \
             sequence {}) is executed at most once",
        id.client, id.sequence
    )
}
