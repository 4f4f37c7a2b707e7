//! Tests of the invariants of all pages. `deploy/test/ui` tests the pages in a browser.

use super::*;
use crate::client::model::Inspection;
use crate::client::model::tests::{NOW, cluster, eject, endpoint, endpoints, pod, service, store, test_paths};
use fairlead_proto::v1::{DataplaneAnswer, DataplaneDiff, NodeDataplane, PathOutcome};
use serde_json::json;

const PATHS: [&str; 5] = ["/", "/services", "/services/shop/web", "/nodes", "/nodes/n1"];

fn page(model: &Model, path: &str, query: &str, now: i64) -> String {
    document(&render(model, &Route::parse(path, query).unwrap(), now))
}

#[test]
fn nothing_looks_healthy_unless_the_model_is_current() {
    let states = [
        (Connection::Live, NOW + 3_000),
        (Connection::Reconnecting, NOW),
        (Connection::NoQuorum(String::new()), NOW),
        (Connection::Disconnected(String::new()), NOW),
    ];
    for path in PATHS {
        let mut model = cluster();
        assert!(page(&model, path, "", NOW).contains("badge ok"), "{path}");
        for (connection, now) in states.clone() {
            model.freshness.connection = connection;
            let html = page(&model, path, "", now);
            assert!(!html.contains("badge ok") && !html.contains(">Healthy</span>"), "{path}: {html}");
            assert!(html.contains("role=\"alert\"><p><strong>"), "{path}: {html}");
        }
    }
}

#[test]
fn nothing_is_healthy_before_test_connections_have_passed() {
    let mut model = cluster();
    assert!(page(&model, "/", "", NOW).contains("test connections pass on every node"));
    (model.details.sample, model.details.service_tests) = Default::default();
    for path in PATHS {
        let html = page(&model, path, "", NOW);
        assert!(!html.contains(">Healthy</span>") && !html.contains("pass on every node."), "{path}: {html}");
    }
    test_paths(&mut model, [PathOutcome::Passed, PathOutcome::PathFailed], 0);
    let html = page(&model, "/", "", NOW);
    assert!(html.contains("problem-node-n2") && html.contains("problem-service-shop/web"), "{html}");
}

#[test]
fn the_overview_lists_failures_first_and_groups_what_nodes_cause() {
    let mut model = cluster();
    model.status.as_mut().unwrap().nodes[1].live = false;
    store(&mut model, (0..12).map(|index| service(&format!("empty-{index}"), json!({"app": "none"}))));
    let html = page(&model, "/", "", NOW);
    let parts = ["problem-node-n2", "problem-service-shop/empty-0", ">2 more failing Services<", ">2 Services<"];
    let positions = parts.map(|part| html.find(part).unwrap_or_else(|| panic!("{part}: {html}")));
    assert!(positions.is_sorted(), "{html}");
}

#[test]
fn a_user_who_sees_nothing_is_not_told_that_all_is_well() {
    let mut model = cluster();
    (model.status, model.objects, model.scope.permissions) = (None, Default::default(), Some(Default::default()));
    assert!(!page(&model, "/", "", NOW).contains("badge ok"));
}

#[test]
fn markup_stays_text() {
    const MARKUP: &str = "\"><img src=x>";
    let mut model = cluster();
    let mut web = service("web", json!({"app": "web"}));
    web.metadata_mut().unwrap().annotations.insert("note".into(), MARKUP.into());
    store(&mut model, [web, pod("web", json!({"app": "web"}), MARKUP)]);
    model.status.as_mut().unwrap().nodes[0].error = MARKUP.into();
    for path in PATHS {
        for query in ["", "q=%22><img src=x>&namespace=%22><img src=x>"] {
            let html = page(&model, path, query, NOW);
            assert!(html.contains("&quot;&gt;&lt;img src=x&gt;") && !html.contains("<img src=x"), "{path}: {html}");
        }
    }
}

#[test]
fn a_large_service_shows_the_problems_of_all_nodes_first() {
    let mut model = cluster();
    let make = |index: usize| endpoint(&format!("p{index}"), &format!("n{}", index / 1_000), index % 1_000 != 999);
    store(&mut model, [endpoints("web", (0..5_000).map(make).collect())]);
    let first = page(&model, "/services/shop/web", "", NOW);
    assert_eq!([first.matches("class=\"endpoint\"").count(), first.matches(">Not ready<").count()], [100, 5]);
    assert!(first.contains("1–100 of 5000") && first.contains("999 of 1000 ready"));
    assert!(page(&model, "/services/shop/web", "page=99", NOW).contains("4901–5000 of 5000"));
    assert_eq!(page(&model, "/services/shop/web", "q=P4321", NOW).matches("class=\"endpoint\"").count(), 1);
}

#[test]
fn drift_shows_on_the_node_and_on_its_services() {
    let mut model = cluster();
    let answer = DataplaneAnswer { diff: Some(DataplaneDiff { count: 3, ..Default::default() }), ..Default::default() };
    let nodes = [("n1".to_owned(), NodeDataplane { node: "n1".into(), answer: Some(answer) })].into();
    model.details.inspection = Some(Inspection { time: NOW, nodes, expected: None });
    for path in PATHS {
        assert!(page(&model, path, "", NOW).contains("3 differences"), "{path}");
    }
    assert!(page(&model, "/services/shop/web", "", NOW).contains(">Drifted<"));
}

#[test]
fn an_ejection_marks_only_the_endpoint_with_its_port() {
    let mut model = cluster();
    let mut other_port = endpoint("other", "n1", true);
    other_port.ports[0].port = 8081;
    store(&mut model, [endpoints("web", vec![endpoint("web", "n1", true), other_port])]);
    eject(&mut model);
    let html = page(&model, "/services/shop/web", "", NOW);
    assert_eq!([html.matches(">Ejected<").count(), html.matches(">Ready<").count()], [1, 1]);
    assert!(html.contains("Ejected on n2: connection refused"));
}
