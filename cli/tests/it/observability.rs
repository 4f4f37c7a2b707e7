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

const DASHBOARDS: [&str; 3] = ["agents.json", "cluster.json", "dns.json"];

fn kit() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/observability")
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn yaml(name: &str) -> Value {
    serde_saphyr::from_str(&read(&kit().join(name))).unwrap()
}

fn dashboard(name: &str) -> Value {
    serde_json::from_str(&read(&kit().join("dashboards").join(name))).unwrap()
}

fn list(value: &Value) -> &Vec<Value> {
    value.as_array().unwrap_or_else(|| panic!("expected an array, got {value}"))
}

fn word(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("expected a string, got {value}"))
}

/// Returns every alerting rule.
fn alerts() -> Vec<Value> {
    list(&yaml("rules.yaml")["groups"]).iter().flat_map(|group| list(&group["rules"]).clone()).collect()
}

/// Returns every expression in a dashboard, as (panel title, expression).
fn panels(name: &str) -> Vec<(String, String)> {
    let dashboard = dashboard(name);
    let targets = |panel: &Value| -> Vec<(String, String)> {
        let title = word(&panel["title"]).to_owned();
        let targets = panel["targets"].as_array().cloned().unwrap_or_default();
        targets.iter().map(|target| (title.clone(), word(&target["expr"]).to_owned())).collect()
    };
    list(&dashboard["panels"]).iter().flat_map(targets).collect()
}

/// Returns the Fairlead metric names that occur in a PromQL expression.
fn names(expression: &str) -> BTreeSet<String> {
    let words = expression.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("fairlead_") || word.starts_with("kubeproxy_")).map(str::to_owned).collect()
}

#[test]
fn dashboards_and_alerts_use_exactly_the_documented_metrics() {
    // Read the metrics from docs/metrics.md. Each histogram has three series.
    let listed = read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/metrics.md"));
    let mut series = BTreeMap::new();
    for row in listed.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.split('|').map(|cell| cell.trim().trim_matches('`')).collect();
        let parts: &[&str] = if cells[2] == "histogram" { &["_bucket", "_sum", "_count"] } else { &[""] };
        series.extend(parts.iter().map(|part| (format!("{}{part}", cells[1]), cells[1].to_owned())));
    }
    assert!(series.len() > 50, "{series:?}");
    let of_alerts = alerts().into_iter().map(|alert| word(&alert["expr"]).to_owned());
    let of_panels = DASHBOARDS.into_iter().flat_map(panels).map(|(_, expression)| expression);
    let used: BTreeSet<String> = of_alerts.chain(of_panels).flat_map(|expression| names(&expression)).collect();
    let strange: Vec<_> = used.iter().filter(|name| !series.contains_key(*name)).collect();
    assert!(strange.is_empty(), "used but not documented in docs/metrics.md: {strange:?}");
    let shown: BTreeSet<&String> = used.iter().map(|name| &series[name]).collect();
    let unused: BTreeSet<&String> = series.values().filter(|metric| !shown.contains(metric)).collect();
    assert!(unused.is_empty(), "not used by any dashboard or alert: {unused:?}");
}

#[test]
fn every_alert_has_severity_runbook_and_test() {
    let readme = read(&kit().join("README.md"));
    let headings = readme.lines().filter_map(|line| line.strip_prefix("### "));
    let anchors: BTreeSet<String> = headings.map(str::to_lowercase).collect();
    let fires = |test: &Value| -> Option<String> {
        let tests = list(&test["alert_rule_test"]);
        let fired = tests.iter().find(|one| one["exp_alerts"].as_array().is_some_and(|alerts| !alerts.is_empty()))?;
        let rests = tests.iter().any(|one| one["exp_alerts"].is_null() && one["alertname"] == fired["alertname"]);
        rests.then(|| word(&fired["alertname"]).to_owned())
    };
    let tested: BTreeSet<String> = list(&yaml("rules_test.yaml")["tests"]).iter().filter_map(fires).collect();
    let (mut named, mut used) = (BTreeSet::new(), BTreeSet::new());
    for alert in alerts() {
        let name = word(&alert["alert"]).to_owned();
        assert!(named.insert(name.clone()), "duplicate alert {name}");
        assert!(["critical", "warning", "info"].contains(&word(&alert["labels"]["severity"])), "{name}");
        assert!(word(&alert["annotations"]["summary"]).ends_with(['.', ')']), "{name}");
        let runbook = word(&alert["annotations"]["runbook"]);
        let anchor =
            runbook.strip_prefix("deploy/observability/README.md#").unwrap_or_else(|| panic!("{name}: {runbook}"));
        assert!(anchors.contains(anchor), "{name}: README.md has no section {anchor}");
        used.insert(anchor.to_owned());
        assert!(tested.contains(&name), "{name}: no rule test covers both the firing and the inactive case");
    }
    assert_eq!(anchors, used, "README.md sections must match the alerts' runbook anchors");
}

#[test]
fn dashboards_are_well_formed() {
    let mut uids = BTreeSet::new();
    for name in DASHBOARDS {
        let dashboard = dashboard(name);
        assert!(uids.insert(word(&dashboard["uid"]).to_owned()), "{name}");
        let (mut ids, mut cells) = (BTreeSet::new(), BTreeSet::new());
        for panel in list(&dashboard["panels"]) {
            assert!(ids.insert(panel["id"].as_u64().unwrap()), "{name}: {panel}");
            let at = |what: &str| panel["gridPos"][what].as_u64().unwrap();
            assert!(at("x") + at("w") <= 24, "{name}: {panel}");
            for x in at("x")..at("x") + at("w") {
                let free = (at("y")..at("y") + at("h")).all(|y| cells.insert((x, y)));
                assert!(free, "{name}: panel overlaps another: {panel}");
            }
            assert!(panel["type"] == "row" || !list(&panel["targets"]).is_empty(), "{name}: {panel}");
        }
        let variables: BTreeSet<&str> =
            list(&dashboard["templating"]["list"]).iter().map(|one| word(&one["name"])).collect();
        for (title, expression) in panels(name) {
            let wanted = expression
                .split('$')
                .skip(1)
                .map(|rest| rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next().unwrap_or_default());
            let unknown: Vec<_> = wanted.filter(|one| *one != "__rate_interval" && !variables.contains(one)).collect();
            assert!(unknown.is_empty(), "{name}, {title}: {unknown:?}");
        }
    }
}

fn promtool(args: &[&str]) -> Output {
    let output = Command::new("promtool").args(args).current_dir(kit()).output();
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
        let readme = read(&kit().join("README.md"));
        let lines = readme.split("```sh\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
        let admin = cluster.admin.as_ref().unwrap();
        let script = format!("set -e\nfairlead() {{ {FAIRLEAD} --config {} \"$@\"; }}\n{lines}", admin.display());
        let made = run(Command::new("bash").current_dir(&dir), &script);
        assert!(made.status.success(), "{}{}", text(&made.stdout), text(&made.stderr));
        std::fs::copy(kit().join("rules.yaml"), dir.join("rules.yaml")).unwrap();
        let mut config = read(&kit().join("prometheus.yaml")).replace("scrape_interval: 15s", "scrape_interval: 1s");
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
    fn ask(&self, path: &str, query: &str) -> Option<Value> {
        let mut command = Command::new("curl");
        command.args(["-sG", "-m", "20", &format!("http://{}/api/v1/{path}", self.address)]);
        command.args(["--data-urlencode", &format!("query={query}")]);
        serde_json::from_slice(&command.output().unwrap().stdout).ok()
    }

    /// Returns each target's health, keyed by `role name`.
    fn health(&self) -> BTreeMap<String, String> {
        let answer = self.ask("targets", "").unwrap_or_default();
        let active = answer["data"]["activeTargets"].as_array().cloned().unwrap_or_default();
        let one = |target: &Value| {
            let labels = &target["labels"];
            (format!("{} {}", word(&labels["role"]), word(&labels["node"])), word(&target["health"]).to_owned())
        };
        assert_eq!(
            active.iter().map(one).collect::<BTreeMap<_, _>>().len(),
            active.len(),
            "duplicate targets: {active:#?}"
        );
        active.iter().map(one).collect()
    }
}

/// Substitutes dashboard variables as Grafana does when "All" is selected.
fn filled(expression: &str) -> String {
    let all = [("$job", "fairlead"), ("$server", ".*"), ("$node", ".*"), ("$__rate_interval", "1m")];
    all.iter().fold(expression.to_owned(), |text, (variable, value)| text.replace(variable, value))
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
    let all = ["agent w1", "server n1", "server n2", "server n3"];
    let healths = |down: &str| -> BTreeMap<String, String> {
        let health = |name: &&str| ((*name).to_owned(), if *name == down { "down" } else { "up" }.to_owned());
        all.iter().map(health).collect()
    };
    eventually("all targets are discovered and scraped", || (prometheus.health() == healths("")).then_some(()));
    cluster.ok(&["apply", "-f", "-", "--wait=programmed"], &crate::common::service("web"));

    let sum = |query: &str| -> Option<f64> {
        let answer = prometheus.ask("query", query)?;
        word(&answer["data"]["result"].as_array()?.first()?["value"][1]).parse().ok()
    };
    eventually("exactly one server is the leader", || (sum("sum(fairlead_raft_is_leader)") == Some(1.0)).then_some(()));
    let ends = r#"count(fairlead_certificate_expiry_timestamp_seconds > time() + 86400)"#;
    // Two certificates and two CAs for each of the three servers, plus the node's certificate.
    eventually("all certificate expiry times are exported", || (sum(ends) == Some(13.0)).then_some(()));
    // A rate needs two samples, and the DNS rates need a query between them.
    for index in 0..3 {
        let port = cluster.dns_port(index).to_string();
        let asked = Command::new("dig").args(["+short", "-p", &port, "@127.0.0.1", "cluster.local", "SOA"]).output();
        assert!(asked.unwrap().status.success());
    }
    let two = r#"min(count_over_time(fairlead_dns_reply_seconds_count{role="server"}[1m])) > 2"#;
    eventually("enough samples are scraped", || sum(two));
    let mut silent = Vec::new();
    for (name, (title, expression)) in
        DASHBOARDS.iter().flat_map(|name| panels(name).into_iter().map(move |it| (name, it)))
    {
        let answer = prometheus.ask("query", &filled(&expression)).unwrap();
        assert!(
            answer["status"] == "success" && answer["warnings"].is_null(),
            "{name}, {title}: {expression}\n{answer}"
        );
        if list_or_scalar_is_empty(&answer["data"]["result"]) {
            silent.push(title);
        }
    }
    // These panels show conditions that do not occur in this test.
    let rare = ["Alarms in force", "Agents behind", "A look through conntrack", "Calls that failed", "Watches open"];
    let odd: Vec<_> =
        silent.iter().filter(|title| !rare.contains(&title.as_str()) && !title.starts_with("Kubernetes'")).collect();
    assert!(odd.is_empty(), "panels without data: {odd:?}");
    let rules = eventually("all rules were evaluated", || {
        let answer = prometheus.ask("rules", "")?;
        let rules: Vec<Value> =
            list(&answer["data"]["groups"]).iter().flat_map(|group| list(&group["rules"]).clone()).collect();
        rules.iter().all(|rule| rule["health"] != "unknown").then_some(rules)
    });
    let ill: Vec<_> = rules.iter().filter(|rule| rule["health"] != "ok" || rule["state"] == "firing").collect();
    assert!(ill.is_empty() && rules.len() == alerts().len(), "{ill:#?}");

    // A dead server stays in the target list and is reported as down.
    cluster.servers[2].as_mut().unwrap().kill_9();
    eventually("the dead server is reported as down", || (prometheus.health() == healths("server n3")).then_some(()));
}

fn list_or_scalar_is_empty(result: &Value) -> bool {
    result.as_array().is_some_and(Vec::is_empty)
}

#[test]
fn target_discovery_requires_client_certificate() {
    let cluster = Cluster::start_secure(1, &[]);
    let ask = |flags: &[&str]| {
        let url = format!("https://{}/sd/prometheus", cluster.metrics(0));
        text(&run(Command::new("curl").args(["-sk", "-i", "-m", "20", "--http1.1", &url]).args(flags), "").stdout)
    };
    let refused = ask(&[]);
    assert!(refused.starts_with("HTTP/1.1 401 ") && !refused.contains("127.0.0.1"), "{refused}");
    let own = cluster.data_dir(0).join("pki/server.pem").display().to_string();
    let told = ask(&["--cert", &own, "--key", &own]);
    assert!(told.starts_with("HTTP/1.1 200 ") && told.contains("content-type: application/json\r\n"), "{told}");
    let body: Value = serde_json::from_str(told.split("\r\n\r\n").nth(1).unwrap()).unwrap();
    assert_eq!(body[0]["targets"], serde_json::json!([cluster.metrics(0)]));
    assert_eq!(
        (&body[0]["labels"]["__scheme__"], &body[0]["labels"]["__meta_fairlead_node"]),
        (&"https".into(), &"n1".into())
    );
}
