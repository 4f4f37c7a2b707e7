//! The rules of ServiceAccounts and of the four RBAC kinds. Authorization never reads these objects.

use super::field::{Field, drop_empty, fill, is_empty, items_mut, mapping};
use super::{Rules, selector};
use crate::model::{Invalid, names};
use crate::v1::{Kind, Object};
use serde_json::{Value, json};

const GROUP: &str = Kind::Role.info().group;
const RULE_LISTS: [&str; 4] = ["apiGroups", "resources", "resourceNames", "nonResourceURLs"];

pub const SERVICE_ACCOUNT: Rules =
    Rules { default: |fields| drop_empty(fields, &["secrets", "imagePullSecrets"]), ..Rules::NONE };

/// The rules of Roles and ClusterRoles.
pub const ROLE: Rules = Rules { default: default_role, validate: validate_role, ..Rules::NONE };

/// The rules of RoleBindings and ClusterRoleBindings.
pub const BINDING: Rules = Rules {
    default: default_binding,
    validate: validate_binding,
    validate_update: |new, old, problems| new.get("roleRef").check_unchanged(&old.get("roleRef"), problems),
    ..Rules::NONE
};

fn default_role(fields: &mut Value) {
    items_mut(fields, "rules").for_each(|rule| drop_empty(rule, &RULE_LISTS));
    drop_empty(fields, &["rules"]);
}

fn validate_role(role: &Object, root: &Field<'_>, problems: &mut Vec<Invalid>) {
    let is_namespaced = role.object_kind().is_namespaced();
    root.get("rules").check_items(problems, |rule, problems| {
        rule.get("verbs").check_present(problems);
        let [groups, resources, resource_names, urls] = RULE_LISTS.map(|name| rule.get(name));
        if !urls.exists() {
            groups.check_present(problems);
            resources.check_present(problems);
        } else if is_namespaced {
            problems.push(urls.invalid("only a ClusterRole can have non-resource URLs"));
        } else if groups.exists() || resources.exists() || resource_names.exists() {
            problems.push(urls.invalid("a rule cannot have both resources and non-resource URLs"));
        }
    });
    if root.get("aggregationRule").exists() {
        let selectors = root.get("aggregationRule.clusterRoleSelectors");
        selectors.check_present(problems);
        selectors.check_items(problems, selector::validate);
    }
}

fn default_binding(fields: &mut Value) {
    fill(mapping(fields, "roleRef"), json!({"apiGroup": GROUP}));
    for subject in items_mut(fields, "subjects") {
        drop_empty(subject, &["apiGroup", "namespace"]);
        if matches!(subject["kind"].as_str(), Some("User" | "Group")) {
            fill(subject, json!({"apiGroup": GROUP}));
        }
    }
    drop_empty(fields, &["subjects"]);
}

fn validate_binding(binding: &Object, root: &Field<'_>, problems: &mut Vec<Invalid>) {
    let is_namespaced = binding.object_kind().is_namespaced();
    let role_kinds: &[&str] = if is_namespaced { &["Role", "ClusterRole"] } else { &["ClusterRole"] };
    root.get("roleRef.apiGroup").check_one_of(&[GROUP], problems);
    root.get("roleRef.kind").check_one_of(role_kinds, problems);
    root.get("roleRef.name").check_present(problems);
    root.get("roleRef.name").check_text(names::path_segment_problems, problems);
    root.get("subjects").check_items(problems, |subject, problems| {
        let [kind, group, name] = ["kind", "apiGroup", "name"].map(|name| subject.get(name));
        name.check_present(problems);
        match kind.text() {
            "User" | "Group" => group.check_one_of(&[GROUP], problems),
            "ServiceAccount" => {
                group.check_one_of(&[""], problems);
                if !is_empty(name.value) {
                    name.check_text(names::subdomain_problems, problems);
                }
                if !is_namespaced {
                    subject.get("namespace").check_present(problems);
                }
            }
            _ => kind.check_one_of(&["ServiceAccount", "User", "Group"], problems),
        }
    });
}
