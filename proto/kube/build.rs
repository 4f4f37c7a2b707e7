//! Generates the OpenAPI definitions of Kubernetes objects, including field documentation, from `k8s-openapi`.
//!
//! The REST API's OpenAPI module embeds the result. It is generated here because compiling the library's schemas into
//! the server would triple the build time.

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use k8s_openapi::api::authorization::v1::{SelfSubjectAccessReview, SelfSubjectRulesReview};
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Event, Namespace, Node, PersistentVolumeClaim, Pod, ResourceQuota, Secret, Service,
    ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::events;
use k8s_openapi::api::networking::v1::{IPAddress, Ingress, IngressClass, NetworkPolicy, ServiceCIDR};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{DeleteOptions, ListMeta, Patch, Status};
use schemars::generate::SchemaSettings;
use std::path::PathBuf;
use std::{env, fs};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    let settings = SchemaSettings::draft07().with(|settings| settings.definitions_path = "/definitions".into());
    let mut generator = settings.into_generator();
    macro_rules! add_schemas {
        ($($kind:ty),*) => { $( generator.subschema_for::<$kind>(); )* };
    }
    add_schemas!(Endpoints, Event, Namespace, Node, Pod, Service, EndpointSlice, Lease, IPAddress, ServiceCIDR);
    add_schemas!(Deployment, StatefulSet, DaemonSet, ReplicaSet, Scale);
    add_schemas!(ConfigMap, Secret, Ingress, IngressClass, ResourceQuota, events::v1::Event);
    add_schemas!(ServiceAccount, Role, ClusterRole, RoleBinding, ClusterRoleBinding);
    add_schemas!(PodDisruptionBudget, HorizontalPodAutoscaler, PersistentVolumeClaim, NetworkPolicy);
    add_schemas!(
        SelfSubjectAccessReview,
        SelfSubjectRulesReview,
        SelfSubjectReview,
        DeleteOptions,
        ListMeta,
        Patch,
        Status
    );
    let mut definitions: Vec<_> = generator.take_definitions(true).into_iter().collect();
    definitions.sort_by(|(left, _), (right, _)| left.cmp(right));
    let definitions: serde_json::Map<String, serde_json::Value> = definitions.into_iter().collect();
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    Ok(fs::write(out_dir.join("definitions.json"), serde_json::to_vec(&definitions)?)?)
}
