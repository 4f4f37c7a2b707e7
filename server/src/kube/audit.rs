//! Records the denied requests that do not take the path of a gRPC call, which has its own records.

use crate::kube::RestApi;
use crate::kube::failure::Failure;
use crate::kube::request::Target;
use crate::pki::Identity;
use tonic::Status;

impl RestApi {
    /// Writes `failure` to the audit log if it denies a read or an impersonation. Writes are recorded where they are
    /// authorized.
    pub(super) fn audit_denial(&self, identity: &Identity, verb: &str, target: &Target, failure: &Failure) {
        let rpc = match verb {
            "get" => "Get",
            "list" => "List",
            "watch" => "Watch",
            "impersonate" => "Impersonate",
            _ => return,
        };
        if let (403, Some(audit)) = (failure.code, self.objects.audit_log()) {
            let object = format!("{}/{}/{}", target.resource.plural, target.namespace, target.name);
            audit.record_outcome(identity, rpc, &object, Err(&Status::permission_denied(&failure.message)));
        }
    }
}
