//! Tests the dashboards and alerts in `deploy/observability`.
//!
//! They must use exactly the documented metrics, and each alert must have a runbook. Prometheus must accept the rules,
//! pass their unit tests, and discover and scrape a running cluster.
//!
//! Requires Debian's prometheus, bind9-dnsutils and curl, and fails without them.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, free_port, run, text};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

const DASHBOARDS: [&str; 4] = ["agents.json", "cluster.json", "dns.json", "services.json"];

fn observability_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/observability")
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn yaml(name: &str) -> Value {
    serde_saphyr::from_str(&read(&observability_dir().join(name))).unwrap()
}

fn dashboard(name: &str) -> Value {
    serde_json::from_str(&read(&observability_dir().join("dashboards").join(name))).unwrap()
}

fn as_list(value: &Value) -> &Vec<Value> {
    value.as_array().unwrap_or_else(|| panic!("expected an array, got {value}"))
}

fn as_text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("expected a string, got {value}"))
}

/// Returns every alerting rule.
fn alerts() -> Vec<Value> {
    as_list(&yaml("rules.yaml")["groups"]).iter().flat_map(|group| as_list(&group["rules"]).clone()).collect()
}

/// Returns every expression in a dashboard, as (panel title, expression).
fn panel_expressions(name: &str) -> Vec<(String, String)> {
    let dashboard = dashboard(name);
    let targets = |panel: &Value| -> Vec<(String, String)> {
        let title = as_text(&panel["title"]).to_owned();
        let targets = panel["targets"].as_array().cloned().unwrap_or_default();
        targets.iter().map(|target| (title.clone(), as_text(&target["expr"]).to_owned())).collect()
    };
    as_list(&dashboard["panels"]).iter().flat_map(targets).collect()
}

/// Returns the Fairlead metric names that occur in a PromQL expression.
fn metric_names(expression: &str) -> BTreeSet<String> {
    let words = expression.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("fairlead_") || word.starts_with("kubeproxy_")).map(str::to_owned).collect()
}

#[test]
fn dashboards_and_alerts_use_exactly_the_documented_metrics() {
    // Read the metrics from docs/reference/metrics.md. Each histogram has three series.
    let document = read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/metrics.md"));
    let mut series = BTreeMap::new();
    for row in document.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.split('|').map(|cell| cell.trim().trim_matches('`')).collect();
        let parts: &[&str] = if cells[2] == "histogram" { &["_bucket", "_sum", "_count"] } else { &[""] };
        series.extend(parts.iter().map(|part| (format!("{}{part}", cells[1]), cells[1].to_owned())));
    }
    assert!(series.len() > 50, "{series:?}");
    let alert_expressions = alerts().into_iter().map(|alert| as_text(&alert["expr"]).to_owned());
    let dashboard_expressions = DASHBOARDS.into_iter().flat_map(panel_expressions).map(|(_, expression)| expression);
    let used: BTreeSet<String> =
        alert_expressions.chain(dashboard_expressions).flat_map(|expression| metric_names(&expression)).collect();
    let undocumented: Vec<_> = used.iter().filter(|name| !series.contains_key(*name)).collect();
    assert!(undocumented.is_empty(), "used but not documented in docs/reference/metrics.md: {undocumented:?}");
    let used_metrics: BTreeSet<&String> = used.iter().map(|name| &series[name]).collect();
    let unused: BTreeSet<&String> = series.values().filter(|metric| !used_metrics.contains(metric)).collect();
    assert!(unused.is_empty(), "not used by any dashboard or alert: {unused:?}");
}

#[test]
fn every_alert_has_severity_runbook_and_test() {
    let readme = read(&observability_dir().join("README.md"));
    let headings = readme.lines().filter_map(|line| line.strip_prefix("### "));
    let anchors: BTreeSet<String> = headings.map(str::to_lowercase).collect();
    let tested_alert = |test: &Value| -> Option<String> {
        let tests = as_list(&test["alert_rule_test"]);
        let fired = tests.iter().find(|case| case["exp_alerts"].as_array().is_some_and(|alerts| !alerts.is_empty()))?;
        let has_inactive_case =
            tests.iter().any(|case| case["exp_alerts"].is_null() && case["alertname"] == fired["alertname"]);
        has_inactive_case.then(|| as_text(&fired["alertname"]).to_owned())
    };
    let tested: BTreeSet<String> = as_list(&yaml("rules_test.yaml")["tests"]).iter().filter_map(tested_alert).collect();
    let (mut alert_names, mut used) = (BTreeSet::new(), BTreeSet::new());
    for alert in alerts() {
        let name = as_text(&alert["alert"]).to_owned();
        assert!(alert_names.insert(name.clone()), "duplicate alert {name}");
        assert!(["critical", "warning", "info"].contains(&as_text(&alert["labels"]["severity"])), "{name}");
        assert!(as_text(&alert["annotations"]["summary"]).ends_with(['.', ')']), "{name}");
        let runbook = as_text(&alert["annotations"]["runbook"]);
        let anchor =
            runbook.strip_prefix("deploy/observability/README.md#").unwrap_or_else(|| panic!("{name}: {runbook}"));
        assert!(anchors.contains(anchor), "{name}: README.md has no section {anchor}");
        used.insert(anchor.to_owned());
        assert!(tested.contains(&name), "{name}: no rule test covers both the firing and the inactive case");
    }
    assert_eq!(anchors, used, "README.md sections must match the alerts' runbook anchors");
}

#[test]
fn every_alarm_has_an_alert() {
    let rules = read(&observability_dir().join("rules.yaml"));
    for alarm in fairlead_server::runtime::alarms::ALARMS {
        assert!(rules.contains(&format!("fairlead_alarm_in_force{{alarm=\"{alarm}\"}}")), "{alarm}");
    }
}

#[test]
fn dashboards_are_well_formed() {
    let mut uids = BTreeSet::new();
    for name in DASHBOARDS {
        let dashboard = dashboard(name);
        assert!(uids.insert(as_text(&dashboard["uid"]).to_owned()), "{name}");
        let (mut ids, mut cells) = (BTreeSet::new(), BTreeSet::new());
        for panel in as_list(&dashboard["panels"]) {
            assert!(ids.insert(panel["id"].as_u64().unwrap()), "{name}: {panel}");
            let grid = |key: &str| panel["gridPos"][key].as_u64().unwrap();
            assert!(grid("x") + grid("w") <= 24, "{name}: {panel}");
            for x in grid("x")..grid("x") + grid("w") {
                let free = (grid("y")..grid("y") + grid("h")).all(|y| cells.insert((x, y)));
                assert!(free, "{name}: panel overlaps another: {panel}");
            }
            assert!(panel["type"] == "row" || !as_list(&panel["targets"]).is_empty(), "{name}: {panel}");
        }
        let variables: BTreeSet<&str> =
            as_list(&dashboard["templating"]["list"]).iter().map(|variable| as_text(&variable["name"])).collect();
        for (title, expression) in panel_expressions(name) {
            let referenced = expression
                .split('$')
                .skip(1)
                .map(|rest| rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next().unwrap_or_default());
            let unknown: Vec<_> =
                referenced.filter(|variable| *variable != "__rate_interval" && !variables.contains(variable)).collect();
            assert!(unknown.is_empty(), "{name}, {title}: {unknown:?}");
        }
    }
}

fn promtool(args: &[&str]) -> Output {
    let output = Command::new("promtool").args(args).current_dir(observability_dir()).output();
    output.unwrap_or_else(|error| panic!("promtool (Debian: prometheus): {error}"))
}

#[test]
fn alert_rules_pass_promtool_checks_and_tests() {
    for args in [["check", "rules", "rules.yaml"], ["test", "rules", "rules_test.yaml"]] {
        let output = promtool(&args);
        assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    }
}

/// A Prometheus process that scrapes a TLS cluster, set up as described in `deploy/observability/README.md`.
struct Prometheus {
    _process: Process,
    address: String,
}

impl Prometheus {
    fn start(cluster: &Cluster) -> Self {
        let dir = cluster.dir.path().join("prometheus");
        std::fs::create_dir(&dir).unwrap();
        // Create its certificate with the exact commands shown in README.md.
        let readme = read(&observability_dir().join("README.md"));
        let lines = readme.split("```sh\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
        let admin = cluster.admin.as_ref().unwrap();
        let script = format!("set -e\nfairlead() {{ {FAIRLEAD} --config {} \"$@\"; }}\n{lines}", admin.display());
        let output = run(Command::new("bash").current_dir(&dir), &script);
        assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
        std::fs::copy(observability_dir().join("rules.yaml"), dir.join("rules.yaml")).unwrap();
        let mut config =
            read(&observability_dir().join("prometheus.yaml")).replace("scrape_interval: 15s", "scrape_interval: 1s");
        config = config.replace("refresh_interval: 1m", "refresh_interval: 1s");
        for index in 0..3 {
            config = config.replace(&format!("10.0.0.1{}:7490", index + 1), &cluster.metrics(index));
        }
        let config =
            crate::common::write(&dir, "prometheus.yml", &format!("global: {{evaluation_interval: 1s}}\n{config}"));
        let checked = promtool(&["check", "config", &config.display().to_string()]);
        assert!(checked.status.success(), "{}{}", text(&checked.stdout), text(&checked.stderr));
        let address = format!("127.0.0.1:{}", free_port());
        let mut command = Command::new("prometheus");
        command.arg(format!("--config.file={}", config.display()));
        command.arg(format!("--storage.tsdb.path={}", dir.join("data").display()));
        command.arg(format!("--web.listen-address={address}"));
        Self { _process: Process::start(&mut command, dir.join("log")), address }
    }

    /// Queries the Prometheus HTTP API. Returns `None` if it is not responding yet.
    fn query_api(&self, path: &str, query: &str) -> Option<Value> {
        let mut command = Command::new("curl");
        command.args(["-sG", "-m", "20", &format!("http://{}/api/v1/{path}", self.address)]);
        command.args(["--data-urlencode", &format!("query={query}")]);
        serde_json::from_slice(&command.output().unwrap().stdout).ok()
    }

    /// Returns each target's health, keyed by `role name`.
    fn health(&self) -> BTreeMap<String, String> {
        let response = self.query_api("targets", "").unwrap_or_default();
        let active = response["data"]["activeTargets"].as_array().cloned().unwrap_or_default();
        let health_entry = |target: &Value| {
            let labels = &target["labels"];
            (
                format!("{} {}", as_text(&labels["role"]), as_text(&labels["node"])),
                as_text(&target["health"]).to_owned(),
            )
        };
        assert_eq!(
            active.iter().map(health_entry).collect::<BTreeMap<_, _>>().len(),
            active.len(),
            "duplicate targets: {active:#?}"
        );
        active.iter().map(health_entry).collect()
    }
}

/// Substitutes dashboard variables as Grafana does when "All" is selected.
fn expand_variables(expression: &str) -> String {
    let all = ["$role", "$server", "$node", "$namespace", "$service"].map(|variable| (variable, ".*"));
    let variables = [&[("$job", "fairlead"), ("$__rate_interval", "1m")][..], &all[..]].concat();
    variables.iter().fold(expression.to_owned(), |text, (variable, value)| text.replace(variable, value))
}

#[test]
fn prometheus_scrapes_cluster_and_evaluates_every_expression() {
    let mut cluster = Cluster::start_secure(3, &[]);
    let token = cluster.ok(&["token", "create"], "");
    let servers: Vec<_> = (0..3).map(|index| cluster.grpc(index)).collect();
    let mut agent = Command::new(FAIRLEAD);
    agent.args(["--server", &servers.join(","), "agent", "--mode", "dry-run", "--node-name", "w1"]);
    agent.args(["--node-ip", "127.0.0.1", "--listen-metrics", &format!("127.0.0.1:{}", free_port()), "--state-dir"]);
    agent.arg(cluster.dir.path().join("agent")).env("FAIRLEAD_TOKEN", token.trim());
    let _agent = Process::start(&mut agent, cluster.dir.path().join("agent.log"));
    let prometheus = Prometheus::start(&cluster);
    let targets = ["agent w1", "server n1", "server n2", "server n3"];
    let expected_health = |down: &str| -> BTreeMap<String, String> {
        let health = |name: &&str| ((*name).to_owned(), if *name == down { "down" } else { "up" }.to_owned());
        targets.iter().map(health).collect()
    };
    eventually("all targets are discovered and scraped", || (prometheus.health() == expected_health("")).then_some(()));
    cluster.ok(&["apply", "-f", "-", "--wait=programmed"], &crate::common::service("web"));

    let query_value = |query: &str| -> Option<f64> {
        let response = prometheus.query_api("query", query)?;
        as_text(&response["data"]["result"].as_array()?.first()?["value"][1]).parse().ok()
    };
    eventually("exactly one server is the leader", || {
        (query_value("sum(fairlead_raft_is_leader)") == Some(1.0)).then_some(())
    });
    let expiry_query = r#"count(fairlead_certificate_expiry_timestamp_seconds > time() + 86400)"#;
    // Two certificates and two CAs for each of the three servers, plus the node's certificate.
    eventually("all certificate expiry times are exported", || (query_value(expiry_query) == Some(13.0)).then_some(()));
    // A rate needs two samples, and the DNS rates need a query between them.
    for index in 0..3 {
        let port = cluster.dns_port(index).to_string();
        let dig_output =
            Command::new("dig").args(["+short", "-p", &port, "@127.0.0.1", "cluster.local", "SOA"]).output();
        assert!(dig_output.unwrap().status.success());
    }
    let enough_samples_query = r#"min(count_over_time(fairlead_dns_reply_seconds_count{role="server"}[1m])) > 2"#;
    eventually("enough samples are scraped", || query_value(enough_samples_query));
    // These panels show conditions that do not occur in this test.
    let expected_empty = [
        "Active alarms",
        "Revision lag by agent",
        "Conntrack scan duration",
        "gRPC errors",
        "Open watches",
        "Upstream queries",
        "Forwarding failures",
        "Ejections",
        "ARP and NDP packets",
        "Address errors",
        "Address takeovers",
        "Address owners",
        "Address moves per hour",
        "Address conflicts",
        "Failing node conditions",
        "Host checks",
        "Lease expiries",
        // An agent in dry-run mode counts no connections.
        "New connections",
        "Failed connections",
        "Failing share",
        "New connections by endpoint",
        "Failed connections by endpoint",
        "Failed connections by node",
        "Retries",
        "Retries by endpoint",
    ];
    for (name, (title, expression)) in
        DASHBOARDS.iter().flat_map(|name| panel_expressions(name).into_iter().map(move |panel| (name, panel)))
    {
        let may_be_empty = expected_empty.contains(&title.as_str()) || title.starts_with("Kubernetes API");
        // The agent's series, and those that the first write creates, can be younger than the servers' DNS series.
        eventually(&format!("data in {name}, {title}: {expression}"), || {
            let response = prometheus.query_api("query", &expand_variables(&expression)).unwrap();
            assert!(
                response["status"] == "success" && response["warnings"].is_null(),
                "{name}, {title}: {expression}\n{response}"
            );
            (may_be_empty || !is_empty_result(&response["data"]["result"])).then_some(())
        });
    }
    let rules = eventually("all rules were evaluated", || {
        let response = prometheus.query_api("rules", "")?;
        let rules: Vec<Value> =
            as_list(&response["data"]["groups"]).iter().flat_map(|group| as_list(&group["rules"]).clone()).collect();
        rules.iter().all(|rule| rule["health"] != "unknown").then_some(rules)
    });
    let unhealthy: Vec<_> = rules.iter().filter(|rule| rule["health"] != "ok" || rule["state"] == "firing").collect();
    assert!(unhealthy.is_empty() && rules.len() == alerts().len(), "{unhealthy:#?}");

    // A dead server stays in the target list and is reported as down.
    cluster.servers[2].as_mut().unwrap().kill_9();
    eventually("the dead server is reported as down", || {
        (prometheus.health() == expected_health("server n3")).then_some(())
    });
}

fn is_empty_result(result: &Value) -> bool {
    result.as_array().is_some_and(Vec::is_empty)
}

#[test]
fn target_discovery_requires_client_certificate() {
    let cluster = Cluster::start_secure(1, &[]);
    let fetch_targets = |flags: &[&str]| {
        let url = format!("https://{}/sd/prometheus", cluster.metrics(0));
        text(&run(Command::new("curl").args(["-sk", "-i", "-m", "20", "--http1.1", &url]).args(flags), "").stdout)
    };
    let rejected = fetch_targets(&[]);
    assert!(rejected.starts_with("HTTP/1.1 401 ") && !rejected.contains("127.0.0.1"), "{rejected}");
    let certificate = cluster.data_dir(0).join("pki/server.pem").display().to_string();
    let accepted = fetch_targets(&["--cert", &certificate, "--key", &certificate]);
    assert!(
        accepted.starts_with("HTTP/1.1 200 ") && accepted.contains("content-type: application/json\r\n"),
        "{accepted}"
    );
    let body: Value = serde_json::from_str(accepted.split("\r\n\r\n").nth(1).unwrap()).unwrap();
    assert_eq!(body[0]["targets"], serde_json::json!([cluster.metrics(0)]));
    assert_eq!(
        (&body[0]["labels"]["__scheme__"], &body[0]["labels"]["__meta_fairlead_node"]),
        (&"https".into(), &"n1".into())
    );
}
