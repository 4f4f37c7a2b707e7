//! Property tests over arbitrary configurations.

use super::*;

/// Generates a valid configuration with labels, data, finalizers, ports and atomic values.
fn config() -> impl Strategy<Value = Value> {
    let letters = || prop::sample::select(vec!["a", "b", "c"]);
    let map =
        move |min_len: usize| prop::collection::btree_map(letters(), prop::sample::select(vec!["1", "2"]), min_len..4);
    let ports = prop::collection::btree_map((1..3, prop::sample::select(vec!["", "TCP", "UDP"])), letters(), 0..4);
    let finalizers = prop::collection::btree_set(letters(), 0..4);
    (map(0), map(0), ports, finalizers, prop::option::of(map(1)), prop::option::of(letters())).prop_map(
        |(labels, data, ports, finalizers, selector, kind)| {
            let mut spec = json!({});
            let mut seen = std::collections::BTreeSet::new();
            let ports: Vec<Value> = ports
                .into_iter()
                .filter(|((port, protocol), _)| {
                    seen.insert((*port, if protocol.is_empty() { "TCP" } else { *protocol }))
                })
                .map(|((port, protocol), target)| match protocol {
                    "" => json!({"port": port, "targetPort": target}),
                    _ => json!({"port": port, "protocol": protocol, "targetPort": target}),
                })
                .collect();
            if !ports.is_empty() {
                spec["ports"] = json!(ports);
            }
            if let Some(selector) = selector {
                spec["selector"] = json!(selector);
            }
            if let Some(kind) = kind {
                spec["type"] = json!(kind);
            }
            // Omit empty maps: they merge into the existing value, which the table tests cover.
            let mut object = service(json!({"metadata": {"finalizers": finalizers}}));
            let maps = [("/metadata", "labels", json!(labels)), ("", "data", json!(data)), ("", "spec", spec)];
            for (pointer, name, map) in maps.into_iter().filter(|(_, _, map)| *map != json!({})) {
                object.pointer_mut(pointer).unwrap()[name] = map;
            }
            object
        },
    )
}

fn json_value() -> impl Strategy<Value = Value> {
    let name = prop::sample::select(vec![
        "metadata",
        "spec",
        "status",
        "ports",
        "port",
        "protocol",
        "labels",
        "name",
        "type",
        "managedFields",
        "finalizers",
        "selector",
        "annotations",
        "f:a",
        "k:{\"a\":1}",
        "k:",
        ".",
        "v:1",
        "conditions",
        "data",
        "apiVersion",
        "operation",
        "manager",
        "fieldsType",
        "fieldsV1",
        "loadBalancer",
        "clientIP",
        "sessionAffinityConfig",
    ]);
    let leaf = prop_oneof![
        Just(json!(null)),
        any::<bool>().prop_map(|flag| json!(flag)),
        (-2_i64..3).prop_map(|n| json!(n)),
        any::<f64>().prop_map(|n| json!(n)),
        prop::sample::select(vec!["", "a", "v1", "TCP", "Apply", "Update", "FieldsV1"]).prop_map(|text| json!(text)),
    ];
    leaf.prop_recursive(5, 48, 5, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::Array),
            prop::collection::vec((name.clone(), inner), 0..5).prop_map(|fields| Value::Object(
                fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
            )),
        ]
    })
}

/// Generates arbitrary JSON, sometimes shaped like a Service so that traversal gets past the root.
fn arbitrary_object() -> impl Strategy<Value = Value> {
    let v = json_value;
    let outline = (v(), v(), v(), v(), v()).prop_map(|(meta, labels, spec, ports, managed)| {
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": meta, "labels": labels, "managedFields": managed},
            "spec": {"ports": ports, "selector": spec}, "data": {"x": "y"}})
    });
    prop_oneof![json_value(), outline]
}

fn path_element() -> impl Strategy<Value = PathElement> {
    let scalar = || {
        prop_oneof![
            Just(Scalar::Null),
            any::<bool>().prop_map(Scalar::Bool),
            any::<i64>().prop_map(|n| Scalar::Number(Number::from_json(&n.into()))),
            any::<i32>().prop_map(|n| json!(f64::from(n) / 4.0)).prop_map(|n| Scalar::from_json(&n).unwrap()),
            ".{0,3}".prop_map(Scalar::String),
        ]
    };
    prop_oneof![
        ".{0,3}".prop_map(PathElement::Field),
        prop::collection::btree_map("[a-c]{1,2}", scalar(), 0..3)
            .prop_map(|keys| PathElement::Key(keys.into_iter().collect())),
        scalar().prop_map(PathElement::Value),
        any::<i64>().prop_map(PathElement::Index),
    ]
}

fn field_set() -> impl Strategy<Value = FieldSet> {
    let element = prop_oneof![
        prop::sample::select(vec![PathElement::field("a"), PathElement::field("b"), PathElement::Index(0)]),
        path_element()
    ];
    prop::collection::vec(prop::collection::vec(element, 1..4), 0..12).prop_map(|paths| {
        let mut set = FieldSet::default();
        paths.iter().for_each(|path| set.insert(path));
        set
    })
}

/// Returns the value at `path` in `object`.
fn value_at(object: &Value, path: &FieldPath) -> Option<Value> {
    path.0.iter().try_fold(object.clone(), |value, element| match element {
        PathElement::Field(name) => value.get(name).cloned(),
        PathElement::Value(scalar) => value.as_array()?.iter().find(|item| **item == scalar.to_json()).cloned(),
        PathElement::Key(keys) => value
            .as_array()?
            .iter()
            .find(|item| {
                keys.iter()
                    .all(|(name, scalar)| item.get(name).cloned().unwrap_or_else(|| json!("TCP")) == scalar.to_json())
            })
            .cloned(),
        PathElement::Index(_) => None,
    })
}

fn owned_by_config(config: &Value) -> FieldSet {
    owned_fields(config, service_schema())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn fields_v1_round_trips(set in field_set()) {
        let text = set.to_json().to_string();
        let read: Value = serde_json::from_str(&text).unwrap();
        prop_assert_eq!(FieldSet::from_json(&read).unwrap(), set);
    }

    #[test]
    fn stored_text_is_that_of_the_json_value(applied in field_set(), updated in field_set(), manager in "[a\"]{0,2}") {
        let entry = |operation, fields, time: Option<&str>, subresource: &str| ManagedFieldsEntry {
            manager: manager.clone(),
            operation,
            api_version: "v1".into(),
            time: time.map(str::to_owned),
            fields,
            subresource: subresource.into(),
        };
        let managers = ManagedFields(vec![
            entry(Operation::Apply, applied, None, ""),
            entry(Operation::Update, updated, Some("2026-01-02T03:04:05Z"), "status"),
        ]);
        let text = managers.clone().into_stored();
        prop_assert_eq!(&text, &managers.clone().to_json().to_string());
        prop_assert_eq!(ManagedFields::from_stored(&text), managers);
    }

    #[test]
    fn set_operations_are_consistent(a in field_set(), b in field_set()) {
        let (union, both) = (a.union(&b), a.intersection(&b));
        prop_assert_eq!(&union, &b.union(&a));
        prop_assert_eq!(a.difference(&b).union(&both), a.clone());
        prop_assert!(a.difference(&b).intersection(&b).is_empty());
        for path in union.paths() {
            prop_assert_eq!(both.contains(&path.0), a.contains(&path.0) && b.contains(&path.0));
        }
        prop_assert!(a.leaves().difference(&a).is_empty());
    }

    #[test]
    fn apply_is_idempotent(live in config(), config in config(), force in any::<bool>(), exists in any::<bool>()) {
        let live = exists.then(|| run_update(None, live, &as_manager("other")));
        if let Ok(once) = try_apply(live.as_ref(), &config, &WriteContext { force, ..as_manager("me") }) {
            prop_assert_eq!(try_apply(Some(&once), &config, &WriteContext { now: T2, force: false, ..as_manager("me") }).unwrap(), once);
        }
    }

    #[test]
    fn applied_values_are_present(live in config(), config in config()) {
        let live = run_update(None, live, &as_manager("other"));
        let object = apply_ok(Some(&live), config.clone(), &WriteContext { force: true, ..as_manager("me") });
        for path in owned_by_config(&config).leaves().paths() {
            prop_assert_eq!(value_at(&object, &path), value_at(&config, &path), "{}", path);
        }
    }

    #[test]
    fn conflicts_are_exactly_shared_leaves_that_differ(first in config(), second in config()) {
        let object = apply_ok(None, first.clone(), &as_manager("one"));
        let shared = owned_by_config(&first).intersection(&owned_by_config(&second)).leaves();
        let differs = |path: &&FieldPath| value_at(&first, path) != value_at(&second, path);
        let mut expected: Vec<String> = shared.paths().iter().filter(differs).map(ToString::to_string).collect();
        expected.sort();
        let actual = match try_apply(Some(&object), &second, &as_manager("two")) {
            Ok(_) => Vec::new(),
            Err(ApplyError::Conflicts(conflicts)) => {
                let mut paths: Vec<String> = conflicts.0.iter().map(|conflict| conflict.path.to_string()).collect();
                paths.sort();
                paths
            }
            Err(other) => return Err(TestCaseError::fail(other.to_string())),
        };
        prop_assert_eq!(actual, expected);
    }

    #[test]
    fn released_field_is_removed_unless_co_owned(mine in config(), next in config(), theirs in config()) {
        let force = |manager| WriteContext { force: true, ..as_manager(manager) };
        let live = apply_ok(None, mine.clone(), &as_manager("me"));
        let live = apply_ok(Some(&live), theirs.clone(), &force("them"));
        let object = apply_ok(Some(&live), next.clone(), &force("me"));
        let (mine, next, theirs) = (owned_by_config(&mine), owned_by_config(&next), owned_by_config(&theirs));
        for path in mine.difference(&next).leaves().paths() {
            prop_assert_eq!(value_at(&object, &path).is_some(), theirs.contains(&path.0), "{}", path);
        }
    }

    #[test]
    fn disjoint_applies_keep_separate_ownership(labels in config(), data in config()) {
        let a = service(json!({"metadata": {"labels": labels["metadata"]["labels"]}}));
        let b = service(json!({"data": data["data"], "spec": data["spec"]}));
        let first = apply_ok(None, a.clone(), &as_manager("a"));
        let object = apply_ok(Some(&first), b.clone(), &as_manager("b"));
        prop_assert_eq!(&object["metadata"]["labels"], &a["metadata"]["labels"]);
        prop_assert_eq!(&object["data"], &b["data"]);
        prop_assert_eq!(&object["spec"], &b["spec"]);
        prop_assert_eq!(fields_owned_by(&object, "a Apply"), fields_owned_by(&first, "a Apply"));
        prop_assert_eq!(fields_owned_by(&object, "b Apply"), fields_owned_by(&apply_ok(None, b, &as_manager("b")), "b Apply"));
    }

    #[test]
    fn update_preserves_object_and_owns_changed_fields(live in config(), new in config()) {
        let mut live = live;
        live["data"]["own"] = json!("so that the object has a manager");
        let live = apply_ok(None, live, &as_manager("a"));
        let object = run_update(Some(&live), new.clone(), &as_manager("u"));
        prop_assert_eq!(without_managers(&object), new.clone());
        let owned = manager_entries(&object).iter().fold(FieldSet::default(), |union, (_, json)| union.union(&FieldSet::from_json(json).unwrap()));
        for path in owned_by_config(&new).leaves().paths().iter().filter(|path| path.0.len() > 1) {
            let is_system = [".metadata.name", ".metadata.namespace"].contains(&path.to_string().as_str());
            prop_assert!(is_system || owned.contains(&path.0), "{} in {}", path, object);
        }
    }

    #[test]
    fn arbitrary_json_never_panics(live in arbitrary_object(), other in arbitrary_object(), force in any::<bool>(), kubectl in any::<bool>()) {
        let context = WriteContext { force, ..as_manager(if kubectl { "kubectl" } else { "me" }) };
        if let Ok(object) = try_apply(Some(&live), &other, &context) {
            prop_assert!(ManagedFields::from_object(&object).is_ok());
            let reapplied = try_apply(Some(&object), &other, &WriteContext { now: T2, force: false, ..context });
            prop_assert_eq!(reapplied.unwrap(), object);
        }
        let _ = try_apply(None, &other, &context);
        let _ = run_update(None, other.clone(), &context);
        let _ = run_update(Some(&live), other, &context);
    }

    #[test]
    fn managed_fields_round_trip(sets in prop::collection::vec((field_set(), any::<bool>(), 0..3_u8), 0..6)) {
        let entries = sets.into_iter().enumerate().map(|(n, (fields, is_apply, second))| ManagedFieldsEntry {
            manager: format!("m{n}"),
            operation: if is_apply { Operation::Apply } else { Operation::Update },
            api_version: "v1".to_owned(),
            time: (second > 0).then(|| format!("2026-01-01T00:00:0{second}Z")),
            fields,
            subresource: if second == 2 { "status".to_owned() } else { String::new() },
        });
        let written = ManagedFields(entries.collect()).to_json();
        let read = ManagedFields::from_object(&json!({"metadata": {"managedFields": written.clone()}})).unwrap();
        prop_assert_eq!(read.to_json(), written);
    }
}
