//! The audit records of requests for objects.

use super::Audit;
use crate::api::authz::Verb;
use crate::api::objects::ObjectsService;
use crate::pki::Identity;
use fairlead_proto::model::Key;
use std::sync::Arc;
use tonic::Status;

/// Replaces the message of a failed request for a Secret.
const WITHHELD: &str = "the cause is not recorded because it may contain the Secret's values";

impl Audit {
    /// Records the outcome of a request for the object or collection at `key`.
    ///
    /// An error about a Secret is recorded without its message. Errors quote fields such as `type` and labels, and a
    /// patch can copy a value into any of them.
    pub(crate) fn record_object(
        &self,
        identity: &Identity,
        rpc: &str,
        key: &Key,
        dry_run: bool,
        outcome: Result<u64, &Status>,
    ) {
        let withheld = outcome.err().filter(|_| key.kind.info().is_confidential);
        let withheld = withheld.map(|status| Status::new(status.code(), WITHHELD));
        let object = format!("{}/{}/{}", key.kind.plural(), key.namespace, key.name);
        self.record(identity, rpc, &object, dry_run, withheld.as_ref().map_or(outcome, Err));
    }
}

impl ObjectsService {
    /// Returns the audit log, if it is enabled.
    pub(crate) fn audit_log(&self) -> Option<&Arc<Audit>> {
        self.audit.as_ref()
    }

    /// Like [`Self::authorize`], and records a denial as a call of `rpc`.
    pub(crate) fn authorize_audited(
        &self,
        identity: &Identity,
        rpc: &str,
        verb: Verb,
        key: &Key,
    ) -> Result<(), Status> {
        let result = self.authorize(identity, verb, key);
        if let (Err(denied), Some(audit)) = (&result, self.audit_log()) {
            audit.record_object(identity, rpc, key, false, Err(denied));
        }
        result
    }
}
