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
        let errors = problems(&pod(&spec));
        assert!(errors.len() == 1 && errors[0].starts_with(expected), "{spec}: {errors:?}");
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
    let container = |name: &str| json!({"name": name, "image": "i", "ports": ports});
    let sequential = pod(&json!({"containers": [container("a")], "initContainers": [container("b"), container("c")]}));
    assert_eq!(problems(&sequential), Vec::<String>::new());
    let concurrent = pod(&json!({"containers": [container("a"), container("b")]}));
    assert_eq!(problems(&concurrent), ["spec.containers[1].ports[0].hostPort: Duplicate value: \"TCP//80\""]);
}

#[test]
fn validates_pod_status() {
    let mut value = pod(&json!({"containers": [{"name": "a", "image": "i"}]}));
    value["status"] = json!({"podIPs": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}], "phase": "Gone"});
    let errors = problems(&value);
    assert_eq!(errors.len(), 2, "{errors:?}");
    assert!(errors[0].starts_with("status.podIPs[1]: Invalid value: \"10.0.0.2\""), "{errors:?}");
}

#[test]
fn normalizes_and_validates_pod_ip_updates() {
    let pod_with_status = |status: Value| {
        let mut value = pod(&json!({"containers": [{"name": "a", "image": "i"}]}));
        value["status"] = status;
        let mut pod = object(&value);
        default_object(&mut pod);
        pod
    };
    let old = pod_with_status(json!({"podIP": "10.0.0.1"}));
    for status in [
        json!({"podIP": "10.0.0.2", "podIPs": [{"ip": "10.0.0.1"}]}),
        json!({"podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.2"}]}),
    ] {
        let mut new = pod_with_status(status);
        normalize_update(&mut new, &old);
        assert_eq!(new, pod_with_status(json!({"podIP": "10.0.0.2"})));
    }
    for address in ["0.0.0.0", "169.254.1.1", "224.0.0.1", "::"] {
        let new = pod_with_status(json!({"podIP": address}));
        let problems = validate_new_pod_ips(&new, Some(&old));
        assert!(problems.len() == 1 && problems[0].field == "status.podIPs[0]", "{problems:?}");
        assert_eq!(validate_new_pod_ips(&new, Some(&new)), [], "existing addresses are not revalidated");
    }
}

#[test]
fn rejects_changes_to_immutable_extra_fields() {
    let change = |spec: &Value, container_fields: &Value| {
        let old = json!({"restartPolicy": "Never", "containers": [{"name": "a", "image": "i", "env": [{"name": "A", "value": "b"}]}, {"name": "b", "image": "i"}]});
        let mut new = old.clone();
        new.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        new["containers"][1].as_object_mut().unwrap().extend(container_fields.as_object().unwrap().clone());
        validate_extra_fields_update(&object(&pod(&new)), &object(&pod(&old))).map(|problem| problem.to_string())
    };
    let no_fields = json!({});
    for (spec, container_fields) in [
        (&no_fields, &json!({"image": "other"})),
        (&json!({"activeDeadlineSeconds": 5, "tolerations": [{"operator": "Exists"}]}), &no_fields),
        // Empty values and defaults, as Kubernetes' own clients send them.
        (&json!({"securityContext": {}, "dnsPolicy": "ClusterFirst"}), &json!({"resources": {}, "env": []})),
    ] {
        assert_eq!(change(spec, container_fields), None, "{spec} {container_fields}");
    }
    for (spec, container_fields) in [
        (&no_fields, &json!({"env": [{"name": "A", "value": "c"}]})),
        (&no_fields, &json!({"command": ["sh"]})),
        (&json!({"restartPolicy": "OnFailure"}), &no_fields),
        (&json!({"dnsPolicy": "None"}), &no_fields),
    ] {
        let message = change(spec, container_fields).unwrap_or_default();
        assert!(
            message.starts_with("spec: Forbidden: pod updates may not change"),
            "{spec} {container_fields}: {message}"
        );
    }
}
