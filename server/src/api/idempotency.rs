//! Deduplicates administrative requests by their `idempotency-key` header. Performs no IO.
//!
//! The key, the caller and the request are hashed together. That digest gives the request ID for the state machine, and
//! every value that would otherwise be random, such as a token's ID. A retry on any server therefore proposes the same
//! change and can build the same response. The digest is never stored, and no derived value reveals it.

use crate::api::guard::{IDEMPOTENCY_KEY_HEADER, caller};
use crate::api::status;
use crate::machine::State;
use fairlead_proto::token::hex;
use fairlead_proto::v1::RequestId;
use prost::Message;
use sha2::{Digest as _, Sha256};
use std::ops::RangeInclusive;
use tonic::{Request, Status};

/// The allowed lengths of the header's value, in bytes.
const HEADER_BYTES: RangeInclusive<usize> = 16..=128;
/// Number of hex digits in the client part of a request ID.
const CLIENT_DIGITS: usize = 32;

/// Identifies one request and all of its retries.
pub(super) struct IdempotencyKey([u8; 32]);

impl IdempotencyKey {
    /// Returns the key of a call to `rpc`. A call without the header gets a key of its own.
    ///
    /// # Errors
    /// Returns `INVALID_ARGUMENT` if the header is too short or too long.
    pub(super) fn from_request<T: Message>(request: &Request<T>, rpc: &str) -> Result<Self, Status> {
        let header = match request.metadata().get(IDEMPOTENCY_KEY_HEADER) {
            Some(value) => value.as_encoded_bytes().to_vec(),
            None => uuid::Uuid::new_v4().as_bytes().to_vec(),
        };
        if !HEADER_BYTES.contains(&header.len()) {
            return Err(status::bad_request(format!(
                "the {IDEMPOTENCY_KEY_HEADER} header must have {} to {} bytes; use a random UUID",
                HEADER_BYTES.start(),
                HEADER_BYTES.end()
            )));
        }
        Ok(Self::from_message(request.get_ref()).with(header).with(rpc).with(caller(request).to_string()))
    }

    /// Returns the key of a request that is unique by its content.
    pub(super) fn from_message(message: &impl Message) -> Self {
        Self(Sha256::digest(message.encode_to_vec()).into())
    }

    /// Returns a key that also depends on `part`.
    pub(super) fn with(&self, part: impl AsRef<[u8]>) -> Self {
        Self(Sha256::new().chain_update(self.0).chain_update(part).finalize().into())
    }

    /// Derives up to 64 hex digits for `purpose`.
    pub(super) fn derive(&self, purpose: &str, digits: usize) -> String {
        hex(&self.with(purpose).0).chars().take(digits).collect()
    }

    /// Returns the request ID with which the state machine executes the request's command at most once.
    pub(super) fn request_id(&self) -> RequestId {
        RequestId { client: self.derive("request ID", CLIENT_DIGITS), sequence: 1, since: 0 }
    }

    /// Returns whether a command with [`Self::request_id`] has succeeded.
    pub(super) fn is_executed(&self, state: &State) -> bool {
        state.session(&self.request_id().client).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::Identity;
    use crate::transport::listener::Caller;
    use fairlead_proto::v1::RemoveRequest;

    fn client(header: Option<&str>, rpc: &str, user: &str, name: &str) -> Result<String, Status> {
        let mut request = Request::new(RemoveRequest { name: name.into() });
        if let Some(header) = header {
            request.metadata_mut().insert(IDEMPOTENCY_KEY_HEADER, header.parse().unwrap());
        }
        request.extensions_mut().insert(Caller { identity: Identity::user(user, Vec::new()), ..Caller::default() });
        IdempotencyKey::from_request(&request, rpc).map(|key| key.request_id().client)
    }

    #[test]
    fn only_the_same_request_of_the_same_caller_is_a_retry() {
        let header = Some("0123456789abcdef");
        let first = client(header, "Remove", "ann", "n1").unwrap();
        assert_eq!(client(header, "Remove", "ann", "n1").unwrap(), first);
        for other in [
            client(Some("0123456789abcdeg"), "Remove", "ann", "n1"),
            client(header, "Promote", "ann", "n1"),
            client(header, "Remove", "bob", "n1"),
            client(header, "Remove", "ann", "n2"),
        ] {
            assert_ne!(other.unwrap(), first);
        }
        assert_ne!(client(None, "Remove", "ann", "n1").unwrap(), client(None, "Remove", "ann", "n1").unwrap());
        for invalid in ["", "short", &"k".repeat(129)] {
            assert!(client(Some(invalid), "Remove", "ann", "n1").is_err(), "{invalid}");
        }
    }
}
