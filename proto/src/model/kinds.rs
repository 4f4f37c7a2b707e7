//! The stored kinds, described once. Names, scope, manifest conversion, field selectors, API discovery and the CLI's
//! resource types all derive from this table. docs/contributing.md lists the other steps of adding a kind.

use crate::v1::Kind;

/// The static description of a stored kind.
#[derive(Debug, PartialEq, Eq)]
pub struct KindInfo {
    /// The `kind` of a manifest, such as `Service`.
    pub title: &'static str,
    /// The resource name in URLs, such as `services`.
    pub plural: &'static str,
    /// The singular resource name, such as `service`.
    pub singular: &'static str,
    /// Abbreviations, such as `svc`.
    pub short_names: &'static [&'static str],
    /// The API group; empty for the core group.
    pub group: &'static str,
    /// The `apiVersion` of a manifest.
    pub api_version: &'static str,
    /// Whether objects belong to a namespace.
    pub namespaced: bool,
    /// Whether `get all` includes the kind.
    pub in_all: bool,
    /// Whether names must be DNS labels. Otherwise they are DNS subdomains, except those of the RBAC kinds.
    pub name_is_label: bool,
    /// Whether `metadata.generation` counts changes to the spec.
    pub has_generation: bool,
    /// Whether the REST API serves a `status` subresource.
    pub has_status: bool,
    /// Whether the REST API serves `deletecollection`.
    pub deletes_collections: bool,
    /// Whether the kind does not affect traffic. All its fields except the metadata are then in `extra_json`.
    pub is_record: bool,
    /// Whether objects hold credentials. Reading them requires write access, and their changes generate no Events.
    pub is_confidential: bool,
    /// The fields that a field selector may name, as in Kubernetes.
    pub selectable_fields: &'static [&'static str],
}

impl KindInfo {
    /// The defaults for the rows of the table: a namespaced kind of the core group.
    const CORE: Self = Self {
        title: "Unknown",
        plural: "unknown",
        singular: "unknown",
        short_names: &[],
        group: "",
        api_version: "v1",
        namespaced: true,
        in_all: false,
        name_is_label: false,
        has_generation: false,
        has_status: false,
        deletes_collections: true,
        is_record: false,
        is_confidential: false,
        selectable_fields: &["metadata.name", "metadata.namespace"],
    };

    const UNSPECIFIED: Self = Self { namespaced: false, selectable_fields: &[], ..Self::CORE };
}

/// Invokes `$consumer!` with the table of stored kinds.
///
/// Each row has the protobuf message, the type that defines its schema (see
/// `manifest::schema`), and the fields in which it differs from [`KindInfo::CORE`].
macro_rules! stored_kinds {
    ($consumer:ident) => {
        $consumer! {
            Namespace, core::v1::Namespace {
                plural: "namespaces",
                singular: "namespace",
                short_names: &["ns"],
                namespaced: false,
                name_is_label: true,
                has_status: true,
                deletes_collections: false,
                selectable_fields: &["metadata.name", "status.phase"],
            }
            Node, core::v1::Node {
                plural: "nodes",
                singular: "node",
                short_names: &["no"],
                namespaced: false,
                has_generation: true,
                has_status: true,
                selectable_fields: &["metadata.name", "spec.unschedulable"],
            }
            Pod, core::v1::Pod {
                plural: "pods",
                singular: "pod",
                short_names: &["po"],
                in_all: true,
                has_generation: true,
                has_status: true,
                selectable_fields: &[
                    "metadata.name",
                    "metadata.namespace",
                    "spec.nodeName",
                    "spec.hostNetwork",
                    "spec.restartPolicy",
                    "spec.schedulerName",
                    "spec.serviceAccountName",
                    "status.nominatedNodeName",
                    "status.phase",
                    "status.podIP",
                    "status.podIPs",
                ],
            }
            Service, core::v1::Service {
                plural: "services",
                singular: "service",
                short_names: &["svc"],
                in_all: true,
                name_is_label: true,
                has_generation: true,
                has_status: true,
                selectable_fields: &["metadata.name", "metadata.namespace", "spec.clusterIP", "spec.type"],
            }
            Endpoints, core::v1::Endpoints {
                plural: "endpoints",
                singular: "endpoints",
                short_names: &["ep"],
            }
            Event, core::v1::Event {
                plural: "events",
                singular: "event",
                short_names: &["ev"],
                selectable_fields: &[
                    "metadata.name",
                    "metadata.namespace",
                    "involvedObject.kind",
                    "involvedObject.namespace",
                    "involvedObject.name",
                    "involvedObject.uid",
                    "involvedObject.apiVersion",
                    "involvedObject.resourceVersion",
                    "involvedObject.fieldPath",
                    "reason",
                    "reportingComponent",
                    "source",
                    "type",
                ],
            }
            EndpointSlice, discovery::v1::EndpointSlice {
                plural: "endpointslices",
                singular: "endpointslice",
                group: "discovery.k8s.io",
                api_version: "discovery.k8s.io/v1",
                has_generation: true,
            }
            AddressPool, fairlead::AddressPool {
                plural: "addresspools",
                singular: "addresspool",
                short_names: &["pool", "pools"],
                group: "fairlead.io",
                api_version: "fairlead.io/v1",
                namespaced: false,
                has_generation: true,
                selectable_fields: &["metadata.name"],
            }
            Deployment, apps::v1::Deployment {
                plural: "deployments",
                singular: "deployment",
                short_names: &["deploy"],
                group: "apps",
                api_version: "apps/v1",
                in_all: true,
                has_generation: true,
                has_status: true,
                is_record: true,
            }
            StatefulSet, apps::v1::StatefulSet {
                plural: "statefulsets",
                singular: "statefulset",
                short_names: &["sts"],
                name_is_label: true,
                group: "apps",
                api_version: "apps/v1",
                in_all: true,
                has_generation: true,
                has_status: true,
                is_record: true,
            }
            DaemonSet, apps::v1::DaemonSet {
                plural: "daemonsets",
                singular: "daemonset",
                short_names: &["ds"],
                group: "apps",
                api_version: "apps/v1",
                in_all: true,
                has_generation: true,
                has_status: true,
                is_record: true,
            }
            ConfigMap, core::v1::ConfigMap {
                plural: "configmaps",
                singular: "configmap",
                short_names: &["cm"],
                is_record: true,
            }
            Secret, core::v1::Secret {
                plural: "secrets",
                singular: "secret",
                selectable_fields: &["metadata.name", "metadata.namespace", "type"],
                is_record: true,
                is_confidential: true,
            }
            Lease, coordination::v1::Lease {
                plural: "leases",
                singular: "lease",
                group: "coordination.k8s.io",
                api_version: "coordination.k8s.io/v1",
                is_record: true,
            }
            Ingress, networking::v1::Ingress {
                plural: "ingresses",
                singular: "ingress",
                short_names: &["ing"],
                group: "networking.k8s.io",
                api_version: "networking.k8s.io/v1",
                has_generation: true,
                has_status: true,
                is_record: true,
            }
            IngressClass, networking::v1::IngressClass {
                plural: "ingressclasses",
                singular: "ingressclass",
                group: "networking.k8s.io",
                api_version: "networking.k8s.io/v1",
                namespaced: false,
                has_generation: true,
                selectable_fields: &["metadata.name"],
                is_record: true,
            }
            ResourceQuota, core::v1::ResourceQuota {
                plural: "resourcequotas",
                singular: "resourcequota",
                short_names: &["quota"],
                has_generation: true,
                has_status: true,
                is_record: true,
            }
            ServiceAccount, core::v1::ServiceAccount {
                plural: "serviceaccounts",
                singular: "serviceaccount",
                short_names: &["sa"],
                is_record: true,
            }
            Role, rbac::v1::Role {
                plural: "roles",
                singular: "role",
                group: "rbac.authorization.k8s.io",
                api_version: "rbac.authorization.k8s.io/v1",
                is_record: true,
            }
            ClusterRole, rbac::v1::ClusterRole {
                plural: "clusterroles",
                singular: "clusterrole",
                group: "rbac.authorization.k8s.io",
                api_version: "rbac.authorization.k8s.io/v1",
                namespaced: false,
                selectable_fields: &["metadata.name"],
                is_record: true,
            }
            RoleBinding, rbac::v1::RoleBinding {
                plural: "rolebindings",
                singular: "rolebinding",
                group: "rbac.authorization.k8s.io",
                api_version: "rbac.authorization.k8s.io/v1",
                is_record: true,
            }
            ClusterRoleBinding, rbac::v1::ClusterRoleBinding {
                plural: "clusterrolebindings",
                singular: "clusterrolebinding",
                group: "rbac.authorization.k8s.io",
                api_version: "rbac.authorization.k8s.io/v1",
                namespaced: false,
                selectable_fields: &["metadata.name"],
                is_record: true,
            }
            PodDisruptionBudget, policy::v1::PodDisruptionBudget {
                plural: "poddisruptionbudgets",
                singular: "poddisruptionbudget",
                short_names: &["pdb"],
                group: "policy",
                api_version: "policy/v1",
                has_generation: true,
                has_status: true,
                is_record: true,
            }
            HorizontalPodAutoscaler, autoscaling::v2::HorizontalPodAutoscaler {
                plural: "horizontalpodautoscalers",
                singular: "horizontalpodautoscaler",
                short_names: &["hpa"],
                group: "autoscaling",
                api_version: "autoscaling/v2",
                has_generation: true,
                has_status: true,
                is_record: true,
            }
            PersistentVolumeClaim, core::v1::PersistentVolumeClaim {
                plural: "persistentvolumeclaims",
                singular: "persistentvolumeclaim",
                short_names: &["pvc"],
                has_generation: true,
                has_status: true,
                is_record: true,
            }
            NetworkPolicy, networking::v1::NetworkPolicy {
                plural: "networkpolicies",
                singular: "networkpolicy",
                short_names: &["netpol"],
                group: "networking.k8s.io",
                api_version: "networking.k8s.io/v1",
                has_generation: true,
                is_record: true,
            }
        }
    };
}
pub(crate) use stored_kinds;

macro_rules! impl_kind_info {
    ($($kind:ident, $($schema:ident)::+ { $($fields:tt)* })*) => {
        impl Kind {
            /// Every stored kind.
            pub const ALL: [Self; [$(stringify!($kind)),*].len()] = [$(Self::$kind),*];

            /// Returns the kind's row of the table.
            #[must_use]
            pub const fn info(self) -> &'static KindInfo {
                match self {
                    Self::Unspecified => &KindInfo::UNSPECIFIED,
                    $(Self::$kind => &KindInfo { title: stringify!($kind), $($fields)* ..KindInfo::CORE },)*
                }
            }
        }
    };
}
stored_kinds!(impl_kind_info);

impl Kind {
    /// Returns the `kind` of a manifest, such as `Service`.
    #[must_use]
    pub fn title(self) -> &'static str {
        self.info().title
    }

    /// Returns the resource name, such as `services`.
    #[must_use]
    pub fn plural(self) -> &'static str {
        self.info().plural
    }

    /// Returns the API group, which is empty for the core group.
    #[must_use]
    pub fn group(self) -> &'static str {
        self.info().group
    }

    /// Returns the `apiVersion` of a manifest, such as `v1` or `discovery.k8s.io/v1`.
    #[must_use]
    pub fn api_version(self) -> &'static str {
        self.info().api_version
    }

    /// Appends the API group to `name`, as Kubernetes' messages do: `services`, `EndpointSlice.discovery.k8s.io`.
    #[must_use]
    pub fn qualified(self, name: &str) -> String {
        if self.group().is_empty() { name.to_owned() } else { format!("{name}.{}", self.group()) }
    }

    /// Returns true for a kind that does not affect traffic, such as `ConfigMap` or `Deployment`.
    #[must_use]
    pub fn is_record(self) -> bool {
        self.info().is_record
    }

    /// Returns true for Kubernetes' roles and bindings, whose names may be any path segment, such as `system:view`.
    #[must_use]
    pub fn is_rbac(self) -> bool {
        self.group() == Self::Role.group()
    }

    /// Returns true if objects of this kind belong to a namespace.
    #[must_use]
    pub fn is_namespaced(self) -> bool {
        self.info().namespaced
    }
}
