//! Impersonation (`kubectl --as`): a cluster-wide admin can act as another user, with only that user's roles. Pure.

use crate::api::authz::{self, Verb};
use crate::kube::failure::{self, Failure};
use crate::machine::State;
use crate::pki::Identity;
use crate::pki::identity::Proof;
use axum::http::HeaderMap;

const USER: &str = "impersonate-user";
const GROUP: &str = "impersonate-group";
/// The prefix shared by all impersonation headers.
const PREFIX: &str = "impersonate-";

/// Returns the identity that a request runs as: the impersonated user if there is one, and otherwise `caller`.
///
/// # Errors
/// Returns 403 if the caller is not a cluster-wide admin, and 400 if the impersonation headers are malformed or name no
/// user.
pub(super) fn acting(state: &State, who: &Identity, headers: &HeaderMap) -> Result<Identity, Failure> {
    if !headers.keys().any(|name| name.as_str().starts_with(PREFIX)) {
        return Ok(who.clone());
    }
    let unreadable = || Failure::bad_request("impersonation headers must contain only printable ASCII characters");
    let text = |value: &axum::http::HeaderValue| value.to_str().map(str::to_owned).map_err(|_| unreadable());
    let name = headers.get(USER).map(text).transpose()?.filter(|name| !name.is_empty());
    let name = name.ok_or_else(|| Failure::bad_request("requested impersonation without impersonating a user"))?;
    if let Err(denied) = authz::may(state, who, (Verb::Admin, "")) {
        let sentence = failure::cannot(who, ("impersonate", "users"), ("", ""));
        return Err(failure::forbidden(("", "users"), &name, &format!("{sentence}: {}", denied.message())));
    }
    let groups = headers.get_all(GROUP).iter().map(text).collect::<Result<_, _>>()?;
    Ok(Identity::User { name, groups, proof: Proof::Word(who.to_string()) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::identity::ADMINS;

    fn asked(who: &Identity, headers: &[(&'static str, &'static str)]) -> Result<Identity, (u16, String)> {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, value.parse().unwrap());
        }
        acting(&State::default(), who, &map).map_err(|failure| (failure.code, failure.message))
    }

    #[test]
    fn only_admins_can_impersonate() {
        let (root, bob) = (Identity::user("root", vec![ADMINS.into()]), Identity::user("bob", Vec::new()));
        assert_eq!(asked(&bob, &[]), Ok(bob.clone()));
        let as_ann = asked(&root, &[(USER, "ann"), (GROUP, "ops"), (GROUP, "dev")]).unwrap();
        assert_eq!(
            (as_ann.to_string().as_str(), as_ann.groups()),
            ("user:ann", &["ops".to_owned(), "dev".to_owned()][..])
        );
        assert_eq!(as_ann.authentication(), "word of user:root");
        let (code, message) = asked(&bob, &[(USER, "root")]).unwrap_err();
        let expected = "users \"root\" is forbidden: User \"bob\" cannot impersonate resource \"users\" in API group \"\" at the cluster scope";
        assert!(code == 403 && message.starts_with(expected), "{message}");
        // Impersonation headers without a user are rejected. They never add groups to the caller and are never ignored.
        assert_eq!(asked(&root, &[(GROUP, "ops")]).unwrap_err().0, 400);
        assert_eq!(asked(&bob, &[("impersonate-extra-scopes", "all")]).unwrap_err().0, 400);
    }
}
