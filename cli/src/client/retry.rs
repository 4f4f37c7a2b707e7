//! Retries and failover: sends a request to each server in turn until one responds or the request times out.
//!
//! Invariants for [`RequestKind::Write`] and [`RequestKind::AdminChange`]:
//! - Every retry carries the same request ID or idempotency key.
//! - Once an attempt may have been executed, the outcome is reported as unknown unless a later response settles it.

use crate::client::connect::{CONNECT_TIMEOUT, InterceptedChannel, NO_TIMEOUT, ServerPool};
use crate::client::failure::{self, CONNECT_PREFIX, ConnectionCause, ConnectionError, Failure};
use crate::client::known_servers::Server;
use crate::client::member_cache::Membership;
use fairlead_proto::error_chain::{chain, root_cause};
use fairlead_proto::tls::SERVER_NAME;
use fairlead_proto::v1::access_client::AccessClient;
use fairlead_proto::v1::{CanIRequest, RequestId};
use fairlead_server::api::guard::IDEMPOTENCY_KEY_HEADER;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

/// How long an attempt may make no progress when there are other servers to try.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// A transfer that has made no progress for this long is not going on.
const TRANSFER_PAUSE: Duration = Duration::from_secs(3);
/// How long to retry while no server accepts a connection. A mistyped address should fail well before the request
/// timeout.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Backoff after the first round over all servers. It doubles with each round.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum backoff between rounds.
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Minimum time that must remain to start another attempt. A shorter one would likely time out with an unknown outcome.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(100);
/// How long to wait for the response to a read before also sending it to the next server, in case the first one hangs.
const HEDGE_DELAY: Duration = Duration::from_secs(1);
/// The start of the message of an attempt that has timed out.
const NO_RESPONSE: &str = "No response from the server";

/// The kind of a request, which determines how it is retried.
pub(super) enum RequestKind {
    /// A request without side effects. It may be in flight on several servers at once.
    Read,
    /// A request that changes nothing, but is sent to one server at a time.
    Sequential,
    /// A write whose retries the servers deduplicate by this request ID.
    Write(RequestId),
    /// A request from [`ServerPool::send_admin_change`].
    AdminChange,
}

impl RequestKind {
    /// Returns the kind for a write. A dry run has no request ID and is treated as a read.
    pub(super) fn for_write(id: Option<RequestId>) -> Self {
        id.map_or(Self::Read, Self::Write)
    }

    /// Returns the message for an unknown outcome with the given cause, or `None` if the request changes nothing.
    fn unknown_outcome_message(&self, cause: &str) -> Option<String> {
        match self {
            Self::Write(id) => Some(format!(
                "{cause}. The write may or may not have been applied; a retry with the same request ID (client {}, \
                 sequence {}) is executed at most once",
                id.client, id.sequence
            )),
            Self::AdminChange => Some(format!(
                "{cause}. The change may or may not have been applied; check before you run the command again"
            )),
            Self::Read | Self::Sequential => None,
        }
    }
}

/// The result of one attempt on one server.
pub(super) enum Attempt<A> {
    /// The server responded successfully.
    Success(A),
    /// The server returned an error that a retry would not fix.
    Rejected(Status),
    /// The request was not executed, and a retry may succeed.
    Retryable(String),
    /// No connection could be established, so the request was not executed.
    Unreachable(ConnectionError),
    /// The request may or may not have been executed.
    OutcomeUnknown(ConnectionError),
}

impl ServerPool {
    /// Sends a request to each server in turn until one succeeds, one rejects it, or the request times out.
    ///
    /// A read that gets no response within [`HEDGE_DELAY`] is also sent to the next server, so that a hung server or
    /// host does not delay it.
    pub(super) async fn send<Q: Clone, A>(
        &self,
        request: Q,
        kind: RequestKind,
        call: impl AsyncFn(InterceptedChannel, Q) -> Result<Response<A>, Status>,
    ) -> Result<A, Failure> {
        let started = Instant::now();
        let deadline = started + self.request_timeout;
        let (mut unknown_outcome, mut last_error, mut connected, mut has_server_error) =
            (None, ConnectionError::default(), false, false);
        let start_attempt = async |index| {
            self.try_server(index, deadline, async |intercepted| call(intercepted, request.clone()).await).await
        };
        let is_configured = |index| index < self.known.configured.len();
        let mut in_flight = FuturesUnordered::new();
        let mut busy_servers = BTreeSet::new();
        // The last attempt is usually cut short by the deadline, which says nothing about the cause.
        let mut known_cause = None;
        for round in 1_usize.. {
            let index = self.current_index.load(Ordering::Relaxed) % self.known.count().max(1);
            if busy_servers.insert(index) {
                let attempt = start_attempt(index);
                in_flight.push(async move { (index, attempt.await) });
            }
            let hedge_delay =
                if matches!(kind, RequestKind::Read) && self.known.count() > 1 { HEDGE_DELAY } else { NO_TIMEOUT };
            // While a large response arrives, a second copy would only take half of the link.
            let traffic = self.known.get(index).map(|server| server.traffic.clone()).unwrap_or_default();
            let finished = tokio::select! {
                biased;
                finished = in_flight.next() => finished,
                () = traffic.stalled(hedge_delay) => None,
            };
            let Some((index, attempt)) = finished else {
                self.switch_to_next_server();
                continue;
            };
            busy_servers.remove(&index);
            if let Attempt::Retryable(message) | Attempt::OutcomeUnknown(ConnectionError { message, .. }) = &attempt
                && !message.starts_with(NO_RESPONSE)
            {
                known_cause = Some(message.clone());
            }
            match attempt {
                Attempt::Success(response) => {
                    self.current_index.store(index, Ordering::Relaxed);
                    return Ok(response);
                }
                Attempt::Rejected(status) => {
                    return Err(rejection_failure(&status, unknown_outcome, &kind));
                }
                Attempt::Retryable(message) => (last_error, connected, has_server_error) = (message.into(), true, true),
                // A server's error is more informative than a connection failure or a timeout, so do not overwrite it.
                Attempt::Unreachable(_) if last_error.cause == ConnectionCause::CertificateRejected => {}
                Attempt::Unreachable(error)
                    if !connected
                        && (is_configured(index)
                            || last_error.message.is_empty()
                            || error.cause == ConnectionCause::CertificateRejected) =>
                {
                    last_error = error;
                }
                Attempt::Unreachable(_) => {}
                Attempt::OutcomeUnknown(error) => {
                    if !has_server_error {
                        last_error.clone_from(&error);
                    }
                    // A channel that has reconnected by itself was refused in the handshake. Waiting will not change that.
                    connected |= error.cause != ConnectionCause::CertificateRejected;
                    unknown_outcome = Some(error.message);
                }
            }
            self.switch_to_next_server();
            let all_unreachable = !connected
                && busy_servers.is_empty()
                && started.elapsed() >= UNREACHABLE_TIMEOUT
                && round >= self.known.count();
            let remaining = deadline.saturating_duration_since(Instant::now());
            if all_unreachable || remaining < MIN_ATTEMPT_TIME {
                break;
            }
            if round.is_multiple_of(self.known.count()) {
                let rounds = u32::try_from(round / self.known.count()).unwrap_or(u32::MAX).min(8);
                let backoff = (INITIAL_BACKOFF * 2_u32.pow(rounds - 1)).min(MAX_BACKOFF);
                // Leave enough time for a final attempt.
                tokio::time::sleep(backoff.min(remaining - MIN_ATTEMPT_TIME)).await;
            }
        }
        if connected && last_error.cause == ConnectionCause::Other {
            last_error.cause = ConnectionCause::NotServed;
        }
        let cause = unknown_outcome.map(|cause| match known_cause {
            Some(known) if cause.starts_with(NO_RESPONSE) => format!("{cause}. Another attempt ended with: {known}"),
            _ => cause,
        });
        let message = cause.and_then(|cause| kind.unknown_outcome_message(&cause));
        Err(message.map_or(Failure::Connection(last_error), Failure::UnknownOutcome))
    }

    /// Sends a change of credentials, role bindings or members. All attempts carry one idempotency key.
    pub(super) async fn send_admin_change<Q: Clone, A>(
        &self,
        request: Q,
        call: impl AsyncFn(InterceptedChannel, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, Failure> {
        let key = uuid::Uuid::new_v4().to_string().parse::<MetadataValue<Ascii>>();
        let mut key = key.map_err(|error| Failure::local(error.to_string()))?;
        // The secret of a new token is derived from the key.
        key.set_sensitive(true);
        self.send(request, RequestKind::AdminChange, async |channel, message| {
            let mut request = Request::new(message);
            request.metadata_mut().insert(IDEMPOTENCY_KEY_HEADER, key.clone());
            call(channel, request).await
        })
        .await
    }

    /// Sends a request once to the server at `index` and classifies the result.
    pub(super) async fn try_server<A>(
        &self,
        index: usize,
        deadline: Instant,
        call: impl AsyncFn(InterceptedChannel) -> Result<Response<A>, Status>,
    ) -> Attempt<A> {
        let Some(server) = self.known.get(index) else {
            return Attempt::Unreachable(format!("{CONNECT_PREFIX}no server address is configured").into());
        };
        let address = &server.address;
        let remaining = deadline.saturating_duration_since(Instant::now());
        let channel = match timeout(remaining, self.channel(&server)).await {
            Ok(Ok(channel)) => channel,
            Ok(Err(error)) => return Attempt::Unreachable(error),
            Err(_) => {
                return Attempt::Unreachable(format!("{CONNECT_PREFIX}timed out connecting to {address}").into());
            }
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        let attempt_timeout = if self.known.count() > 1 { remaining.min(ATTEMPT_TIMEOUT) } else { remaining };
        let intercepted = InterceptedService::new(channel, self.interceptor.clone());
        let overdue = async {
            // Unless the user has chosen the limit, it does not cut off a transfer that is still going on.
            if self.request_timeout == super::DEFAULT_REQUEST_TIMEOUT {
                tokio::time::sleep(remaining.saturating_sub(TRANSFER_PAUSE)).await;
                server.traffic.stalled(remaining.min(TRANSFER_PAUSE)).await;
            } else {
                tokio::time::sleep(remaining).await;
            }
        };
        let result = tokio::select! {
            biased;
            result = call(intercepted) => Ok(result),
            () = overdue => Err(()),
            () = server.traffic.stalled(attempt_timeout) => Err(()),
        };
        let status = match result {
            Ok(Ok(response)) => {
                self.known.observe(response.metadata(), true);
                return Attempt::Success(response.into_inner());
            }
            Ok(Err(status)) => status,
            Err(()) => {
                let message = format!("{NO_RESPONSE} {address} within {attempt_timeout:.1?}");
                return Attempt::OutcomeUnknown(message.into());
            }
        };
        let headers = status.metadata().clone();
        let attempt = self.classify_error(&server, status).await;
        self.known.observe(&headers, matches!(attempt, Attempt::Rejected(_)));
        attempt
    }

    async fn classify_error<A>(&self, server: &Server, status: Status) -> Attempt<A> {
        let address = &server.address;
        let problem = failure::problem_from_status(&status);
        if is_tls_alert(&status) {
            // With TLS 1.3, the rejection arrives after the client has finished its handshake. The server read no
            // request.
            server.disconnect().await;
            let detail = format!("({})", failure::describe_status(&status));
            return Attempt::Unreachable(certificate_rejected(address, &detail));
        }
        if failure::decode_problem(&status).is_none() {
            // Errors from the API carry details. Without them, the connection broke or a proxy responded.
            match status.code() {
                Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal | Code::DeadlineExceeded => {
                    server.disconnect().await;
                    // A TLS server closes the connection on plaintext clients and on certificates from a retired CA.
                    let hint = if self.transport.is_tls() {
                        "; if this persists, check that the client certificate's CA has not been retired"
                    } else {
                        "; if the server uses TLS, connect without --insecure"
                    };
                    let message = format!(
                        "Lost the connection to the server {address} before it responded ({}){hint}",
                        failure::describe_status(&status)
                    );
                    // A channel reconnects by itself, so this can also be the error of a handshake.
                    Attempt::OutcomeUnknown(ConnectionError { cause: ConnectionCause::of(&status), message })
                }
                _ => Attempt::Rejected(status),
            }
        } else if problem.unknown_outcome {
            Attempt::OutcomeUnknown(format!("the server {address} reported: {}", problem.message).into())
        } else if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
            || problem.reason == "TooManyRequests"
        {
            Attempt::Retryable(format!("The cluster is unavailable: {} (reported by {address})", problem.message))
        } else {
            Attempt::Rejected(status)
        }
    }

    /// Returns the cached connection to a server, connecting if there is none.
    async fn channel(&self, server: &Server) -> Result<Channel, ConnectionError> {
        let address = &server.address;
        let mut slot = server.channel.lock().await;
        if let Some(channel) = slot.as_ref() {
            return Ok(channel.clone());
        }
        let connect_error = |message: String| ConnectionError::from(format!("{CONNECT_PREFIX}{address}: {message}"));
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .and_then(|endpoint| endpoint.user_agent(concat!("fairlead/", env!("CARGO_PKG_VERSION"))))
            .map_err(|error| connect_error(error.to_string()))?
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(Duration::from_secs(10))
            .keep_alive_timeout(Duration::from_secs(5));
        let channel =
            self.transport.counting(&server.traffic).connect(endpoint, SERVER_NAME).await.map_err(|error| {
                if is_refused(&error) {
                    let question = "did you specify the right host or port?";
                    return ConnectionError::from(format!(
                        "The connection to the server {address} was refused - {question}"
                    ));
                }
                ConnectionError { cause: ConnectionCause::of(&error), ..connect_error(root_cause(&error)) }
            })?;
        if let Some(expired_at) = self.certificate_expired_at
            && !accepts_certificate(&channel).await
        {
            let detail = format!(
                "because it expired at {expired_at}; ask an administrator to issue a new one with `fairlead user \
                 create`, or use the current admin.yaml from a server's data directory"
            );
            return Err(certificate_rejected(address, &detail));
        }
        if let Some(required) = &server.required_cluster_id
            && self.cluster_id_of(&channel).await.as_ref() != Some(required)
        {
            return Err(connect_error(format!("it does not respond as a member of cluster {required}")));
        }
        *slot = Some(channel.clone());
        Ok(channel)
    }

    /// Asks a server which cluster it belongs to. This needs no quorum.
    async fn cluster_id_of(&self, channel: &Channel) -> Option<String> {
        let mut client = AccessClient::new(InterceptedService::new(channel.clone(), self.interceptor.clone()));
        let response = timeout(CONNECT_TIMEOUT, client.can_i(CanIRequest::default())).await.ok()?.ok()?;
        Some(Membership::from_headers(response.metadata())?.cluster_id)
    }
}

fn certificate_rejected(address: &str, detail: &str) -> ConnectionError {
    let message = format!("{CONNECT_PREFIX}{address}: the client certificate was rejected {detail}");
    ConnectionError { cause: ConnectionCause::CertificateRejected, message }
}

/// Returns true if nothing listens on the port that a connection was opened to.
fn is_refused(error: &tonic::transport::Error) -> bool {
    let mut io_errors = chain(error).filter_map(|cause| cause.downcast_ref::<io::Error>());
    io_errors.any(|cause| cause.kind() == io::ErrorKind::ConnectionRefused)
}

/// Returns true if a TLS alert ended an established connection.
///
/// This has to read rustls' text, because h2 keeps only the kind and the text of an I/O error.
fn is_tls_alert(status: &Status) -> bool {
    status.details().is_empty() && failure::describe_status(status).contains("received fatal alert")
}

/// Returns true if the server accepts the client certificate. Any API response to a harmless request proves that.
///
/// With TLS 1.3, the handshake appears to succeed even if the certificate is rejected. Without this test, the client
/// could not tell whether its first real request was executed.
async fn accepts_certificate(channel: &Channel) -> bool {
    let mut client = AccessClient::new(channel.clone());
    match timeout(CONNECT_TIMEOUT, client.can_i(CanIRequest::default())).await {
        Ok(Err(status)) => !status.details().is_empty(),
        Ok(Ok(_)) => true,
        Err(_) => false,
    }
}

/// Converts a server's rejection into a [`Failure`].
///
/// If an earlier attempt of a write had an unknown outcome, the rejection applies only to the latest attempt and the
/// outcome stays unknown. The exception is an invalid request, which every attempt would have had rejected.
fn rejection_failure(status: &Status, unknown_outcome: Option<String>, kind: &RequestKind) -> Failure {
    let problem = failure::problem_from_status(status);
    let message = unknown_outcome
        .filter(|_| !matches!(problem.reason.as_str(), "Invalid" | "BadRequest"))
        .and_then(|cause| kind.unknown_outcome_message(&format!("an earlier attempt may still be executed ({cause})")));
    match message {
        Some(message) => Failure::RejectedAfterUnknown(Box::new(problem), message),
        None => Failure::from_status(status),
    }
}
