//! Builds the response to a write, with the warnings about the request and the stored object.

use super::{ObjectsService, input_warnings};
use crate::api::admission::Admitted;
use crate::api::authz::{self, Verb};
use crate::api::encoded_response::EncodedObjectResponse;
use crate::api::{address_warnings, policy};
use crate::controller::apps;
use crate::pki::Identity;
use fairlead_proto::convert;
use fairlead_proto::internal::v1::Outcome;
use fairlead_proto::v1::{Kind, LoadBalancerStatus, Object, PolicyMode, WriteEffect, WriteOptions};
use tonic::Status;

impl ObjectsService {
    /// Builds the response to a write. `live` is the object that it replaced, if any.
    pub(super) fn write_response(
        &self,
        outcome: Outcome,
        admitted: &Admitted,
        live: Option<&Object>,
        identity: &Identity,
        options: &WriteOptions,
    ) -> Result<EncodedObjectResponse, Status> {
        let mut warnings = admitted.warnings.clone();
        let is_created = outcome.effect() == WriteEffect::Created;
        let kind_warning = if is_created { apps::creation_warning(admitted.object.object_kind()) } else { None };
        warnings.extend(kind_warning.clone());
        if !outcome.object.is_empty() {
            let state = &self.consensus.local_snapshot().state;
            let object = state.decode_cached(outcome.key.as_ref(), &outcome.object);
            let may_read = |namespace: &str| authz::authorize(state, identity, Verb::Read, namespace).is_ok();
            if object.object_kind() == Kind::NetworkPolicy && state.policy_mode() != PolicyMode::Off {
                warnings.extend(policy::write_warnings(state, &object, &may_read));
            } else {
                warnings.extend(convert::warnings(&object));
            }
            warnings.extend(input_warnings::warnings(&admitted.object, live, &object));
            warnings.extend(address_warnings::warnings(state, &object, may_read));
            warnings.extend(crate::api::quorum_warning::warning(state, &object));
            // A client that sends back the status that it read has not asked for a change.
            let requested = load_balancer(&admitted.object);
            if requested.is_none() || requested != live.and_then(load_balancer) {
                warnings.extend(address_warnings::status_warning(&admitted.object, &object, options.status));
            }
        }
        let mut response = EncodedObjectResponse::from_outcome(outcome, warnings)?;
        response.rest.kind_warning = kind_warning.unwrap_or_default();
        Ok(response)
    }
}

fn load_balancer(object: &Object) -> Option<&LoadBalancerStatus> {
    object.as_service()?.status.as_ref()?.load_balancer.as_ref()
}
