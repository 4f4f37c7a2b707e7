//! Reads a user's bearer token and attaches it to gRPC calls.
//!
//! Invariant: a token is sent only over TLS, to servers with a certificate from the cluster's CA.

use crate::client::failure::Failure;
use crate::options::read_small_file;
use fairlead_proto::tls::Transport;
use fairlead_proto::token::UserToken;
use fairlead_proto::trace;
use fairlead_server::api::member_headers::MEMBERS_HEADER;
use std::path::Path;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// Reads a bearer token from a file.
///
/// # Errors
/// Fails if the file cannot be read or does not contain a token. The error names the path but never the contents.
pub fn read(path: &Path) -> Result<UserToken, Failure> {
    let text = read_small_file(path)
        .map_err(|error| Failure::local(format!("failed to read token file {}: {error}", path.display())))?;
    text.parse().map_err(|error| Failure::local(format!("{}: {error}", path.display())))
}

/// An [`Interceptor`] that adds the bearer token and the trace context to every call, and asks for the members.
#[derive(Clone, Default)]
pub struct MetadataInterceptor {
    authorization: Option<MetadataValue<Ascii>>,
}

impl MetadataInterceptor {
    /// Creates an interceptor for `transport`. The token is omitted unless the transport uses TLS.
    pub fn new(transport: &Transport, token: Option<&UserToken>) -> Self {
        let value = token.filter(|_| transport.is_tls()).and_then(|token| format!("Bearer {token}").parse().ok());
        let authorization = value.map(|mut value: MetadataValue<Ascii>| {
            value.set_sensitive(true);
            value
        });
        Self { authorization }
    }
}

impl Interceptor for MetadataInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        trace::inject(request.metadata_mut());
        request.metadata_mut().insert(MEMBERS_HEADER, MetadataValue::from_static("1"));
        if let Some(value) = &self.authorization {
            request.metadata_mut().insert("authorization", value.clone());
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::tls;

    #[test]
    fn token_is_sent_only_over_tls_and_redacted() {
        let token = UserToken { id: "0123456789".into(), secret: "0f".repeat(16) };
        let (key, _) = tls::certificate_request(&[]).unwrap();
        let ca =
            fairlead_server::pki::authority::new_authority(fairlead_server::pki::Purpose::Client, None, 0).unwrap();
        let credentials = tls::Credentials { ca: ca.certificate_pem, key, ..tls::Credentials::default() };
        let tls_transport = Transport::tls(tls::client_config(&credentials).unwrap());
        let authorization_header = |transport: &Transport, token| {
            let request = MetadataInterceptor::new(transport, token).call(Request::new(())).unwrap();
            request.metadata().get("authorization").cloned()
        };
        let value = authorization_header(&tls_transport, Some(&token)).unwrap();
        assert_eq!(value.to_str().unwrap(), format!("Bearer {token}"));
        assert!(!format!("{value:?}").contains("0f0f"));
        assert_eq!(authorization_header(&tls_transport, None), None);
        assert_eq!(authorization_header(&Transport::plain(), Some(&token)), None);
    }

    #[test]
    fn token_file_error_names_path_but_not_contents() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        assert!(read(&path).unwrap_err().text().contains("failed to read token file"));
        std::fs::write(&path, "hunter2\n").unwrap();
        let message = read(&path).unwrap_err().text();
        assert!(message.contains("invalid user token") && message.contains("token:") && !message.contains("hunter2"));
        std::fs::write(&path, "flu1.0123456789.0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f\n").unwrap();
        assert_eq!(read(&path).unwrap().id, "0123456789");
    }
}
