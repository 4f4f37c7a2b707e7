//! Impersonation (`kubectl --as`): a cluster-wide admin can act as another user, with only that user's roles. Pure.

use crate::api::authz::{self, Verb};
use crate::kube::failure::{self, Failure};
use crate::machine::State;
use crate::pki::Identity;
use crate::pki::identity::AuthMethod;
use axum::http::HeaderMap;

const USER_HEADER: &str = "impersonate-user";
const GROUP_HEADER: &str = "impersonate-group";
/// The prefix shared by all impersonation headers.
const HEADER_PREFIX: &str = "impersonate-";

/// Returns the identity that a request runs as: the impersonated user if there is one, and otherwise `caller`.
///
/// # Errors
/// Returns 403 if the caller is not a cluster-wide admin, and 400 if the impersonation headers are malformed or name no
/// user.
pub(super) fn effective_identity(state: &State, caller: &Identity, headers: &HeaderMap) -> Result<Identity, Failure> {
    if !headers.keys().any(|name| name.as_str().starts_with(HEADER_PREFIX)) {
        return Ok(caller.clone());
    }
    let invalid_header = || Failure::bad_request("impersonation headers must contain only printable ASCII characters");
    let header_string =
        |value: &axum::http::HeaderValue| value.to_str().map(str::to_owned).map_err(|_| invalid_header());
    let name = headers.get(USER_HEADER).map(header_string).transpose()?.filter(|name| !name.is_empty());
    let name = name.ok_or_else(|| Failure::bad_request("requested impersonation without impersonating a user"))?;
    if let Err(denied) = authz::authorize(state, caller, Verb::Admin, "") {
        let denial = failure::forbidden_message(caller, "impersonate", "users", ("", ""));
        return Err(failure::forbidden(("", "users"), &name, &format!("{denial}: {}", denied.message())));
    }
    let groups = headers.get_all(GROUP_HEADER).iter().map(header_string).collect::<Result<_, _>>()?;
    Ok(Identity::User { name, groups, proof: AuthMethod::Word(caller.to_string()) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::identity::ADMINS_GROUP;

    fn resolve(caller: &Identity, headers: &[(&'static str, &'static str)]) -> Result<Identity, (u16, String)> {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, value.parse().unwrap());
        }
        effective_identity(&State::default(), caller, &map).map_err(|failure| (failure.code, failure.message))
    }

    #[test]
    fn only_admins_can_impersonate() {
        let (root, bob) = (Identity::user("root", vec![ADMINS_GROUP.into()]), Identity::user("bob", Vec::new()));
        assert_eq!(resolve(&bob, &[]), Ok(bob.clone()));
        let as_ann = resolve(&root, &[(USER_HEADER, "ann"), (GROUP_HEADER, "ops"), (GROUP_HEADER, "dev")]).unwrap();
        assert_eq!(
            (as_ann.to_string().as_str(), as_ann.groups()),
            ("user:ann", &["ops".to_owned(), "dev".to_owned()][..])
        );
        assert_eq!(as_ann.authentication(), "word of user:root");
        let (code, message) = resolve(&bob, &[(USER_HEADER, "root")]).unwrap_err();
        let expected = "users \"root\" is forbidden: User \"bob\" cannot impersonate resource \"users\" in API group \"\" at the cluster scope";
        assert!(code == 403 && message.starts_with(expected), "{message}");
        // Impersonation headers without a user are rejected. They never add groups to the caller and are never ignored.
        assert_eq!(resolve(&root, &[(GROUP_HEADER, "ops")]).unwrap_err().0, 400);
        assert_eq!(resolve(&bob, &[("impersonate-extra-scopes", "all")]).unwrap_err().0, 400);
    }
}
