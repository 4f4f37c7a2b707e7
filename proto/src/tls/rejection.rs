//! Turns a handshake that failed because of a certificate into an error that names the cause and the remedy.
//!
//! The messages contain no current time, so that callers can recognize a repeated failure.

use super::validity::{Validity, rfc3339};
use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, ClientConfig};
use std::error::Error;
use std::io;
use x509_parser::prelude::{FromDer as _, X509Certificate};

const NODE_REMEDY: &str = "on a server, run `fairlead token create --print-join-command`, and run its output on this \
     host; with Ansible, run the playbook site instead, and after a manual set-up give the agent the token as token-file";
const MEMBER_REMEDY: &str =
    "a member renews its own certificates, so check its log, or remove it and join it again with a new token";
const USER_REMEDY: &str = "ask an administrator to issue a new one with `fairlead user create`, or use the current \
     admin.yaml from a server's data directory";
const CHECK_CLOCKS: &str = "check the clocks of this host and the server";

/// A server rejected this client's certificate. Only a new certificate or a corrected clock can help.
#[derive(Debug, thiserror::Error)]
#[error("the client certificate was rejected because {cause} (TLS alert {alert:?}); {remedy}")]
struct Rejection {
    cause: String,
    alert: AlertDescription,
    remedy: &'static str,
}

/// Returns whether `error`, from [`Transport::connect`](super::Transport::connect), means that the server rejected the
/// client certificate.
#[must_use]
pub fn is_certificate_rejection(error: &(dyn Error + 'static)) -> bool {
    has_cause::<Rejection>(error)
}

/// The server's chain lacks the CA whose hash is in the join token. It holds the start of that hash.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "unexpected error: the server's CA does not match the token ({0}…), so nothing was sent to it; check that the \
     address is the --listen-grpc port of the right cluster and that the connection is not being intercepted"
)]
pub(super) struct CaMismatch(pub String);

/// Returns whether `error`, from [`Transport::connect`](super::Transport::connect), means that the server does not have
/// the CA of the [join token](super::pinned_config).
#[must_use]
pub fn is_ca_mismatch(error: &(dyn Error + 'static)) -> bool {
    has_cause::<CaMismatch>(error)
}

/// Returns whether one of the I/O errors among the causes of `error` wraps a `T`, as [`explain`] leaves it.
fn has_cause<T: Error + 'static>(error: &(dyn Error + 'static)) -> bool {
    crate::error_chain::chain(error)
        .filter_map(|error| error.downcast_ref::<io::Error>()?.get_ref())
        .any(|inner| inner.is::<T>())
}

/// Replaces a certificate error of a connection that used `config` with an explanation. Returns other errors unchanged.
pub(super) fn explain(error: io::Error, config: &ClientConfig) -> io::Error {
    let explained = match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::AlertReceived(alert)) => rejection(*alert, config).map(io::Error::other),
        Some(rustls::Error::InvalidCertificate(problem)) => server_problem(problem).map(io::Error::other),
        Some(rustls::Error::Other(other)) => other.0.downcast_ref::<CaMismatch>().cloned().map(io::Error::other),
        _ => None,
    };
    explained.unwrap_or(error)
}

fn rejection(alert: AlertDescription, config: &ClientConfig) -> Option<Rejection> {
    let schemes = config.crypto_provider().signature_verification_algorithms.supported_schemes();
    let own = config.client_auth_cert_resolver.resolve(&[], &schemes)?;
    let (_, certificate) = X509Certificate::from_der(own.cert.first()?).ok()?;
    let name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    let remedy = match name.unwrap_or_default() {
        name if name.starts_with("system:node:") => NODE_REMEDY,
        name if name.starts_with("system:member:") => MEMBER_REMEDY,
        _ => USER_REMEDY,
    };
    let cause = cause(alert, Validity::of_parsed(&certificate), seconds(UnixTime::now()))?;
    Some(Rejection { cause, alert, remedy })
}

fn cause(alert: AlertDescription, validity: Validity, now_s: i64) -> Option<String> {
    Some(match alert {
        // TLS has one alert for both ends of the validity period.
        AlertDescription::CertificateExpired => match validity.problem(now_s) {
            Some(problem) if now_s < validity.not_before => {
                format!("it {problem}, so it was probably issued while a server's clock was ahead")
            }
            Some(problem) => format!("it {problem}"),
            None => format!(
                "the server's time is outside its validity, {} to {}, so first {CHECK_CLOCKS}",
                rfc3339(validity.not_before),
                rfc3339(validity.not_after)
            ),
        },
        AlertDescription::CertificateRevoked => "it has been revoked".to_owned(),
        AlertDescription::UnknownCA => "its CA has been retired or belongs to another cluster".to_owned(),
        _ => return None,
    })
}

fn server_problem(problem: &CertificateError) -> Option<String> {
    Some(match problem {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("the server's certificate expired at {}; {CHECK_CLOCKS}", rfc3339(seconds(*not_after)))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("the server's certificate is not valid until {}; {CHECK_CLOCKS}", rfc3339(seconds(*not_before)))
        }
        CertificateError::UnknownIssuer => {
            "the server's certificate is not from a trusted CA (UnknownIssuer): either the \
             server belongs to another cluster, or the CAs that this client knows have been retired, in which case a \
             node needs a new join token (`fairlead token create`) and a user a new configuration (`fairlead user \
             create`)"
                .to_owned()
        }
        _ => return None,
    })
}

fn seconds(time: UnixTime) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tells_expiry_from_a_wrong_clock() {
        let validity = Validity { not_before: 60, not_after: 120 };
        let cause_at = |now_s| cause(AlertDescription::CertificateExpired, validity, now_s).unwrap();
        assert_eq!(cause_at(121), "it expired at 1970-01-01T00:02:00Z");
        assert!(cause_at(59).starts_with("it is not valid until 1970-01-01T00:01:00Z"));
        assert!(cause_at(90).ends_with(CHECK_CLOCKS));
        assert_eq!(cause(AlertDescription::InternalError, validity, 90), None);
    }

    #[test]
    fn ca_mismatch_is_recognized_by_its_type() {
        let token = crate::token::JoinToken { id: "a".into(), secret: "b".into(), ca_sha256: [0; 32] };
        let config = crate::tls::pinned_config(&token).unwrap();
        let mismatch = CaMismatch("0123".into());
        let explained = |error: rustls::Error| explain(io::Error::new(io::ErrorKind::InvalidData, error), &config);
        let typed = explained(rustls::Error::Other(rustls::OtherError(std::sync::Arc::new(mismatch.clone()))));
        assert!(is_ca_mismatch(&typed) && !is_certificate_rejection(&typed));
        assert_eq!(typed.to_string(), mismatch.to_string());
        assert!(!is_ca_mismatch(&explained(rustls::Error::General(mismatch.to_string()))));
    }

    #[tokio::test]
    async fn handshake_with_a_server_of_another_ca_is_a_ca_mismatch() {
        use crate::tls::{SERVER_NAME, Transport, pinned_config, provider};
        let identity = rcgen::generate_simple_self_signed([SERVER_NAME.to_owned()]).unwrap();
        let key = rustls::pki_types::PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let server = rustls::ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let server = server.unwrap().with_no_client_auth().with_single_cert(vec![identity.cert.der().clone()], key);
        let acceptor = tokio_rustls::TlsAcceptor::from(std::sync::Arc::new(server.unwrap()));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", listener.local_addr().unwrap()));
        tokio::spawn(async move { acceptor.accept(listener.accept().await.unwrap().0).await });

        let token = crate::token::JoinToken { id: "a".into(), secret: "b".into(), ca_sha256: [0; 32] };
        let transport = Transport::tls(pinned_config(&token).unwrap());
        let error = transport.connect(endpoint.unwrap(), SERVER_NAME).await.unwrap_err();
        assert!(is_ca_mismatch(&error), "{error:?}");
        let message = crate::error_chain::root_cause(&error);
        assert!(message.contains("the server's CA does not match the token (000000000000…)"), "{message}");
    }
}
