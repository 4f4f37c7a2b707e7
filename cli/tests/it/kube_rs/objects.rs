//! Checks creating, reading, replacing, patching, applying and deleting objects.

use super::{TEAM, as_manager, assert_message_contains, expect_api_error, object, pod, poll_until, service};
use crate::conformance::ConformanceResults;
use k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams, Preconditions, ResourceExt as _};
use kube::{Client, core::Status};
use serde_json::json;
use std::net::Ipv4Addr;

fn services(client: &Client) -> Api<Service> {
    Api::namespaced(client.clone(), TEAM)
}

fn port(service: &Service, name: &str) -> Option<i32> {
    let ports = service.spec.as_ref()?.ports.as_ref()?;
    Some(ports.iter().find(|port| port.name.as_deref() == Some(name))?.port)
}

fn resource_version(service: &Service) -> String {
    service.resource_version().unwrap()
}

/// Returns a status's code, reason and object name.
fn summarize(status: &Status) -> (u16, &str, &str) {
    let name = status.details.as_ref().map(|details| details.name.as_str()).unwrap_or_default();
    (status.code, status.reason.as_str(), name)
}

pub async fn check_create(client: &Client, results: &mut ConformanceResults) {
    let services = services(client);
    let dry_run = PostParams { dry_run: true, ..PostParams::default() };
    assert_eq!(services.create(&dry_run, &service("web", "web", 80)).await.unwrap().name_any(), "web");
    assert_eq!(services.get_opt("web").await.unwrap(), None, "a dry run must not store anything");
    results.record_works("--dry-run=server");
    let created = services.create(&as_manager("tester"), &service("web", "web", 80)).await.unwrap();
    let (metadata, spec) = (&created.metadata, created.spec.as_ref().unwrap());
    assert!(metadata.uid.is_some() && metadata.creation_timestamp.is_some() && !resource_version(&created).is_empty());
    let managers = metadata.managed_fields.as_ref().unwrap();
    let manager = (managers[0].manager.as_deref(), managers[0].operation.as_deref());
    assert_eq!((managers.len(), manager), (1, (Some("tester"), Some("Update"))));
    // Omitted fields get the defaults from the API reference.
    assert_eq!((spec.type_.as_deref(), spec.session_affinity.as_deref()), (Some("ClusterIP"), Some("None")));
    assert_eq!(spec.internal_traffic_policy.as_deref(), Some("Cluster"));
    assert_eq!(
        (spec.ip_families.clone().unwrap(), spec.ip_family_policy.as_deref()),
        (vec!["IPv4".to_owned()], Some("SingleStack"))
    );
    let address: Ipv4Addr = spec.cluster_ip.as_ref().unwrap().parse().unwrap();
    assert_eq!(spec.cluster_ips.as_deref(), Some(&[address.to_string()][..]));
    let port = &spec.ports.as_ref().unwrap()[0];
    assert_eq!(port.protocol.as_deref(), Some("TCP"));
    assert_eq!(port.target_port, Some(k8s_openapi::apimachinery::pkg::util::intstr::IntOrString::Int(80)));
    // Reject a duplicate name, an invalid value and a missing namespace.
    let duplicate = expect_api_error(services.create(&PostParams::default(), &service("web", "web", 80)).await);
    assert_eq!(summarize(&duplicate), (409, "AlreadyExists", "web"));
    let mut bad_port = service("wrong", "web", 80);
    bad_port.spec.as_mut().unwrap().ports.as_mut().unwrap()[0].port = 70_000;
    let invalid = expect_api_error(services.create(&PostParams::default(), &bad_port).await);
    assert_eq!(summarize(&invalid), (422, "Invalid", "wrong"));
    let cause = &invalid.details.as_ref().unwrap().causes[0];
    assert_eq!((cause.field.as_str(), cause.reason.as_str()), ("spec.ports[0].port", "FieldValueInvalid"));
    let missing_namespace: Api<Service> = Api::namespaced(client.clone(), "nowhere");
    let not_found =
        expect_api_error(missing_namespace.create(&PostParams::default(), &service("web", "web", 80)).await);
    assert_eq!(summarize(&not_found), (404, "NotFound", "nowhere"));
    let generated: Service = object(json!({
        "metadata": {"generateName": "gen-", "labels": {"made": "gen"}}, "spec": {"ports": [{"port": 80}]},
    }));
    let first = services.create(&PostParams::default(), &generated).await.unwrap().name_any();
    let second = services.create(&PostParams::default(), &generated).await.unwrap().name_any();
    assert!(first != second && [first, second].iter().all(|name| name.starts_with("gen-") && name.len() == 9));
    results.record_works("create");
}

pub async fn check_read(client: &Client, results: &mut ConformanceResults) {
    let services = services(client);
    let names = |list: &kube::core::ObjectList<Service>| list.iter().map(|item| item.name_any()).collect::<Vec<_>>();
    for name in ["a", "b", "c"] {
        services.create(&PostParams::default(), &service(name, "letters", 80)).await.unwrap();
    }
    assert_eq!(services.get("web").await.unwrap().labels()["app"], "web");
    let missing = expect_api_error(services.get("nope").await);
    assert_eq!(summarize(&missing), (404, "NotFound", "nope"));
    assert_message_contains(&missing, &["services \"nope\" not found"]);
    let all = services.list(&ListParams::default()).await.unwrap();
    assert!(names(&all).is_sorted() && all.items.len() == 6, "{:?}", names(&all));
    let newest = all.metadata.resource_version.clone().unwrap().parse::<u64>().unwrap();
    assert!(all.iter().all(|item| resource_version(item).parse::<u64>().unwrap() <= newest));
    let all_namespaces: Api<Service> = Api::all(client.clone());
    let listed = all_namespaces.list(&ListParams::default()).await.unwrap();
    assert!(listed.iter().any(|item| item.namespace().as_deref() == Some(TEAM)));
    results.record_works("get");
    let metadata_list = services.list_metadata(&ListParams::default()).await.unwrap();
    assert_eq!(metadata_list.types.kind, "PartialObjectMetadataList");
    assert_eq!(metadata_list.items.len(), 6);
    assert_eq!(services.get_metadata("a").await.unwrap().labels()["app"], "letters");
    results.record_works("get -o");
    let selected = services.list(&ListParams::default().labels("app in (letters),made notin (gen)")).await.unwrap();
    assert_eq!(names(&selected), ["a", "b", "c"]);
    let selected = services.list(&ListParams::default().fields("metadata.name=b,spec.type=ClusterIP")).await.unwrap();
    assert_eq!(names(&selected), ["b"]);
    let unknown = expect_api_error(services.list(&ListParams::default().fields("spec.color=red")).await);
    assert_eq!((unknown.code, unknown.reason.as_str()), (400, "BadRequest"));
    results.record_works("get -l");
    // All pages reflect the same revision, despite the deletion in between.
    let first = services.list(&ListParams::default().labels("app=letters").limit(2)).await.unwrap();
    assert_eq!(names(&first), ["a", "b"]);
    services.delete("c", &DeleteParams::default()).await.unwrap();
    let token = first.metadata.continue_.clone().unwrap();
    let rest =
        services.list(&ListParams::default().labels("app=letters").limit(2).continue_token(&token)).await.unwrap();
    assert_eq!(
        (names(&rest), &rest.metadata.resource_version),
        (vec!["c".to_owned()], &first.metadata.resource_version)
    );
    assert_eq!(rest.metadata.continue_.unwrap_or_default(), "");
    results.record_works("get --chunk-size");
}

pub async fn check_replace(client: &Client, results: &mut ConformanceResults) {
    let services = services(client);
    let old = services.get("web").await.unwrap();
    let mut new = old.clone();
    new.labels_mut().insert("tier".into(), "front".into());
    let replaced = services.replace("web", &PostParams::default(), &new).await.unwrap();
    assert!(resource_version(&replaced) != resource_version(&old) && replaced.labels()["tier"] == "front");
    // Optimistic concurrency: a replace based on an older version conflicts.
    let conflict = expect_api_error(services.replace("web", &PostParams::default(), &old).await);
    assert_eq!(summarize(&conflict), (409, "Conflict", "web"));
    // A no-op write creates no new revision.
    let unchanged = services.replace("web", &PostParams::default(), &replaced).await.unwrap();
    assert_eq!(resource_version(&unchanged), resource_version(&replaced));
    // The allocated ClusterIP is preserved if the new object omits it.
    let mut without_ip = service("web", "web", 81);
    without_ip.metadata.resource_version = replaced.resource_version();
    let preserved = services.replace("web", &PostParams::default(), &without_ip).await.unwrap();
    let address = |service: &Service| service.spec.as_ref().unwrap().cluster_ip.clone();
    assert_eq!(
        (address(&preserved), port(&preserved, "http"), preserved.labels().get("tier")),
        (address(&old), Some(81), None)
    );
    let mut changed_ip = preserved.clone();
    changed_ip.spec.as_mut().unwrap().cluster_ip = Some("10.96.0.77".into());
    changed_ip.spec.as_mut().unwrap().cluster_ips = Some(vec!["10.96.0.77".into()]);
    let status = expect_api_error(services.replace("web", &PostParams::default(), &changed_ip).await);
    assert_eq!(summarize(&status), (422, "Invalid", "web"));
    assert_message_contains(&status, &["may not change once set"]);
    // Read-modify-write, as controllers do.
    let mut entry = services.entry("web").await.unwrap().and_modify(|web| {
        web.annotations_mut().insert("by".into(), "entry".into());
    });
    let kube::api::entry::Entry::Occupied(entry) = &mut entry else { panic!("the Service must exist") };
    entry.commit(&PostParams::default()).await.unwrap();
    assert_eq!(services.get("web").await.unwrap().annotations()["by"], "entry");
    results.record_works("replace");
}

pub async fn check_patch(client: &Client, results: &mut ConformanceResults) {
    let services = services(client);
    let params = PatchParams::default();
    // RFC 7396: null removes, lists are replaced.
    let merge = json!({"metadata": {"annotations": {"by": null, "to": "merge"}},
        "spec": {"ports": [{"name": "http", "port": 82, "targetPort": 8080}]}});
    let web = services.patch("web", &params, &Patch::Merge(&merge)).await.unwrap();
    assert_eq!((web.annotations().get("by"), port(&web, "http")), (None, Some(82)));
    let unchanged = services.patch("web", &params, &Patch::Merge(&merge)).await.unwrap();
    assert_eq!(resource_version(&unchanged), resource_version(&web), "a no-op patch must not create a revision");
    let stale = json!({"metadata": {"resourceVersion": "1", "labels": {"a": "b"}}});
    assert_eq!(expect_api_error(services.patch("web", &params, &Patch::Merge(&stale)).await).code, 409);
    results.record_works("patch --type=merge");
    // Strategic merge: ports are merged by their `port` key, and `$patch: delete` removes one.
    let strategic = json!({"spec": {"ports": [{"name": "metrics", "port": 9090, "targetPort": 9090}]}});
    let web = services.patch("web", &params, &Patch::Strategic(&strategic)).await.unwrap();
    assert_eq!((port(&web, "http"), port(&web, "metrics")), (Some(82), Some(9090)));
    let strategic = json!({"spec": {"ports": [{"port": 9090, "$patch": "delete"}]}});
    let web = services.patch("web", &params, &Patch::Strategic(&strategic)).await.unwrap();
    assert_eq!((port(&web, "http"), port(&web, "metrics")), (Some(82), None));
    results.record_works("patch");
    // RFC 6902: operations apply atomically, and a failed `test` rejects the patch.
    let operations = |test: &str| -> Patch<()> {
        Patch::Json(object(json!([
            {"op": "test", "path": "/metadata/annotations/to", "value": test},
            {"op": "replace", "path": "/spec/ports/0/port", "value": 83},
            {"op": "add", "path": "/metadata/annotations/a~1b", "value": "escaped"},
            {"op": "remove", "path": "/metadata/annotations/to"},
        ])))
    };
    let status = expect_api_error(services.patch("web", &params, &operations("other")).await);
    assert_eq!((status.code, status.reason.as_str()), (422, "Invalid"));
    let web = services.patch("web", &params, &operations("merge")).await.unwrap();
    assert_eq!((port(&web, "http"), web.annotations().get("to")), (Some(83), None));
    assert_eq!(web.annotations()["a/b"], "escaped");
    results.record_works("patch --type=json");
    // The status subresource ignores changes to the spec, and the main resource ignores changes to the status.
    let status = json!({"spec": {"type": "NodePort"}, "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}}});
    let load_balancer = json!({"spec": {"type": "LoadBalancer"}});
    services.patch("web", &params, &Patch::Merge(&load_balancer)).await.unwrap();
    let web = services.patch_status("web", &params, &Patch::Merge(&status)).await.unwrap();
    assert_eq!(web.spec.as_ref().unwrap().type_.as_deref(), Some("LoadBalancer"));
    let ingress = |web: &Service| -> Option<String> {
        web.status.as_ref()?.load_balancer.as_ref()?.ingress.as_ref()?.first()?.ip.clone()
    };
    assert_eq!(ingress(&web).as_deref(), Some("192.0.2.9"));
    let ignored_status = json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.10"}]}}});
    let web = services.patch("web", &params, &Patch::Merge(&ignored_status)).await.unwrap();
    assert_eq!(ingress(&web).as_deref(), Some("192.0.2.9"));
    results.record_works("patch --subresource=status");
    assert_eq!(expect_api_error(services.patch("nope", &params, &Patch::Merge(&ignored_status)).await).code, 404);
}

pub async fn check_server_side_apply(client: &Client, results: &mut ConformanceResults) {
    let services = services(client);
    let config = |tier: Option<&str>, target: u16| {
        let labels = tier.map(|tier| json!({"tier": tier})).unwrap_or_default();
        json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": "applied", "labels": labels},
            "spec": {"selector": {"app": "applied"}, "ports": [{"port": 80, "targetPort": target}]},
        })
    };
    let manager_one = PatchParams::apply("one");
    let first = services.patch("applied", &manager_one, &Patch::Apply(config(Some("front"), 8080))).await.unwrap();
    let reapplied = services.patch("applied", &manager_one, &Patch::Apply(config(Some("front"), 8080))).await.unwrap();
    assert_eq!(resource_version(&reapplied), resource_version(&first), "an identical apply must not create a revision");
    // Another manager's different value conflicts, and the error names the field and its owner. Forcing the apply
    // transfers ownership.
    let label =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "applied", "labels": {"tier": "back"}}});
    let manager_two = PatchParams::apply("two");
    let conflict = expect_api_error(services.patch("applied", &manager_two, &Patch::Apply(&label)).await);
    assert_eq!((conflict.code, conflict.reason.as_str()), (409, "Conflict"));
    let cause = &conflict.details.as_ref().unwrap().causes[0];
    assert_eq!((cause.reason.as_str(), cause.field.as_str()), ("FieldManagerConflict", ".metadata.labels.tier"));
    assert!(cause.message.contains("\"one\""), "{}", cause.message);
    let forced = services.patch("applied", &manager_two.clone().force(), &Patch::Apply(&label)).await.unwrap();
    assert_eq!(forced.labels()["tier"], "back");
    let status =
        expect_api_error(services.patch("applied", &manager_one, &Patch::Apply(config(Some("front"), 8080))).await);
    assert!(status.details.unwrap().causes[0].message.contains("\"two\""));
    // Omitting a field gives up its ownership. The field is removed unless another manager owns it.
    let third = services.patch("applied", &manager_one, &Patch::Apply(config(None, 8080))).await.unwrap();
    assert_eq!(third.labels()["tier"], "back");
    let empty_config = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "applied"}});
    let fourth = services.patch("applied", &manager_two, &Patch::Apply(&empty_config)).await.unwrap();
    assert_eq!(fourth.labels().get("tier"), None);
    let managers = |service: &Service| {
        let entries = service.metadata.managed_fields.iter().flatten();
        entries.filter_map(|entry| Some((entry.manager.clone()?, entry.operation.clone()?))).collect::<Vec<_>>()
    };
    assert!(managers(&fourth).contains(&("one".into(), "Apply".into())), "{:?}", managers(&fourth));
    // A plain update takes ownership of the fields that it changes. A later apply conflicts with it, and the error
    // names the update's API version.
    let update = json!({"spec": {"ports": [{"port": 80, "protocol": "TCP", "targetPort": 9090}]}});
    let update_params = PatchParams { field_manager: Some("hand".into()), ..PatchParams::default() };
    services.patch("applied", &update_params, &Patch::Merge(&update)).await.unwrap();
    let status = expect_api_error(services.patch("applied", &manager_one, &Patch::Apply(config(None, 8080))).await);
    assert_message_contains(
        &status,
        &["conflict with \"hand\" using v1", ".spec.ports[port=80,protocol=\"TCP\"].targetPort"],
    );
    // An apply without a field manager, or with an unknown field, is rejected.
    let status =
        expect_api_error(services.patch("applied", &PatchParams::default(), &Patch::Apply(config(None, 8080))).await);
    assert_eq!(status.code, 422, "{status:?}");
    let mut typo = config(None, 8080);
    typo["spec"]["selectors"] = json!({"app": "x"});
    let status = expect_api_error(services.patch("applied", &manager_one, &Patch::Apply(typo)).await);
    assert_message_contains(&status, &[".spec.selectors: field not declared in schema"]);
    results.record_works("apply --server-side");
}

pub async fn check_delete(client: &Client, results: &mut ConformanceResults) {
    let services = services(client);
    let uid = |uid: &str| {
        DeleteParams::default().preconditions(Preconditions { uid: Some(uid.into()), ..Preconditions::default() })
    };
    let web = services.get("web").await.unwrap();
    assert_eq!(summarize(&expect_api_error(services.delete("web", &uid("another")).await)).0, 409);
    let deleted = services.delete("web", &uid(&web.uid().unwrap())).await.unwrap();
    assert_eq!(deleted.left().expect("the response holds the deleted object").uid(), web.uid());
    assert_eq!(
        summarize(&expect_api_error(services.delete("web", &DeleteParams::default()).await)),
        (404, "NotFound", "web")
    );
    // A finalizer blocks deletion until it is removed.
    let mut held = service("held", "held", 80);
    held.metadata.finalizers = Some(vec!["example.com/hold".into()]);
    services.create(&PostParams::default(), &held).await.unwrap();
    let terminating = services.delete("held", &DeleteParams::background()).await.unwrap().left().unwrap();
    assert!(terminating.metadata.deletion_timestamp.is_some());
    assert!(services.get("held").await.unwrap().metadata.deletion_timestamp.is_some());
    let remove_finalizers = json!({"metadata": {"finalizers": null}});
    services.patch("held", &PatchParams::default(), &Patch::Merge(remove_finalizers)).await.unwrap();
    assert_eq!(services.get_opt("held").await.unwrap(), None);
    let params = DeleteParams::default();
    let finalized = kube::runtime::wait::delete::delete_and_finalize(services.clone(), "applied", &params);
    finalized.await.unwrap();
    // Deleting a collection removes only the selected objects.
    services.delete_collection(&DeleteParams::default(), &ListParams::default().labels("made=gen")).await.unwrap();
    let remaining: Vec<_> =
        services.list(&ListParams::default()).await.unwrap().iter().map(|item| item.name_any()).collect();
    assert_eq!(remaining, ["a", "b"]);
    let pods: Api<Pod> = Api::namespaced(client.clone(), TEAM);
    pods.create(&PostParams::default(), &pod("brief", "brief", "10.1.0.9")).await.unwrap();
    pods.delete("brief", &DeleteParams::default().grace_period(0)).await.unwrap();
    assert_eq!(pods.get_opt("brief").await.unwrap(), None);
    // Deleting a namespace deletes its contents.
    let namespaces: Api<Namespace> = Api::all(client.clone());
    namespaces.create(&PostParams::default(), &object(json!({"metadata": {"name": "brief"}}))).await.unwrap();
    let namespace_services: Api<Service> = Api::namespaced(client.clone(), "brief");
    namespace_services.create(&PostParams::default(), &service("web", "web", 80)).await.unwrap();
    namespaces.delete("brief", &DeleteParams::default()).await.unwrap();
    poll_until("the namespace is gone", || async {
        namespaces.get_opt("brief").await.unwrap().is_none().then_some(())
    })
    .await;
    assert_eq!(namespace_services.list(&ListParams::default()).await.unwrap().items.len(), 0);
    assert_eq!(expect_api_error(namespaces.delete("default", &DeleteParams::default()).await).code, 403);
    results.record_works("delete");
}
