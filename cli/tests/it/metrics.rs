//! Metric names are a stable interface. These tests check that the metric tables, the source code and the output of
//! running processes agree.

use crate::common::{Cluster, FAIRLEAD, Process, eventually, free_port, service};
use fairlead_proto::metric::{Metric, MetricKind};
use fairlead_server_dns::metrics::METRICS as DNS;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

const SERVER: &[Metric] = fairlead_server::metrics::METRICS;
const AGENT: &[Metric] = fairlead_agent::metrics::METRICS;

fn kind_name(kind: MetricKind) -> &'static str {
    match kind {
        MetricKind::Counter => "counter",
        MetricKind::Gauge => "gauge",
        MetricKind::Histogram => "histogram",
    }
}

fn collect_sources(dir: &Path, texts: &mut Vec<String>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect_sources(&path, texts);
        } else if path.extension().is_some_and(|extension| extension == "rs")
            && !path.ends_with("server/src/metrics.rs")
        {
            texts.push(std::fs::read_to_string(path).unwrap());
        }
    }
}

#[test]
fn recorded_metrics_match_metric_tables() {
    let mut texts = Vec::new();
    for part in ["server/src", "server/dns/src", "agent/src", "cli/src"] {
        collect_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(part), &mut texts);
    }
    let mut recorded = BTreeSet::new();
    for text in &texts {
        for call in ["metrics::counter!(", "metrics::gauge!(", "metrics::histogram!(", "= Samples::new("] {
            for rest in text.split(call).skip(1) {
                recorded.extend(rest.trim_start().strip_prefix('"').and_then(|rest| rest.split('"').next()));
            }
        }
    }
    let declared: BTreeSet<&str> = SERVER.iter().chain(AGENT).chain(DNS).map(|metric| metric.name).collect();
    let undeclared: Vec<_> = recorded.difference(&declared).collect();
    assert!(undeclared.is_empty() && recorded.len() > 20, "{undeclared:?}");
    // Server gauges are set in the file that declares them, which is not scanned.
    let gauge = |name: &str| SERVER.iter().any(|metric| metric.name == name && metric.kind == MetricKind::Gauge);
    let unused: Vec<_> = declared.difference(&recorded).filter(|name| !gauge(name)).collect();
    assert!(unused.is_empty(), "declared but never recorded: {unused:?}");
}

fn scrape(address: &str) -> String {
    let output = Command::new("curl").args(["-sf", &format!("http://{address}/metrics")]).output().unwrap();
    assert!(output.status.success(), "{address}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the kind of every metric in a scrape, by name. Asserts that each has a HELP line.
fn exported_kinds(text: &str) -> BTreeMap<String, String> {
    let lines = |prefix: &str| -> BTreeMap<String, String> {
        let rest = text.lines().filter_map(|line| line.strip_prefix(prefix)?.split_once(' '));
        rest.map(|(name, rest)| (name.to_owned(), rest.to_owned())).collect()
    };
    let (kinds, helps) = (lines("# TYPE "), lines("# HELP "));
    let without_help: Vec<_> = kinds.keys().filter(|name| !helps.contains_key(*name)).collect();
    assert!(without_help.is_empty(), "{without_help:?}");
    kinds
}

fn sample_value(text: &str, series: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

fn assert_process_metrics(text: &str) {
    for (name, plausible) in [
        ("cpu_seconds_total", 1e-3..1e3),
        ("resident_memory_bytes", 1e6..1e10),
        ("virtual_memory_bytes", 1e7..1e13),
        ("threads", 2.0..1e3),
        ("open_fds", 4.0..1e3),
        ("max_fds", 1e3..1e10),
        ("start_time_seconds", 1.7e9..1e10),
    ] {
        let value = sample_value(text, &format!("process_{name}"));
        assert!(value.is_some_and(|value| plausible.contains(&value)), "{name}: {value:?}");
    }
}

#[test]
fn processes_export_exactly_the_declared_metrics() {
    let cluster = Cluster::start(1);
    let port = free_port();
    let mut agent = Command::new(FAIRLEAD);
    agent.args(["--insecure", "--server", &cluster.grpc(0), "agent", "--mode", "dry-run", "--node-name", "node1"]);
    agent.args(["--listen-dns", "127.0.0.1:0", "--dns-upstream", "none"]);
    agent.args(["--node-ip", "127.0.0.1", "--listen-metrics", &format!("127.0.0.1:{port}"), "--state-dir"]);
    let state = cluster.dir.path().join("agent");
    let _agent = Process::start(agent.arg(&state), cluster.dir.path().join("agent.log"));
    cluster.ok(&["apply", "-f", "-"], &service("web"));
    assert!(!cluster.run(&["get", "service", "absent"], "").status.success());
    let server = eventually("a node has programmed the Service", || {
        let text = scrape(&cluster.metrics(0));
        let has_synced = sample_value(&text, "fairlead_sync_kernel_seconds_count")? >= 1.0;
        (has_synced && sample_value(&text, "fairlead_sync_nodes")? >= 1.0).then_some(text)
    });
    let agent = scrape(&format!("127.0.0.1:{port}"));
    for (text, table) in [(&server, [SERVER, DNS].concat()), (&agent, [AGENT, DNS].concat())] {
        let declared_kind =
            |name: &String| table.iter().find(|metric| metric.name == name).map(|metric| kind_name(metric.kind));
        let mut exported = exported_kinds(text);
        exported.retain(|name, _| !name.starts_with("process_"));
        assert_process_metrics(text);
        let undeclared: Vec<_> = exported.iter().filter(|(name, kind)| declared_kind(name) != Some(kind)).collect();
        assert!(undeclared.is_empty(), "{undeclared:?}");
        // These gauges appear only once there is something to measure.
        let conditional = [
            "fairlead_address_owner",
            "fairlead_address_conflict",
            "fairlead_node_condition_failing",
            "fairlead_workloads_failed",
            "fairlead_watch_watchers",
            "fairlead_dns_snapshot_age_seconds",
            "fairlead_certificate_expiry_timestamp_seconds",
        ];
        let gauges =
            table.iter().filter(|metric| metric.kind == MetricKind::Gauge && !conditional.contains(&metric.name));
        let unset: Vec<_> = gauges.filter(|metric| !exported.contains_key(metric.name)).collect();
        assert!(unset.is_empty(), "never set: {unset:?}");
    }
    let is_unlabelled_counter = |metric: &&Metric| metric.kind == MetricKind::Counter && !metric.labelled;
    for (text, table) in [(&server, [SERVER, DNS].concat()), (&agent, [AGENT, DNS].concat())] {
        let absent: Vec<_> = table
            .iter()
            .filter(is_unlabelled_counter)
            .filter(|counter| sample_value(text, counter.name).is_none())
            .collect();
        assert!(absent.is_empty(), "counters not initialized to zero: {absent:?}");
    }
    let discovery =
        Command::new("curl").args(["-sf", &format!("http://{}/sd/prometheus", cluster.metrics(0))]).output();
    let discovery: serde_json::Value = serde_json::from_slice(&discovery.unwrap().stdout).unwrap();
    let target =
        |index: usize| (discovery[index]["labels"]["__scheme__"].as_str(), discovery[index]["targets"][0].as_str());
    assert_eq!(target(0), (Some("http"), Some(&*cluster.metrics(0))));
    assert_eq!(target(1), (Some("http"), Some(&*format!("127.0.0.1:{port}"))));
    let server_value = |series: &str| sample_value(&server, series).unwrap_or_else(|| panic!("{series} in\n{server}"));
    assert_eq!(
        (
            server_value("fairlead_raft_is_leader"),
            server_value("fairlead_raft_members"),
            server_value("fairlead_alarms")
        ),
        (1.0, 1.0, 0.0)
    );
    assert!(
        server_value("fairlead_state_revision") > 0.0
            && server_value("fairlead_state_bytes") > server_value("fairlead_state_objects")
    );
    assert!(server_value("fairlead_api_requests_total{rpc=\"fairlead.v1.Objects/Apply\",code=\"0\"}") >= 1.0);
    assert!(server_value("fairlead_api_requests_total{rpc=\"fairlead.v1.Objects/Get\",code=\"5\"}") >= 1.0);
    assert!(server_value("fairlead_storage_commit_seconds_count") >= 1.0);
    assert!(sample_value(&agent, "fairlead_agent_applied_revision").unwrap() > 0.0);
    assert!(sample_value(&agent, "kubeproxy_sync_proxy_rules_last_timestamp_seconds").unwrap() > 1.7e9);
}
