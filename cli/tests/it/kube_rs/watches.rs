//! Checks watches: reflector stores match lists, slices can be followed as kube-proxy does, and watchers survive
//! restarts and compaction.

use super::{TEAM, object, pod, poll_until, service};
use crate::common::Cluster;
use crate::conformance::ConformanceResults;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams, ResourceExt as _};
use kube::runtime::reflector::{self, Store};
use kube::runtime::watcher;
use kube::runtime::{reflector as reflect, watcher as watch};
use kube::{Client, Resource};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A running watcher with its reflector store and a log of the events that it received.
struct Reflector<K: Resource<DynamicType = ()> + 'static> {
    store: Store<K>,
    event_log: Arc<Mutex<Vec<String>>>,
    task: tokio::task::JoinHandle<()>,
}

impl<K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static> Reflector<K> {
    fn start(api: Api<K>, config: watcher::Config) -> Self {
        let (store, writer) = reflector::store();
        let event_log = Arc::new(Mutex::new(Vec::new()));
        let task = tokio::spawn({
            let event_log = event_log.clone();
            async move {
                let mut stream = std::pin::pin!(reflect(writer, watch(api, config)));
                while let Some(event) = stream.next().await {
                    let entry = match event {
                        Ok(event) => event.to_string(),
                        Err(watcher::Error::WatchError(status)) => format!("{} {}", status.code, status.reason),
                        Err(error) => {
                            // Back off while the server is down.
                            tokio::time::sleep(Duration::from_millis(50)).await;
                            format!("error: {error}")
                        }
                    };
                    event_log.lock().unwrap().push(entry);
                }
            }
        });
        Self { store, event_log, task }
    }

    /// Returns the logged events, skipping the first `offset`.
    fn events_since(&self, offset: usize) -> Vec<String> {
        self.event_log.lock().unwrap()[offset..].to_vec()
    }

    /// Returns the resource version of each object in the store, by name.
    fn state(&self) -> BTreeMap<String, String> {
        self.store.state().iter().map(|item| (item.name_any(), item.resource_version().unwrap())).collect()
    }
}

impl<K: Resource<DynamicType = ()> + 'static> Drop for Reflector<K> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Lists the Services that match `labels` and returns their resource versions by name.
async fn list_versions(api: &Api<Service>, labels: &str) -> BTreeMap<String, String> {
    let list = api.list(&ListParams::default().labels(labels)).await.unwrap();
    list.iter().map(|item| (item.name_any(), item.resource_version().unwrap())).collect()
}

/// Waits until every reflector's store equals a fresh list.
async fn wait_for_stores_to_match(description: &str, api: &Api<Service>, reflectors: &[&Reflector<Service>]) {
    poll_until(description, || async {
        let list = list_versions(api, "app=churn").await;
        reflectors.iter().all(|reflector| reflector.state() == list).then_some(())
    })
    .await;
}

/// Creates, updates and deletes Services, and moves them in and out of the label selector.
async fn churn(api: Api<Service>, writer: usize) {
    let params = PatchParams::default();
    for round in 0..12 {
        let name = format!("churn-{writer}-{}", round % 4);
        let label = |app: &str| Patch::Merge(json!({"metadata": {"labels": {"app": app, "round": round.to_string()}}}));
        if api.get_opt(&name).await.unwrap().is_none() {
            api.create(&PostParams::default(), &service(&name, "churn", 80)).await.unwrap();
        } else if round % 3 == 0 {
            api.delete(&name, &DeleteParams::default()).await.unwrap();
        } else {
            let app = if round % 2 == 0 { "churn" } else { "other" };
            api.patch(&name, &params, &label(app)).await.unwrap();
        }
    }
}

pub async fn check_reflectors(client: &Client, cluster: &mut Cluster, results: &mut ConformanceResults) {
    let api: Api<Service> = Api::namespaced(client.clone(), TEAM);
    let config = watcher::Config::default().labels("app=churn");
    for number in 0..5 {
        api.create(&PostParams::default(), &service(&format!("first-{number}"), "churn", 80)).await.unwrap();
    }
    // One reflector uses a paginated list and then a watch. The other uses a streaming list (KEP-3157).
    let paged = Reflector::start(api.clone(), config.clone().page_size(2));
    let streamed = Reflector::start(api.clone(), config.clone().streaming_lists());
    let both = [&paged, &streamed];
    for reflector in both {
        poll_until("the initial sync completes", || async {
            reflector.events_since(0).contains(&"InitDone".to_owned()).then_some(())
        })
        .await;
        let received = reflector.events_since(0);
        let first = received.iter().filter(|entry| entry.starts_with("InitApply")).count();
        assert_eq!((received[0].as_str(), first), ("Init", 5), "{received:?}");
    }
    results.record_works("streaming list");
    let writers: Vec<_> = (0..4).map(|writer| tokio::spawn(churn(api.clone(), writer))).collect();
    for writer in writers {
        writer.await.unwrap();
    }
    wait_for_stores_to_match("the stores match a list", &api, &both).await;
    let relist_counts = both.map(|reflector| reflector.events_since(1).iter().filter(|entry| *entry == "Init").count());
    assert_eq!(relist_counts, [0, 0], "no reflector may have relisted");
    results.record_works("get -w");
    check_resume_after_restart(&api, cluster, &both).await;
    results.record_works("resume");
    check_relist_after_restore(&api, cluster, &both).await;
    results.record_works("relist");
}

/// After a server crash, watchers resume from their last revision and miss nothing.
async fn check_resume_after_restart(api: &Api<Service>, cluster: &mut Cluster, reflectors: &[&Reflector<Service>]) {
    let offsets: Vec<_> = reflectors.iter().map(|reflector| reflector.events_since(0).len()).collect();
    cluster.servers[0].as_mut().unwrap().kill_9();
    cluster.start_server(0);
    cluster.wait_ready();
    let new_service = service("after-restart", "churn", 80);
    poll_until("a write succeeds", || async { api.create(&PostParams::default(), &new_service).await.ok() }).await;
    wait_for_stores_to_match("the stores match after a restart", api, reflectors).await;
    for (reflector, offset) in reflectors.iter().zip(offsets) {
        let received = reflector.events_since(offset);
        let has_relisted = received.iter().any(|entry| entry.starts_with("Init") || entry.starts_with("410"));
        let events: Vec<_> = received.iter().filter(|entry| entry.starts_with("Apply")).collect();
        assert!(!has_relisted && events == ["Apply(after-restart)"], "{received:?}");
    }
}

/// After a restore from an older backup, a watcher's last revision is compacted. It gets 410 Expired and relists.
async fn check_relist_after_restore(api: &Api<Service>, cluster: &mut Cluster, reflectors: &[&Reflector<Service>]) {
    let backup = cluster.backup();
    api.create(&PostParams::default(), &service("unsaved", "churn", 80)).await.unwrap();
    wait_for_stores_to_match("the stores match before the restore", api, reflectors).await;
    let offsets: Vec<_> = reflectors.iter().map(|reflector| reflector.events_since(0).len()).collect();
    cluster.restore(&backup);
    for (reflector, offset) in reflectors.iter().zip(offsets) {
        poll_until("the reflector relists", || async {
            reflector.events_since(offset).contains(&"InitDone".to_owned()).then_some(())
        })
        .await;
        let received = reflector.events_since(offset);
        assert!(received.contains(&"410 Expired".to_owned()), "{received:?}");
    }
    let list = list_versions(api, "app=churn").await;
    assert!(list.contains_key("after-restart") && !list.contains_key("unsaved"));
    wait_for_stores_to_match("the stores match after the restore", api, reflectors).await;
    api.create(&PostParams::default(), &service("goes-on", "churn", 80)).await.unwrap();
    wait_for_stores_to_match("the stores follow new writes", api, reflectors).await;
}

/// Derives each Service port's backends from the slices, as kube-proxy does. An endpoint is ready unless its condition
/// is `false`.
fn backends(store: &Store<EndpointSlice>) -> BTreeMap<String, BTreeSet<String>> {
    let mut by_port = BTreeMap::<String, BTreeSet<String>>::new();
    for slice in store.state() {
        assert_eq!((slice.address_type.as_str(), slice.namespace().as_deref()), ("IPv4", Some(TEAM)));
        let service = &slice.labels()["kubernetes.io/service-name"];
        for port in slice.ports.iter().flatten() {
            let name = format!("{service}:{}", port.name.as_deref().unwrap_or_default());
            let backends = by_port.entry(name).or_default();
            let ready = |endpoint: &&k8s_openapi::api::discovery::v1::Endpoint| {
                endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true)
            };
            for endpoint in slice.endpoints.iter().flatten().filter(ready) {
                assert_eq!(endpoint.node_name.as_deref(), Some("a1"));
                backends.insert(format!("{}:{}", endpoint.addresses[0], port.port.unwrap()));
            }
        }
    }
    by_port.retain(|_, backends| !backends.is_empty());
    by_port
}

pub async fn check_slices(client: &Client, results: &mut ConformanceResults) {
    let (services, pods): (Api<Service>, Api<Pod>) =
        (Api::namespaced(client.clone(), TEAM), Api::namespaced(client.clone(), TEAM));
    // kube-proxy's selector (kubernetes/cmd/kube-proxy) excludes headless Services and those handled by another proxy.
    let selector = "!service.kubernetes.io/headless,!service.kubernetes.io/service-proxy-name";
    let config = watcher::Config::default().labels(selector).streaming_lists();
    let team = Api::<EndpointSlice>::namespaced(client.clone(), TEAM);
    let reflector = Reflector::start(team.clone(), config);
    let expect_backends = async |description: &str, wanted: Value| {
        let wanted: BTreeMap<String, BTreeSet<String>> = object(wanted);
        let matches = || async { (backends(&reflector.store) == wanted).then_some(()) };
        let result = tokio::time::timeout(Duration::from_secs(30), poll_until(description, matches)).await;
        assert!(result.is_ok(), "{description}: {:?}, not {wanted:?}", backends(&reflector.store));
    };
    let multi_port: Service = object(json!({
        "metadata": {"name": "shop"},
        "spec": {"selector": {"app": "shop"}, "ports": [
            {"name": "http", "port": 80, "targetPort": 8080}, {"name": "metrics", "port": 9090},
        ]},
    }));
    services.create(&PostParams::default(), &multi_port).await.unwrap();
    let mut headless = service("bare", "shop", 80);
    headless.spec.as_mut().unwrap().cluster_ip = Some("None".into());
    services.create(&PostParams::default(), &headless).await.unwrap();
    pods.create(&PostParams::default(), &pod("shop-1", "shop", "10.1.0.1")).await.unwrap();
    pods.create(&PostParams::default(), &pod("shop-2", "shop", "10.1.0.2")).await.unwrap();
    let both_pods = |port: u16| json!([format!("10.1.0.1:{port}"), format!("10.1.0.2:{port}")]);
    expect_backends("two pods", json!({"shop:http": both_pods(8080), "shop:metrics": both_pods(9090)})).await;
    // A slice has labels for its Service and its manager. Unlike in Kubernetes, it has no owner reference.
    let shop_slice =
        &team.list(&ListParams::default().labels("kubernetes.io/service-name=shop")).await.unwrap().items[0];
    assert!(shop_slice.labels().contains_key("endpointslice.kubernetes.io/managed-by"));
    let target = shop_slice.endpoints.as_ref().unwrap()[0].target_ref.as_ref().unwrap();
    assert_eq!(target.kind.as_deref(), Some("Pod"));
    // Wait for the agent's first report of the pod, which marks it ready, so that it cannot overwrite the patch below.
    let start_time = || async { pods.get("shop-2").await.ok()?.status?.start_time };
    poll_until("the agent reports the pod", start_time).await;
    // A pod that is not ready gets no traffic but stays in the slice.
    let ready =
        |status: &str| Patch::Strategic(json!({"status": {"conditions": [{"type": "Ready", "status": status}]}}));
    pods.patch_status("shop-2", &PatchParams::default(), &ready("False")).await.unwrap();
    expect_backends("one ready pod", json!({"shop:http": ["10.1.0.1:8080"], "shop:metrics": ["10.1.0.1:9090"]})).await;
    let endpoint_count: usize =
        reflector.store.state().iter().map(|slice| slice.endpoints.iter().flatten().count()).sum();
    assert_eq!(endpoint_count, 2);
    pods.patch_status("shop-2", &PatchParams::default(), &ready("True")).await.unwrap();
    expect_backends("both pods ready again", json!({"shop:http": both_pods(8080), "shop:metrics": both_pods(9090)}))
        .await;
    let change_port = Patch::Strategic(json!({"spec": {"ports": [{"port": 80, "targetPort": 8081}]}}));
    services.patch("shop", &PatchParams::default(), &change_port).await.unwrap();
    expect_backends("a new target port", json!({"shop:http": both_pods(8081), "shop:metrics": both_pods(9090)})).await;
    pods.delete("shop-1", &DeleteParams::default()).await.unwrap();
    expect_backends("one pod", json!({"shop:http": ["10.1.0.2:8081"], "shop:metrics": ["10.1.0.2:9090"]})).await;
    services.delete("shop", &DeleteParams::default()).await.unwrap();
    let belongs_to_shop = |slice: &EndpointSlice| slice.labels()["kubernetes.io/service-name"] == "shop";
    poll_until("the Service's slices are deleted", || async {
        reflector.store.find(belongs_to_shop).is_none().then_some(())
    })
    .await;
    let events = reflector.events_since(0);
    assert!(!events.iter().any(|entry| entry.contains("bare")), "{events:?}");
    services.delete("bare", &DeleteParams::default()).await.unwrap();
    pods.delete("shop-2", &DeleteParams::default()).await.unwrap();
    results.record_works("slices");
}
