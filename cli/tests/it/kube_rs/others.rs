//! Checks discovery, events, leases, access reviews, nodes and waiting for conditions.

use super::{TEAM, object, pod, refused, service, until};
use crate::conformance::Found;
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use k8s_openapi::api::authorization::v1::{SelfSubjectAccessReview, SelfSubjectRulesReview};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Event, Node, Pod, Service};
use k8s_openapi::jiff::Timestamp;
use kube::api::{
    Api, DeleteParams, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams, PostParams, ResourceExt as _,
};
use kube::discovery::{Scope, pinned_kind, verbs};
use kube::runtime::events::{EventType, Recorder, Reporter};
use kube::runtime::wait::{await_condition, conditions};
use kube::{Client, Discovery, Resource as _};
use serde_json::{Value, json};

pub async fn discovery(client: &Client, found: &mut Found) {
    let version = client.apiserver_version().await.unwrap();
    assert_eq!(version.major, "1");
    assert!(version.git_version.starts_with("v1."), "{version:?}");
    found.works("version");
    // Test both per-group discovery and aggregated discovery (KEP-3352).
    for aggregated in [false, true] {
        let asked = Discovery::new(client.clone());
        let all = if aggregated { asked.run_aggregated().await.unwrap() } else { asked.run().await.unwrap() };
        let core = all.get("").expect("the core group");
        let (service, can) = core.recommended_kind("Service").unwrap();
        assert_eq!((service.api_version.as_str(), service.plural.as_str()), ("v1", "services"));
        assert!(can.scope == Scope::Namespaced, "{can:?}");
        for verb in [verbs::CREATE, verbs::GET, verbs::LIST, verbs::WATCH, verbs::PATCH, verbs::UPDATE, verbs::DELETE] {
            assert!(can.supports_operation(verb), "{verb}");
        }
        assert!(can.supports_operation(verbs::DELETE_COLLECTION));
        assert_eq!(can.subresources.len(), 1, "status: {:?}", can.subresources);
        assert!(core.recommended_kind("Node").unwrap().1.scope == Scope::Cluster);
        let slices = all.get("discovery.k8s.io").unwrap().recommended_kind("EndpointSlice").unwrap().1;
        assert!(slices.supports_operation(verbs::LIST) && slices.supports_operation(verbs::WATCH));
        assert!(!all.has_group("apps"), "groups that are not served must not be advertised");
    }
    // A dynamic client, without static types.
    let (resource, _) = pinned_kind(client, &GroupVersionKind::gvk("", "v1", "Namespace")).await.unwrap();
    let namespaces: Api<DynamicObject> = Api::all_with(client.clone(), &resource);
    let names: Vec<_> =
        namespaces.list(&ListParams::default()).await.unwrap().iter().map(|one| one.name_any()).collect();
    assert!(names.contains(&"default".to_owned()) && names.contains(&TEAM.to_owned()), "{names:?}");
    assert!(pinned_kind(client, &GroupVersionKind::gvk("apps", "v1", "Deployment")).await.is_err());
    found.works("discovery");
}

pub async fn events(client: &Client, found: &mut Found) {
    let services: Api<Service> = Api::namespaced(client.clone(), TEAM);
    let events: Api<Event> = Api::namespaced(client.clone(), TEAM);
    let web = services.get("a").await.unwrap();
    let told: Event = object(json!({
        "metadata": {"name": "a.17"}, "involvedObject": {"apiVersion": "v1", "kind": "Service", "namespace": TEAM,
            "name": "a", "uid": web.uid()},
        "reason": "Tried", "message": "tried once", "type": "Normal", "count": 1, "source": {"component": "tester"},
        "firstTimestamp": "2027-01-15T08:00:00Z", "lastTimestamp": "2027-01-15T08:00:00Z",
    }));
    events.create(&PostParams::default(), &told).await.unwrap();
    // Use the same field selector as `kubectl describe`.
    let of = format!("involvedObject.name=a,involvedObject.kind=Service,involvedObject.uid={}", web.uid().unwrap());
    let listed = events.list(&ListParams::default().fields(&of)).await.unwrap();
    let own =
        listed.iter().find(|event| event.reason.as_deref() == Some("Tried")).expect("the client's event is listed");
    assert_eq!((own.message.as_deref(), own.count), (Some("tried once"), Some(1)));
    let again = json!({"count": 2, "lastTimestamp": "2027-01-15T08:01:00Z"});
    let again = events.patch("a.17", &PatchParams::default(), &Patch::Strategic(again)).await.unwrap();
    assert_eq!((again.count, again.reason.as_deref()), (Some(2), Some("Tried")));
    events.delete("a.17", &DeleteParams::default()).await.unwrap();
    assert_eq!(events.get_opt("a.17").await.unwrap(), None);
    found.works("events");
    let servers =
        listed.iter().find(|event| event.reason.as_deref() == Some("Created")).expect("the server's event is listed");
    let source = servers.source.as_ref().and_then(|source| source.component.as_deref());
    assert_eq!(source, Some("fairlead-server"));
    found.differs("events", "what was created has an event that says so.");
    let recorder = Recorder::new(client.clone(), Reporter::from("tester"));
    let note = kube::runtime::events::Event {
        type_: EventType::Normal,
        reason: "Recorded".into(),
        note: None,
        action: "Testing".into(),
        secondary: None,
    };
    let status = refused(recorder.publish(&note, &web.object_ref(&())).await);
    assert_eq!(status.code, 404);
    found.differs(
        "events",
        "only `v1` Events are served, not those of `events.k8s.io` (which kube-rs' `Recorder` writes).",
    );
}

pub async fn leases(client: &Client, found: &mut Found) {
    let leases: Api<Lease> = Api::namespaced(client.clone(), "kube-node-lease");
    let renewed = || async {
        let spec = leases.get_opt("a1").await.unwrap()?.spec?;
        assert_eq!(spec.holder_identity.as_deref(), Some("a1"));
        assert!(spec.lease_duration_seconds.unwrap() > 0);
        spec.renew_time.map(|time| time.0)
    };
    let first = until("the node's lease", renewed).await;
    assert!(first.duration_until(Timestamp::now()).as_secs() < 40, "{first}");
    until("the lease is renewed", || async { renewed().await.filter(|later| *later > first) }).await;
    let listed = leases.list(&ListParams::default()).await.unwrap();
    assert_eq!(listed.iter().map(|one| one.name_any()).collect::<Vec<_>>(), ["a1"]);
    found.works("leases");
    let own: Lease = object(json!({"metadata": {"name": "leader"}, "spec": {"holderIdentity": "tester"}}));
    assert_eq!(refused(leases.create(&PostParams::default(), &own).await).code, 405);
    found.differs("leases", "leases are those of nodes, made for who asks: nobody else can hold one, or watch them.");
}

pub async fn reviews((admin, bob): (&Client, &Client), found: &mut Found) {
    let may = async |client: &Client, verb: &str, namespace: &str| {
        let reviews: Api<SelfSubjectAccessReview> = Api::all(client.clone());
        let attributes = json!({"verb": verb, "resource": "services", "namespace": namespace});
        let asked = object(json!({"spec": {"resourceAttributes": attributes}}));
        let status = reviews.create(&PostParams::default(), &asked).await.unwrap().status.unwrap();
        assert!(status.allowed || status.reason.is_some(), "a denial must have a reason");
        status.allowed
    };
    for (verb, namespace, admins, bobs) in [
        ("list", TEAM, true, true),
        ("watch", TEAM, true, true),
        ("create", TEAM, true, false),
        ("list", "default", true, false),
    ] {
        assert_eq!(
            (may(admin, verb, namespace).await, may(bob, verb, namespace).await),
            (admins, bobs),
            "{verb} {namespace}"
        );
    }
    let rules: Api<SelfSubjectRulesReview> = Api::all(bob.clone());
    let asked = object(json!({"spec": {"namespace": TEAM}}));
    let rules = rules.create(&PostParams::default(), &asked).await.unwrap().status.unwrap();
    assert_eq!(rules.resource_rules[0].verbs, ["get", "list", "watch"]);
    let who: Api<SelfSubjectReview> = Api::all(bob.clone());
    let who = who.create(&PostParams::default(), &object(json!({}))).await.unwrap();
    assert_eq!(who.status.unwrap().user_info.unwrap().username.as_deref(), Some("bob"));
    // Actual requests agree with the reviews.
    let services: Api<Service> = Api::namespaced(bob.clone(), TEAM);
    assert!(services.list(&ListParams::default()).await.is_ok());
    let status = refused(services.create(&PostParams::default(), &service("bobs", "bob", 80)).await);
    assert_eq!((status.code, status.reason.as_str()), (403, "Forbidden"));
    let others: Api<Service> = Api::namespaced(bob.clone(), "default");
    assert_eq!(refused(others.list(&ListParams::default()).await).code, 403);
    found.works("auth");
}

pub async fn nodes(client: &Client, found: &mut Found) {
    let nodes: Api<Node> = Api::all(client.clone());
    let closed = |node: &Node| node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or_default();
    until("the node is registered", || async { nodes.get_opt("a1").await.unwrap() }).await;
    assert!(closed(&nodes.cordon("a1").await.unwrap()));
    assert!(!closed(&nodes.uncordon("a1").await.unwrap()));
    found.works("cordon");
    let labels = json!({"metadata": {"labels": {"rack": "r1"}}});
    let labelled = nodes.patch("a1", &PatchParams::default(), &Patch::Merge(labels)).await.unwrap();
    assert_eq!(labelled.labels()["rack"], "r1");
    found.works("label");
}

pub async fn waiting(client: &Client, found: &mut Found) {
    let pods: Api<Pod> = Api::namespaced(client.clone(), TEAM);
    // Both waits start before the pod exists.
    let begun = |condition: &'static str| {
        let pods = pods.clone();
        tokio::spawn(async move {
            match condition {
                "running" => await_condition(pods, "late", conditions::is_pod_running()).await,
                _ => await_condition(pods, "late", is_ready).await,
            }
        })
    };
    let (running, ready) = (begun("running"), begun("ready"));
    let mut late = pod("late", "late", "10.1.0.8");
    let unready: Value = json!([{"type": "Ready", "status": "False"}]);
    late.status.as_mut().unwrap().conditions = Some(object(unready));
    // Bind it to a node without an agent, so that nothing overwrites its status.
    late.spec.as_mut().unwrap().node_name = Some("elsewhere".into());
    let uid = pods.create(&PostParams::default(), &late).await.unwrap().uid().unwrap();
    assert_eq!(running.await.unwrap().unwrap().unwrap().name_any(), "late");
    if ready.is_finished() {
        panic!("the wait ended although the pod is not ready: {:?}", ready.await);
    }
    let status = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    pods.patch_status("late", &PatchParams::default(), &Patch::Strategic(status)).await.unwrap();
    ready.await.unwrap().unwrap();
    let gone = tokio::spawn({
        let pods = pods.clone();
        async move { await_condition(pods, "late", conditions::is_deleted(&uid)).await }
    });
    pods.delete("late", &DeleteParams::default()).await.unwrap();
    gone.await.unwrap().unwrap();
    found.works("wait");
}

fn is_ready(pod: Option<&Pod>) -> bool {
    let conditions = pod.and_then(|pod| pod.status.as_ref()?.conditions.as_ref());
    conditions.into_iter().flatten().any(|one| one.type_ == "Ready" && one.status == "True")
}
