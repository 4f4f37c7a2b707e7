//! Answers about one object. It is sent as the state and the log have it: encoded, and decoded only for who looks into it.

use crate::api::status;
use crate::grpc::framed::Framed;
use bytes::Bytes;
use fairlead_proto::internal::v1::Outcome;
use fairlead_proto::model::{Key, ObjectRef};
use fairlead_proto::v1::{Object, ObjectResponse};
use prost::Message as _;
use std::sync::Arc;
use tonic::Status;

/// Tag of an [`ObjectResponse`]'s object.
const OBJECT: u32 = 1;

/// An [`ObjectResponse`] with its object encoded.
#[derive(Clone, Debug, Default)]
pub struct ObjectAnswer {
    /// Of the object that was written.
    pub key: Option<Key>,
    /// Encoded; empty = none.
    pub object: Bytes,
    /// All but the object.
    pub rest: ObjectResponse,
}

impl ObjectAnswer {
    /// An object as it was read at a revision of the cluster.
    #[must_use]
    pub fn read(object: Bytes, revision: u64) -> Self {
        Self { key: None, object, rest: ObjectResponse { revision, ..ObjectResponse::default() } }
    }

    /// What became of a write.
    ///
    /// # Errors
    /// It was rejected.
    pub fn decided(outcome: Outcome, warnings: Vec<String>) -> Result<Self, Status> {
        if let Some(rejection) = outcome.rejection {
            return Err(status::rejected(rejection, outcome.revision));
        }
        let Outcome { revision, effect, object, key, .. } = outcome;
        let rest = ObjectResponse { revision, effect, warnings, object: None };
        Ok(Self { key: key.as_ref().map(Key::from_wire), object, rest })
    }

    /// The object; an empty one if there is none.
    #[must_use]
    pub fn decoded(&self) -> ObjectRef {
        Arc::new(decoded(&self.object))
    }

    /// As tonic sends it.
    #[must_use]
    pub fn response(self) -> ObjectResponse {
        let object = (!self.object.is_empty()).then(|| decoded(&self.object));
        ObjectResponse { object, ..self.rest }
    }

    /// The same as it goes over the wire.
    #[must_use]
    pub fn framed(self) -> Framed {
        Framed::with_field((OBJECT, &self.object), &self.rest)
    }
}

/// Servers encoded it: it can be decoded.
fn decoded(object: &Bytes) -> Object {
    Object::decode(object.clone()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::tests::service;

    #[test]
    fn an_answer_is_the_same_decoded_and_on_the_wire() {
        let object = Object::from(service("web"));
        for object in [object.encode_to_vec(), Vec::new()] {
            let mut answer = ObjectAnswer::read(object.into(), 7);
            answer.rest.warnings.push("careful".into());
            assert_eq!(answer.clone().framed().message::<ObjectResponse>().unwrap(), answer.response());
        }
    }
}
