//! Client side of enrollment and joining. The server's CA is verified against the hash in the join token before the
//! token's secret is sent.

use crate::tls::{self, Credentials, SERVER_NAME, TlsError, Transport};
use crate::token::JoinToken;
use crate::v1::bootstrap_client::BootstrapClient;
use crate::v1::members_client::MembersClient;
use crate::v1::{EnrollRequest, EnrollResponse, JoinRequest, JoinResponse, RenewRequest};
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::enroll::*;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);
/// Maximum number of join attempts.
const MAX_JOIN_ATTEMPTS: u32 = 30;
/// Maximum number of times that an enrollment is sent to one server.
const MAX_ENROLL_ATTEMPTS: u32 = 3;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// An error from enrolling, renewing a certificate or joining the cluster.
#[derive(Debug, thiserror::Error)]
pub enum EnrollError {
    /// The address is invalid, the connection failed, or the server's CA does not match the token.
    #[error("failed to join through {server}: {why}")]
    Connect {
        /// The server's address.
        server: String,
        /// The root cause.
        why: String,
    },
    /// The server returned an error.
    #[error("{server} rejected the request: {why}")]
    Refused {
        /// The server's address.
        server: String,
        /// The server's error message.
        why: String,
    },
    /// Key generation failed, or the credentials are unusable.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Exchanges a join token for the credentials of the node `name`.
///
/// # Errors
/// Returns [`EnrollError`] if the server is unreachable, does not match the token or rejects the request.
pub async fn enroll_node(server: &str, token: &JoinToken, name: &str) -> Result<Credentials, EnrollError> {
    enroll_node_again(server, token, name, tls::certificate_request(&[])?, None).await
}

/// Like [`enroll_node`], with a private key and its CSR from [`tls::certificate_request`]. A retry with the same pair, on
/// any server, does not use the token again.
///
/// A node with `former` credentials does not get its name back from a host that has joined under it since the token was
/// created.
///
/// # Errors
/// See [`enroll_node`].
pub async fn enroll_node_again(
    server: &str,
    token: &JoinToken,
    name: &str,
    (key, certificate_request): (String, String),
    former: Option<&Credentials>,
) -> Result<Credentials, EnrollError> {
    let chain = former.and_then(|former| tls::parse_certificates(&former.certificate, "the certificate").ok());
    let former_certificate = chain.and_then(|chain| Some(chain.first()?.to_vec())).unwrap_or_default();
    let request = EnrollRequest {
        token_id: token.id.clone(),
        token_secret: token.secret.clone(),
        former_certificate,
        role: "agent".into(),
        name: name.into(),
        certificate_request,
        ..EnrollRequest::default()
    };
    let response = enroll(server, token, &request).await?;
    Ok(Credentials { ca: response.ca, certificate: response.certificate, key })
}

/// Exchanges a join token for a server's peer credentials and client-facing credentials, in that order. The
/// client-facing certificate includes the given DNS names and IP addresses.
///
/// # Errors
/// Returns [`EnrollError`] if the server is unreachable, does not match the token or rejects the request.
pub async fn enroll_server(
    server: &str,
    token: &JoinToken,
    name: &str,
    alt_names: &[String],
) -> Result<[Credentials; 2], EnrollError> {
    let (key, request) = tls::certificate_request(alt_names)?;
    let (peer_key, peer_request) = tls::certificate_request(&[])?;
    let request = EnrollRequest {
        token_id: token.id.clone(),
        token_secret: token.secret.clone(),
        role: "server".into(),
        name: name.into(),
        certificate_request: request,
        peer_certificate_request: peer_request,
        ..EnrollRequest::default()
    };
    let response = enroll(server, token, &request).await?;
    Ok([
        Credentials { ca: response.peer_ca, certificate: response.peer_certificate, key: peer_key },
        Credentials { ca: response.ca, certificate: response.certificate, key },
    ])
}

/// Renews a node's credentials, authenticating with its current ones.
///
/// # Errors
/// Returns [`EnrollError`] if the server is unreachable or rejects the request.
pub async fn renew(server: &str, current: &Credentials) -> Result<Credentials, EnrollError> {
    let (key, certificate_request) = tls::certificate_request(&[])?;
    let mut client = connect(server, &Transport::tls(tls::client_config(current)?)).await?;
    let response =
        client.renew(RenewRequest { certificate_request }).await.map_err(|status| rejection_error(server, &status))?;
    let response = response.into_inner();
    Ok(Credentials { ca: response.ca, certificate: response.certificate, key })
}

/// Joins the cluster as a new member. Retries while the server is unreachable or the cluster has no leader.
///
/// # Errors
/// Returns the last [`EnrollError`] if the request is rejected or all attempts fail.
pub async fn join(server: &str, transport: &Transport, request: &JoinRequest) -> Result<JoinResponse, EnrollError> {
    let mut last_error = None;
    for _ in 0..MAX_JOIN_ATTEMPTS {
        let response = match open_channel(server, transport).await {
            Ok(channel) => MembersClient::new(channel).join(request.clone()).await,
            Err(error) => {
                tracing::warn!("join attempt failed; retrying: {error}");
                last_error = Some(error);
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
        };
        match response {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) => {
                let is_retryable = matches!(status.code(), tonic::Code::Unavailable | tonic::Code::Unknown);
                last_error = Some(rejection_error(server, &status));
                if !is_retryable {
                    break;
                }
                tracing::warn!("join attempt failed; retrying: {}", status.message());
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
    Err(last_error.unwrap_or_else(|| EnrollError::Refused { server: server.to_owned(), why: "no response".into() }))
}

/// Sends an enrollment, and repeats it while it may have used the token without delivering the certificate.
async fn enroll(server: &str, token: &JoinToken, request: &EnrollRequest) -> Result<EnrollResponse, EnrollError> {
    let mut attempt = 1;
    loop {
        let status = match connect_pinned(server, token).await?.enroll(request.clone()).await {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) => status,
        };
        // Errors of the connection have a source, and those of the server do not.
        let is_outcome_unknown = status.code() == tonic::Code::Unknown || std::error::Error::source(&status).is_some();
        if !is_outcome_unknown || attempt == MAX_ENROLL_ATTEMPTS {
            return Err(rejection_error(server, &status));
        }
        attempt += 1;
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn connect_pinned(server: &str, token: &JoinToken) -> Result<BootstrapClient<Channel>, EnrollError> {
    connect(server, &Transport::tls(tls::pinned_config(token)?)).await
}

async fn connect(server: &str, transport: &Transport) -> Result<BootstrapClient<Channel>, EnrollError> {
    open_channel(server, transport).await.map(BootstrapClient::new)
}

async fn open_channel(server: &str, transport: &Transport) -> Result<Channel, EnrollError> {
    let connect_error = |error: &dyn std::error::Error| EnrollError::Connect {
        server: server.to_owned(),
        why: crate::error_chain::root_cause(error),
    };
    let endpoint = Endpoint::from_shared(format!("http://{server}")).map_err(|error| connect_error(&error))?;
    let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(REQUEST_TIMEOUT);
    transport.connect(endpoint, SERVER_NAME).await.map_err(|error| connect_error(&error))
}

fn rejection_error(server: &str, status: &tonic::Status) -> EnrollError {
    EnrollError::Refused { server: server.to_owned(), why: status.message().to_owned() }
}
