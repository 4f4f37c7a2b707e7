//! Property tests over arbitrary configurations.

use super::*;

/// Generates a valid configuration with labels, data, finalizers, ports and atomic values.
fn config() -> impl Strategy<Value = Value> {
    let words = || prop::sample::select(vec!["a", "b", "c"]);
    let map = move |least: usize| prop::collection::btree_map(words(), prop::sample::select(vec!["1", "2"]), least..4);
    let ports = prop::collection::btree_map((1..3, prop::sample::select(vec!["", "TCP", "UDP"])), words(), 0..4);
    let finalizers = prop::collection::btree_set(words(), 0..4);
    (map(0), map(0), ports, finalizers, prop::option::of(map(1)), prop::option::of(words())).prop_map(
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
            let mut all = service(json!({"metadata": {"finalizers": finalizers}}));
            let maps = [("/metadata", "labels", json!(labels)), ("", "data", json!(data)), ("", "spec", spec)];
            for (at, name, map) in maps.into_iter().filter(|(_, _, map)| *map != json!({})) {
                all.pointer_mut(at).unwrap()[name] = map;
            }
            all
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
        any::<bool>().prop_map(|is| json!(is)),
        (-2_i64..3).prop_map(|n| json!(n)),
        any::<f64>().prop_map(|n| json!(n)),
        prop::sample::select(vec!["", "a", "v1", "TCP", "Apply", "Update", "FieldsV1"]).prop_map(|text| json!(text)),
    ];
    leaf.prop_recursive(5, 48, 5, move |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::Array),
            prop::collection::vec((name.clone(), inner), 0..5)
                .prop_map(|all| Value::Object(all.into_iter().map(|(name, value)| (name.to_owned(), value)).collect())),
        ]
    })
}

/// Generates arbitrary JSON, sometimes shaped like a Service so that traversal gets past the root.
fn anything() -> impl Strategy<Value = Value> {
    let v = json_value;
    let outline = (v(), v(), v(), v(), v()).prop_map(|(meta, labels, spec, ports, managed)| {
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": meta, "labels": labels, "managedFields": managed},
            "spec": {"ports": ports, "selector": spec}, "data": {"x": "y"}})
    });
    prop_oneof![json_value(), outline]
}

fn step() -> impl Strategy<Value = Step> {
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
        ".{0,3}".prop_map(Step::Field),
        prop::collection::btree_map("[a-c]{1,2}", scalar(), 0..3)
            .prop_map(|keys| Step::Key(keys.into_iter().collect())),
        scalar().prop_map(Step::Value),
        any::<i64>().prop_map(Step::Index),
    ]
}

fn set() -> impl Strategy<Value = Set> {
    let few = prop_oneof![prop::sample::select(vec![Step::field("a"), Step::field("b"), Step::Index(0)]), step()];
    prop::collection::vec(prop::collection::vec(few, 1..4), 0..12).prop_map(|paths| {
        let mut set = Set::default();
        paths.iter().for_each(|path| set.insert(path));
        set
    })
}

/// Returns the value at `path` in `object`.
fn leaf_of(object: &Value, path: &Path) -> Option<Value> {
    path.0.iter().try_fold(object.clone(), |value, step| match step {
        Step::Field(name) => value.get(name).cloned(),
        Step::Value(scalar) => value.as_array()?.iter().find(|item| **item == scalar.to_json()).cloned(),
        Step::Key(keys) => value
            .as_array()?
            .iter()
            .find(|item| {
                keys.iter()
                    .all(|(name, scalar)| item.get(name).cloned().unwrap_or_else(|| json!("TCP")) == scalar.to_json())
            })
            .cloned(),
        Step::Index(_) => None,
    })
}

fn owns(config: &Value) -> Set {
    owned(config, place())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn fields_v1_round_trips(set in set()) {
        let text = set.to_json().to_string();
        let read: Value = serde_json::from_str(&text).unwrap();
        prop_assert_eq!(Set::from_json(&read).unwrap(), set);
    }

    #[test]
    fn set_operations_are_consistent(a in set(), b in set()) {
        let (union, both) = (a.union(&b), a.intersection(&b));
        prop_assert_eq!(&union, &b.union(&a));
        prop_assert_eq!(a.difference(&b).union(&both), a.clone());
        prop_assert!(a.difference(&b).intersection(&b).is_empty());
        for path in union.paths() {
            prop_assert_eq!(both.has(&path.0), a.has(&path.0) && b.has(&path.0));
        }
        prop_assert!(a.leaves().difference(&a).is_empty());
    }

    #[test]
    fn apply_is_idempotent(live in config(), config in config(), force in any::<bool>(), made in any::<bool>()) {
        let live = made.then(|| updated(None, live, &by("other")));
        if let Ok(once) = applied(live.as_ref(), &config, &By { force, ..by("me") }) {
            prop_assert_eq!(applied(Some(&once), &config, &By { now: T2, force: false, ..by("me") }).unwrap(), once);
        }
    }

    #[test]
    fn applied_values_are_present(live in config(), config in config()) {
        let live = updated(None, live, &by("other"));
        let object = ok(Some(&live), config.clone(), &By { force: true, ..by("me") });
        for path in owns(&config).leaves().paths() {
            prop_assert_eq!(leaf_of(&object, &path), leaf_of(&config, &path), "{}", path);
        }
    }

    #[test]
    fn conflicts_are_exactly_shared_leaves_that_differ(first in config(), second in config()) {
        let object = ok(None, first.clone(), &by("one"));
        let shared = owns(&first).intersection(&owns(&second)).leaves();
        let differs = |path: &&Path| leaf_of(&first, path) != leaf_of(&second, path);
        let mut expected: Vec<String> = shared.paths().iter().filter(differs).map(ToString::to_string).collect();
        expected.sort();
        let actual = match applied(Some(&object), &second, &by("two")) {
            Ok(_) => Vec::new(),
            Err(Refused::Conflicts(conflicts)) => {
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
        let force = |manager| By { force: true, ..by(manager) };
        let live = ok(None, mine.clone(), &by("me"));
        let live = ok(Some(&live), theirs.clone(), &force("them"));
        let object = ok(Some(&live), next.clone(), &force("me"));
        let (mine, next, theirs) = (owns(&mine), owns(&next), owns(&theirs));
        for path in mine.difference(&next).leaves().paths() {
            prop_assert_eq!(leaf_of(&object, &path).is_some(), theirs.has(&path.0), "{}", path);
        }
    }

    #[test]
    fn disjoint_applies_keep_separate_ownership(labels in config(), data in config()) {
        let a = service(json!({"metadata": {"labels": labels["metadata"]["labels"]}}));
        let b = service(json!({"data": data["data"], "spec": data["spec"]}));
        let first = ok(None, a.clone(), &by("a"));
        let object = ok(Some(&first), b.clone(), &by("b"));
        prop_assert_eq!(&object["metadata"]["labels"], &a["metadata"]["labels"]);
        prop_assert_eq!(&object["data"], &b["data"]);
        prop_assert_eq!(&object["spec"], &b["spec"]);
        prop_assert_eq!(fields(&object, "a Apply"), fields(&first, "a Apply"));
        prop_assert_eq!(fields(&object, "b Apply"), fields(&ok(None, b, &by("b")), "b Apply"));
    }

    #[test]
    fn update_preserves_object_and_owns_changed_fields(live in config(), new in config()) {
        let mut live = live;
        live["data"]["own"] = json!("so that the object has a manager");
        let live = ok(None, live, &by("a"));
        let object = updated(Some(&live), new.clone(), &by("u"));
        prop_assert_eq!(without_managers(&object), new.clone());
        let owned = managers(&object).iter().fold(Set::default(), |union, (_, json)| union.union(&Set::from_json(json).unwrap()));
        for path in owns(&new).leaves().paths().iter().filter(|path| path.0.len() > 1) {
            let is_system = [".metadata.name", ".metadata.namespace"].contains(&path.to_string().as_str());
            prop_assert!(is_system || owned.has(&path.0), "{} in {}", path, object);
        }
    }

    #[test]
    fn arbitrary_json_never_panics(live in anything(), other in anything(), force in any::<bool>(), kubectl in any::<bool>()) {
        let by = By { force, ..by(if kubectl { "kubectl" } else { "me" }) };
        if let Ok(object) = applied(Some(&live), &other, &by) {
            prop_assert!(Managers::of(&object).is_ok());
            let again = applied(Some(&object), &other, &By { now: T2, force: false, ..by });
            prop_assert_eq!(again.unwrap(), object);
        }
        let _ = applied(None, &other, &by);
        let _ = updated(None, other.clone(), &by);
        let _ = updated(Some(&live), other, &by);
    }

    #[test]
    fn managed_fields_round_trip(sets in prop::collection::vec((set(), any::<bool>(), 0..3_u8), 0..6)) {
        let entries = sets.into_iter().enumerate().map(|(n, (fields, is_apply, second))| Entry {
            manager: format!("m{n}"),
            operation: if is_apply { Operation::Apply } else { Operation::Update },
            api_version: "v1".to_owned(),
            time: (second > 0).then(|| format!("2026-01-01T00:00:0{second}Z")),
            fields,
            subresource: if second == 2 { "status".to_owned() } else { String::new() },
        });
        let written = Managers(entries.collect()).to_json();
        let read = Managers::of(&json!({"metadata": {"managedFields": written.clone()}})).unwrap();
        prop_assert_eq!(read.to_json(), written);
    }
}
