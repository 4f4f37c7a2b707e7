//! Access control records: CAs, join tokens, users' bearer tokens and certificates, role bindings and revocations.
//!
//! These records are not objects. They cannot be listed or watched through the object API, and changing them takes no
//! revision.

use fairlead_proto::internal::v1::{AccessRecord, PutAccess, UserCertificate, access_record};

#[cfg(not(without_compat))]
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
/// Key prefix of certificate revocations.
pub const REVOCATION_PREFIX: &str = "revocation/";
/// Key prefix of the records of users' certificates.
pub(crate) const USER_CERTIFICATE_PREFIX: &str = "usercertificate/";
/// The key of the pod network's settings.
pub(crate) const POD_NETWORK_KEY: &str = "podnetwork/settings";
/// The key prefix of the nodes' ranges in the pod network.
pub(crate) const POD_RANGES_PREFIX: &str = "podranges/";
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
        access_record::Kind::UserCertificate(certificate) => user_certificate_key(certificate),
        access_record::Kind::Revocation(revocation) => revocation_key(&revocation.subject),
        access_record::Kind::PodNetwork(_) => POD_NETWORK_KEY.to_owned(),
        access_record::Kind::PodRanges(ranges) => format!("{POD_RANGES_PREFIX}{}", ranges.node),
    })
}

/// Returns the key of the revocation of `subject`, such as `user:alice`.
#[must_use]
pub fn revocation_key(subject: &str) -> String {
    format!("{REVOCATION_PREFIX}{subject}")
}

/// Returns true if the command revokes certificates.
#[must_use]
pub fn is_revocation(put: &PutAccess) -> bool {
    matches!(put.record, Some(AccessRecord { kind: Some(access_record::Kind::Revocation(_)) }))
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

/// Returns the key that a user's certificates with the same CA and groups share.
pub(crate) fn user_certificate_key(certificate: &UserCertificate) -> String {
    let UserCertificate { user, ca_generation, groups, .. } = certificate;
    format!("{USER_CERTIFICATE_PREFIX}{user}/{ca_generation}/{}", groups.join(","))
}

/// Returns true if the command records a user's certificate.
pub(crate) fn is_user_certificate(put: &PutAccess) -> bool {
    matches!(put.record, Some(AccessRecord { kind: Some(access_record::Kind::UserCertificate(_)) }))
}

/// Returns the key of a join token.
#[must_use]
pub fn token_key(id: &str) -> String {
    format!("{JOIN_TOKEN_PREFIX}{id}")
}
