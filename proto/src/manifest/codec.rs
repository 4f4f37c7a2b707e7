//! Converts between the protobuf message of a kind and the fields of its manifest.

use crate::manifest::{decode, endpoints, render};
use crate::model::Invalid;
use crate::v1::Endpoints;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// A message that has a manifest form. Most kinds get it from serde, because their messages mirror Kubernetes' fields.
pub(super) trait Codec: Sized {
    fn to_fields(&self) -> Value;
    fn from_fields(fields: &Value) -> Result<Self, Vec<Invalid>>;
}

impl<T: Serialize + DeserializeOwned> Codec for T {
    fn to_fields(&self) -> Value {
        render::json(self)
    }

    fn from_fields(fields: &Value) -> Result<Self, Vec<Invalid>> {
        decode::deserialize_as(fields)
    }
}

impl Codec for Endpoints {
    fn to_fields(&self) -> Value {
        endpoints::to_json(self)
    }

    fn from_fields(fields: &Value) -> Result<Self, Vec<Invalid>> {
        endpoints::from_json(fields)
    }
}
