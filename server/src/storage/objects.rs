//! The database records of objects. An object is one record, except that each endpoint of a
//! [large Endpoints object](crate::machine::large_endpoints) is a record of its own, directly after the object's head.

use crate::machine::Change;
use crate::machine::large_endpoints::{as_large, head_of};
use crate::machine::slices::own_endpoints;
use crate::storage::keys;
use crate::storage::writer::Write;
use fairlead_proto::v1::{Endpoints, Object};
use prost::Message as _;

/// Appends the writes that store a change, which can be partial.
pub(super) fn write_change(generation: u64, change: &Change, writes: &mut Vec<Write>) {
    let key = keys::object(generation, &change.key);
    // A batch is applied in order, so the endpoints that remain are written again after this.
    let old_endpoints = change.old.as_deref().and_then(as_large).into_iter().flat_map(own_endpoints);
    writes.extend(old_endpoints.map(|endpoint| (keys::STATE, keys::endpoint(&key, endpoint), None)));
    match change.new.as_deref().and_then(as_large) {
        Some(record) => write_large(key, record, writes),
        None => writes.push((keys::STATE, key, change.encoded.new.as_ref().map(|object| object.bytes().to_vec()))),
    }
}

/// Returns the writes that store a complete object.
pub(super) fn writes_for(generation: u64, object: &Object) -> Vec<Write> {
    let (key, mut writes) = (keys::object(generation, &object.key()), Vec::new());
    match as_large(object) {
        Some(record) => write_large(key, record, &mut writes),
        None => writes.push((keys::STATE, key, Some(object.encode_to_vec()))),
    }
    writes
}

fn write_large(key: Vec<u8>, record: &Endpoints, writes: &mut Vec<Write>) {
    let endpoints = own_endpoints(record);
    writes.extend(
        endpoints.map(|endpoint| (keys::STATE, keys::endpoint(&key, endpoint), Some(endpoint.encode_to_vec()))),
    );
    writes.push((keys::STATE, key, Some(Object::from(head_of(record)).encode_to_vec())));
}
