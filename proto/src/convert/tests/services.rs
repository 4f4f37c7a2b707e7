//! Tests of Service defaulting and validation.

use super::*;

#[test]
fn accepts_valid_services() {
    for spec in [
        json!({"ports": [{"port": 80}]}),
        json!({"clusterIP": "None"}),
        json!({"type": "ExternalName", "externalName": "db.example.com."}),
        json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080, "targetPort": "http"}]}),
        json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": [{"port": 53, "protocol": "UDP", "name": "dns"}, {"port": 53, "name": "dns-tcp"}], "loadBalancerSourceRanges": ["10.0.0.0/8"]}),
        json!({"sessionAffinity": "ClientIP", "ports": [{"port": 80}], "trafficDistribution": "PreferSameZone"}),
        json!({"externalIPs": ["192.0.2.7"], "ports": [{"port": 80}], "externalTrafficPolicy": "Local"}),
    ] {
        assert_eq!(problems(&service(&spec)), Vec::<String>::new(), "{spec}");
    }
}

#[test]
#[allow(clippy::too_many_lines, reason = "a table")]
fn service_validation_errors_match_kubernetes() {
    let table = [
        (json!({}), "spec.ports: Required value"),
        (
            json!({"ports": [{"port": 0}]}),
            "spec.ports[0].port: Invalid value: 0: must be between 1 and 65535, inclusive",
        ),
        (json!({"ports": [{"port": 1}, {"port": 2, "name": "b"}]}), "spec.ports[0].name: Required value"),
        (
            json!({"ports": [{"port": 1, "name": "a"}, {"port": 2, "name": "a"}]}),
            "spec.ports[1].name: Duplicate value: \"a\"",
        ),
        (
            json!({"ports": [{"port": 1, "name": "a"}, {"port": 1, "name": "b"}]}),
            "spec.ports[1]: Duplicate value: {\"protocol\":\"TCP\",\"port\":1}",
        ),
        (
            json!({"ports": [{"port": 1, "protocol": "ICMP"}]}),
            "spec.ports[0].protocol: Unsupported value: \"ICMP\": supported values: \"SCTP\", \"TCP\", \"UDP\"",
        ),
        (
            json!({"ports": [{"port": 1, "targetPort": "a_b"}]}),
            "spec.ports[0].targetPort: Invalid value: \"a_b\": must contain only alphanumeric characters (a-z, 0-9), and hyphens (-)",
        ),
        (
            json!({"ports": [{"port": 1, "nodePort": 30000}]}),
            "spec.ports[0].nodePort: Forbidden: may not be used when `type` is 'ClusterIP'",
        ),
        (
            json!({"type": "Wrong", "ports": [{"port": 1}]}),
            "spec.type: Unsupported value: \"Wrong\": supported values: \"ClusterIP\", \"ExternalName\", \"LoadBalancer\", \"NodePort\"",
        ),
        (
            json!({"type": "NodePort", "clusterIP": "None", "ports": [{"port": 1}]}),
            "spec.clusterIPs[0]: Invalid value: \"None\": may not be set to 'None' for NodePort services",
        ),
        (json!({"type": "ExternalName"}), "spec.externalName: Required value"),
        (
            json!({"type": "ExternalName", "externalName": "x", "clusterIP": "10.96.0.1"}),
            "spec.clusterIPs: Forbidden: may not be set for ExternalName services",
        ),
        (
            json!({"clusterIP": "10.96.0.01", "ports": [{"port": 1}]}),
            "spec.clusterIPs[0]: Invalid value: \"10.96.0.01\": must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)",
        ),
        (
            json!({"sessionAffinity": "x", "ports": [{"port": 1}]}),
            "spec.sessionAffinity: Unsupported value: \"x\": supported values: \"ClientIP\", \"None\"",
        ),
        (
            json!({"sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 0}}, "ports": [{"port": 1}]}),
            "spec.sessionAffinityConfig.clientIP.timeoutSeconds: Invalid value: 0: must be greater than 0 and less than 86400",
        ),
        (
            json!({"externalIPs": ["127.0.0.1"], "ports": [{"port": 1}]}),
            "spec.externalIPs[0]: Invalid value: \"127.0.0.1\": may not be in the loopback range (127.0.0.0/8, ::1/128)",
        ),
        (
            json!({"externalTrafficPolicy": "Local", "ports": [{"port": 1}]}),
            "spec.externalTrafficPolicy: Invalid value: \"Local\": may only be set for externally-accessible services",
        ),
        (
            json!({"healthCheckNodePort": 30000, "ports": [{"port": 1}]}),
            "spec.healthCheckNodePort: Invalid value: 30000: may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'",
        ),
        (
            json!({"internalTrafficPolicy": "x", "ports": [{"port": 1}]}),
            "spec.internalTrafficPolicy: Unsupported value: \"x\": supported values: \"Cluster\", \"Local\"",
        ),
        (
            json!({"trafficDistribution": "x", "ports": [{"port": 1}]}),
            "spec.trafficDistribution: Unsupported value: \"x\": supported values: \"PreferClose\", \"PreferSameNode\", \"PreferSameZone\"",
        ),
        (
            json!({"loadBalancerSourceRanges": ["x"], "ports": [{"port": 1}]}),
            "spec.loadBalancerSourceRanges: Forbidden: may only be used when `type` is 'LoadBalancer'",
        ),
        (
            json!({"selector": {"a b": "c"}, "ports": [{"port": 1}]}),
            "spec.selector: Invalid value: \"a b\": name part must consist of alphanumeric characters",
        ),
        (
            json!({"ipFamilies": ["IPv4", "IPv4"], "ports": [{"port": 1}]}),
            "spec.ipFamilies[1]: Duplicate value: \"IPv4\"",
        ),
    ];
    for (spec, expected) in table {
        let errors = problems(&service(&spec));
        assert!(errors.len() == 1 && errors[0].starts_with(expected), "{spec}: {errors:?}");
    }
}

#[test]
fn reports_all_problems_at_once() {
    let mut value = service(&json!({"type": "Wrong", "ports": [{"port": 0}, {"port": 70000}], "sessionAffinity": "x"}));
    value["metadata"] = json!({"name": "Not_A_Name", "namespace": "default", "labels": {"-": "x"}});
    assert_eq!(problems(&value).len(), 8, "{:?}", problems(&value));
}

#[test]
fn service_name_is_dns1123_label() {
    for (name, is_valid) in [
        ("web", true),
        ("1web", true),
        ("a-b", true),
        ("-a", false),
        ("a.b", false),
        ("A", false),
        (&*"x".repeat(64), false),
    ] {
        let mut value = service(&json!({"ports": [{"port": 80}]}));
        value["metadata"]["name"] = name.into();
        assert_eq!(problems(&value).is_empty(), is_valid, "{name}");
    }
}

#[test]
fn cluster_ip_is_immutable() {
    let old =
        object(&service(&json!({"clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9"], "ports": [{"port": 80}]})));
    let update = |spec: Value| {
        let new = object(&service(&spec));
        validate_update(&new, &old).iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(update(json!({"ports": [{"port": 81}]})), Vec::<String>::new());
    let moved = update(json!({"clusterIP": "10.96.0.10", "ports": [{"port": 80}]}));
    assert_eq!(moved, ["spec.clusterIPs[0]: Invalid value: [\"10.96.0.10\"]: may not change once set"]);
    let headless = update(json!({"clusterIP": "None", "ports": [{"port": 80}]}));
    assert_eq!(headless, ["spec.clusterIPs[0]: Invalid value: [\"None\"]: may not change once set"]);
    assert_eq!(update(json!({"type": "ExternalName", "externalName": "x"})), Vec::<String>::new());
}

#[test]
fn releasing_secondary_family_requires_single_stack_policy() {
    let dual_stack = json!({"clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9", "fd00::9"], "ipFamilies": ["IPv4", "IPv6"],
        "ipFamilyPolicy": "PreferDualStack", "ports": [{"port": 80}]});
    let update = |change: Value| {
        let mut spec = dual_stack.clone();
        spec.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        let problems = validate_update(&object(&service(&spec)), &object(&service(&dual_stack)));
        problems.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    let release_error = |resource: &str| {
        format!(
            "spec.ipFamilyPolicy: Invalid value: \"PreferDualStack\": must be 'SingleStack' to release the secondary {resource}"
        )
    };
    assert_eq!(update(json!({"clusterIPs": ["10.96.0.9"]})), [release_error("cluster IP")]);
    assert_eq!(update(json!({"ipFamilies": ["IPv4"]})), [release_error("IP family")]);
    let single_stack = json!({"clusterIPs": ["10.96.0.9"], "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack"});
    assert_eq!(update(single_stack), Vec::<String>::new());
    let moved = update(json!({"clusterIPs": ["10.96.0.9", "fd00::8"]}));
    assert_eq!(moved, ["spec.clusterIPs[1]: Invalid value: [\"10.96.0.9\", \"fd00::8\"]: may not change once set"]);
}

/// Returns one Service of each type, with its allocated fields set.
fn allocated_services() -> Vec<Object> {
    let address = json!({"clusterIP": "10.96.0.9", "clusterIPs": ["10.96.0.9"], "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack"});
    let spec = |extra_fields: Value| {
        let mut spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80}]});
        for fields in [extra_fields, address.clone()] {
            let (Value::Object(into), Value::Object(fields)) = (&mut spec, fields) else { unreachable!() };
            into.extend(fields);
        }
        object(&service(&spec))
    };
    let port = json!([{"port": 80, "nodePort": 30_080}]);
    vec![
        spec(json!({"type": "ClusterIP"})),
        spec(json!({"type": "NodePort", "ports": port})),
        spec(
            json!({"type": "LoadBalancer", "ports": port, "externalTrafficPolicy": "Local", "healthCheckNodePort": 30_081,
            "loadBalancerClass": "example.com/class"}),
        ),
        object(&service(&json!({"type": "ExternalName", "externalName": "example.com", "ports": [{"port": 80}]}))),
    ]
}

#[test]
fn type_change_drops_unneeded_allocations() {
    for live in allocated_services() {
        for r#type in ["ClusterIP", "NodePort", "LoadBalancer", "ExternalName"] {
            // Simulate a client that reads the Service, changes its type and writes it back.
            let mut new = live.clone();
            let Some(object::Kind::Service(service)) = &mut new.kind else { unreachable!() };
            let spec = service.spec.get_or_insert_default();
            r#type.clone_into(&mut spec.r#type);
            if r#type == "ExternalName" {
                "example.com".clone_into(&mut spec.external_name);
            }
            normalize_update(&mut new, &live);
            default_object(&mut new);
            let problems: Vec<_> = validate_update(&new, &live).iter().map(ToString::to_string).collect();
            assert!(problems.is_empty(), "{live:?} to {type}: {problems:?}");
        }
    }
    // A NodePort that differs from the old one is intentional, so it is rejected instead of cleared.
    let live = &allocated_services()[1];
    let mut new = object(&service(&json!({"type": "ClusterIP", "ports": [{"port": 80, "nodePort": 30_099}]})));
    normalize_update(&mut new, live);
    default_object(&mut new);
    assert_eq!(validate_update(&new, live).len(), 1);
}

#[test]
fn validates_load_balancer_status() {
    let mut value = service(&json!({"type": "LoadBalancer", "ports": [{"port": 80}]}));
    value["status"] = json!({"loadBalancer": {"ingress": [
        {"ip": "192.0.2.1", "ipMode": "Wrong"}, {"hostname": "192.0.2.1"}, {"hostname": "lb", "ipMode": "VIP"}]}});
    let fields: Vec<String> = validate_create(&object(&value)).into_iter().map(|problem| problem.field).collect();
    assert_eq!(
        fields,
        [
            "status.loadBalancer.ingress[0].ipMode",
            "status.loadBalancer.ingress[1].hostname",
            "status.loadBalancer.ingress[2].ipMode"
        ]
    );
}
