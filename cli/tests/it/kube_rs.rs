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
use crate::conformance::Found;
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
    let read = Kubeconfig::read_from(kubeconfig).unwrap();
    let config = Config::from_custom_kubeconfig(read, &KubeConfigOptions::default()).await.unwrap();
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
fn refused<T: std::fmt::Debug>(result: kube::Result<T>) -> Status {
    match result {
        Err(kube::Error::Api(status)) => *status,
        other => panic!("expected an API error, got {other:?}"),
    }
}

fn as_manager(name: &str) -> PostParams {
    PostParams { field_manager: Some(name.to_owned()), ..PostParams::default() }
}

/// Polls `attempt` until it returns a value. Panics after 60 s, which allows for busy machines.
async fn until<T, F: Future<Output = Option<T>>>(what: &str, mut attempt: impl FnMut() -> F) -> T {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(answer) = attempt().await {
            return answer;
        }
        assert!(Instant::now() < deadline, "timed out after 60 s waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kube_rs_behaves_as_with_kubernetes() {
    let mut cluster = Cluster::start_secure(1, &[]);
    let (admin, bob) = cluster.kubeconfigs(TEAM);
    let _agent = cluster.agent("a1");
    let (admin, bob) = (client(&admin).await, client(&bob).await);
    let namespaces: Api<Namespace> = Api::all(admin.clone());
    let team = object(json!({"metadata": {"name": TEAM}}));
    until("the API", || async { namespaces.list(&kube::api::ListParams::default()).await.ok() }).await;
    namespaces.create(&PostParams::default(), &team).await.unwrap();
    let mut found = Found::default();
    others::discovery(&admin, &mut found).await;
    objects::creation(&admin, &mut found).await;
    objects::reading(&admin, &mut found).await;
    objects::replacement(&admin, &mut found).await;
    objects::patches(&admin, &mut found).await;
    objects::application(&admin, &mut found).await;
    objects::deletion(&admin, &mut found).await;
    others::events(&admin, &mut found).await;
    others::leases(&admin, &mut found).await;
    others::reviews((&admin, &bob), &mut found).await;
    others::nodes(&admin, &mut found).await;
    others::waiting(&admin, &mut found).await;
    watches::slices(&admin, &mut found).await;
    watches::stores(&admin, &mut cluster, &mut found).await;
    assert!(!cluster.servers[0].as_ref().unwrap().output().contains("panicked"));
    found.keep("kube-rs");
}

/// Asserts that the status message contains every one of `parts`.
fn says(status: &Status, parts: &[&str]) {
    for part in parts {
        assert!(status.message.contains(part), "{part:?}: {status:?}");
    }
}
