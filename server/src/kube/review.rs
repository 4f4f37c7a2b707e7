//! Kubernetes' self-subject reviews (`kubectl auth can-i` and `whoami`), evaluated against the roles in [`authz`].
//! Pure.

use crate::api::authz::{self, Role, Verb};
use crate::kube::failure::Failure;
use crate::machine::State;
use crate::pki::Identity;
use fairlead_proto::model::Key;
use fairlead_proto::v1::Kind;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The `extra` key under which Kubernetes reports the caller's credential (apiserver's pkg/authentication/user).
const CREDENTIAL_ID_KEY: &str = "authentication.kubernetes.io/credential-id";
const EVENTS_GROUP: &str = "events.k8s.io";
const READ_VERBS: &[&str] = &["get", "list", "watch"];
/// The kinds for which a role in the request's namespace does not decide access in the usual way.
const SPECIAL_KINDS: [Kind; 6] = [
    Kind::AddressPool,
    Kind::ClusterRole,
    Kind::ClusterRoleBinding,
    Kind::IngressClass,
    Kind::ResourceQuota,
    Kind::Secret,
];

/// Evaluates a review of the caller's own access or identity. Returns `None` if `plural` is not a review resource.
#[must_use]
pub fn evaluate(state: &State, identity: &Identity, plural: &str, review: Value) -> Option<Result<Value, Failure>> {
    let handler = handler_for(plural)?;
    // The response is the submitted object with a status added.
    let Value::Object(_) = review else {
        return Some(Err(Failure::bad_request("the request body must be a review object")));
    };
    Some(handler(state, identity, review))
}

/// Returns whether `plural` is a review resource, which needs no role.
pub(super) fn is_review(plural: &str) -> bool {
    handler_for(plural).is_some()
}

type Handler = fn(&State, &Identity, Value) -> Result<Value, Failure>;

fn handler_for(plural: &str) -> Option<Handler> {
    match plural {
        "selfsubjectaccessreviews" => Some(access_review),
        "selfsubjectrulesreviews" => Some(rules_review),
        "selfsubjectreviews" => Some(subject_review),
        _ => None,
    }
}

/// Maps a Kubernetes verb to the [`Verb`] that it requires.
fn required_verb(name: &str) -> Verb {
    match name {
        "get" | "list" | "watch" => Verb::Read,
        "create" | "update" | "patch" | "delete" | "deletecollection" => Verb::Write,
        _ => Verb::Admin,
    }
}

fn access_review(state: &State, identity: &Identity, mut review: Value) -> Result<Value, Failure> {
    let string_at = |field: &str| review.pointer(field).and_then(Value::as_str).unwrap_or_default().to_owned();
    let has_resource = review.pointer("/spec/resourceAttributes").is_some_and(Value::is_object);
    let has_path = review.pointer("/spec/nonResourceAttributes").is_some_and(Value::is_object);
    let allowed = match (has_resource, has_path) {
        (true, false) => {
            let namespace = string_at("/spec/resourceAttributes/namespace");
            let verb = required_verb(&string_at("/spec/resourceAttributes/verb"));
            let resource = string_at("/spec/resourceAttributes/resource");
            // The key drops the default namespace that kubectl sends even for a cluster-scoped resource.
            let authorize_kind = |kind| authz::authorize_object(state, identity, verb, &Key::new(kind, &namespace, ""));
            match SPECIAL_KINDS.into_iter().find(|kind| kind.plural() == resource) {
                Some(kind) => authorize_kind(kind),
                None if resource == "*" => authorize_kind(Kind::Secret),
                None => authz::authorize(state, identity, verb, &namespace),
            }
        }
        (false, true) => {
            authz::authorize(state, identity, required_verb(&string_at("/spec/nonResourceAttributes/verb")), "")
        }
        _ => {
            let message = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            return Err(Failure::new(
                422,
                "Invalid",
                format!("SelfSubjectAccessReview is invalid: spec: Invalid value: {message}"),
            ));
        }
    };
    let mut status = json!({"allowed": allowed.is_ok()});
    if let Err(denied) = allowed {
        status["reason"] = denied.message().into();
    }
    review["status"] = status;
    Ok(review)
}

fn rules_review(state: &State, identity: &Identity, mut review: Value) -> Result<Value, Failure> {
    let namespace = review.pointer("/spec/namespace").and_then(Value::as_str).unwrap_or_default().to_owned();
    if namespace.is_empty() {
        return Err(Failure::bad_request("no namespace on request"));
    }
    let role = if *identity == Identity::Unsecured {
        Some(Role::Admin)
    } else {
        authz::highest_role(state, identity, &namespace)
    };
    let verbs: &[&str] = match role {
        None => &[],
        Some(Role::Viewer) => READ_VERBS,
        Some(Role::Editor) => &["get", "list", "watch", "create", "update", "patch", "delete", "deletecollection"],
        Some(Role::Admin) => &["*"],
    };
    let rule = |verbs: &[&str], groups: &[&str]| json!({"verbs": verbs, "apiGroups": groups, "resources": ["*"]});
    let is_cluster_admin = authz::authorize(state, identity, Verb::Admin, "").is_ok();
    let resources: Vec<Value> = match role {
        None => Vec::new(),
        // A rule cannot exclude a resource, so these two cases name all others.
        Some(Role::Viewer) => viewer_rules(),
        Some(Role::Editor | Role::Admin) if !is_cluster_admin => {
            let groups = Kind::ALL.into_iter().filter(|kind| kind.is_namespaced()).map(Kind::group);
            let groups: BTreeSet<&str> = groups.filter(|group| !group.is_empty()).chain([EVENTS_GROUP]).collect();
            let core = Kind::ALL.into_iter().filter(|kind| kind.group().is_empty() && *kind != Kind::ResourceQuota);
            let core: Vec<&str> = core.map(Kind::plural).collect();
            let core_rule = json!({"verbs": verbs, "apiGroups": [""], "resources": core});
            vec![rule(verbs, &Vec::from_iter(groups)), core_rule, rule(READ_VERBS, &["*"])]
        }
        Some(_) => vec![rule(verbs, &["*"])],
    };
    let paths = if role == Some(Role::Admin) {
        json!([{"verbs": ["*"], "nonResourceURLs": ["*"]}])
    } else {
        public_path_rules()
    };
    review["status"] = json!({"resourceRules": resources, "nonResourceRules": paths, "incomplete": false});
    Ok(review)
}

/// Returns one rule per API group, which together allow reading every stored kind except Secrets.
fn viewer_rules() -> Vec<Value> {
    let mut groups = BTreeMap::from([(EVENTS_GROUP, vec![Kind::Event.plural()])]);
    for kind in Kind::ALL.into_iter().filter(|kind| !kind.info().is_confidential) {
        groups.entry(kind.group()).or_default().push(kind.plural());
    }
    let rule = |(group, resources): (&str, Vec<&str>)| {
        // Secrets are in the core group. The other groups also have resources that are not stored.
        let resources = if group == Kind::Secret.group() { resources } else { vec!["*"] };
        json!({"verbs": READ_VERBS, "apiGroups": [group], "resources": resources})
    };
    groups.into_iter().map(rule).collect()
}

/// Returns the rules for the non-resource paths that every user can read.
fn public_path_rules() -> Value {
    json!([{"verbs": ["get"], "nonResourceURLs": ["/api", "/apis", "/healthz", "/livez", "/openapi/*", "/readyz", "/version"]}])
}

fn subject_review(_: &State, identity: &Identity, mut review: Value) -> Result<Value, Failure> {
    let mut info = json!({"username": identity.username(), "groups": identity.groups()});
    if let Some(id) = identity.token() {
        info["extra"] = json!({CREDENTIAL_ID_KEY: [format!("TOKEN={id}")]});
    }
    review["status"] = json!({"userInfo": info});
    Ok(review)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, record};
    use crate::pki::identity::AuthMethod;
    use fairlead_proto::internal::v1::{AccessRecord, Binding, PutAccess, access_record, command};

    #[test]
    fn reviews_reflect_role_bindings() {
        let mut world = World::new();
        let binding = Binding { subject: "user:bob".into(), role: "viewer".into(), namespace: "team".into() };
        let record = Some(AccessRecord { kind: Some(access_record::Kind::Binding(binding)) });
        world.run(command::Kind::PutAccess(PutAccess { record, create: false }));
        let state = &world.snapshot.state;
        let bob = Identity::user("bob", Vec::new());
        let is_allowed = |verb: &str, namespace: &str| {
            let review =
                json!({"spec": {"resourceAttributes": {"verb": verb, "namespace": namespace, "resource": "services"}}});
            evaluate(state, &bob, "selfsubjectaccessreviews", review).unwrap().unwrap()["status"]["allowed"].clone()
        };
        assert_eq!(is_allowed("list", "team"), true);
        assert_eq!(is_allowed("create", "team"), false);
        assert_eq!(is_allowed("list", "other"), false);
        assert_eq!(is_allowed("*", "team"), false);
        let review = json!({"spec": {"namespace": "team"}});
        let rules = evaluate(state, &bob, "selfsubjectrulesreviews", review).unwrap().unwrap();
        assert_eq!(rules["status"]["resourceRules"][0]["verbs"], json!(["get", "list", "watch"]));
        assert!(evaluate(state, &bob, "selfsubjectaccessreviews", json!({"spec": {}})).unwrap().is_err());
        assert!(evaluate(state, &bob, "others", json!({})).is_none());
        let whoami = evaluate(state, &bob, "selfsubjectreviews", json!({})).unwrap().unwrap();
        assert_eq!(whoami["status"]["userInfo"], json!({"username": "bob", "groups": []}));
        let bob =
            Identity::User { name: "bob".into(), groups: Vec::new(), proof: AuthMethod::Token("0123456789".into()) };
        let whoami = evaluate(state, &bob, "selfsubjectreviews", json!({})).unwrap().unwrap();
        assert_eq!(whoami["status"]["userInfo"]["extra"][CREDENTIAL_ID_KEY], json!(["TOKEN=0123456789"]));
    }

    #[test]
    fn rbac_objects_grant_nothing() {
        let mut world = World::newest();
        let bindings = r#"{"roleRef":{"apiGroup":"rbac.authorization.k8s.io","kind":"ClusterRole","name":"admin"},
            "subjects":[{"apiGroup":"rbac.authorization.k8s.io","kind":"User","name":"bob"}]}"#;
        let rules = r#"{"rules":[{"apiGroups":["*"],"resources":["*"],"verbs":["*"]}]}"#;
        for (kind, fields) in
            [(Kind::ClusterRole, rules), (Kind::RoleBinding, bindings), (Kind::ClusterRoleBinding, bindings)]
        {
            let mut object = record(kind, "admin");
            object.set_extra_json(fields.to_owned());
            world.create(object);
        }
        let bob = Identity::user("bob", Vec::new());
        let review =
            json!({"spec": {"resourceAttributes": {"verb": "get", "namespace": "default", "resource": "pods"}}});
        let answer = evaluate(&world.snapshot.state, &bob, "selfsubjectaccessreviews", review).unwrap().unwrap();
        assert_eq!(answer["status"]["allowed"], false);
    }

    #[test]
    fn rejects_non_object_review() {
        let state = State::default();
        for plural in ["selfsubjectreviews", "selfsubjectaccessreviews", "selfsubjectrulesreviews"] {
            for review in [json!([]), json!("x"), json!(5), json!(null)] {
                let failure = evaluate(&state, &Identity::Unsecured, plural, review).unwrap().unwrap_err();
                assert_eq!(failure.code, 400);
            }
        }
    }
}
