//! Keeps the records of users' certificates, and deletes users.
//!
//! Invariant: a revoked certificate has no record. A revocation removes them, and one that arrives late is dropped.

use super::{client_ca_generations, put, rejection};
use crate::State;
use crate::access::{
    BINDING_PREFIX, MAX_RECORDS_PER_KIND, USER_CERTIFICATE_PREFIX, USER_TOKEN_PREFIX, revocation_key,
    user_certificate_key,
};
use crate::outcome::CommandResult;
use crate::transaction::Transaction;
use fairlead_proto::internal::v1::{
    AccessRecord, PutAccess, Rejection, Revocation, UserCertificate, access_record, rejection::Code,
};
use fairlead_proto::v1::WriteEffect;

/// Returns the recorded certificates, ordered by user. Some may have expired, or be of a retired CA.
pub fn user_certificates(state: &State) -> impl Iterator<Item = &UserCertificate> {
    state.access(USER_CERTIFICATE_PREFIX).filter_map(|(_, record)| as_certificate(record))
}

fn as_certificate(record: &AccessRecord) -> Option<&UserCertificate> {
    match &record.kind {
        Some(access_record::Kind::UserCertificate(certificate)) => Some(certificate),
        _ => None,
    }
}

/// Returns the record that `certificate` would replace.
fn recorded<'a>(state: &'a State, certificate: &UserCertificate) -> Option<&'a UserCertificate> {
    as_certificate(state.access_record(&user_certificate_key(certificate))?)
}

/// Returns whether a certificate is not revoked, and outlasts those like it that are recorded.
#[must_use]
pub fn is_news(state: &State, certificate: &UserCertificate) -> bool {
    let revocation = state.access_record(&revocation_key(&format!("user:{}", certificate.user)));
    let is_revoked = match revocation.and_then(|record| record.kind.as_ref()) {
        Some(access_record::Kind::Revocation(revocation)) => revocation.id != certificate.revocation_id,
        _ => false,
    };
    !is_revoked && recorded(state, certificate).is_none_or(|old| old.expires_at_ms < certificate.expires_at_ms)
}

/// Completes a record from the one that it replaces, or makes space for it.
pub(super) fn prepare_record(txn: &mut Transaction<'_>, certificate: &mut UserCertificate) {
    if let Some(old) = recorded(txn.state, certificate) {
        // A certificate that a client presents does not name its creator.
        if certificate.made_by.is_empty() {
            certificate.made_by.clone_from(&old.made_by);
        }
        return;
    }
    if user_certificates(txn.state).count() < MAX_RECORDS_PER_KIND {
        return;
    }
    let (generations, now_ms) = (client_ca_generations(txn), txn.state.at_ms());
    let is_obsolete = |old: &&UserCertificate| {
        let has_expired = old.expires_at_ms != 0 && old.expires_at_ms < now_ms;
        has_expired || !generations.contains(&old.ca_generation)
    };
    let obsolete = user_certificates(txn.state).filter(is_obsolete).map(user_certificate_key).collect();
    remove(txn, obsolete);
}

/// Removes the records of the certificates of `subject`, such as `user:alice`, which are being revoked.
pub(super) fn forget_certificates(txn: &mut Transaction<'_>, subject: &str) {
    if let Some(user) = subject.strip_prefix("user:") {
        let keys = certificate_keys(txn.state, user);
        remove(txn, keys);
    }
}

/// Revokes a user's certificates, and deletes its tokens and role bindings.
///
/// The revocation stays, so the certificates are still rejected once the name is used again.
pub(crate) fn delete(txn: &mut Transaction<'_>, revocation: Revocation) -> Result<CommandResult, Rejection> {
    let user = revocation.subject.strip_prefix("user:").unwrap_or_default();
    let mut keys = certificate_keys(txn.state, user);
    keys.extend(txn.state.access(&format!("{BINDING_PREFIX}user:{user}/")).map(|(key, _)| key.clone()));
    for (key, record) in txn.state.access(USER_TOKEN_PREFIX) {
        if matches!(&record.kind, Some(access_record::Kind::UserToken(token)) if token.user == user) {
            keys.push(key.clone());
        }
    }
    if keys.is_empty() {
        let message = format!(
            "user {user:?} not found; see `fairlead user list`. If a release up to 0.5.0 has issued a certificate to \
             that name, end it with `fairlead cert revoke user:{user}`"
        );
        return Err(rejection(Code::NotFound, message));
    }
    remove(txn, keys);
    let record = Some(AccessRecord { kind: Some(access_record::Kind::Revocation(revocation)) });
    put(txn, &PutAccess { record, create: false })?;
    Ok(CommandResult::effect(WriteEffect::Deleted))
}

fn certificate_keys(state: &State, user: &str) -> Vec<String> {
    state.access(&format!("{USER_CERTIFICATE_PREFIX}{user}/")).map(|(key, _)| key.clone()).collect()
}

fn remove(txn: &mut Transaction<'_>, keys: Vec<String>) {
    for key in keys {
        txn.put_access(&key, None);
    }
}
