//! Tests of Node defaulting and validation.

use super::*;

fn node(spec: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"}, "spec": spec})
}

#[test]
fn pod_cidr_is_defaulted_and_immutable() {
    for spec in [json!({"podCIDR": "10.244.1.0/24"}), json!({"podCIDRs": ["10.244.1.0/24"]})] {
        let old = object(&node(&spec));
        let defaulted = old.as_node().unwrap().spec.clone().unwrap();
        assert_eq!((defaulted.pod_cidr.as_str(), defaulted.pod_cidrs.len()), ("10.244.1.0/24", 1));
        assert_eq!(validate_update(&object(&node(&json!({"podCIDR": "10.244.2.0/24"}))), &old).len(), 1, "{spec}");
    }
    assert_eq!(
        problems(&node(&json!({"podCIDRs": ["10.0.0.0/24", "10.0.1.0/24"]}))),
        ["spec.podCIDRs[1]: Invalid value: \"10.0.1.0/24\": may specify no more than one CIDR for each IP family"]
    );
}
