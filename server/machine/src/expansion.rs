//! Limits on what Services expand to: every endpoint has each port of its Service, in the servers and on every node.
//!
//! A Service's *size* is its ports times the pods that it selects. Pods count before they have an address, so only a Put
//! of a Service or a Pod can raise a size, and that Put can be rejected.

use crate::state::{DIGEST_ENDPOINT, Selection, endpoint_member};
use crate::version::LIMITS_VERSION;
use crate::{State, outcome};
use fairlead_proto::digest::SetDigest;
use fairlead_proto::internal::v1::Rejection;
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Endpoint, Kind, Object, Service};

/// Maximum size of one Service.
pub(crate) const MAX_SERVICE_SIZE: u64 = 100_000;
/// Maximum size of all Services of a namespace.
pub(crate) const MAX_NAMESPACE_SIZE: u64 = 300_000;
/// A Service from before the limits is oversized if it has more ports than this, and exceeds [`OVERSIZED_ABOVE`].
pub(crate) const MANY_PORTS: u64 = 100;
const OVERSIZED_ABOVE: u64 = 1_000_000;

/// Returns whether the endpoints of a Service with so many `ports` and `pods` have no ports.
///
/// This holds at every machine version, because a server could not otherwise replay the entry that created the Service.
#[must_use]
pub fn is_oversized(ports: u64, pods: u64) -> bool {
    ports > MANY_PORTS && ports.saturating_mul(pods) > OVERSIZED_ABOVE
}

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
    let mut total = state.namespace_size(&key.namespace);
    let total_before = total;
    for (service, after) in state.selections_after(key, old, new) {
        let before = state.selection(&key.namespace, service).map_or(0, Selection::size);
        let after_size = after.map_or(0, Selection::size);
        if let Some(Selection { weight, pods, .. }) = after.filter(|_| after_size > before.max(MAX_SERVICE_SIZE)) {
            let subject = if key.kind == Kind::Service { "it".to_owned() } else { format!("service {service:?}") };
            let message = format!(
                "{subject} would have {weight} ports on each of {pods} pods; the limit is {MAX_SERVICE_SIZE} for ports \
                 times pods"
            );
            return Err(outcome::forbidden(key, &message));
        }
        total = total.saturating_sub(before).saturating_add(after_size);
    }
    if total <= total_before.max(MAX_NAMESPACE_SIZE) {
        return Ok(());
    }
    let message = format!(
        "the ports times pods of the Services in namespace {:?} would add up to {total}; the limit is \
         {MAX_NAMESPACE_SIZE}",
        key.namespace
    );
    Err(outcome::forbidden(key, &message))
}
