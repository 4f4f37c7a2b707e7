//! Tests of the record kinds' defaults and validation.

use super::*;
use crate::convert::{default_object, validate_create, validate_update};
use proptest::prelude::*;

fn object(kind: Kind, mut manifest: Value) -> Object {
    manifest["apiVersion"] = kind.api_version().into();
    manifest["kind"] = kind.title().into();
    manifest["metadata"] = json!({"name": "a", "namespace": if kind.is_namespaced() { "default" } else { "" }});
    let mut object = manifest::decode(&manifest).unwrap().object;
    default_object(&mut object);
    object
}

fn valid(kind: Kind) -> Value {
    let template = json!({
        "metadata": {"labels": {"app": "web"}},
        "spec": {"containers": [{"name": "web", "image": "host:5000/web", "ports": [{"containerPort": 80}]}]},
    });
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
    match kind {
        Kind::ConfigMap | Kind::Secret => json!({"data": {"key": "YWJj"}}),
        Kind::Lease => json!({"spec": {"holderIdentity": "a", "leaseDurationSeconds": 15}}),
        Kind::Ingress => json!({"spec": {"rules": [{"host": "*.example.com", "http": {"paths": paths}}]}}),
        Kind::ResourceQuota => json!({"spec": {"hard": {"pods": "10"}}}),
        Kind::IngressClass => json!({"spec": {"controller": "traefik.io/ingress-controller"}}),
        Kind::ServiceAccount => json!({}),
        Kind::Role | Kind::ClusterRole => {
            json!({"rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]})
        }
        Kind::RoleBinding | Kind::ClusterRoleBinding => {
            json!({"roleRef": {"kind": "ClusterRole", "name": "view"}, "subjects": [{"kind": "User", "name": "a"}]})
        }
        Kind::PodDisruptionBudget => json!({"spec": {"minAvailable": "50%"}}),
        Kind::HorizontalPodAutoscaler => {
            json!({"spec": {"scaleTargetRef": {"kind": "Deployment", "name": "web"}, "maxReplicas": 3}})
        }
        Kind::PersistentVolumeClaim => {
            json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
        }
        Kind::NetworkPolicy => json!({"spec": {"ingress": [{}]}}),
        _ => json!({"spec": {"selector": {"matchLabels": {"app": "web"}}, "template": template}}),
    }
}

/// Returns a valid object in which the field at `path`, such as `spec.rules.0.host`, is replaced.
fn with(kind: Kind, path: &str, value: Value) -> Object {
    let mut manifest = valid(kind);
    let mut field = &mut manifest;
    for name in path.split('.') {
        field = match name.parse::<usize>() {
            Ok(index) => &mut field[index],
            Err(_) => &mut field[name],
        };
    }
    *field = value;
    object(kind, manifest)
}

fn paths(problems: Vec<Invalid>) -> String {
    problems.into_iter().map(|problem| problem.field).collect::<Vec<_>>().join(" ")
}

fn record_kinds() -> Vec<Kind> {
    Kind::ALL.into_iter().filter(|kind| kind.is_record()).collect()
}

#[test]
fn every_record_kind_has_rules_that_accept_a_minimal_object() {
    for kind in record_kinds() {
        let object = object(kind, valid(kind));
        let has_status = !(Rules::of(&object).unwrap().initial_status)().is_null();
        assert_eq!(has_status, kind.info().has_status, "{kind:?}");
        assert_eq!(validate_update(&object, &object), [], "{kind:?}");
        assert_eq!(manifest::decode(&manifest::render(&object)).unwrap().object, object);
    }
}

#[test]
fn applies_the_defaults_that_clients_dereference() {
    for (kind, pointer, expected) in [
        (Kind::Deployment, "/spec/replicas", json!(1)),
        (Kind::Deployment, "/spec/strategy/rollingUpdate", json!({"maxUnavailable": "25%", "maxSurge": "25%"})),
        (Kind::Deployment, "/spec/template/spec/containers/0/ports/0/protocol", json!("TCP")),
        (Kind::Deployment, "/spec/template/spec/containers/0/imagePullPolicy", json!("Always")),
        (Kind::StatefulSet, "/spec/updateStrategy/rollingUpdate", json!({"partition": 0})),
        (Kind::DaemonSet, "/spec/updateStrategy/rollingUpdate", json!({"maxUnavailable": 1, "maxSurge": 0})),
        (Kind::Secret, "/type", json!("Opaque")),
    ] {
        assert_eq!(fields(&object(kind, valid(kind))).pointer(pointer), Some(&expected), "{kind:?} {pointer}");
    }
    assert_eq!(fields(&with(Kind::Deployment, "spec.replicas", json!(0)))["spec"]["replicas"], 0);
    let secret = with(Kind::Secret, "stringData", json!({"key": "new", "other": ""}));
    assert_eq!(fields(&secret), json!({"data": {"key": "bmV3", "other": ""}, "type": "Opaque"}));
    for (end, expected) in [("Z", ".000000Z"), (".5+01:00", ".500000+01:00"), (".123456789Z", ".123456Z")] {
        let lease = with(Kind::Lease, "spec.renewTime", format!("2030-01-31T12:00:00{end}").into());
        assert_eq!(fields(&lease)["spec"]["renewTime"], format!("2030-01-31T12:00:00{expected}"));
    }
}

#[test]
fn reports_invalid_workloads() {
    let expression = |operator: &str| json!([{"key": "app", "operator": operator, "values": ["web"]}]);
    for (path, value, expected) in [
        ("spec.selector", json!(null), "spec.selector"),
        ("spec.selector.matchLabels", json!({}), "spec.selector"),
        ("spec.selector.matchLabels.app", json!("other"), "spec.template.metadata.labels"),
        ("spec.selector.matchExpressions", expression("In"), ""),
        ("spec.selector.matchExpressions", expression("NotIn"), "spec.template.metadata.labels"),
        ("spec.selector.matchExpressions", expression("Exists"), "spec.selector.matchExpressions[0].values"),
        ("spec.selector.matchExpressions", expression("Is"), "spec.selector.matchExpressions[0].operator"),
        ("spec.minReadySeconds", json!(-1), "spec.minReadySeconds"),
        ("spec.template.spec.containers", json!([]), "spec.template.spec.containers"),
        ("spec.template.spec.restartPolicy", json!("Never"), "spec.template.spec.restartPolicy"),
        ("spec.template.spec.initContainers", json!([{"name": "web"}]), "spec.template.spec.initContainers[0].name"),
    ] {
        for kind in [Kind::Deployment, Kind::StatefulSet, Kind::DaemonSet] {
            assert_eq!(paths(validate_create(&with(kind, path, value.clone()))), expected, "{kind:?} {path} {value}");
        }
    }
}

#[test]
fn reports_invalid_fields() {
    let (path, reported) = ("spec.rules.0.http.paths.0", "spec.rules[0].http.paths[0]");
    let in_path = |name: &str| (format!("{path}.{name}"), format!("{reported}.{name}"));
    for (name, value) in
        [("pathType", json!(null)), ("path", json!("a")), ("path", json!("/a/../b")), ("backend", json!({}))]
    {
        let (path, expected) = in_path(name);
        assert_eq!(paths(validate_create(&with(Kind::Ingress, &path, value))), expected);
    }
    let text = |length: usize| json!({"big": "x".repeat(length)});
    for (kind, path, value, expected) in [
        (Kind::Deployment, "spec.strategy.rollingUpdate.maxSurge", json!("5"), "spec.strategy.rollingUpdate.maxSurge"),
        (Kind::Deployment, "spec.strategy.type", json!("Recreate"), ""),
        (Kind::ConfigMap, "data", json!({"..a": "", "ok.1_-": ""}), "data[..a]"),
        (Kind::ConfigMap, "binaryData", json!({"key": ""}), "data[key]"),
        (Kind::ConfigMap, "data", text(1 << 20), ""),
        (Kind::ConfigMap, "data", text((1 << 20) + 1), "data"),
        (Kind::Secret, "stringData", text((1 << 20) - 3), ""),
        (Kind::Secret, "stringData", text((1 << 20) - 2), "data"),
        (Kind::Secret, "stringData", json!({"password=hunter2": ""}), "data[password…]"),
        (Kind::Secret, "type", json!("kubernetes.io/tls"), "data[tls.crt] data[tls.key]"),
        (Kind::Secret, "type", json!("kubernetes.io/dockerconfigjson"), "data[.dockerconfigjson]"),
        (Kind::Secret, "type", json!("helm.sh/release.v1"), ""),
        (Kind::Lease, "spec.leaseDurationSeconds", json!(0), "spec.leaseDurationSeconds"),
        (Kind::Ingress, "spec.rules", json!([]), "spec"),
        (Kind::Ingress, "spec.rules.0.host", json!("192.0.2.1"), "spec.rules[0].host"),
        (Kind::Ingress, "spec.rules.0.host", json!(""), ""),
        (Kind::IngressClass, "spec.controller", json!("traefik"), "spec.controller"),
        (Kind::ResourceQuota, "spec.hard", json!({"pods": 10, "cpu": "500m", "count/jobs.batch": "1k"}), ""),
        (Kind::ResourceQuota, "spec.hard", json!({"pod": "1"}), "spec.hard[pod]"),
        (Kind::ResourceQuota, "spec.hard", json!({"pods": "1.5"}), "spec.hard[pods]"),
        (Kind::ResourceQuota, "spec.hard", json!({"pods": "-1"}), "spec.hard[pods]"),
        (Kind::ResourceQuota, "spec.hard", json!({"memory": "1GB"}), "spec.hard[memory]"),
        (Kind::ResourceQuota, "spec.hard", (0..129).map(|key| (format!("a.io/{key}"), "1")).collect(), "spec.hard"),
    ] {
        assert_eq!(paths(validate_create(&with(kind, path, value))), expected, "{kind:?} {path}");
    }
}

#[test]
fn rejects_changes_to_immutable_fields() {
    for (kind, path, value, expected) in [
        (Kind::Deployment, "spec.selector.matchExpressions", json!([]), ""),
        (
            Kind::Deployment,
            "spec.selector.matchExpressions",
            json!([{"key": "app", "operator": "Exists"}]),
            "spec.selector",
        ),
        (Kind::StatefulSet, "spec.serviceName", json!("web"), "spec.serviceName"),
        (Kind::Secret, "type", json!("other"), "type"),
        (Kind::Secret, "immutable", json!(true), ""),
        (Kind::ResourceQuota, "spec.scopes", json!(["BestEffort"]), "spec.scopes"),
        (Kind::IngressClass, "spec.controller", json!("example.com/other"), "spec.controller"),
    ] {
        assert_eq!(paths(validate_update(&with(kind, path, value), &object(kind, valid(kind)))), expected, "{kind:?}");
    }
    for kind in [Kind::ConfigMap, Kind::Secret] {
        let frozen = with(kind, "immutable", json!(true));
        assert_eq!(paths(validate_update(&frozen, &frozen)), "");
        assert_eq!(paths(validate_update(&with(kind, "data.key", json!("")), &frozen)), "immutable data");
    }
}

#[test]
fn quota_enforces_counts_and_warns_of_the_rest() {
    let hard =
        json!({"pods": 2, "count/deployments.apps": "1k", "count/deployments": "1", "count/nodes": "1", "cpu": "1"});
    let mut mixed = with(Kind::ResourceQuota, "spec.hard", hard);
    let limits: Vec<_> = quota::limits(&mixed).into_iter().map(|limit| (limit.counted, limit.hard)).collect();
    assert_eq!(limits, [(quota::Counted::Objects(Kind::Deployment), 1_000), (quota::Counted::UnfinishedPods, 2)]);
    assert!(quota::warnings(&mixed)[0].ends_with(": count/deployments, count/nodes, cpu"));
    quota::set_status(&mut mixed, |_| Some(1));
    let status = json!({"hard": fields(&mixed)["spec"]["hard"], "used": {"count/deployments.apps": "1", "pods": "1"}});
    assert_eq!(fields(&mixed)["status"], status);

    let scoped = with(Kind::ResourceQuota, "spec.scopes", json!(["BestEffort"]));
    assert_eq!(quota::limits(&scoped), []);
    assert!(quota::warnings(&scoped)[0].starts_with("spec.scopes: "));
    assert!(quota::warnings(&object(Kind::ResourceQuota, valid(Kind::ResourceQuota))).is_empty());
}

#[test]
fn kinds_without_an_effect_say_so() {
    let warnings = |kind| crate::convert::warnings(&object(kind, valid(kind))).concat();
    let kinds_with =
        |text| record_kinds().into_iter().filter(|kind| warnings(*kind).contains(text)).collect::<Vec<_>>();
    assert_eq!(kinds_with("has no effect").len(), 9);
    assert_eq!(
        kinds_with("nothing is granted or enforced"),
        [Kind::Role, Kind::ClusterRole, Kind::RoleBinding, Kind::ClusterRoleBinding, Kind::NetworkPolicy]
    );
}

#[test]
fn rbac_names_are_path_segments_of_limited_length() {
    let (longest, too_long) = ("a".repeat(253), "a".repeat(254));
    for (name, is_valid) in [("system:A_b", true), (&longest, true), (&too_long, false), ("a/b", false), ("a\0", false)]
    {
        let mut role = object(Kind::ClusterRole, valid(Kind::ClusterRole));
        role.metadata_mut().unwrap().name = name.to_owned();
        assert_eq!(validate_create(&role).is_empty(), is_valid, "{name:?}");
    }
}

#[test]
fn long_invalid_list_is_checked_only_in_part() {
    let problems = validate_create(&with(Kind::Role, "rules", vec![json!({}); 5_000].into()));
    assert!((1_000..1_010).contains(&problems.len()), "{}", problems.len());
}

#[test]
fn debug_output_omits_a_secrets_content() {
    let mut secret = with(Kind::Secret, "data.key", json!("bWFya2Vy"));
    let metadata = secret.metadata_mut().unwrap();
    metadata.last_applied = "bWFya2Vy".into();
    metadata.annotations.insert("copy".into(), "bWFya2Vy".into());
    let input = crate::v1::Input { form: Some(crate::v1::input::Form::ManifestJson("bWFya2Vy".into())) };
    let printed = format!("{secret:?} {input:?}");
    assert!(printed.contains("default") && !printed.contains("bWFya2Vy"), "{printed}");
}

fn json_values() -> impl Strategy<Value = Value> {
    let names = "spec|status|template|selector|containers|ports|strategy|rules|data|stringData|type|renewTime|image|hard|\
                 subjects|roleRef|behavior|metrics|egress|to|podSelector";
    let leaves = prop_oneof![Just(Value::Null), any::<i8>().prop_map(Value::from), "\\PC{0,24}".prop_map(Value::from)];
    leaves.prop_recursive(6, 48, 6, move |inner| {
        prop_oneof![
            1 => prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
            4 => prop::collection::vec((names, inner), 0..6).prop_map(Value::from_iter),
        ]
    })
}

proptest! {
    #[test]
    fn defaulting_any_json_is_idempotent(kind in prop::sample::select(record_kinds()), value in json_values()) {
        let mut once = object(kind, valid(kind));
        once.set_extra_json(value.to_string());
        let _ = validate_update(&once, &once);
        default_object(&mut once);
        complete_status(&mut once);
        let mut twice = once.clone();
        default_object(&mut twice);
        prop_assert_eq!(twice.extra_json(), once.extra_json());
    }
}
