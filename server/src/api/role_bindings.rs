//! Creates, removes and lists role bindings.

use crate::api::access::{AccessService, subject_name_error};
use crate::api::authz::{self, Role, Verb};
use crate::api::idempotency::IdempotencyKey;
use crate::api::status;
use crate::machine::State;
use crate::machine::access::BINDING_PREFIX;
use crate::pki::identity::{ADMINS_GROUP, Identity};
use fairlead_proto::convert::is_dns1123_subdomain;
use fairlead_proto::internal::v1::{AccessRecord, Binding, DeleteAccess, PutAccess, access_record, command};
use fairlead_proto::model::Key;
use fairlead_proto::v1::{BindResponse, Kind, ListBindingsResponse, RoleBinding};
use tonic::Status;

impl AccessService {
    pub(super) async fn bind_subject(
        &self,
        key: &IdempotencyKey,
        identity: &Identity,
        binding: &RoleBinding,
    ) -> Result<BindResponse, Status> {
        let subject_name = binding.subject.strip_prefix("user:").or_else(|| binding.subject.strip_prefix("group:"));
        let problem = match subject_name {
            None => Some("the subject must be user:NAME or group:NAME".to_owned()),
            Some(name) => subject_name_error(name),
        };
        if let Some(message) = problem {
            return Err(status::bad_request(message));
        }
        if Role::from_name(&binding.role).is_none() {
            return Err(status::bad_request("the role must be viewer, editor or admin"));
        }
        if !binding.namespace.is_empty() && !is_dns1123_subdomain(&binding.namespace) {
            return Err(status::bad_request(format!("{:?} is not a valid namespace name", binding.namespace)));
        }
        let state = self.read_state().await?;
        authorize_binding_change(&state, key, identity, &binding.namespace)?;
        let stored = Binding {
            subject: binding.subject.clone(),
            role: binding.role.clone(),
            namespace: binding.namespace.clone(),
        };
        let record = Some(AccessRecord { kind: Some(access_record::Kind::Binding(stored)) });
        self.propose(key, command::Kind::PutAccess(PutAccess { record, create: false })).await?;
        let namespace_exists = |name: &str| name.is_empty() || state.has(&Key::new(Kind::Namespace, "", name));
        let warning = match binding.namespace.as_str() {
            name if namespace_exists(name) => String::new(),
            name => format!("namespace {name:?} does not exist yet"),
        };
        Ok(BindResponse { warning })
    }

    pub(super) async fn unbind_subject(
        &self,
        key: &IdempotencyKey,
        identity: &Identity,
        subject: &str,
        namespace: &str,
    ) -> Result<(), Status> {
        authorize_binding_change(&self.read_state().await?, key, identity, namespace)?;
        if subject.strip_prefix("group:") == Some(ADMINS_GROUP) && namespace.is_empty() {
            return Err(status::bad_request(
                "this role binding is built in and cannot be removed; members of the group always have full access",
            ));
        }
        let delete = DeleteAccess { key: format!("{BINDING_PREFIX}{subject}/{namespace}") };
        self.propose(key, command::Kind::DeleteAccess(delete)).await
    }
}

/// Returns the bindings that apply to `namespace`, or all if it is empty.
pub(super) fn list(state: &State, identity: &Identity, namespace: &str) -> Result<ListBindingsResponse, Status> {
    authz::authorize(state, identity, Verb::Read, namespace)?;
    let applies = |binding: &RoleBinding| namespace.is_empty() || [namespace, ""].contains(&binding.namespace.as_str());
    Ok(ListBindingsResponse { bindings: all(state).filter(applies).collect() })
}

/// Returns the built-in binding and the stored ones.
pub(super) fn all(state: &State) -> impl Iterator<Item = RoleBinding> + '_ {
    let stored = state.access(BINDING_PREFIX).filter_map(|(_, record)| match &record.kind {
        Some(access_record::Kind::Binding(binding)) => Some(binding),
        _ => None,
    });
    let built_in =
        RoleBinding { subject: format!("group:{ADMINS_GROUP}"), role: "admin".into(), ..RoleBinding::default() };
    let bindings = stored.map(|binding| RoleBinding {
        subject: binding.subject.clone(),
        role: binding.role.clone(),
        namespace: binding.namespace.clone(),
    });
    std::iter::once(built_in).chain(bindings)
}

/// Checks that `identity` may change the role bindings of `namespace`. A retry is allowed if the change is made, because
/// it may have removed the caller's own role.
fn authorize_binding_change(
    state: &State,
    key: &IdempotencyKey,
    identity: &Identity,
    namespace: &str,
) -> Result<(), Status> {
    if key.is_executed(state) { Ok(()) } else { authz::authorize(state, identity, Verb::Admin, namespace) }
}
