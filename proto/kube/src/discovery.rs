//! API discovery: the legacy documents under `/api` and `/apis`, their aggregated form (KEP-3352), and `/version`.
//! Pure: everything is generated from the table of kinds.
//!
//! Invariant: the legacy and aggregated documents agree on every kind, its verbs and its subresources.

use serde_json::{Map, Value, json};

use crate::kinds::{Kind, Subresource, group_version, group_versions, kinds};

/// The content type of aggregated discovery. A client that lists it in `Accept` gets [`aggregated_core`] or
/// [`aggregated_groups`] (KEP-3352).
pub const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// Build information reported at `/version`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuildInfo<'a> {
    /// A version such as "v1.37.0+fairlead". Clients parse it to learn which Kubernetes version to expect.
    pub git_version: &'a str,
    /// The source commit, or empty.
    pub git_commit: &'a str,
    /// The build time in RFC 3339 format, or empty.
    pub build_date: &'a str,
    /// The platform, such as "linux/amd64".
    pub platform: &'a str,
}

/// Returns the `APIVersions` document for `/api`. `address` is the "host:port" advertised to all clients.
#[must_use]
pub fn api_versions(address: &str) -> Value {
    let server_addresses = json!([{ "clientCIDR": "0.0.0.0/0", "serverAddress": address }]);
    json!({ "kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": server_addresses })
}

/// Returns the `APIGroupList` for `/apis`.
#[must_use]
pub fn api_groups() -> Value {
    let groups: Vec<_> = named_groups().into_iter().map(|(group, versions)| group_entry(group, &versions)).collect();
    json!({ "kind": "APIGroupList", "apiVersion": "v1", "groups": groups })
}

/// Returns the `APIGroup` for `/apis/GROUP`, or `None` if the group is not served.
#[must_use]
pub fn api_group(group: &str) -> Option<Value> {
    let (_, versions) = named_groups().into_iter().find(|(name, _)| *name == group)?;
    let mut document = Map::from_iter([("kind".to_owned(), json!("APIGroup")), ("apiVersion".to_owned(), json!("v1"))]);
    if let Value::Object(entry) = group_entry(group, &versions) {
        document.extend(entry);
    }
    Some(Value::Object(document))
}

/// Returns the `APIResourceList` for `/api/v1` (group "") or `/apis/GROUP/VERSION`, or `None` if that group version is
/// not served.
#[must_use]
pub fn api_resources(group: &str, version: &str) -> Option<Value> {
    let served_kinds = kinds_in(group, version);
    let rows = served_kinds.iter().flat_map(|kind| {
        let subresources = kind.subresources.iter().map(|subresource| legacy_subresource(kind, subresource));
        std::iter::once(legacy_kind(kind)).chain(subresources).collect::<Vec<_>>()
    });
    let resources: Vec<_> = rows.collect();
    (!resources.is_empty()).then(|| {
        json!({
            "kind": "APIResourceList",
            "apiVersion": "v1",
            "groupVersion": group_version(group, version),
            "resources": resources,
        })
    })
}

/// Returns the aggregated document for `/api`, which covers only the core group.
#[must_use]
pub fn aggregated_core() -> Value {
    aggregated_list(vec![aggregated_group("", &["v1"])])
}

/// Returns the aggregated document for `/apis`, which covers all other groups.
#[must_use]
pub fn aggregated_groups() -> Value {
    aggregated_list(named_groups().into_iter().map(|(group, versions)| aggregated_group(group, &versions)).collect())
}

/// Returns the `/version` document (`Info` in `k8s.io/apimachinery/pkg/version`). The server implements the API of
/// Kubernetes 1.37.
#[must_use]
pub fn version(build: &BuildInfo) -> Value {
    json!({
        "major": "1",
        "minor": "37",
        "gitVersion": build.git_version,
        "gitCommit": build.git_commit,
        "gitTreeState": "clean",
        "buildDate": build.build_date,
        "goVersion": "rustc",
        "compiler": "rustc",
        "platform": build.platform,
    })
}

/// Returns every group except the core group, each with its versions, preferred version first.
fn named_groups() -> Vec<(&'static str, Vec<&'static str>)> {
    let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
    for (group, version) in group_versions().into_iter().filter(|(group, _)| !group.is_empty()) {
        match groups.last_mut().filter(|(last, _)| *last == group) {
            Some((_, versions)) => versions.push(version),
            None => groups.push((group, vec![version])),
        }
    }
    groups
}

fn kinds_in(group: &str, version: &str) -> Vec<&'static Kind> {
    kinds().iter().filter(|kind| kind.group == group && kind.version == version).collect()
}

fn group_entry(group: &str, versions: &[&str]) -> Value {
    let entry = |version: &&str| json!({ "groupVersion": group_version(group, version), "version": version });
    let entries: Vec<_> = versions.iter().map(entry).collect();
    json!({ "name": group, "versions": entries, "preferredVersion": entries.first() })
}

fn legacy_kind(kind: &Kind) -> Value {
    let mut row = json!({
        "name": kind.plural,
        "singularName": kind.singular,
        "namespaced": kind.namespaced,
        "kind": kind.kind,
        "verbs": kind.verbs,
    });
    add_short_names_and_categories(&mut row, kind);
    row
}

fn legacy_subresource(kind: &Kind, subresource: &Subresource) -> Value {
    let content = kind.at_subresource(subresource.name);
    let mut row = json!({
        "name": format!("{}/{}", kind.plural, subresource.name),
        "singularName": "",
        "namespaced": kind.namespaced,
        "kind": content.kind,
        "verbs": subresource.verbs,
    });
    if let (Some(row), false) = (row.as_object_mut(), content == kind) {
        row.insert("group".to_owned(), json!(content.group));
        row.insert("version".to_owned(), json!(content.version));
    }
    row
}

/// Adds `shortNames` and `categories` to `row`, omitting empty lists.
fn add_short_names_and_categories(row: &mut Value, kind: &Kind) {
    for (name, list) in [("shortNames", kind.short_names), ("categories", kind.categories)] {
        if let (Some(row), false) = (row.as_object_mut(), list.is_empty()) {
            row.insert(name.to_owned(), json!(list));
        }
    }
}

fn aggregated_list(items: Vec<Value>) -> Value {
    json!({
        "kind": "APIGroupDiscoveryList",
        "apiVersion": "apidiscovery.k8s.io/v2",
        "metadata": {},
        "items": items,
    })
}

fn aggregated_group(group: &str, versions: &[&str]) -> Value {
    let mut metadata = json!({ "creationTimestamp": null });
    if let (Some(metadata), false) = (metadata.as_object_mut(), group.is_empty()) {
        metadata.insert("name".to_owned(), json!(group));
    }
    let version_entry = |version: &&str| {
        let resources: Vec<_> = kinds_in(group, version).into_iter().map(aggregated_kind).collect();
        json!({ "version": version, "resources": resources, "freshness": "Current" })
    };
    json!({ "metadata": metadata, "versions": versions.iter().map(version_entry).collect::<Vec<_>>() })
}

fn aggregated_kind(kind: &Kind) -> Value {
    let response_kind = |kind: &Kind| json!({ "group": kind.group, "version": kind.version, "kind": kind.kind });
    let mut row = json!({
        "resource": kind.plural,
        "responseKind": response_kind(kind),
        "scope": if kind.namespaced { "Namespaced" } else { "Cluster" },
        "singularResource": kind.singular,
        "verbs": kind.verbs,
    });
    add_short_names_and_categories(&mut row, kind);
    let subresource = |subresource: &Subresource| {
        let content = response_kind(kind.at_subresource(subresource.name));
        json!({ "subresource": subresource.name, "responseKind": content, "verbs": subresource.verbs })
    };
    let subresources: Vec<_> = kind.subresources.iter().map(subresource).collect();
    if let (Some(row), false) = (row.as_object_mut(), subresources.is_empty()) {
        row.insert("subresources".to_owned(), json!(subresources));
    }
    row
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use k8s_openapi::apimachinery::pkg::apis::meta::v1::{APIGroup, APIGroupList, APIResourceList, APIVersions};
    use k8s_openapi::apimachinery::pkg::version::Info;

    use super::*;

    fn all_resource_lists() -> Vec<APIResourceList> {
        let lists = group_versions().into_iter().map(|(group, version)| api_resources(group, version).unwrap());
        lists.map(|list| serde_json::from_value(list).unwrap()).collect()
    }

    /// Tuples of (group version, plural or plural/subresource, namespaced, kind, verbs, short names, categories).
    type ResourceSet = BTreeSet<(String, String, bool, String, String, String, String)>;

    fn legacy_resources() -> ResourceSet {
        let mut resources = ResourceSet::new();
        for list in all_resource_lists() {
            for resource in list.resources {
                let (short_names, categories) =
                    (resource.short_names.unwrap_or_default(), resource.categories.unwrap_or_default());
                let lists = (resource.verbs.join(","), short_names.join(","), categories.join(","));
                let id = (list.group_version.clone(), resource.name);
                resources.insert((id.0, id.1, resource.namespaced, resource.kind, lists.0, lists.1, lists.2));
            }
        }
        resources
    }

    fn join_strings(array: &Value) -> String {
        let items = array.as_array().into_iter().flatten();
        items.map(|item| item.as_str().unwrap()).collect::<Vec<_>>().join(",")
    }

    fn collect_aggregated(document: &Value, resources: &mut ResourceSet) {
        for group in document["items"].as_array().unwrap() {
            let name = group["metadata"]["name"].as_str().unwrap_or_default();
            for version in group["versions"].as_array().unwrap() {
                assert_eq!(version["freshness"], "Current");
                let api_version = group_version(name, version["version"].as_str().unwrap());
                for resource in version["resources"].as_array().unwrap() {
                    let plural = resource["resource"].as_str().unwrap();
                    let namespaced = resource["scope"] == "Namespaced";
                    assert!(namespaced || resource["scope"] == "Cluster");
                    let kind = resource["responseKind"]["kind"].as_str().unwrap().to_owned();
                    let lists = (
                        join_strings(&resource["verbs"]),
                        join_strings(&resource["shortNames"]),
                        join_strings(&resource["categories"]),
                    );
                    let names = (plural.to_owned(), kind);
                    resources.insert((api_version.clone(), names.0, namespaced, names.1, lists.0, lists.1, lists.2));
                    for subresource in resource["subresources"].as_array().into_iter().flatten() {
                        let name = format!("{plural}/{}", subresource["subresource"].as_str().unwrap());
                        let verbs = join_strings(&subresource["verbs"]);
                        let empty = (String::new(), String::new());
                        resources.insert((
                            api_version.clone(),
                            name,
                            namespaced,
                            subresource["responseKind"]["kind"].as_str().unwrap().to_owned(),
                            verbs,
                            empty.0,
                            empty.1,
                        ));
                    }
                }
            }
        }
    }

    #[test]
    fn legacy_and_aggregated_discovery_agree() {
        let mut resources = ResourceSet::new();
        collect_aggregated(&aggregated_core(), &mut resources);
        collect_aggregated(&aggregated_groups(), &mut resources);
        assert_eq!(resources, legacy_resources());
        assert_eq!(resources.len(), kinds().iter().map(|kind| 1 + kind.subresources.len()).sum::<usize>());
    }

    #[test]
    fn documents_decode_as_kubernetes_types() {
        let versions: APIVersions = serde_json::from_value(api_versions("10.0.0.1:6443")).unwrap();
        assert_eq!(versions.versions, ["v1"]);
        assert_eq!(versions.server_address_by_client_cidrs[0].server_address, "10.0.0.1:6443");
        let groups: APIGroupList = serde_json::from_value(api_groups()).unwrap();
        for group in groups.groups {
            let document: APIGroup = serde_json::from_value(api_group(&group.name).unwrap()).unwrap();
            assert_eq!(document, group);
            assert_eq!(document.preferred_version.as_ref(), document.versions.first());
        }
    }

    #[test]
    fn unknown_groups_and_versions_have_no_document() {
        assert_eq!(api_group("storage.k8s.io"), None);
        assert_eq!(api_group(""), None);
        assert_eq!(api_resources("discovery.k8s.io", "v1beta1"), None);
        assert_eq!(api_resources("discovery.k8s.io", ""), None);
    }

    #[test]
    fn service_entry_matches_kubernetes() {
        let document = aggregated_core();
        let core = &document["items"][0];
        assert_eq!(core["metadata"], json!({ "creationTimestamp": null }));
        let row = core["versions"][0]["resources"].as_array().unwrap().iter().find(|row| row["resource"] == "services");
        let response_kind = json!({ "group": "", "version": "v1", "kind": "Service" });
        let expected = json!({
            "resource": "services",
            "responseKind": response_kind,
            "scope": "Namespaced",
            "singularResource": "service",
            "verbs": ["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"],
            "shortNames": ["svc"],
            "categories": ["all"],
            "subresources": [
                { "subresource": "status", "responseKind": response_kind, "verbs": ["get", "patch", "update"] },
            ],
        });
        assert_eq!(row, Some(&expected));
    }

    #[test]
    fn version_reports_build_info() {
        let build =
            BuildInfo { git_version: "v1.37.0+fairlead", git_commit: "c0", build_date: "", platform: "linux/amd64" };
        let info: Info = serde_json::from_value(version(&build)).unwrap();
        assert_eq!(
            (info.major.as_str(), info.minor.as_str(), info.git_version.as_str()),
            ("1", "37", "v1.37.0+fairlead")
        );
        assert_eq!((info.git_commit.as_str(), info.platform.as_str()), ("c0", "linux/amd64"));
    }
}
