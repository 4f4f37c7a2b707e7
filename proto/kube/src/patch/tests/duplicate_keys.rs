//! Tests of list items that share a merge key.

use super::*;

fn dns_ports() -> Value {
    json!([{"port": 53, "protocol": "TCP", "name": "t"}, {"port": 53, "protocol": "UDP", "name": "u"}, {"port": 80, "name": "h"}])
}

#[test]
fn item_with_all_keys_merges_into_exact_match() {
    let both =
        json!([{"port": 53, "protocol": "TCP", "targetPort": 1}, {"port": 53, "protocol": "UDP", "targetPort": 2}]);
    let mut expected = dns_ports();
    expected[0]["targetPort"] = json!(1);
    expected[1]["targetPort"] = json!(2);
    assert_eq!(patch_ports(dns_ports(), both), expected);
    let udp = json!([{"port": 53, "protocol": "UDP", "targetPort": 2}]);
    let mut expected = dns_ports();
    expected[1]["targetPort"] = json!(2);
    assert_eq!(patch_ports(dns_ports(), udp), expected);
}

#[test]
fn same_port_with_two_protocols_stays_two_items() {
    let both = json!([{"port": 53, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"}]);
    assert_eq!(
        patch_ports(json!([{"port": 80}]), both.clone()),
        json!([{"port": 53, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"}, {"port": 80}])
    );
    for live in ["TCP", "UDP"] {
        let result = patch_ports(json!([{"port": 53, "protocol": live, "name": "old"}]), both.clone());
        let result: Vec<_> = result
            .as_array()
            .unwrap()
            .iter()
            .map(|port| (port["protocol"].clone(), port.get("name").cloned()))
            .collect();
        let name = |protocol: &str| (protocol == live).then(|| json!("old"));
        assert_eq!(result.len(), 2);
        assert!(
            ["TCP", "UDP"].iter().all(|protocol_name| result.contains(&(json!(protocol_name), name(protocol_name)))),
            "{result:?}"
        );
    }
    let ordered = json!({
        "$setElementOrder/ports": [{"port": 80}, {"port": 53}, {"port": 53}],
        "ports": both
    });
    assert_eq!(patch_spec(json!({"ports": [{"port": 80}]}), ordered)["ports"].as_array().map(Vec::len), Some(3));
}

#[test]
fn partial_key_patches_first_item_and_deletes_all() {
    let result = patch_ports(dns_ports(), json!([{"port": 53, "targetPort": 9}]));
    assert_eq!((&result[0]["targetPort"], &result[1]), (&json!(9), &dns_ports()[1]));
    assert_eq!(patch_ports(dns_ports(), json!([{"port": 53, "$patch": "delete"}])), json!([{"port": 80, "name": "h"}]));
    // With only one item on the port, the patch changes its protocol.
    let result =
        patch_ports(json!([{"port": 53, "protocol": "TCP", "name": "t"}]), json!([{"port": 53, "protocol": "UDP"}]));
    assert_eq!(result, json!([{"port": 53, "protocol": "UDP", "name": "t"}]));
}

/// Applies a client-computed patch with the given items and a `$setElementOrder` of `numbers`. Returns the resulting
/// ports.
fn apply_computed_patch(live: &Value, patch_items: Value, numbers: &[u16]) -> Result<Value, PatchError> {
    let order: Value = numbers.iter().map(|number| json!({ "port": number })).collect();
    let patch = json!({"spec": {"$setElementOrder/ports": order, "ports": patch_items}});
    try_strategic_patch(&json!({"spec": {"ports": live}}), &patch).map(|mut patched| patched["spec"]["ports"].take())
}

#[test]
fn rejects_ambiguous_computed_patch() {
    // The patches that kubectl sends to change the UDP port and to drop the TCP port of an edited Service.
    for (patch_items, numbers) in [
        (json!([{"port": 53, "targetPort": 9}]), [53, 53, 80].as_slice()),
        (json!([{"port": 53, "$patch": "delete"}]), &[53, 80]),
        (json!([{"port": 53, "protocol": "SCTP"}]), &[53, 53, 80]),
    ] {
        let error = apply_computed_patch(&dns_ports(), patch_items, numbers).unwrap_err();
        assert_eq!(error.code, 422);
        assert!(error.message.contains("items have port 53") && error.message.contains("kubectl replace"));
    }
    // Patches that do not touch the shared port succeed.
    let result = apply_computed_patch(&dns_ports(), json!([{"port": 80, "name": "x"}]), &[53, 53, 80]).unwrap();
    assert_eq!((&result[0], &result[2]["name"]), (&dns_ports()[0], &json!("x")));
    let live = || json!({ "ports": dns_ports() });
    assert_eq!(
        patch_spec(live(), json!({"$setElementOrder/ports": [{"port": 53}, {"port": 53}, {"port": 80}]})),
        live()
    );
    let result = apply_computed_patch(&dns_ports(), json!([{"port": 80, "$patch": "delete"}]), &[53]).unwrap();
    assert_eq!(result.as_array().map(Vec::len), Some(2));
}

#[test]
fn rejects_computed_patch_missing_a_new_item() {
    let patch_items = json!([{"name": "u", "port": 54, "protocol": "UDP"}, {"port": 53, "$patch": "delete"}, {"port": 53, "$patch": "delete"}]);
    let error = apply_computed_patch(&dns_ports(), patch_items, &[54, 54, 80]).unwrap_err();
    assert!(error.message.contains("items have port 54"), "{}", error.message);
}

#[test]
fn edit_adds_second_protocol_in_either_position() {
    let live = json!([{"port": 53, "protocol": "UDP", "name": "u", "targetPort": 5353}]);
    let tcp = json!({"port": 53, "protocol": "TCP", "name": "t", "targetPort": 5353});
    // A new port placed before the live one is sent in full. If placed after it, the new port is sent as a diff from
    // the live one, and the live one is sent in full.
    let before = apply_computed_patch(&live, json!([tcp]), &[53, 53]);
    let after = json!([{"port": 53, "protocol": "TCP", "name": "t"}, live[0]]);
    for result in [before, apply_computed_patch(&live, after, &[53, 53])] {
        let result = result.unwrap();
        let ports = result.as_array().unwrap();
        assert!(ports.len() == 2 && ports.contains(&tcp) && ports.contains(&live[0]), "{result}");
    }
}

#[test]
fn edit_removes_one_protocol() {
    let live = json!([{"port": 53, "protocol": "UDP", "name": "u", "targetPort": 9}, {"port": 53, "protocol": "TCP", "name": "t", "targetPort": 9}]);
    let patch_items = json!([{"port": 53, "protocol": "UDP", "name": "u"}, {"port": 53, "$patch": "delete"}]);
    assert_eq!(apply_computed_patch(&live, patch_items, &[53]), Ok(json!([live[0]])));
}

#[test]
fn preserves_items_unknown_to_client() {
    let patch_items = json!([{"port": 53, "protocol": "UDP", "name": "new"}]);
    let result = apply_computed_patch(&dns_ports(), patch_items, &[53]).unwrap();
    let names: Vec<&Value> = result.as_array().unwrap().iter().map(|port| &port["name"]).collect();
    assert_eq!(names, ["t", "new", "h"]);
}

/// Simulates a client-side apply: kubectl's possibly incorrect patch plus its last-applied annotation. Returns the
/// resulting ports.
fn client_side_apply(last: &Value, configured: &Value, patch_items: Value) -> Value {
    let annotated = |ports: &Value| {
        let text = json!({"spec": {"ports": ports}}).to_string();
        json!({"annotations": {"kubectl.kubernetes.io/last-applied-configuration": text}})
    };
    let live = json!({"metadata": annotated(last), "spec": {"ports": last, "type": "ClusterIP"}});
    let order: Value = configured.as_array().unwrap().iter().map(|port| json!({"port": port["port"]})).collect();
    let patch = json!({"metadata": annotated(configured), "spec": {"$setElementOrder/ports": order, "ports": patch_items, "type": "NodePort"}});
    let result = try_strategic_patch(&live, &patch).unwrap();
    assert_eq!((&result["metadata"], &result["spec"]["type"]), (&annotated(configured), &json!("NodePort")));
    result["spec"]["ports"].clone()
}

#[test]
fn client_side_apply_uses_annotation_for_shared_ports() {
    let port =
        |number: u16, protocol: &str, target: u16| json!({"port": number, "protocol": protocol, "targetPort": target});
    let (udp, tcp) = (port(53, "UDP", 1), port(53, "TCP", 1));
    let deletion = json!({"port": 53, "$patch": "delete"});
    let both = json!([udp, tcp]);
    let moved = json!([port(54, "UDP", 1), port(54, "TCP", 1)]);
    let changed = json!([udp, port(53, "TCP", 2)]);
    for (last, configured, patch_items) in [
        (&both, &moved, json!([port(54, "UDP", 1), deletion, deletion])),
        (&json!([udp]), &both, json!([{"port": 53, "protocol": "TCP"}, udp])),
        (&both, &json!([udp]), json!([{"port": 53, "protocol": "UDP", "$patch": "delete"}])),
        (&both, &json!([tcp]), json!([deletion])),
        (&both, &changed, json!([{"port": 53, "targetPort": 2}])),
    ] {
        assert_eq!(&client_side_apply(last, configured, patch_items), configured);
    }
}
