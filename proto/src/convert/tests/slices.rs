//! Tests of Endpoints and EndpointSlices.

use super::*;

#[test]
fn endpoints_are_rendered_as_subsets_and_slices() {
    let value = json!({
        "apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "db", "namespace": "default"},
        "subsets": [{"addresses": [{"ip": "10.0.0.5"}, {"ip": "10.0.0.6", "hostname": "b"}], "notReadyAddresses": [{"ip": "10.0.0.7"}], "ports": [{"port": 5432, "name": "pg", "protocol": "TCP"}]}]
    });
    let decoded = manifest::decode(&value).unwrap();
    let record = decoded.object.as_endpoints().unwrap();
    assert_eq!(
        record.endpoints.iter().map(|endpoint| (endpoint.address.as_str(), endpoint.ready)).collect::<Vec<_>>(),
        [("10.0.0.5", true), ("10.0.0.6", true), ("10.0.0.7", false)]
    );
    assert_contains(&manifest::render(&decoded.object), &value, "");
    let slices = manifest::render_slices(record);
    assert_eq!(slices.len(), 1);
    assert_eq!(slices[0]["endpoints"][1]["hostname"], "b");
    assert_eq!(
        slices[0]["endpoints"][2]["conditions"],
        json!({"ready": false, "serving": false, "terminating": false})
    );
    assert_eq!(manifest::render_slices(record), slices, "names are stable");
    assert!(validate_create(&decoded.object).is_empty());
}

fn slice(fields: &Value) -> Value {
    let mut value = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "db-1", "namespace": "default", "labels": {"kubernetes.io/service-name": "db"}}});
    for (field, field_value) in fields.as_object().unwrap() {
        value[field] = field_value.clone();
    }
    value
}

#[test]
fn slice_round_trips() {
    let value = slice(&json!({
        "endpoints": [
            {"addresses": ["10.0.0.1", "10.0.0.2"], "conditions": {"ready": false}, "nodeName": "n1", "zone": "",
                "targetRef": {"kind": "VirtualMachine", "name": "vm", "apiVersion": "kubevirt.io/v1"},
                "hints": {"forZones": [{"name": "a"}], "forNodes": [{"name": "n1"}]}},
            {"addresses": ["10.0.0.3"], "conditions": {}},
        ],
        "ports": [{"name": "pg", "port": 5432, "protocol": "TCP", "appProtocol": "kubernetes.io/h2c"}, {"name": "", "protocol": "UDP"}],
    }));
    let decoded = manifest::decode(&value).unwrap();
    assert_eq!((decoded.unknown.len(), decoded.object.as_slice().unwrap().extra_json.as_str()), (0, ""));
    let rendered = manifest::render(&decoded.object);
    assert_eq!(rendered, value);
    assert_eq!(manifest::decode(&rendered).unwrap().object, decoded.object);
    assert_eq!(problems(&value), [""; 0]);
    // The deprecated topology field is dropped, and unknown fields are reported.
    let mut old = value.clone();
    old["endpoints"][0]["deprecatedTopology"] = json!({"kubernetes.io/hostname": "n1"});
    old["endpoints"][1]["adresses"] = json!([]);
    let decoded = manifest::decode(&old).unwrap();
    assert_eq!(decoded.unknown, ["endpoints[1].adresses"]);
    assert_eq!(manifest::render(&decoded.object), value);
    // Defaults.
    let mut bare = object(&slice(&json!({"endpoints": [{"addresses": ["10.0.0.1"]}], "ports": [{"port": 1}]})));
    default_object(&mut bare);
    let bare = manifest::render(&bare);
    assert_eq!(bare["ports"], json!([{"name": "", "port": 1, "protocol": "TCP"}]));
    assert_eq!(bare["endpoints"][0]["conditions"], json!({}));
}

#[test]
fn slice_validation_errors_match_kubernetes() {
    let assert_problems =
        |fields: Value, expected: &[&str]| assert_eq!(problems(&slice(&fields)), expected, "{fields}");
    assert_problems(json!({"addressType": ""}), &["addressType: Required value"]);
    assert_problems(
        json!({"addressType": "IP"}),
        &["addressType: Unsupported value: \"IP\": supported values: \"FQDN\", \"IPv4\", \"IPv6\""],
    );
    let with_address = |address: &str| json!({"endpoints": [{"addresses": [address]}]});
    let field = "endpoints[0].addresses[0]: Invalid value";
    assert_problems(
        json!({"endpoints": [{}]}),
        &["endpoints[0].addresses: Required value: must contain at least 1 address"],
    );
    assert_problems(with_address("10.0.0"), &[&format!("{field}: \"10.0.0\": must be a valid IPv4 address")]);
    assert_problems(with_address("010.0.0.1"), &[&format!("{field}: \"010.0.0.1\": must be a valid IPv4 address")]);
    assert_problems(with_address("fd00::1"), &[&format!("{field}: \"fd00::1\": must be a valid IPv4 address")]);
    assert_problems(with_address("0.0.0.0"), &[&format!("{field}: \"0.0.0.0\": may not be unspecified (0.0.0.0)")]);
    assert_problems(
        with_address("127.0.0.1"),
        &[&format!("{field}: \"127.0.0.1\": may not be in the loopback range (127.0.0.0/8, ::1/128)")],
    );
    assert_problems(
        with_address("169.254.1.1"),
        &[&format!("{field}: \"169.254.1.1\": may not be in the link-local range (169.254.0.0/16, fe80::/10)")],
    );
    let ipv6_slice = json!({"addressType": "IPv6", "endpoints": [{"addresses": ["ff02::1", "10.0.0.1"]}]});
    assert_problems(
        ipv6_slice,
        &[
            &format!("{field}: \"ff02::1\": may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)"),
            "endpoints[0].addresses[1]: Invalid value: \"10.0.0.1\": must be a valid IPv6 address",
        ],
    );
    let domain = |name: &str| json!({"addressType": "FQDN", "endpoints": [{"addresses": [name]}]});
    assert_problems(domain("db.example.com."), &[]);
    assert_problems(
        domain("db"),
        &[&format!("{field}: \"db\": should be a domain with at least two segments separated by dots")],
    );
    let hints = json!({"endpoints": [{"addresses": ["10.0.0.1"], "hostname": "", "hints": {"forZones": [{"name": "a"}, {"name": "a"}]}}]});
    let errors = problems(&slice(&hints));
    assert!(errors[0].starts_with("endpoints[0].hostname: Invalid value: \"\""), "{errors:?}");
    assert_eq!(errors[1..], ["endpoints[0].hints.forZones[1].name: Duplicate value: \"a\""]);
    assert_problems(json!({"ports": [{"port": 1}, {"port": 2}]}), &["ports[1].name: Duplicate value: \"\""]);
    assert_problems(
        json!({"ports": [{"port": 65536, "protocol": "ICMP"}]}),
        &["ports[0].protocol: Unsupported value: \"ICMP\": supported values: \"SCTP\", \"TCP\", \"UDP\""],
    );
    let many = |count: usize| -> Vec<Value> { (0..count).map(|_| json!({"addresses": ["10.0.0.1"]})).collect() };
    assert_problems(json!({"endpoints": many(1_000)}), &[]);
    assert_problems(json!({"endpoints": many(1_001)}), &["endpoints: Too many: 1001: must have at most 1000 items"]);
    let ports = |count: usize| -> Vec<Value> {
        (0..count).map(|index| json!({"name": format!("p{index}"), "port": 1})).collect()
    };
    assert_problems(json!({"ports": ports(101)}), &[]);
    assert_problems(json!({"ports": ports(20_001)}), &["ports: Too many: 20001: must have at most 20000 items"]);
    let old = object(&slice(&json!({})));
    let new = object(&slice(&json!({"addressType": "IPv6"})));
    let changed: Vec<String> = validate_update(&new, &old).iter().map(ToString::to_string).collect();
    assert_eq!(changed, ["addressType: Invalid value: \"IPv6\": field is immutable"]);
    assert_eq!(warnings(&object(&slice(&domain("db.example.com")))), ["addressType: FQDN endpoints are deprecated"]);
}

#[test]
fn generated_slice_names_are_reserved() {
    let value = endpoints(&json!([{"addresses": [{"ip": "10.0.0.1"}], "ports": [{"port": 1}]}]));
    let decoded = manifest::decode(&value).unwrap().object;
    let name = manifest::render_slices(decoded.as_endpoints().unwrap())[0]["metadata"]["name"].clone();
    assert_eq!(manifest::record_of_slice(name.as_str().unwrap()), Some("db"));
    let mut conflicting = slice(&json!({}));
    conflicting["metadata"]["name"] = name;
    assert!(problems(&conflicting)[0].contains("reserved for the EndpointSlices"), "{:?}", problems(&conflicting));
    for unreserved in ["db-1", "db-x7k2m", "db-fl-x7k2", "db-fl-abcde", "fl-x7k2m"] {
        assert_eq!(manifest::record_of_slice(unreserved), None, "{unreserved}");
    }
}

#[test]
fn slice_endpoints_appear_once_in_subsets_and_not_in_generated_slices() {
    let value = endpoints(
        &json!([{"addresses": [{"ip": "10.0.0.5"}], "notReadyAddresses": [{"ip": "10.0.0.6"}], "ports": [{"port": 1}]}]),
    );
    let mut decoded = manifest::decode(&value).unwrap().object;
    let Some(object::Kind::Endpoints(record)) = &mut decoded.kind else { panic!("endpoints") };
    let port = record.endpoints[0].ports.clone();
    for address in ["10.0.0.5", "10.0.0.6", "10.0.0.4"] {
        let endpoint = Endpoint {
            address: address.into(),
            ready: true,
            slice: "s".into(),
            ports: port.clone(),
            ..Endpoint::default()
        };
        record.endpoints.push(endpoint);
    }
    let slices = manifest::render_slices(record);
    assert_eq!((slices.len(), slices[0]["endpoints"].as_array().unwrap().len()), (1, 2));
    let subsets = manifest::render(&decoded)["subsets"].clone();
    let ips = json!([{"ip": "10.0.0.4"}, {"ip": "10.0.0.5"}, {"ip": "10.0.0.6"}]);
    assert_eq!((subsets[0]["addresses"].clone(), subsets[0].get("notReadyAddresses")), (ips, None));
    let slices_only = Endpoints { from_slices: true, ..Endpoints::default() };
    assert_eq!(manifest::render_slices(&slices_only), [Value::Null; 0]);
}

fn endpoints(subsets: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "db", "namespace": "default"}, "subsets": subsets})
}

#[test]
fn validates_subsets_and_deduplicates_ports() {
    let empty = endpoints(&json!([{"addresses": [{"ip": "10.0.0.1"}]}, {"ports": [{"port": 1}]}]));
    let errors = manifest::decode(&empty).unwrap_err();
    assert_eq!(errors[0].to_string(), "subsets[1]: Required value: must specify `addresses` or `notReadyAddresses`");
    let twice = endpoints(&json!([{"addresses": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.1"}], "ports": [{"port": 1}]}]));
    let decoded = manifest::decode(&twice).unwrap().object;
    assert_eq!(decoded.as_endpoints().unwrap().endpoints[0].ports.len(), 1);
    assert_eq!(validate_create(&decoded), Vec::new());
    let addresses: Vec<Value> =
        (0..1_001).map(|index| json!({"ip": format!("10.0.{}.{}", index / 250, index % 250 + 1)})).collect();
    let many = endpoints(&json!([{"addresses": addresses}]));
    assert_eq!(problems(&many), ["subsets: Too many: 1001: must have at most 1000 items"]);
}

#[test]
fn generated_slices_include_app_protocol() {
    let value = endpoints(
        &json!([{"addresses": [{"ip": "10.0.0.1"}], "ports": [{"port": 1, "protocol": "TCP", "appProtocol": "kubernetes.io/h2c"}]}]),
    );
    let decoded = manifest::decode(&value).unwrap().object;
    let slices = manifest::render_slices(decoded.as_endpoints().unwrap());
    assert_eq!(slices[0]["ports"][0]["appProtocol"], "kubernetes.io/h2c");
}

#[test]
fn skip_mirror_label_suppresses_slices() {
    let slices = |skip: &str, derived: bool| {
        let mut value = endpoints(&json!([{"addresses": [{"ip": "10.0.0.5"}], "ports": [{"port": 1}]}]));
        value["metadata"]["labels"] = json!({"endpointslice.kubernetes.io/skip-mirror": skip});
        let decoded = manifest::decode(&value).unwrap().object;
        let record = Endpoints { derived, ..decoded.as_endpoints().unwrap().clone() };
        manifest::render_slices(&record).len()
    };
    assert_eq!((slices("true", false), slices("false", false), slices("true", true)), (0, 1, 1));
}

#[test]
fn dual_stack_renders_slices_per_family_and_primary_subsets() {
    let endpoint = |address: &str| Endpoint { address: address.into(), ready: true, ..Endpoint::default() };
    let mut record = Endpoints {
        endpoints: vec![endpoint("10.1.0.1"), endpoint("fd00:1::1")],
        ip_families: vec!["IPv6".into(), "IPv4".into()],
        derived: true,
        ..Endpoints::default()
    };
    let slices = |record: &Endpoints| -> Vec<(Value, usize)> {
        let slices = manifest::render_slices(record).into_iter();
        slices.map(|slice| (slice["addressType"].clone(), slice["endpoints"].as_array().unwrap().len())).collect()
    };
    let subsets = |record: &Endpoints| manifest::render(&record.clone().into())["subsets"].clone();
    assert_eq!(slices(&record), [(json!("IPv4"), 1), (json!("IPv6"), 1)]);
    assert_eq!(subsets(&record), json!([{"addresses": [{"ip": "fd00:1::1"}]}]));
    record.endpoints.pop();
    assert_eq!(
        slices(&record),
        [(json!("IPv4"), 1), (json!("IPv6"), 0)],
        "a family without endpoints has a placeholder"
    );
    assert_eq!(subsets(&record), Value::Null);
}
