//! Renders `metrics.md`: the metrics that servers and agents declare.

use super::markdown::{code, table};
use fairlead_agent::metrics::METRICS as AGENT;
use fairlead_proto::metric::{Metric, MetricKind};
use fairlead_server::metrics::METRICS as SERVER;
use fairlead_server_dns::metrics::METRICS as DNS;

const INTRODUCTION: &str = "# Metrics

Metric names are stable across releases. Times are in seconds and sizes are in bytes.
Servers and agents also export the standard `process_*` metrics, for CPU time, memory, threads, open files and start time.

";

pub fn render() -> String {
    let server_only: Vec<Metric> = SERVER.iter().filter(|metric| !DNS.contains(metric)).copied().collect();
    let mut page = INTRODUCTION.to_owned();
    page += &render_section("Server (`--listen-metrics`, with a client certificate)", &server_only);
    page += &render_section("Agent (`--listen-metrics`)", AGENT);
    page += &render_section("DNS (servers and agents)", DNS);
    page
}

fn render_section(title: &str, metrics: &[Metric]) -> String {
    let rows: Vec<_> = metrics.iter().map(row).collect();
    format!("## {title}\n\n{}", table(["Name", "Type", "Description"], &rows))
}

fn row(metric: &Metric) -> [String; 3] {
    let kind = match metric.kind {
        MetricKind::Counter => "counter",
        MetricKind::Gauge => "gauge",
        MetricKind::Histogram => "histogram",
    };
    [code(metric.name), kind.to_owned(), metric.help.to_owned()]
}
