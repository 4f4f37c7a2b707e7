//! Checks watches: reflector stores match lists, slices can be followed as kube-proxy does, and watchers survive
//! restarts and compaction.

use super::{TEAM, object, pod, service, until};
use crate::common::Cluster;
use crate::conformance::Found;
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
struct Follower<K: Resource<DynamicType = ()> + 'static> {
    store: Store<K>,
    told: Arc<Mutex<Vec<String>>>,
    task: tokio::task::JoinHandle<()>,
}

impl<K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static> Follower<K> {
    fn start(api: Api<K>, config: watcher::Config) -> Self {
        let (store, writer) = reflector::store();
        let told = Arc::new(Mutex::new(Vec::new()));
        let task = tokio::spawn({
            let told = told.clone();
            async move {
                let mut stream = std::pin::pin!(reflect(writer, watch(api, config)));
                while let Some(event) = stream.next().await {
                    let said = match event {
                        Ok(event) => event.to_string(),
                        Err(watcher::Error::WatchError(status)) => format!("{} {}", status.code, status.reason),
                        Err(error) => {
                            // Back off while the server is down.
                            tokio::time::sleep(Duration::from_millis(50)).await;
                            format!("error: {error}")
                        }
                    };
                    told.lock().unwrap().push(said);
                }
            }
        });
        Self { store, told, task }
    }

    /// Returns the logged events, skipping the first `offset`.
    fn told(&self, after: usize) -> Vec<String> {
        self.told.lock().unwrap()[after..].to_vec()
    }

    /// Returns the resource version of each object in the store, by name.
    fn state(&self) -> BTreeMap<String, String> {
        self.store.state().iter().map(|one| (one.name_any(), one.resource_version().unwrap())).collect()
    }
}

impl<K: Resource<DynamicType = ()> + 'static> Drop for Follower<K> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Lists the Services that match `labels` and returns their resource versions by name.
async fn listed(api: &Api<Service>, labels: &str) -> BTreeMap<String, String> {
    let list = api.list(&ListParams::default().labels(labels)).await.unwrap();
    list.iter().map(|one| (one.name_any(), one.resource_version().unwrap())).collect()
}

/// Waits until every reflector's store equals a fresh list.
async fn equal(what: &str, api: &Api<Service>, followers: &[&Follower<Service>]) {
    until(what, || async {
        let list = listed(api, "app=churn").await;
        followers.iter().all(|follower| follower.state() == list).then_some(())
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

pub async fn stores(client: &Client, cluster: &mut Cluster, found: &mut Found) {
    let api: Api<Service> = Api::namespaced(client.clone(), TEAM);
    let config = watcher::Config::default().labels("app=churn");
    for number in 0..5 {
        api.create(&PostParams::default(), &service(&format!("first-{number}"), "churn", 80)).await.unwrap();
    }
    // One reflector uses a paginated list and then a watch. The other uses a streaming list (KEP-3157).
    let paged = Follower::start(api.clone(), config.clone().page_size(2));
    let streamed = Follower::start(api.clone(), config.clone().streaming_lists());
    let both = [&paged, &streamed];
    for follower in both {
        until("the initial sync completes", || async {
            follower.told(0).contains(&"InitDone".to_owned()).then_some(())
        })
        .await;
        let told = follower.told(0);
        let first = told.iter().filter(|said| said.starts_with("InitApply")).count();
        assert_eq!((told[0].as_str(), first), ("Init", 5), "{told:?}");
    }
    found.works("streaming list");
    let writers: Vec<_> = (0..4).map(|writer| tokio::spawn(churn(api.clone(), writer))).collect();
    for writer in writers {
        writer.await.unwrap();
    }
    equal("the stores match a list", &api, &both).await;
    let anew = both.map(|follower| follower.told(1).iter().filter(|said| *said == "Init").count());
    assert_eq!(anew, [0, 0], "no reflector may have relisted");
    found.works("get -w");
    resumed(&api, cluster, &both).await;
    found.works("resume");
    relisted(&api, cluster, &both).await;
    found.works("relist");
}

/// After a server crash, watchers resume from their last revision and miss nothing.
async fn resumed(api: &Api<Service>, cluster: &mut Cluster, followers: &[&Follower<Service>]) {
    let marks: Vec<_> = followers.iter().map(|follower| follower.told(0).len()).collect();
    cluster.servers[0].as_mut().unwrap().kill_9();
    cluster.start_server(0);
    cluster.wait_ready();
    let after = service("after-restart", "churn", 80);
    until("a write succeeds", || async { api.create(&PostParams::default(), &after).await.ok() }).await;
    equal("the stores match after a restart", api, followers).await;
    for (follower, mark) in followers.iter().zip(marks) {
        let told = follower.told(mark);
        let anew = told.iter().any(|said| said.starts_with("Init") || said.starts_with("410"));
        let events: Vec<_> = told.iter().filter(|said| said.starts_with("Apply")).collect();
        assert!(!anew && events == ["Apply(after-restart)"], "{told:?}");
    }
}

/// After a restore from an older backup, a watcher's last revision is compacted. It gets 410 Expired and relists.
async fn relisted(api: &Api<Service>, cluster: &mut Cluster, followers: &[&Follower<Service>]) {
    let backup = cluster.backup();
    api.create(&PostParams::default(), &service("unsaved", "churn", 80)).await.unwrap();
    equal("the stores match before the restore", api, followers).await;
    let marks: Vec<_> = followers.iter().map(|follower| follower.told(0).len()).collect();
    cluster.restore(&backup);
    for (follower, mark) in followers.iter().zip(marks) {
        until("the reflector relists", || async { follower.told(mark).contains(&"InitDone".to_owned()).then_some(()) })
            .await;
        let told = follower.told(mark);
        assert!(told.contains(&"410 Expired".to_owned()), "{told:?}");
    }
    let list = listed(api, "app=churn").await;
    assert!(list.contains_key("after-restart") && !list.contains_key("unsaved"));
    equal("the stores match after the restore", api, followers).await;
    api.create(&PostParams::default(), &service("goes-on", "churn", 80)).await.unwrap();
    equal("the stores follow new writes", api, followers).await;
}

/// Derives each Service port's backends from the slices, as kube-proxy does. An endpoint is ready unless its condition
/// is `false`.
fn backends(store: &Store<EndpointSlice>) -> BTreeMap<String, BTreeSet<String>> {
    let mut all = BTreeMap::<String, BTreeSet<String>>::new();
    for slice in store.state() {
        assert_eq!((slice.address_type.as_str(), slice.namespace().as_deref()), ("IPv4", Some(TEAM)));
        let service = &slice.labels()["kubernetes.io/service-name"];
        for port in slice.ports.iter().flatten() {
            let name = format!("{service}:{}", port.name.as_deref().unwrap_or_default());
            let backends = all.entry(name).or_default();
            let ready = |endpoint: &&k8s_openapi::api::discovery::v1::Endpoint| {
                endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true)
            };
            for endpoint in slice.endpoints.iter().flatten().filter(ready) {
                assert_eq!(endpoint.node_name.as_deref(), Some("a1"));
                backends.insert(format!("{}:{}", endpoint.addresses[0], port.port.unwrap()));
            }
        }
    }
    all.retain(|_, backends| !backends.is_empty());
    all
}

pub async fn slices(client: &Client, found: &mut Found) {
    let (services, pods): (Api<Service>, Api<Pod>) =
        (Api::namespaced(client.clone(), TEAM), Api::namespaced(client.clone(), TEAM));
    // kube-proxy's selector (kubernetes/cmd/kube-proxy) excludes headless Services and those handled by another proxy.
    let selector = "!service.kubernetes.io/headless,!service.kubernetes.io/service-proxy-name";
    let config = watcher::Config::default().labels(selector).streaming_lists();
    let team = Api::<EndpointSlice>::namespaced(client.clone(), TEAM);
    let followed = Follower::start(team.clone(), config);
    let expect_backends = async |what: &str, wanted: Value| {
        let wanted: BTreeMap<String, BTreeSet<String>> = object(wanted);
        let is = || async { (backends(&followed.store) == wanted).then_some(()) };
        let within = tokio::time::timeout(Duration::from_secs(30), until(what, is)).await;
        assert!(within.is_ok(), "{what}: {:?}, not {wanted:?}", backends(&followed.store));
    };
    let ported: Service = object(json!({
        "metadata": {"name": "shop"},
        "spec": {"selector": {"app": "shop"}, "ports": [
            {"name": "http", "port": 80, "targetPort": 8080}, {"name": "metrics", "port": 9090},
        ]},
    }));
    services.create(&PostParams::default(), &ported).await.unwrap();
    let mut headless = service("bare", "shop", 80);
    headless.spec.as_mut().unwrap().cluster_ip = Some("None".into());
    services.create(&PostParams::default(), &headless).await.unwrap();
    pods.create(&PostParams::default(), &pod("shop-1", "shop", "10.1.0.1")).await.unwrap();
    pods.create(&PostParams::default(), &pod("shop-2", "shop", "10.1.0.2")).await.unwrap();
    let both = |port: u16| json!([format!("10.1.0.1:{port}"), format!("10.1.0.2:{port}")]);
    expect_backends("two pods", json!({"shop:http": both(8080), "shop:metrics": both(9090)})).await;
    // A slice has labels for its Service and its manager. Unlike in Kubernetes, it has no owner reference.
    let own = &team.list(&ListParams::default().labels("kubernetes.io/service-name=shop")).await.unwrap().items[0];
    assert!(own.labels().contains_key("endpointslice.kubernetes.io/managed-by"));
    let target = own.endpoints.as_ref().unwrap()[0].target_ref.as_ref().unwrap();
    assert_eq!(target.kind.as_deref(), Some("Pod"));
    // Wait for the agent's first report of the pod, which marks it ready, so that it cannot overwrite the patch below.
    let start_time = || async { pods.get("shop-2").await.ok()?.status?.start_time };
    until("the agent reports the pod", start_time).await;
    // A pod that is not ready gets no traffic but stays in the slice.
    let ready =
        |status: &str| Patch::Strategic(json!({"status": {"conditions": [{"type": "Ready", "status": status}]}}));
    pods.patch_status("shop-2", &PatchParams::default(), &ready("False")).await.unwrap();
    expect_backends("one ready pod", json!({"shop:http": ["10.1.0.1:8080"], "shop:metrics": ["10.1.0.1:9090"]})).await;
    let endpoint_count: usize =
        followed.store.state().iter().map(|slice| slice.endpoints.iter().flatten().count()).sum();
    assert_eq!(endpoint_count, 2);
    pods.patch_status("shop-2", &PatchParams::default(), &ready("True")).await.unwrap();
    expect_backends("both pods ready again", json!({"shop:http": both(8080), "shop:metrics": both(9090)})).await;
    let moved = Patch::Strategic(json!({"spec": {"ports": [{"port": 80, "targetPort": 8081}]}}));
    services.patch("shop", &PatchParams::default(), &moved).await.unwrap();
    expect_backends("a new target port", json!({"shop:http": both(8081), "shop:metrics": both(9090)})).await;
    pods.delete("shop-1", &DeleteParams::default()).await.unwrap();
    expect_backends("one pod", json!({"shop:http": ["10.1.0.2:8081"], "shop:metrics": ["10.1.0.2:9090"]})).await;
    services.delete("shop", &DeleteParams::default()).await.unwrap();
    let belongs_to_shop = |slice: &EndpointSlice| slice.labels()["kubernetes.io/service-name"] == "shop";
    until("the Service's slices are deleted", || async {
        followed.store.find(belongs_to_shop).is_none().then_some(())
    })
    .await;
    let events = followed.told(0);
    assert!(!events.iter().any(|said| said.contains("bare")), "{events:?}");
    services.delete("bare", &DeleteParams::default()).await.unwrap();
    pods.delete("shop-2", &DeleteParams::default()).await.unwrap();
    found.works("slices");
}
