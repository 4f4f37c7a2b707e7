//! Compiles the .proto files with protox, so that protoc is not required. Object kinds get serde derives with
//! Kubernetes' JSON names, so one definition serves as the wire, storage and manifest format.

use prost::Message as _;
use std::{env, fs, path::PathBuf};

/// Messages that appear in manifests and therefore need serde derives.
const MANIFEST_MESSAGES: &[&str] = &[
    "ObjectMeta",
    "OwnerReference",
    "Namespace",
    "NamespaceStatus",
    "Node",
    "NodeSpec",
    "NodeStatus",
    "NodeAddress",
    "Condition",
    "Pod",
    "PodSpec",
    "Container",
    "ContainerPort",
    "Probe",
    "HttpGetAction",
    "HttpHeader",
    "TcpSocketAction",
    "GrpcAction",
    "ExecAction",
    "PodStatus",
    "PodIp",
    "Service",
    "ServiceSpec",
    "ServicePort",
    "SessionAffinityConfig",
    "ClientIpConfig",
    "ServiceStatus",
    "LoadBalancerStatus",
    "LoadBalancerIngress",
    "Event",
    "ObjectReference",
    "EndpointSlice",
    "SliceEndpoint",
    "SliceConditions",
    "SliceHints",
    "SliceHint",
    "SlicePort",
    "AddressPool",
    "AddressPoolSpec",
    "AddressPoolStatus",
];

/// The messages of the record kinds, which consist of metadata and `extra_json`.
const RECORD_MESSAGES: &[&str] = &[
    "Deployment",
    "StatefulSet",
    "DaemonSet",
    "ConfigMap",
    "Secret",
    "Lease",
    "Ingress",
    "IngressClass",
    "ResourceQuota",
    "ServiceAccount",
    "Role",
    "ClusterRole",
    "RbacRoleBinding",
    "ClusterRoleBinding",
    "PodDisruptionBudget",
    "HorizontalPodAutoscaler",
    "PersistentVolumeClaim",
    "NetworkPolicy",
];

/// Fields whose JSON name is not the camel case of their proto name.
const SPECIAL_NAMES: &[(&str, &str)] = &[
    ("ServiceSpec.cluster_ip", "clusterIP"),
    ("ServiceSpec.cluster_ips", "clusterIPs"),
    ("ServiceSpec.external_ips", "externalIPs"),
    ("ServiceSpec.load_balancer_ip", "loadBalancerIP"),
    ("SessionAffinityConfig.client_ip", "clientIP"),
    ("NodeSpec.pod_cidr", "podCIDR"),
    ("NodeSpec.pod_cidrs", "podCIDRs"),
    ("ContainerPort.host_ip", "hostIP"),
    ("PodStatus.pod_ip", "podIP"),
    ("PodStatus.pod_ips", "podIPs"),
    ("PodStatus.host_ip", "hostIP"),
];

/// Fields that are stored with an object but never appear in its manifest.
const SKIPPED_FIELDS: &[&str] = &[
    "ObjectMeta.last_applied",
    "ObjectMeta.managed_fields",
    "Namespace.extra_json",
    "Node.host_report",
    "Node.network",
    "Node.extra_json",
    "Pod.extra_json",
    "Service.assignments",
    "Service.extra_json",
    "Event.extra_json",
    "EndpointSlice.extra_json",
    "AddressPool.extra_json",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = [
        "fairlead/v1/objects.proto",
        "fairlead/v1/api.proto",
        "fairlead/v1/sync.proto",
        "fairlead/v1/dns.proto",
        "fairlead/v1/workloads.proto",
        "fairlead/v1/restarts.proto",
        "fairlead/v1/cluster.proto",
        "fairlead/v1/access.proto",
        "fairlead/v1/users.proto",
        "fairlead/v1/members.proto",
        "fairlead/v1/hosts.proto",
        "fairlead/v1/own_node.proto",
        "fairlead/v1/network.proto",
        "fairlead/v1/policy.proto",
        "fairlead/v1/traffic.proto",
        "fairlead/v1/exposure.proto",
        "fairlead/v1/maintenance.proto",
        "fairlead/internal/v1/machine.proto",
        "fairlead/internal/v1/peer.proto",
    ];
    let descriptors = protox::compile(files, ["proto"])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;

    let rpc = env::var_os("CARGO_FEATURE_RPC").is_some();
    let mut build = tonic_prost_build::configure()
        .build_client(rpc)
        .build_server(rpc)
        .btree_map(".")
        // These can hold a Secret's values, so `model::object` implements `Debug` for them.
        .skip_debug([".fairlead.v1.Secret", ".fairlead.v1.Input"])
        .bytes(".fairlead.internal.v1.SnapshotChunk")
        .bytes(".fairlead.internal.v1.LogEntry.normal")
        .bytes(".fairlead.internal.v1.Proposal")
        .bytes(".fairlead.internal.v1.Outcome.object")
        // Boxed because a write passes the command through many futures, each of which would otherwise be large enough
        // for several copies of the object.
        .boxed(".fairlead.internal.v1.Put.object");
    for message in MANIFEST_MESSAGES.iter().chain(RECORD_MESSAGES) {
        let path = format!(".fairlead.v1.{message}");
        build = build
            .type_attribute(&path, "#[derive(serde::Serialize, serde::Deserialize)]")
            .type_attribute(&path, "#[serde(rename_all = \"camelCase\", default)]")
            .field_attribute(&path, "#[serde(skip_serializing_if = \"crate::json::is_default\", deserialize_with = \"crate::json::null_is_default\")]");
    }
    // Released with these traits, which prost does not derive for a message with a list of messages.
    for message in ["v1.AddressAssignment", "internal.v1.Member", "internal.v1.SetMember"] {
        build = build.type_attribute(format!(".fairlead.{message}"), "#[derive(Eq, Hash)]");
    }
    for (field, name) in SPECIAL_NAMES {
        build = build.field_attribute(format!(".fairlead.v1.{field}"), format!("#[serde(rename = \"{name}\")]"));
    }
    let record_fields = RECORD_MESSAGES.iter().map(|message| format!("{message}.extra_json"));
    for field in SKIPPED_FIELDS.iter().map(ToString::to_string).chain(record_fields) {
        build = build.field_attribute(format!(".fairlead.v1.{field}"), "#[serde(skip)]");
    }
    build = build.field_attribute(
        ".fairlead.v1.ObjectMeta.revision",
        "#[serde(rename = \"resourceVersion\", serialize_with = \"crate::json::revision_as_string\")]",
    );
    build.compile_fds(descriptors)?;
    Ok(())
}
