//! Access control records: CAs, join tokens, user bearer tokens and role bindings.
//!
//! These records are not objects. They cannot be listed or watched through the object API, and changing them takes no
//! revision.

use crate::transaction::Draft;
use crate::{Done, outcome};
use fairlead_proto::internal::v1::{
    AccessRecord, DeleteAccess, JoinToken, PutAccess, Rejection, UseToken, access_record, rejection::Code,
};
use fairlead_proto::model::Invalid;
use fairlead_proto::v1::WriteEffect;

/// Key prefix of CA records.
pub const AUTHORITIES: &str = "authority/";
/// Key prefix of join tokens.
pub const TOKENS: &str = "token/";
/// Key prefix of user bearer tokens.
pub const USER_TOKENS: &str = "usertoken/";
/// Key prefix of role bindings.
pub const BINDINGS: &str = "binding/";
/// The machine version from which deleting a namespace also deletes its role bindings.
const ROLES_END: u32 = 8;
/// Maximum number of access records of each kind.
pub const MOST: usize = 1_000;

/// Returns the key of a record, or `None` if this binary does not know its kind.
#[must_use]
pub fn access_key(record: &AccessRecord) -> Option<String> {
    Some(match record.kind.as_ref()? {
        access_record::Kind::Authority(ca) => format!("{AUTHORITIES}{}/{:010}", ca.purpose, ca.generation),
        access_record::Kind::Token(token) => token_key(&token.id),
        access_record::Kind::Binding(binding) => format!("{BINDINGS}{}/{}", binding.subject, binding.namespace),
        access_record::Kind::UserToken(token) => user_token_key(&token.id),
    })
}

/// Returns the key of a user bearer token.
#[must_use]
pub fn user_token_key(id: &str) -> String {
    format!("{USER_TOKENS}{id}")
}

/// Returns true if the command writes a user bearer token.
#[must_use]
pub fn is_user_token(put: &PutAccess) -> bool {
    matches!(put.record, Some(AccessRecord { kind: Some(access_record::Kind::UserToken(_)) }))
}

/// Returns the key of a join token.
#[must_use]
pub fn token_key(id: &str) -> String {
    format!("{TOKENS}{id}")
}

/// Creates or replaces an access record.
pub(super) fn put(draft: &mut Draft<'_>, put: &PutAccess) -> Result<Done, Rejection> {
    let record = put.record.clone().unwrap_or_default();
    let key = access_key(&record).ok_or_else(|| outcome::invalid_command(&[Invalid::required("record", "")]))?;
    let old = draft.state.access_record(&key).cloned();
    if old.is_some() && put.create {
        return Err(refused(Code::AlreadyExists, format!("{key} already exists")));
    }
    if old.as_deref() == Some(&record) {
        return Ok(Done::configured(false));
    }
    let sort = key.split_inclusive('/').next().unwrap_or_default();
    if old.is_none() && draft.state.access(sort).count() >= MOST {
        return Err(refused(
            Code::Exhausted,
            format!("the limit of {MOST} access records with prefix {sort} is reached; delete some first"),
        ));
    }
    draft.put_access(&key, Some(record));
    Ok(Done::effect(if old.is_some() { WriteEffect::Configured } else { WriteEffect::Created }))
}

/// Deletes an access record. The newest generation of a CA, which signs certificates, cannot be deleted.
pub(super) fn delete(draft: &mut Draft<'_>, delete: &DeleteAccess) -> Result<Done, Rejection> {
    if draft.state.access_record(&delete.key).is_none() {
        return Err(refused(Code::NotFound, format!("{} not found", delete.key)));
    }
    if let Some((purpose, _)) = delete.key.strip_prefix(AUTHORITIES).and_then(|rest| rest.split_once('/')) {
        let newest = draft.state.access(&format!("{AUTHORITIES}{purpose}/")).last().map(|(key, _)| key.clone());
        if newest.as_deref() == Some(delete.key.as_str()) {
            return Err(refused(
                Code::Forbidden,
                format!("cannot delete {}: it is the signing CA; run `fairlead cert rotate` first", delete.key),
            ));
        }
    }
    draft.put_access(&delete.key, None);
    Ok(Done::effect(WriteEffect::Deleted))
}

/// Deletes the role bindings of a deleted namespace, so that they do not apply to a new namespace with the same name.
pub(super) fn end_roles(draft: &mut Draft<'_>, namespace: &str) {
    if draft.state.machine_version() < ROLES_END {
        return;
    }
    let is_of = |key: &str| key.rsplit_once('/').is_some_and(|(_, place)| place == namespace);
    let ended: Vec<String> =
        draft.state.access(BINDINGS).map(|(key, _)| key.clone()).filter(|key| is_of(key)).collect();
    for key in ended {
        draft.put_access(&key, None);
    }
}

/// Records a use of a join token and deletes the token if it is single-use.
///
/// If two clients use a single-use token concurrently, one is rejected, even if they contact different servers.
pub(super) fn use_token(draft: &mut Draft<'_>, using: &UseToken) -> Result<Done, Rejection> {
    let key = token_key(&using.id);
    let unknown = || refused(Code::NotFound, "unknown join token; it may have been used already or deleted".to_owned());
    let record = draft.state.access_record(&key).ok_or_else(unknown)?;
    let Some(access_record::Kind::Token(token)) = &record.kind else {
        return Err(unknown());
    };
    if token.secret_hash != using.secret_hash {
        return Err(unknown());
    }
    let used = JoinToken { used_by: using.by.clone(), uses: token.uses.saturating_add(1), ..token.clone() };
    let left = !token.single_use;
    draft.put_access(&key, left.then_some(AccessRecord { kind: Some(access_record::Kind::Token(used)) }));
    Ok(Done::configured(true))
}

fn refused(code: Code, message: String) -> Rejection {
    Rejection { code: code as i32, message, causes: Vec::new(), key: None }
}
