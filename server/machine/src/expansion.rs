//! Limits on what Services expand to: every endpoint has each port of its Service, in the servers and on every node.
//!
//! A Service's *size* is its ports times the pods that it selects. Pods count before they have an address, so only a Put
//! of a Service or a Pod can raise a size, and that Put can be rejected.

use crate::endpoint_size::{listed_size, own_size};
use crate::state::{DIGEST_ENDPOINT, Selection, endpoint_member};
use crate::version::LIMITS_VERSION;
use crate::{State, outcome};
use fairlead_proto::digest::SetDigest;
use fairlead_proto::internal::v1::Rejection;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Endpoint, Kind, Object, Service};

pub use crate::endpoint_size::{endpoint_weight, is_oversized, port_weight};

/// Maximum size of one Service.
pub(crate) const MAX_SERVICE_SIZE: u64 = 100_000;
/// Maximum size of all Services of a namespace, with the endpoints that clients listed.
pub(crate) const MAX_NAMESPACE_SIZE: u64 = 300_000;

/// Removes the ports from a stored endpoint of the large Endpoints object `key`, and updates the state's `digest`.
pub fn remove_ports(key: &Key, endpoint: &mut Endpoint, digest: &mut SetDigest) {
    digest.remove(DIGEST_ENDPOINT, &endpoint_member(key, endpoint));
    endpoint.ports = Vec::new();
    digest.add(DIGEST_ENDPOINT, &endpoint_member(key, endpoint));
}

/// Returns the Service from which the endpoints of an oversized one are derived.
pub(crate) fn without_ports(service: &Service) -> Service {
    let mut service = service.clone();
    service.spec.iter_mut().for_each(|spec| spec.ports = Vec::new());
    service
}

/// Rejects a write that raises the size of a Service, or of a namespace's Services, above its limit.
pub(crate) fn check(state: &State, key: &Key, old: Option<&Object>, new: &Object) -> Result<(), Rejection> {
    if state.machine_version() < LIMITS_VERSION {
        return Ok(());
    }
    let total_before = state.namespace_size(&key.namespace);
    // A client's Endpoints are not derived, whatever their flag says.
    let listed = new.as_endpoints().map_or_else(|| listed_size(new), own_size);
    let mut total = total_before.saturating_sub(old.map_or(0, listed_size)) + listed;
    for (service, after) in state.selections_after(key, old, new) {
        let before = state.selection(&key.namespace, service);
        let [size_before, size] = [before, after].map(|selection| selection.map_or(0, Selection::size));
        let [served_before, served] = [before, after].map(|selection| selection.map_or(0, Selection::served_size));
        // An oversized Service grows when it gets its ports back. A pod may always leave, as it may be deleted.
        let grows = size > size_before || (key.kind == Kind::Service && served > served_before);
        if let Some(Selection { ports, labels, pods }) = after.filter(|_| grows && size > MAX_SERVICE_SIZE) {
            let subject = if key.kind == Kind::Service { "it".to_owned() } else { format!("service {service:?}") };
            let labels = if labels > 0 { format!(", and labels that count as {labels} more") } else { String::new() };
            let message = format!(
                "{subject} would have {ports} ports on each of {pods} pods{labels}; the limit is {MAX_SERVICE_SIZE} \
                 for ports times pods"
            );
            return Err(outcome::forbidden(key, &message));
        }
        total = total.saturating_sub(served_before) + if grows { served } else { served.min(served_before) };
    }
    if total <= total_before.max(MAX_NAMESPACE_SIZE) {
        return Ok(());
    }
    let message = format!(
        "the ports times endpoints of the Services in namespace {:?} would add up to {total}; the limit is \
         {MAX_NAMESPACE_SIZE}",
        key.namespace
    );
    Err(outcome::forbidden(key, &message))
}
