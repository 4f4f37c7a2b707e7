//! Responses that carry one object. The object stays in the encoded form that the state and the log use, and is decoded
//! only on demand.

use crate::api::status;
use crate::transport::grpc::framed::Framed;
use bytes::Bytes;
use fairlead_proto::internal::v1::Outcome;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Object, ObjectResponse};
use prost::Message as _;
use std::sync::Arc;
use tonic::Status;

/// Protobuf field number of `object` in [`ObjectResponse`].
const OBJECT_FIELD_TAG: u32 = 1;

/// An [`ObjectResponse`] whose object is already encoded.
#[derive(Clone, Debug, Default)]
pub struct EncodedObjectResponse {
    /// The key of the written object, if the response is for a write.
    pub key: Option<Key>,
    /// The protobuf-encoded object, or empty if there is none.
    pub object: Bytes,
    /// All other fields of the response.
    pub rest: ObjectResponse,
}

impl EncodedObjectResponse {
    /// Creates the response to a read at cluster revision `revision`.
    #[must_use]
    pub fn from_read(object: Bytes, revision: u64) -> Self {
        Self { key: None, object, rest: ObjectResponse { revision, ..ObjectResponse::default() } }
    }

    /// Creates the response to a write from its [`Outcome`].
    ///
    /// # Errors
    /// Returns the rejection as a [`Status`] if the state machine rejected the write.
    pub fn from_outcome(outcome: Outcome, warnings: Vec<String>) -> Result<Self, Status> {
        if let Some(rejection) = outcome.rejection {
            return Err(status::rejected(rejection, outcome.revision));
        }
        let Outcome { revision, effect, object, key, .. } = outcome;
        let rest = ObjectResponse { revision, effect, warnings, ..ObjectResponse::default() };
        Ok(Self { key: key.as_ref().map(Key::from_wire), object, rest })
    }

    /// Decodes the object. Returns an empty object if there is none.
    #[must_use]
    pub fn decode(&self) -> ObjectRef {
        Arc::new(decode_object(&self.object))
    }

    /// Converts this into the decoded message that tonic expects.
    #[must_use]
    pub fn into_response(self) -> ObjectResponse {
        let object = (!self.object.is_empty()).then(|| decode_object(&self.object));
        ObjectResponse { object, ..self.rest }
    }

    /// Converts this into a gRPC frame without decoding the object.
    #[must_use]
    pub fn into_framed(self) -> Framed {
        Framed::with_encoded_field(OBJECT_FIELD_TAG, &self.object, &self.rest)
    }
}

/// Decodes an object. The servers encoded it, so decoding is not expected to fail.
fn decode_object(object: &Bytes) -> Object {
    Object::decode(object.clone()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::service;

    #[test]
    fn framed_and_decoded_responses_are_equal() {
        let object = Object::from(service("web"));
        for object in [object.encode_to_vec(), Vec::new()] {
            let mut response = EncodedObjectResponse::from_read(object.into(), 7);
            response.rest.warnings.push("careful".into());
            assert_eq!(response.clone().into_framed().message::<ObjectResponse>().unwrap(), response.into_response());
        }
    }
}
