//! Puts the users' certificates, tokens and role bindings into one list. Pure.

use crate::api::access::{is_expired, join_tokens};
use crate::api::{role_bindings, user_tokens};
use crate::machine::State;
use crate::machine::access::MAX_RECORDS_PER_KIND;
use crate::machine::internal::{USERS_VERSION, user_certificates};
use crate::pki::Purpose;
use crate::pki::authority::authorities;
use crate::pki::identity::{ADMIN_USER, ADMINS_GROUP};
use crate::runtime::time::rfc3339;
use fairlead_proto::v1::{ListUsersResponse, RoleBinding, UserAccess, UserCredential};
use std::collections::{BTreeMap, BTreeSet};

/// The most users that a warning names.
const MAX_NAMED_USERS: usize = 20;
/// The most roles in a response. Otherwise 1,000 tokens in a group with 1,000 bindings would make a million.
const MAX_ROLES: usize = 20_000;

/// Returns every user that the cluster knows of.
pub(super) fn list(state: &State, now_ms: u64) -> ListUsersResponse {
    let mut bindings: BTreeMap<String, Vec<RoleBinding>> = BTreeMap::new();
    for binding in role_bindings::all(state) {
        bindings.entry(binding.subject.clone()).or_default().push(binding);
    }
    let mut entries = credentials(state, now_ms);
    for user in bindings.keys().filter_map(|subject| subject.strip_prefix("user:")) {
        if entries.iter().all(|entry| entry.user != user) {
            entries.push(UserAccess { user: user.to_owned(), ..UserAccess::default() });
        }
    }
    entries.sort_by(|left, right| left.user.cmp(&right.user));

    let mut room = MAX_ROLES;
    for entry in &mut entries {
        let groups = entry.groups.iter().map(|group| format!("group:{group}"));
        let subjects = std::iter::once(format!("user:{}", entry.user)).chain(groups);
        entry.roles = subjects.filter_map(|subject| bindings.get(&subject)).flatten().take(room).cloned().collect();
        room -= entry.roles.len();
    }
    let mut notes = notes(state, &entries, now_ms);
    notes.extend((room == 0).then(|| "there are too many roles to show; see `fairlead auth list`".to_owned()));
    ListUsersResponse { entries, notes }
}

/// Returns an entry without roles for each credential. Those of a retired CA count as expired.
fn credentials(state: &State, now_ms: u64) -> Vec<UserAccess> {
    let mut entries = vec![UserAccess {
        user: ADMIN_USER.to_owned(),
        credential: UserCredential::BuiltIn.into(),
        groups: vec![ADMINS_GROUP.to_owned()],
        ..UserAccess::default()
    }];
    let trusted: Vec<u32> = authorities(state, Purpose::Client).iter().map(|ca| ca.generation).collect();
    for certificate in user_certificates(state) {
        let expiry = Some(certificate.expires_at_ms).filter(|expiry| *expiry != 0);
        entries.push(UserAccess {
            user: certificate.user.clone(),
            credential: UserCredential::Certificate.into(),
            groups: certificate.groups.clone(),
            expires: expiry.map(rfc3339).unwrap_or_default(),
            expired: expiry.is_some_and(|expiry| expiry < now_ms) || !trusted.contains(&certificate.ca_generation),
            created_by: certificate.made_by.clone(),
            ..UserAccess::default()
        });
    }
    for token in user_tokens::stored_tokens(state) {
        entries.push(UserAccess {
            user: token.user.clone(),
            credential: UserCredential::Token.into(),
            token_id: token.id.clone(),
            groups: token.groups.clone(),
            roles: Vec::new(),
            expires: rfc3339(token.expires_at_ms),
            expired: token.expires_at_ms <= now_ms,
            created_by: token.made_by.clone(),
        });
    }
    // A credential that has expired is of interest only while nothing has replaced it.
    let active: BTreeSet<String> = entries.iter().filter(|it| !it.expired).map(|it| it.user.clone()).collect();
    entries.retain(|entry| !entry.expired || !active.contains(&entry.user));
    entries
}

/// Describes the access that `entries` do not show.
fn notes(state: &State, entries: &[UserAccess], now_ms: u64) -> Vec<String> {
    let mut notes = Vec::new();
    let lacks_expiry = |entry: &UserAccess| entry.expires.is_empty() && entry.credential() != UserCredential::BuiltIn;
    if state.machine_version() < USERS_VERSION {
        notes.push("certificates are recorded and listed only once every server has been upgraded".to_owned());
    } else if entries.iter().any(lacks_expiry) {
        notes.push(
            "releases up to 0.5.0 kept no record of a certificate, so one is fully known only once it is used"
                .to_owned(),
        );
    }
    if user_certificates(state).count() >= MAX_RECORDS_PER_KIND {
        notes.push(format!("only {MAX_RECORDS_PER_KIND} certificates are recorded, so some may be missing"));
    }
    if has_server_token(state, now_ms) {
        notes
            .push("a join token for servers is valid, and gives full access too; see `fairlead token list`".to_owned());
    }
    notes
}

fn has_server_token(state: &State, now_ms: u64) -> bool {
    join_tokens(state).any(|token| token.role == "server" && !is_expired(token, now_ms))
}

/// Describes the access that `user` has created or may know of, and that outlasts its deletion.
pub(super) fn legacy_of(state: &State, user: &str, now_ms: u64) -> Vec<String> {
    let (entries, subject) = (list(state, now_ms).entries, format!("user:{user}"));
    let is_legacy = |entry: &&UserAccess| entry.created_by == subject && entry.user != user && !entry.expired;
    let others: BTreeSet<&str> = entries.iter().filter(is_legacy).map(|entry| entry.user.as_str()).collect();
    let mut warnings = Vec::new();
    if !others.is_empty() {
        let named: Vec<&str> = others.into_iter().take(MAX_NAMED_USERS).collect();
        warnings
            .push(format!("{user} has created credentials for other users, which stay valid: {}", named.join(", ")));
    }
    let mut roles = entries.iter().filter(|entry| entry.user == user).flat_map(|entry| &entry.roles);
    let was_administrator = roles.any(|binding| binding.role == "admin" && binding.namespace.is_empty());
    if was_administrator && has_server_token(state, now_ms) {
        warnings.push(format!("{user} may know a join token for servers that stays valid; see `fairlead token list`"));
    }
    warnings
}
