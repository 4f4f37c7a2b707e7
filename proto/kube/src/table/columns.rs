//! The table of each kind: its columns, and the function that fills a row.
//!
//! Names, types and priorities match Kubernetes. Clients show priority 1 columns only with `-o wide`.

use crate::table::{age_cell, event, name_cell, network, node, pod, policy, record};
use fairlead_proto::v1::Kind;
use serde_json::{Value, json};

/// The kind of object that a table displays. Programs match it exhaustively, so further tables go into [`Layout`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TableKind {
    /// Namespaces.
    Namespace,
    /// Nodes.
    Node,
    /// Pods.
    Pod,
    /// Services.
    Service,
    /// Legacy v1 Endpoints.
    Endpoints,
    /// Events.
    Event,
    /// EndpointSlices.
    EndpointSlice,
    /// Leases.
    Lease,
    /// ServiceCIDRs.
    ServiceCidr,
    /// IPAddresses.
    IpAddress,
    /// AddressPools.
    AddressPool,
    /// Deployments.
    Deployment,
    /// StatefulSets.
    StatefulSet,
    /// DaemonSets.
    DaemonSet,
    /// ReplicaSets.
    ReplicaSet,
    /// ConfigMaps.
    ConfigMap,
    /// Secrets.
    Secret,
    /// Ingresses.
    Ingress,
    /// IngressClasses.
    IngressClass,
    /// Any other kind: only the name and the age.
    Generic,
}

impl TableKind {
    /// Returns the table that shows objects of a stored kind. [`Layout::stored`] also covers the newer kinds.
    #[must_use]
    pub fn stored(kind: Kind) -> Self {
        match kind {
            Kind::Namespace | Kind::Unspecified => Self::Namespace,
            Kind::Node => Self::Node,
            Kind::Pod => Self::Pod,
            Kind::Service => Self::Service,
            Kind::Endpoints => Self::Endpoints,
            Kind::Event => Self::Event,
            Kind::EndpointSlice => Self::EndpointSlice,
            Kind::AddressPool => Self::AddressPool,
            Kind::Lease => Self::Lease,
            Kind::Deployment => Self::Deployment,
            Kind::StatefulSet => Self::StatefulSet,
            Kind::DaemonSet => Self::DaemonSet,
            Kind::ConfigMap => Self::ConfigMap,
            Kind::Secret => Self::Secret,
            Kind::Ingress => Self::Ingress,
            Kind::IngressClass => Self::IngressClass,
            _ => Self::Generic,
        }
    }
}

/// The columns and cells of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Layout {
    /// The table of a [`TableKind`].
    Kind(TableKind),
    /// The table of a record kind that has no [`TableKind`].
    Record(Kind),
}

impl Layout {
    /// Returns the table that shows objects of a stored kind.
    #[must_use]
    pub fn stored(kind: Kind) -> Self {
        match TableKind::stored(kind) {
            TableKind::Generic => Self::Record(kind),
            table => table.into(),
        }
    }

    /// Like [`row_cells`].
    #[must_use]
    pub fn row_cells(self, object: &Value, now: i64) -> Vec<Value> {
        match self {
            Self::Kind(kind) => row_cells(kind, object, now),
            Self::Record(kind) => record_table(kind).1(object, now),
        }
    }

    /// Like [`column_list`].
    #[must_use]
    pub fn column_list(self) -> &'static [Column] {
        match self {
            Self::Kind(kind) => column_list(kind),
            Self::Record(kind) => record_table(kind).0,
        }
    }

    /// Returns the table's `columnDefinitions`, in the same order as a row's cells.
    #[must_use]
    pub fn column_definitions(self) -> Value {
        self.column_list()
            .iter()
            .map(|column| {
                let format = if column.name == NAME.name { "name" } else { "" };
                json!({
                    "name": column.name,
                    "type": "string",
                    "format": format,
                    "description": column.description,
                    "priority": column.priority,
                })
            })
            .collect()
    }
}

impl From<TableKind> for Layout {
    fn from(kind: TableKind) -> Self {
        Self::Kind(kind)
    }
}

/// Returns the cells of an object's row, one for each column.
#[must_use]
pub fn row_cells(kind: TableKind, object: &Value, now: i64) -> Vec<Value> {
    match kind {
        TableKind::Namespace => node::namespace_cells(object, now),
        TableKind::Node => node::node_cells(object, now),
        TableKind::Pod => pod::pod_cells(object, now),
        TableKind::Service => network::service_cells(object, now),
        TableKind::Endpoints => network::endpoints_cells(object, now),
        TableKind::Event => event::event_cells(object, now),
        TableKind::EndpointSlice => network::endpoint_slice_cells(object, now),
        TableKind::Lease => node::lease_cells(object, now),
        TableKind::ServiceCidr => network::service_cidr_cells(object, now),
        TableKind::IpAddress => network::ip_address_cells(object, now),
        TableKind::AddressPool => network::address_pool_cells(object, now),
        TableKind::Deployment => record::deployment_cells(object, now),
        TableKind::StatefulSet => record::stateful_set_cells(object, now),
        TableKind::DaemonSet => record::daemon_set_cells(object, now),
        TableKind::ReplicaSet => record::replica_set_cells(object, now),
        TableKind::ConfigMap => record::config_map_cells(object, now),
        TableKind::Secret => record::secret_cells(object, now),
        TableKind::Ingress => record::ingress_cells(object, now),
        TableKind::IngressClass => record::ingress_class_cells(object, now),
        TableKind::Generic => vec![name_cell(object), age_cell(object, now)],
    }
}

/// Returns the cells of an object's row at a given time.
type Cells = fn(&Value, i64) -> Vec<Value>;

fn record_table(kind: Kind) -> (&'static [Column], Cells) {
    match kind {
        Kind::ResourceQuota => (RESOURCE_QUOTA, record::resource_quota_cells),
        Kind::ServiceAccount => (SERVICE_ACCOUNT, policy::service_account_cells),
        Kind::Role | Kind::ClusterRole => (ROLE, policy::role_cells),
        Kind::RoleBinding | Kind::ClusterRoleBinding => (BINDING, policy::binding_cells),
        Kind::PodDisruptionBudget => (DISRUPTION_BUDGET, policy::disruption_budget_cells),
        Kind::HorizontalPodAutoscaler => (AUTOSCALER, policy::autoscaler_cells),
        Kind::PersistentVolumeClaim => (VOLUME_CLAIM, policy::volume_claim_cells),
        Kind::NetworkPolicy => (NETWORK_POLICY, policy::network_policy_cells),
        _ => (column_list(TableKind::Generic), |object, now| row_cells(TableKind::Generic, object, now)),
    }
}

/// Defines a column that is always shown.
const fn narrow(name: &'static str, description: &'static str) -> Column {
    Column { name, description, priority: 0 }
}

/// Defines a column that is shown only with `-o wide`.
const fn wide(name: &'static str, description: &'static str) -> Column {
    Column { name, description, priority: 1 }
}

/// A column of a table.
#[derive(Debug)]
pub struct Column {
    /// The column's title.
    pub name: &'static str,
    description: &'static str,
    priority: u8,
}

impl Column {
    /// Returns true if clients show the column only with `-o wide`.
    #[must_use]
    pub fn is_wide(&self) -> bool {
        self.priority > 0
    }
}

const NAME: Column = narrow("Name", "Name of the object, unique among objects of its kind in its namespace.");
const AGE: Column = narrow("Age", "Time since the object was created.");

/// Returns the columns of a table, in the order of a row's cells.
#[must_use]
pub fn column_list(kind: TableKind) -> &'static [Column] {
    match kind {
        TableKind::Namespace => const { &[NAME, narrow("Status", "Phase of the namespace."), AGE] },
        TableKind::Node => NODE,
        TableKind::Pod => POD,
        TableKind::Service => SERVICE,
        TableKind::Endpoints => {
            const { &[NAME, narrow("Endpoints", "Addresses and ports of the ready endpoints."), AGE] }
        }
        TableKind::Event => EVENT,
        TableKind::EndpointSlice => ENDPOINT_SLICE,
        TableKind::Lease => const { &[NAME, narrow("Holder", "Identity of the lease's current holder."), AGE] },
        TableKind::ServiceCidr => {
            const { &[NAME, narrow("CIDRs", "IP ranges from which ClusterIPs are allocated."), AGE] }
        }
        // Kubernetes sends an age cell without a column, so kubectl hides it. We define the column, so that every cell
        // has one.
        TableKind::IpAddress => const { &[NAME, narrow("ParentRef", "Object that the address belongs to."), AGE] },
        TableKind::AddressPool => ADDRESS_POOL,
        TableKind::Deployment => DEPLOYMENT,
        TableKind::StatefulSet => &[NAME, READY_REPLICAS, AGE, CONTAINERS, IMAGES],
        TableKind::DaemonSet => DAEMON_SET,
        TableKind::ReplicaSet => &[NAME, DESIRED, CURRENT, READY, AGE, CONTAINERS, IMAGES, SELECTOR],
        TableKind::ConfigMap => &[NAME, DATA, AGE],
        TableKind::Secret => const { &[NAME, narrow("Type", "Type of the Secret."), DATA, AGE] },
        TableKind::Ingress => INGRESS,
        TableKind::IngressClass => INGRESS_CLASS,
        TableKind::Generic => &[NAME, AGE],
    }
}

const NODE: &[Column] = &[
    NAME,
    narrow("Status", "Whether the node is ready, and whether it is marked unschedulable."),
    narrow("Roles", "Roles of the node, taken from its labels."),
    AGE,
    narrow("Version", "Version of the node's agent."),
    wide("Internal-IP", "First internal address of the node."),
    wide("External-IP", "First external address of the node."),
    wide("OS-Image", "Operating system of the node."),
    wide("Kernel-Version", "Kernel version of the node."),
    wide("Container-Runtime", "Name and version of the node's container runtime."),
];

const POD: &[Column] = &[
    NAME,
    narrow("Ready", "Number of ready containers out of the total."),
    narrow("Status", "Aggregate status of the pod's containers."),
    narrow("Restarts", "Number of container restarts, and the time since the last one."),
    AGE,
    wide("IP", "Primary IP address of the pod."),
    wide("Node", "Node that hosts the pod."),
    wide("Nominated Node", "Node on which other pods are being preempted to make room for this pod."),
    wide("Readiness Gates", "Number of satisfied readiness gates out of the total."),
];

const SERVICE: &[Column] = &[
    NAME,
    narrow("Type", "How the Service is exposed."),
    narrow("Cluster-IP", "Primary ClusterIP of the Service."),
    narrow("External-IP", "External addresses of the Service."),
    narrow("Port(s)", "Ports of the Service, with their NodePorts and protocols."),
    AGE,
    wide("Selector", "Label selector for the pods that receive the Service's traffic."),
];

const EVENT: &[Column] = &[
    narrow("Last Seen", "Time since the most recent occurrence of the event."),
    narrow("Type", "Type of the event: Normal or Warning."),
    narrow("Reason", "Short, machine-readable reason for the event."),
    narrow("Object", "Object that the event is about."),
    wide("Subobject", "Part of the object that the event is about."),
    wide("Source", "Component that reported the event."),
    narrow("Message", "Human-readable description of the event."),
    wide("First Seen", "Time since the first occurrence of the event."),
    wide("Count", "Number of times the event has occurred."),
    wide("Name", NAME.description),
];

const ENDPOINT_SLICE: &[Column] = &[
    NAME,
    narrow("AddressType", "Type of all addresses in the slice."),
    narrow("Ports", "Ports of each endpoint in the slice."),
    narrow("Endpoints", "Addresses of the endpoints in the slice."),
    AGE,
];

const ADDRESS_POOL: &[Column] = &[
    NAME,
    narrow("Mode", "How the addresses are announced: Layer2 or Routed."),
    narrow("Addresses", "Addresses, CIDRs and ranges of the pool."),
    narrow("Assigned", "Number of addresses in use."),
    narrow("Available", "Number of free addresses."),
    AGE,
    wide("Auto-Assign", "Whether Services get an address without asking for this pool."),
    wide("Class", "The loadBalancerClass of the Services that the pool serves."),
    wide("Interfaces", "Network interfaces to announce on."),
    wide("Node-Selector", "Labels that a node must have to announce the addresses."),
];

const READY_REPLICAS: Column = narrow("Ready", "Number of ready pods out of the desired number.");
const DESIRED: Column = narrow("Desired", "Number of pods that should exist.");
const CURRENT: Column = narrow("Current", "Number of registered pods.");
const READY: Column = narrow("Ready", "Number of ready pods.");
const UP_TO_DATE: Column = narrow("Up-to-date", "Number of pods that count as having the current template.");
const AVAILABLE: Column = narrow("Available", "Number of available pods.");
const CONTAINERS: Column = wide("Containers", "Names of the containers in the pod template.");
const IMAGES: Column = wide("Images", "Images of the containers in the pod template.");
const SELECTOR: Column = wide("Selector", "Label selector for the pods that count as replicas.");
const DATA: Column = narrow("Data", "Number of keys.");

const DEPLOYMENT: &[Column] = &[NAME, READY_REPLICAS, UP_TO_DATE, AVAILABLE, AGE, CONTAINERS, IMAGES, SELECTOR];

const DAEMON_SET: &[Column] = &[
    NAME,
    DESIRED,
    CURRENT,
    READY,
    UP_TO_DATE,
    AVAILABLE,
    narrow("Node Selector", "Labels that a node must have to run a pod."),
    AGE,
    CONTAINERS,
    IMAGES,
    SELECTOR,
];

const INGRESS: &[Column] = &[
    NAME,
    narrow("Class", "The IngressClass that implements the Ingress."),
    narrow("Hosts", "Host names that the rules match."),
    narrow("Address", "Addresses that the ingress controller reported."),
    narrow("Ports", "Ports on which requests are accepted."),
    AGE,
];

const RESOURCE_QUOTA: &[Column] = &[
    NAME,
    narrow("Request", "Used and allowed amount of each resource."),
    narrow("Limit", "The same for the resources whose names start with `limits.`."),
    AGE,
];

const INGRESS_CLASS: &[Column] = &[
    NAME,
    narrow("Controller", "Name of the controller that implements the class."),
    narrow("Parameters", "Object that configures the controller."),
    AGE,
];

const SERVICE_ACCOUNT: &[Column] = &[NAME, narrow("Secrets", "Number of Secrets that the account lists."), AGE];

const ROLE: &[Column] = &[NAME, narrow("Created At", "Time at which the object was created.")];

const BINDING: &[Column] = &[
    NAME,
    narrow("Role", "Role that the binding refers to."),
    AGE,
    wide("Users", "Users among the subjects."),
    wide("Groups", "Groups among the subjects."),
    wide("ServiceAccounts", "ServiceAccounts among the subjects."),
];

const DISRUPTION_BUDGET: &[Column] = &[
    NAME,
    narrow("Min Available", "Pods that should stay available."),
    narrow("Max Unavailable", "Pods that may be unavailable."),
    narrow("Allowed Disruptions", "Evictions that the status allows."),
    AGE,
];

const AUTOSCALER: &[Column] = &[
    NAME,
    narrow("Reference", "Object to scale."),
    narrow("Targets", "Target of each metric."),
    narrow("MinPods", "Lowest number of replicas."),
    narrow("MaxPods", "Highest number of replicas."),
    narrow("Replicas", "Number of replicas in the status."),
    AGE,
];

const VOLUME_CLAIM: &[Column] = &[
    NAME,
    narrow("Status", "Phase of the claim."),
    narrow("Volume", "Volume that the claim names."),
    narrow("Capacity", "Size in the status."),
    narrow("Access Modes", "Access modes in the status."),
    narrow("StorageClass", "Requested class of storage."),
    narrow("VolumeAttributesClass", "Requested class of volume attributes."),
    AGE,
    wide("VolumeMode", "Filesystem or Block."),
];

const NETWORK_POLICY: &[Column] = &[NAME, narrow("Pod-Selector", "Pods that the policy selects."), AGE];
