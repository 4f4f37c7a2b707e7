//! Tests the `kube` crate, which operators are built on, against a server with TLS and an agent.
//!
//! The expectations are based on the Kubernetes documentation (API conventions, API concepts, server-side apply) and on
//! the requests that kube-proxy makes.
//!
//! All steps share one server. The last steps restart it and discard its history.

mod objects;
mod others;
mod watches;

use crate::common::Cluster;
use crate::conformance::ConformanceResults;
use k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use kube::api::{Api, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::core::Status;
use kube::{Client, Config};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::path::Path;
use std::time::{Duration, Instant};

/// The namespace that all steps use.
const TEAM: &str = "team";

/// Builds a client from a kubeconfig written by `fairlead kubeconfig`.
async fn client(kubeconfig: &Path) -> Client {
    let parsed = Kubeconfig::read_from(kubeconfig).unwrap();
    let config = Config::from_custom_kubeconfig(parsed, &KubeConfigOptions::default()).await.unwrap();
    Client::try_from(config).unwrap()
}

/// Deserializes a typed object from JSON.
fn object<K: DeserializeOwned>(value: Value) -> K {
    serde_json::from_value(value).unwrap()
}

fn service(name: &str, app: &str, port: u16) -> Service {
    object(json!({
        "metadata": {"name": name, "labels": {"app": app}},
        "spec": {"selector": {"app": app}, "ports": [{"name": "http", "port": port}]},
    }))
}

/// Returns a running, ready Pod, with the status that a kubelet would report.
fn pod(name: &str, app: &str, address: &str) -> Pod {
    object(json!({
        "metadata": {"name": name, "labels": {"app": app}},
        "spec": {"nodeName": "a1", "containers": [{"name": "web", "image": "web", "ports": [{"containerPort": 8080}]}]},
        "status": {
            "phase": "Running", "podIP": address, "podIPs": [{"ip": address}],
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    }))
}

/// Returns the API error in `result`. Panics on any other outcome.
fn expect_api_error<T: std::fmt::Debug>(result: kube::Result<T>) -> Status {
    match result {
        Err(kube::Error::Api(status)) => *status,
        other => panic!("expected an API error, got {other:?}"),
    }
}

fn as_manager(name: &str) -> PostParams {
    PostParams { field_manager: Some(name.to_owned()), ..PostParams::default() }
}

/// Polls `attempt` until it returns a value. Panics after 60 s, which allows for busy machines.
async fn poll_until<T, F: Future<Output = Option<T>>>(description: &str, mut attempt: impl FnMut() -> F) -> T {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(value) = attempt().await {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out after 60 s waiting for: {description}");
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kube_rs_behaves_as_with_kubernetes() {
    let mut cluster = Cluster::start_secure(1, &[]);
    let (admin, bob) = cluster.kubeconfigs(TEAM);
    let _agent = cluster.start_agent("a1");
    let (admin, bob) = (client(&admin).await, client(&bob).await);
    let namespaces: Api<Namespace> = Api::all(admin.clone());
    let team = object(json!({"metadata": {"name": TEAM}}));
    poll_until("the API", || async { namespaces.list(&kube::api::ListParams::default()).await.ok() }).await;
    namespaces.create(&PostParams::default(), &team).await.unwrap();
    let mut results = ConformanceResults::default();
    others::check_discovery(&admin, &mut results).await;
    objects::check_create(&admin, &mut results).await;
    objects::check_read(&admin, &mut results).await;
    objects::check_replace(&admin, &mut results).await;
    objects::check_patch(&admin, &mut results).await;
    objects::check_server_side_apply(&admin, &mut results).await;
    objects::check_delete(&admin, &mut results).await;
    others::check_events(&admin, &mut results).await;
    others::check_leases(&admin, &mut results).await;
    others::check_access_reviews(&admin, &bob, &mut results).await;
    others::check_nodes(&admin, &mut results).await;
    others::check_wait(&admin, &mut results).await;
    watches::check_slices(&admin, &mut results).await;
    watches::check_reflectors(&admin, &mut cluster, &mut results).await;
    assert!(!cluster.servers[0].as_ref().unwrap().output().contains("panicked"));
    results.check_or_update("kube-rs");
}

/// Asserts that the status message contains every one of `parts`.
fn assert_message_contains(status: &Status, parts: &[&str]) {
    for part in parts {
        assert!(status.message.contains(part), "{part:?}: {status:?}");
    }
}
