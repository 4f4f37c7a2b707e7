//! Tests of Pod defaulting and validation.

use super::*;

#[test]
fn pod_validation_errors_match_kubernetes() {
    let table = [
        (json!({}), "spec.containers: Required value"),
        (json!({"containers": [{"name": "a"}]}), "spec.containers[0].image: Required value"),
        (
            json!({"containers": [{"name": "a", "image": "i"}, {"name": "a", "image": "i"}]}),
            "spec.containers[1].name: Duplicate value: \"a\"",
        ),
        (
            json!({"containers": [{"name": "a", "image": "i", "ports": [{"containerPort": 70000}]}]}),
            "spec.containers[0].ports[0].containerPort: Invalid value: 70000",
        ),
        (
            json!({"containers": [{"name": "a", "image": "i", "readinessProbe": {}}]}),
            "spec.containers[0].readinessProbe: Required value: must specify a handler type",
        ),
        (
            json!({"containers": [{"name": "a", "image": "i", "readinessProbe": {"httpGet": {"port": 1}, "tcpSocket": {"port": 1}}}]}),
            "spec.containers[0].readinessProbe.tcpSocket: Forbidden: may not specify more than 1 handler type",
        ),
        (
            json!({"hostNetwork": true, "containers": [{"name": "a", "image": "i", "ports": [{"containerPort": 80, "hostPort": 81}]}]}),
            "spec.containers[0].ports[0].hostPort: Invalid value: 81: must match `containerPort` when `hostNetwork` is true",
        ),
    ];
    for (spec, expected) in table {
        let found = problems(&pod(&spec));
        assert!(found.len() == 1 && found[0].starts_with(expected), "{spec}: {found:?}");
    }
    let old = object(&pod(&json!({"containers": [{"name": "a", "image": "i"}]})));
    let bound = object(&pod(&json!({"nodeName": "n1", "containers": [{"name": "a", "image": "other"}]})));
    assert_eq!(validate_update(&bound, &old).len(), 0, "setting the node and changing the image are allowed");
    let moved = object(&pod(&json!({"nodeName": "n2", "containers": [{"name": "a", "image": "i"}]})));
    assert!(
        validate_update(&moved, &bound)[0]
            .to_string()
            .starts_with("spec: Forbidden: pod updates may not change fields other than")
    );
}

#[test]
fn init_containers_may_share_host_port() {
    let ports = json!([{"containerPort": 80, "hostPort": 80}]);
    let one = |name: &str| json!({"name": name, "image": "i", "ports": ports});
    let apart = pod(&json!({"containers": [one("a")], "initContainers": [one("b"), one("c")]}));
    assert_eq!(problems(&apart), Vec::<String>::new());
    let together = pod(&json!({"containers": [one("a"), one("b")]}));
    assert_eq!(problems(&together), ["spec.containers[1].ports[0].hostPort: Duplicate value: \"TCP//80\""]);
}

#[test]
fn validates_pod_status() {
    let mut value = pod(&json!({"containers": [{"name": "a", "image": "i"}]}));
    value["status"] = json!({"podIPs": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}], "phase": "Gone"});
    let found = problems(&value);
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0].starts_with("status.podIPs[1]: Invalid value: \"10.0.0.2\""), "{found:?}");
}

#[test]
fn normalizes_and_validates_pod_ip_updates() {
    let at = |status: Value| {
        let mut value = pod(&json!({"containers": [{"name": "a", "image": "i"}]}));
        value["status"] = status;
        let mut pod = object(&value);
        default_object(&mut pod);
        pod
    };
    let old = at(json!({"podIP": "10.0.0.1"}));
    for status in [
        json!({"podIP": "10.0.0.2", "podIPs": [{"ip": "10.0.0.1"}]}),
        json!({"podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.2"}]}),
    ] {
        let mut new = at(status);
        normalize_update(&mut new, &old);
        assert_eq!(new, at(json!({"podIP": "10.0.0.2"})));
    }
    for address in ["0.0.0.0", "169.254.1.1", "224.0.0.1", "::"] {
        let new = at(json!({"podIP": address}));
        let problems = validate_addressable(&new, Some(&old));
        assert!(problems.len() == 1 && problems[0].field == "status.podIPs[0]", "{problems:?}");
        assert_eq!(validate_addressable(&new, Some(&new)), [], "existing addresses are not revalidated");
    }
}

#[test]
fn rejects_changes_to_immutable_extra_fields() {
    let change = |spec: &Value, of_container: &Value| {
        let old = json!({"restartPolicy": "Never", "containers": [{"name": "a", "image": "i", "env": [{"name": "A", "value": "b"}]}, {"name": "b", "image": "i"}]});
        let mut new = old.clone();
        new.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        new["containers"][1].as_object_mut().unwrap().extend(of_container.as_object().unwrap().clone());
        validate_kept(&object(&pod(&new)), &object(&pod(&old))).map(|problem| problem.to_string())
    };
    let nothing = json!({});
    for (spec, of_container) in [
        (&nothing, &json!({"image": "other"})),
        (&json!({"activeDeadlineSeconds": 5, "tolerations": [{"operator": "Exists"}]}), &nothing),
        // Empty values and defaults, as Kubernetes' own clients send them.
        (&json!({"securityContext": {}, "dnsPolicy": "ClusterFirst"}), &json!({"resources": {}, "env": []})),
    ] {
        assert_eq!(change(spec, of_container), None, "{spec} {of_container}");
    }
    for (spec, of_container) in [
        (&nothing, &json!({"env": [{"name": "A", "value": "c"}]})),
        (&nothing, &json!({"command": ["sh"]})),
        (&json!({"restartPolicy": "OnFailure"}), &nothing),
        (&json!({"dnsPolicy": "None"}), &nothing),
    ] {
        let refused = change(spec, of_container).unwrap_or_default();
        assert!(refused.starts_with("spec: Forbidden: pod updates may not change"), "{spec} {of_container}: {refused}");
    }
}
