//! The kinds that the REST API serves: the stored kinds of [`fairlead_proto::model::kinds`], and those that are computed.
//!
//! Invariants: a (group, version, plural) triple identifies one kind, and so does a kind name, except that Events
//! are served in two groups. Verbs are sorted, as Kubernetes lists them. Paths are `/api/v1/…` for the core group, whose
//! name is empty, and `/apis/GROUP/VERSION/…` for the others.

use fairlead_proto::v1::Kind as StoredKind;
use std::sync::LazyLock;

/// A part of a resource that has its own path, such as `status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// The last segment of its path.
    pub name: &'static str,
    /// The verbs that it supports.
    pub verbs: &'static [&'static str],
}

/// A kind as API discovery describes it (`meta.k8s.io/v1` APIResource).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind {
    /// The API group; empty for the core group.
    pub group: &'static str,
    /// The version of the group.
    pub version: &'static str,
    /// The resource name in paths.
    pub plural: &'static str,
    /// The singular resource name, which kubectl also accepts.
    pub singular: &'static str,
    /// The `kind` of an object.
    pub kind: &'static str,
    /// Abbreviations of the resource name.
    pub short_names: &'static [&'static str],
    /// Whether objects belong to a namespace.
    pub namespaced: bool,
    /// The verbs that it supports.
    pub verbs: &'static [&'static str],
    /// Aliases that select several kinds, as in `kubectl get all`.
    pub categories: &'static [&'static str],
    /// Its subresources.
    pub subresources: &'static [Subresource],
    /// The name of its OpenAPI definition.
    pub definition: &'static str,
}

const ALL_VERBS: &[&str] = &["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];
const WITHOUT_DELETE_COLLECTION: &[&str] = &["create", "delete", "get", "list", "patch", "update", "watch"];
const READ: &[&str] = &["get", "list", "watch"];
const CREATE: &[&str] = &["create"];
const STATUS: Subresource = Subresource { name: "status", verbs: &["get", "patch", "update"] };
const SCALE: Subresource = Subresource { name: "scale", ..STATUS };

/// The defaults for the rows of [`COMPUTED`] and [`PLACEHOLDERS`].
const DEFAULTS: Kind = Kind {
    group: "",
    version: "v1",
    plural: "",
    singular: "",
    kind: "",
    short_names: &[],
    namespaced: false,
    verbs: &[],
    categories: &[],
    subresources: &[],
    definition: "",
};

/// The kinds that are served but not stored.
const COMPUTED: &[Kind] = &[
    Kind {
        group: "apps",
        plural: "replicasets",
        singular: "replicaset",
        kind: "ReplicaSet",
        short_names: &["rs"],
        namespaced: true,
        verbs: READ,
        definition: "io.k8s.api.apps.v1.ReplicaSet",
        ..DEFAULTS
    },
    Kind {
        group: "authentication.k8s.io",
        plural: "selfsubjectreviews",
        singular: "selfsubjectreview",
        kind: "SelfSubjectReview",
        verbs: CREATE,
        definition: "io.k8s.api.authentication.v1.SelfSubjectReview",
        ..DEFAULTS
    },
    Kind {
        group: "authorization.k8s.io",
        plural: "selfsubjectaccessreviews",
        singular: "selfsubjectaccessreview",
        kind: "SelfSubjectAccessReview",
        verbs: CREATE,
        definition: "io.k8s.api.authorization.v1.SelfSubjectAccessReview",
        ..DEFAULTS
    },
    Kind {
        group: "authorization.k8s.io",
        plural: "selfsubjectrulesreviews",
        singular: "selfsubjectrulesreview",
        kind: "SelfSubjectRulesReview",
        verbs: CREATE,
        definition: "io.k8s.api.authorization.v1.SelfSubjectRulesReview",
        ..DEFAULTS
    },
    Kind {
        group: "events.k8s.io",
        plural: "events",
        singular: "event",
        kind: "Event",
        namespaced: true,
        verbs: ALL_VERBS,
        definition: "io.k8s.api.events.v1.Event",
        ..DEFAULTS
    },
    Kind {
        group: "networking.k8s.io",
        plural: "ipaddresses",
        singular: "ipaddress",
        kind: "IPAddress",
        short_names: &["ip"],
        verbs: READ,
        definition: "io.k8s.api.networking.v1.IPAddress",
        ..DEFAULTS
    },
    Kind {
        group: "networking.k8s.io",
        plural: "servicecidrs",
        singular: "servicecidr",
        kind: "ServiceCIDR",
        verbs: READ,
        definition: "io.k8s.api.networking.v1.ServiceCIDR",
        ..DEFAULTS
    },
];

/// The kinds that are always empty, because clients fail unless they can list them. kubectl and Terraform look for
/// schemas among the CustomResourceDefinitions, and `kubectl apply --prune` lists the others.
const PLACEHOLDERS: &[Kind] = &[
    Kind {
        plural: "persistentvolumes",
        singular: "persistentvolume",
        kind: "PersistentVolume",
        short_names: &["pv"],
        verbs: READ,
        definition: "io.k8s.api.core.v1.PersistentVolume",
        ..DEFAULTS
    },
    Kind {
        plural: "replicationcontrollers",
        singular: "replicationcontroller",
        kind: "ReplicationController",
        short_names: &["rc"],
        namespaced: true,
        verbs: READ,
        definition: "io.k8s.api.core.v1.ReplicationController",
        ..DEFAULTS
    },
    Kind {
        group: "apiextensions.k8s.io",
        plural: "customresourcedefinitions",
        singular: "customresourcedefinition",
        kind: "CustomResourceDefinition",
        short_names: &["crd", "crds"],
        verbs: READ,
        definition: "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceDefinition",
        ..DEFAULTS
    },
    Kind {
        group: "batch",
        plural: "cronjobs",
        singular: "cronjob",
        kind: "CronJob",
        short_names: &["cj"],
        namespaced: true,
        verbs: READ,
        definition: "io.k8s.api.batch.v1.CronJob",
        ..DEFAULTS
    },
    Kind {
        group: "batch",
        plural: "jobs",
        singular: "job",
        kind: "Job",
        namespaced: true,
        verbs: READ,
        definition: "io.k8s.api.batch.v1.Job",
        ..DEFAULTS
    },
];

/// The kind that a `scale` subresource reads and writes. It has no path of its own.
pub const SCALE_KIND: Kind =
    Kind { group: "autoscaling", kind: "Scale", definition: "io.k8s.api.autoscaling.v1.Scale", ..DEFAULTS };

static KINDS: LazyLock<Vec<Kind>> = LazyLock::new(|| {
    let unstored = COMPUTED.iter().chain(PLACEHOLDERS).copied();
    let mut kinds: Vec<Kind> = StoredKind::ALL.into_iter().map(from_stored).chain(unstored).collect();
    kinds.sort_by_key(|kind| (kind.group, kind.plural));
    kinds
});

fn from_stored(kind: StoredKind) -> Kind {
    let info = kind.info();
    let version = info.api_version.rsplit('/').next().unwrap_or_default();
    let package = match info.group.split_once('.') {
        None if info.group.is_empty() => "io.k8s.api.core".to_owned(),
        None => format!("io.k8s.api.{}", info.group),
        Some((package, "k8s.io" | "authorization.k8s.io")) => format!("io.k8s.api.{package}"),
        // The reversed group, as for custom resources.
        Some(_) => info.group.rsplit('.').collect::<Vec<_>>().join("."),
    };
    Kind {
        group: info.group,
        version,
        plural: info.plural,
        singular: info.singular,
        kind: info.title,
        short_names: info.short_names,
        namespaced: info.namespaced,
        verbs: if info.deletes_collections { ALL_VERBS } else { WITHOUT_DELETE_COLLECTION },
        categories: if info.in_all { &["all"] } else { &[] },
        subresources: match kind {
            StoredKind::Deployment | StoredKind::StatefulSet => &[SCALE, STATUS],
            _ if info.has_status => &[STATUS],
            _ => &[],
        },
        // Leaked once per kind, for a static table.
        definition: format!("{package}.{version}.{}", info.title).leak(),
    }
}

impl Kind {
    /// Returns true if the kind supports `verb`.
    #[must_use]
    pub fn can(&self, verb: &str) -> bool {
        self.verbs.contains(&verb)
    }

    /// Returns the `apiVersion` of its objects, such as `v1` or `discovery.k8s.io/v1`.
    #[must_use]
    pub fn api_version(&self) -> String {
        group_version(self.group, self.version)
    }

    /// Returns the subresource called `name`.
    #[must_use]
    pub fn subresource(&self, name: &str) -> Option<&'static Subresource> {
        self.subresources.iter().find(|subresource| subresource.name == name)
    }

    /// Returns the kind of the objects that are read and written at a subresource's path.
    #[must_use]
    pub fn at_subresource(&self, name: &str) -> &Self {
        if name == SCALE.name { &SCALE_KIND } else { self }
    }

    /// Returns true for a kind that is served only as an empty list.
    #[must_use]
    pub fn is_placeholder(&self) -> bool {
        PLACEHOLDERS.iter().any(|row| row.definition == self.definition)
    }

    /// Returns the stored kind that this is, or `None` for a computed kind.
    #[must_use]
    pub fn stored(&self) -> Option<StoredKind> {
        StoredKind::ALL.into_iter().find(|kind| kind.plural() == self.plural && kind.group() == self.group)
    }
}

/// Formats a group and a version as an `apiVersion`.
#[must_use]
pub fn group_version(group: &str, version: &str) -> String {
    if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") }
}

/// Returns every served kind, sorted by group and then by plural.
#[must_use]
pub fn kinds() -> &'static [Kind] {
    &KINDS
}

/// Returns the kind that is served at a path.
#[must_use]
pub fn at_path(group: &str, version: &str, plural: &str) -> Option<&'static Kind> {
    KINDS.iter().find(|row| row.group == group && row.version == version && row.plural == plural)
}

/// Returns the kind of an object with this `apiVersion` and `kind`.
#[must_use]
pub fn of_object(api_version: &str, kind: &str) -> Option<&'static Kind> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    KINDS.iter().find(|row| row.kind == kind && row.group == group && row.version == version)
}

/// Returns every served (group, version) once, starting with the core group.
#[must_use]
pub fn group_versions() -> Vec<(&'static str, &'static str)> {
    let mut versions: Vec<_> = KINDS.iter().map(|row| (row.group, row.version)).collect();
    versions.dedup();
    versions
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn kinds_are_sorted_and_unique() {
        let paths: Vec<_> = kinds().iter().map(|row| (row.group, row.version, row.plural)).collect();
        assert!(paths.is_sorted_by(|a, b| a < b), "{paths:?}");
        let names: BTreeSet<_> = kinds().iter().map(|row| row.kind).collect();
        let definitions: BTreeSet<_> = kinds().iter().map(|row| row.definition).collect();
        assert_eq!((names.len(), definitions.len()), (kinds().len() - 1, kinds().len()), "only Event appears twice");
    }

    #[test]
    fn resource_names_are_unambiguous() {
        let mut seen_names = BTreeSet::new();
        for row in kinds().iter().filter(|row| row.group != "events.k8s.io") {
            let names: BTreeSet<_> = [row.plural, row.singular].iter().chain(row.short_names).copied().collect();
            for name in names {
                assert!(seen_names.insert(name), "{name} is ambiguous");
            }
        }
    }

    #[test]
    fn verbs_are_sorted_and_known() {
        for row in kinds() {
            let parts = row.subresources.iter().map(|part| part.verbs);
            for verbs in parts.chain([row.verbs]) {
                assert!(verbs.is_sorted() && !verbs.is_empty());
                assert!(verbs.iter().all(|verb| ALL_VERBS.contains(verb)));
            }
            assert!(row.subresources.is_sorted_by(|a, b| a.name < b.name));
        }
    }

    #[test]
    fn finds_kind_by_path_and_by_object() {
        for row in kinds() {
            assert_eq!(at_path(row.group, row.version, row.plural), Some(row));
            assert_eq!(of_object(&row.api_version(), row.kind), Some(row));
        }
        for (api_version, kind) in
            [("v1", "EndpointSlice"), ("v2", "Service"), ("", "Service"), ("core/v1", "Service"), ("v1", "services")]
        {
            assert_eq!(of_object(api_version, kind), None, "{api_version} {kind}");
        }
        assert_eq!(at_path("", "v1", "service"), None);
    }

    #[test]
    fn derived_kinds_are_read_only() {
        for (plural, verb, can) in [
            ("services", "deletecollection", true),
            ("namespaces", "deletecollection", false),
            ("endpointslices", "patch", true),
            ("leases", "watch", true),
            ("replicasets", "create", false),
            ("jobs", "create", false),
            ("servicecidrs", "create", false),
            ("servicecidrs", "watch", true),
            ("ipaddresses", "delete", false),
            ("selfsubjectaccessreviews", "create", true),
            ("selfsubjectaccessreviews", "get", false),
        ] {
            let found = kinds().iter().find(|row| row.plural == plural).unwrap();
            assert_eq!(found.can(verb), can, "{verb} {plural}");
        }
    }

    #[test]
    fn groups_are_unique_with_core_first() {
        let groups: Vec<_> = group_versions().into_iter().map(|(group, _)| group).collect();
        let others = [
            "apiextensions.k8s.io",
            "apps",
            "authentication.k8s.io",
            "authorization.k8s.io",
            "autoscaling",
            "batch",
            "coordination.k8s.io",
            "discovery.k8s.io",
            "events.k8s.io",
            "fairlead.io",
            "networking.k8s.io",
            "policy",
            "rbac.authorization.k8s.io",
        ];
        assert_eq!(groups, [&[""][..], &others].concat());
    }
}
