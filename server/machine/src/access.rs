//! Access control records: CAs, join tokens, user bearer tokens and role bindings.
//!
//! These records are not objects. They cannot be listed or watched through the object API, and changing them takes no
//! revision.

use crate::transaction::Transaction;
use crate::{CommandResult, outcome};
use fairlead_proto::internal::v1::{
    AccessRecord, DeleteAccess, JoinToken, PutAccess, Rejection, UseToken, access_record, rejection::Code,
};
use fairlead_proto::model::Invalid;
use fairlead_proto::v1::WriteEffect;

#[doc(hidden)]
pub use crate::compat::access::*;

/// Key prefix of CA records.
pub const AUTHORITY_PREFIX: &str = "authority/";
/// Key prefix of join tokens.
pub const JOIN_TOKEN_PREFIX: &str = "token/";
/// Key prefix of user bearer tokens.
pub const USER_TOKEN_PREFIX: &str = "usertoken/";
/// Key prefix of role bindings.
pub const BINDING_PREFIX: &str = "binding/";
/// The machine version from which deleting a namespace also deletes its role bindings.
const BINDING_CLEANUP_VERSION: u32 = 8;
/// Maximum number of access records of each kind.
pub const MAX_RECORDS_PER_KIND: usize = 1_000;

/// Returns the key of a record, or `None` if this binary does not know its kind.
#[must_use]
pub fn access_key(record: &AccessRecord) -> Option<String> {
    Some(match record.kind.as_ref()? {
        access_record::Kind::Authority(ca) => format!("{AUTHORITY_PREFIX}{}/{:010}", ca.purpose, ca.generation),
        access_record::Kind::Token(token) => token_key(&token.id),
        access_record::Kind::Binding(binding) => format!("{BINDING_PREFIX}{}/{}", binding.subject, binding.namespace),
        access_record::Kind::UserToken(token) => user_token_key(&token.id),
    })
}

/// Returns the key of a user bearer token.
#[must_use]
pub fn user_token_key(id: &str) -> String {
    format!("{USER_TOKEN_PREFIX}{id}")
}

/// Returns true if the command writes a user bearer token.
#[must_use]
pub fn is_user_token(put: &PutAccess) -> bool {
    matches!(put.record, Some(AccessRecord { kind: Some(access_record::Kind::UserToken(_)) }))
}

/// Returns the key of a join token.
#[must_use]
pub fn token_key(id: &str) -> String {
    format!("{JOIN_TOKEN_PREFIX}{id}")
}

/// Creates or replaces an access record.
pub(super) fn put(txn: &mut Transaction<'_>, put: &PutAccess) -> Result<CommandResult, Rejection> {
    let record = put.record.clone().unwrap_or_default();
    let key = access_key(&record).ok_or_else(|| outcome::invalid_command(&[Invalid::required("record", "")]))?;
    let old = txn.state.access_record(&key).cloned();
    if old.is_some() && put.create {
        return Err(rejection(Code::AlreadyExists, format!("{key} already exists")));
    }
    if old.as_deref() == Some(&record) {
        return Ok(CommandResult::configured(false));
    }
    let prefix = key.split_inclusive('/').next().unwrap_or_default();
    if old.is_none() && txn.state.access(prefix).count() >= MAX_RECORDS_PER_KIND {
        return Err(rejection(
            Code::Exhausted,
            format!(
                "the limit of {MAX_RECORDS_PER_KIND} access records with prefix {prefix} is reached; delete some first"
            ),
        ));
    }
    txn.put_access(&key, Some(record));
    Ok(CommandResult::effect(if old.is_some() { WriteEffect::Configured } else { WriteEffect::Created }))
}

/// Deletes an access record. The newest generation of a CA, which signs certificates, cannot be deleted.
pub(super) fn delete(txn: &mut Transaction<'_>, delete: &DeleteAccess) -> Result<CommandResult, Rejection> {
    if txn.state.access_record(&delete.key).is_none() {
        return Err(rejection(Code::NotFound, format!("{} not found", delete.key)));
    }
    if let Some((purpose, _)) = delete.key.strip_prefix(AUTHORITY_PREFIX).and_then(|rest| rest.split_once('/')) {
        let newest = txn.state.access(&format!("{AUTHORITY_PREFIX}{purpose}/")).last().map(|(key, _)| key.clone());
        if newest.as_deref() == Some(delete.key.as_str()) {
            return Err(rejection(
                Code::Forbidden,
                format!("cannot delete {}: it is the signing CA; run `fairlead cert rotate` first", delete.key),
            ));
        }
    }
    txn.put_access(&delete.key, None);
    Ok(CommandResult::effect(WriteEffect::Deleted))
}

/// Deletes the role bindings of a deleted namespace, so that they do not apply to a new namespace with the same name.
pub(super) fn delete_namespace_bindings(txn: &mut Transaction<'_>, namespace: &str) {
    if txn.state.machine_version() < BINDING_CLEANUP_VERSION {
        return;
    }
    let is_in_namespace =
        |key: &str| key.rsplit_once('/').is_some_and(|(_, binding_namespace)| binding_namespace == namespace);
    let binding_keys: Vec<String> =
        txn.state.access(BINDING_PREFIX).map(|(key, _)| key.clone()).filter(|key| is_in_namespace(key)).collect();
    for key in binding_keys {
        txn.put_access(&key, None);
    }
}

/// Records a use of a join token and deletes the token if it is single-use.
///
/// If two clients use a single-use token concurrently, one is rejected, even if they contact different servers.
pub(super) fn use_token(txn: &mut Transaction<'_>, command: &UseToken) -> Result<CommandResult, Rejection> {
    let key = token_key(&command.id);
    let unknown_token =
        || rejection(Code::NotFound, "unknown join token; it may have been used already or deleted".to_owned());
    let record = txn.state.access_record(&key).ok_or_else(unknown_token)?;
    let Some(access_record::Kind::Token(token)) = &record.kind else {
        return Err(unknown_token());
    };
    if token.secret_hash != command.secret_hash {
        return Err(unknown_token());
    }
    let used = JoinToken { used_by: command.by.clone(), uses: token.uses.saturating_add(1), ..token.clone() };
    let is_reusable = !token.single_use;
    txn.put_access(&key, is_reusable.then_some(AccessRecord { kind: Some(access_record::Kind::Token(used)) }));
    Ok(CommandResult::configured(true))
}

fn rejection(code: Code, message: String) -> Rejection {
    Rejection { code: code as i32, message, causes: Vec::new(), key: None }
}
