//! The crate `kube`, as operators are built on it, against a server with certificates and an agent. What is expected was written
//! from Kubernetes' documentation (API conventions, API concepts, server-side apply) and from what kube-proxy asks for.
//!
//! One server for all of it: the last parts restart it and take its past away.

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

/// Where everything happens.
const TEAM: &str = "team";

/// The client of a kubeconfig that `fairlead kubeconfig` made.
async fn client(kubeconfig: &Path) -> Client {
    let read = Kubeconfig::read_from(kubeconfig).unwrap();
    let config = Config::from_custom_kubeconfig(read, &KubeConfigOptions::default()).await.unwrap();
    Client::try_from(config).unwrap()
}

/// An object as a program would write it down.
fn object<K: DeserializeOwned>(value: Value) -> K {
    serde_json::from_value(value).unwrap()
}

fn service(name: &str, app: &str, port: u16) -> Service {
    object(json!({
        "metadata": {"name": name, "labels": {"app": app}},
        "spec": {"selector": {"app": app}, "ports": [{"name": "http", "port": port}]},
    }))
}

/// A pod that runs, as its kubelet would say.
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

/// The refusal of what must be refused.
fn refused<T: std::fmt::Debug>(result: kube::Result<T>) -> Status {
    match result {
        Err(kube::Error::Api(status)) => *status,
        other => panic!("no refusal: {other:?}"),
    }
}

fn as_manager(name: &str) -> PostParams {
    PostParams { field_manager: Some(name.to_owned()), ..PostParams::default() }
}

/// Asks until it is so, at most a minute: machines are busy.
async fn until<T, F: Future<Output = Option<T>>>(what: &str, mut attempt: impl FnMut() -> F) -> T {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(answer) = attempt().await {
            return answer;
        }
        assert!(Instant::now() < deadline, "not within 60 s: {what}");
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kube_rs_finds_what_it_finds_with_kubernetes() {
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

/// Every part of the message is there.
fn says(status: &Status, parts: &[&str]) {
    for part in parts {
        assert!(status.message.contains(part), "{part:?}: {status:?}");
    }
}
