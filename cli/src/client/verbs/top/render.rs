//! Renders a traffic report as tables or as JSON. Pure.

use crate::client::plural::counted;
use crate::client::table::Aligner;
use crate::client::traffic::{
    caller_kind, caller_name, describe_retries, describe_uncounted, endpoint_name, endpoint_share, failure_share,
    format_port, format_rate, format_share, total,
};
use fairlead_proto::v1::{
    CallerTraffic, EndpointTraffic, GetTrafficRequest, PortTraffic, TrafficFigures, TrafficReport,
};
use serde_json::{Value, json};

/// The last columns of every table.
const FIGURE_COLUMNS: [&str; 5] = ["CONN/S", "TOTAL", "REFUSED", "UNANSWERED", "FAILING"];

/// The columns that a narrow terminal does without, the least important first.
const OPTIONAL_COLUMNS: [&str; 7] = ["TOTAL", "NODE", "UNANSWERED", "REFUSED", "SHARE", "POD", "READY"];

/// The cells that name what was counted, and its figures.
type Row = (Vec<String>, Option<TrafficFigures>);

/// The room for text on a terminal.
#[derive(Clone, Copy)]
pub(super) struct Screen {
    pub columns: usize,
    pub lines: usize,
}

impl Screen {
    fn holds(self, text: &str) -> bool {
        let wrapped_lines = |line: &str| line.chars().count().div_ceil(self.columns.max(1)).max(1);
        text.lines().map(wrapped_lines).sum::<usize>() <= self.lines
    }
}

/// Returns the tables with as many rows as fit on `screen`: at least one each, and at most `limit`.
pub(super) fn text_within(request: &GetTrafficRequest, report: &TrafficReport, limit: usize, screen: Screen) -> String {
    let longest_first = (2..=limit.min(screen.lines)).rev();
    let fitting = longest_first.map(|rows| text(request, report, rows, screen.columns)).find(|text| screen.holds(text));
    fitting.unwrap_or_else(|| text(request, report, 1, screen.columns))
}

/// Returns the tables, each with at most `limit` rows, in lines of at most `width` characters if possible.
pub(super) fn text(request: &GetTrafficRequest, report: &TrafficReport, limit: usize, width: usize) -> String {
    let table = |columns: &[&str], rows| table(columns, rows, limit, width);
    let mut sections: Vec<String> = vec![summary(request, report).lines().map(|line| wrap(line, width)).collect()];
    if request.service.is_empty() {
        let rows = report.ports.iter().map(port_row).collect();
        sections.extend(table(&["NAMESPACE", "SERVICE", "PORT"], rows));
    } else {
        let rows = report.endpoints.iter().map(|endpoint| endpoint_row(report, endpoint)).collect();
        sections.extend(table(&["PORT", "ENDPOINT", "POD", "NODE", "READY", "SHARE"], rows));
        sections.extend(table(&["CALLER", "NODE"], report.callers.iter().map(caller_row).collect()));
    }
    sections.join("\n")
}

fn summary(request: &GetTrafficRequest, report: &TrafficReport) -> String {
    let subject = match (request.namespace.as_str(), request.service.as_str()) {
        ("", _) => "Services".to_owned(),
        (namespace, "") => format!("Services in namespace {namespace}"),
        (namespace, service) => format!("{namespace}/{service}"),
    };
    let total = total(report);
    let counted_nodes = (report.nodes as usize).saturating_sub(report.uncounted_nodes.len());
    let mut text = format!(
        "{} to {subject} in about the last {}s, of which {} failed. Counted on {counted_nodes} of {}.\n",
        counted(total.connections, "connection"),
        request.window_seconds,
        total.failures(),
        counted(report.nodes, "node")
    );
    if total.retried > 0 {
        text += &format!("Besides, {}.\n", describe_retries(total.retried));
    }
    if total.denied > 0 {
        text += &format!("NetworkPolicies denied {} more; see `fairlead policy denials`.\n", total.denied);
    }
    let mut warnings = describe_uncounted(report);
    if report.nodes == 0 {
        warnings.push("the cluster has no nodes; add one with `fairlead join`".to_owned());
    }
    if report.truncated {
        warnings.push("there are too many entries, so the least busy ones are left out".to_owned());
    }
    for warning in warnings {
        text += &format!("Warning: {warning}\n");
    }
    text
}

fn port_row(port: &PortTraffic) -> Row {
    (vec![port.namespace.clone(), port.service.clone(), format_port(port.port, &port.protocol)], port.figures)
}

fn endpoint_row(report: &TrafficReport, endpoint: &EndpointTraffic) -> Row {
    let cells = vec![
        format_port(endpoint.port, &endpoint.protocol),
        endpoint_name(endpoint).to_owned(),
        or_none(&endpoint.pod),
        or_none(&endpoint.node),
        endpoint.ready.to_string(),
        format_share(endpoint_share(report, endpoint)),
    ];
    (cells, endpoint.figures)
}

fn caller_row(caller: &CallerTraffic) -> Row {
    (vec![caller_name(caller), or_none(&caller.node)], caller.figures)
}

fn or_none(text: &str) -> String {
    if text.is_empty() { "<none>".to_owned() } else { text.to_owned() }
}

/// Returns `None` if there are no rows.
fn table(columns: &[&str], rows: Vec<Row>, limit: usize, width: usize) -> Option<String> {
    if rows.is_empty() {
        return None;
    }
    let hidden = rows.len().saturating_sub(limit);
    let has_retried = rows.iter().any(|(_, figures)| figures.is_some_and(|figures| figures.retried > 0));
    let has_denied = rows.iter().any(|(_, figures)| figures.is_some_and(|figures| figures.denied > 0));
    let rare_columns = [has_retried.then_some(&"RETRIED"), has_denied.then_some(&"DENIED")];
    let headings = columns.iter().chain(&FIGURE_COLUMNS).chain(rare_columns.into_iter().flatten());
    let mut lines = vec![headings.map(ToString::to_string).collect()];
    for (mut cells, figures) in rows.into_iter().take(limit) {
        let figures = figures.unwrap_or_default();
        cells.push(format_rate(figures.connections_per_second));
        cells.extend([figures.connections, figures.refused, figures.unanswered].map(|count| count.to_string()));
        cells.push(format_share(failure_share(&figures)));
        cells.extend(has_retried.then(|| figures.retried.to_string()));
        cells.extend(has_denied.then(|| figures.denied.to_string()));
        lines.push(cells);
    }
    let rest = if hidden == 0 { String::new() } else { format!("and {hidden} more; --limit 0 shows all\n") };
    Some(fit(lines, width) + &rest)
}

/// Aligns a table, and leaves columns out until it is no wider than `width`.
fn fit(mut lines: Vec<Vec<String>>, width: usize) -> String {
    let mut optional = OPTIONAL_COLUMNS.iter();
    loop {
        let text = Aligner::default().render(&lines);
        let is_too_wide = text.lines().any(|line| line.chars().count() > width);
        let next = optional.find_map(|name| lines[0].iter().position(|heading| heading == name));
        let Some(column) = next.filter(|_| is_too_wide) else { return text };
        for cells in &mut lines {
            cells.remove(column);
        }
    }
}

/// Breaks a line between its words.
fn wrap(line: &str, width: usize) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in line.split(' ') {
        match lines.last_mut() {
            Some(last) if last.len() + word.len() < width => *last += &format!(" {word}"),
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n") + "\n"
}

/// Returns the report as `-o json` prints it.
pub(super) fn json(request: &GetTrafficRequest, report: &TrafficReport) -> Value {
    let port = |it: &PortTraffic| {
        let names = json!({"namespace": it.namespace, "service": it.service, "port": it.port, "protocol": it.protocol});
        with_figures(names, it.figures)
    };
    let endpoint = |it: &EndpointTraffic| {
        let names = json!({
            "port": it.port,
            "protocol": it.protocol,
            "address": it.address,
            "pod": it.pod,
            "node": it.node,
            "ready": it.ready,
            "share": endpoint_share(report, it),
        });
        with_figures(names, it.figures)
    };
    let caller = |it: &CallerTraffic| {
        let names = json!({
            "kind": caller_kind(it),
            "node": it.node,
            "namespace": it.namespace,
            "pod": it.pod,
            "address": it.address,
        });
        with_figures(names, it.figures)
    };
    let uncounted = report.uncounted_nodes.iter().map(|it| json!({"node": it.node, "reason": it.reason}));
    let mut value = json!({
        "windowSeconds": request.window_seconds,
        "nodes": report.nodes,
        "uncountedNodes": Value::from_iter(uncounted),
        "truncated": report.truncated,
        "ports": Value::from_iter(report.ports.iter().map(port)),
    });
    if !request.service.is_empty() {
        value["endpoints"] = report.endpoints.iter().map(endpoint).collect();
        value["callers"] = report.callers.iter().map(caller).collect();
    }
    value
}

fn with_figures(mut entry: Value, figures: Option<TrafficFigures>) -> Value {
    let figures = figures.unwrap_or_default();
    entry["connections"] = figures.connections.into();
    entry["refused"] = figures.refused.into();
    entry["unanswered"] = figures.unanswered.into();
    entry["retried"] = figures.retried.into();
    entry["denied"] = figures.denied.into();
    entry["connectionsPerSecond"] = figures.connections_per_second.into();
    entry["failuresPerSecond"] = figures.failures_per_second.into();
    entry
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::UncountedNode;

    #[test]
    fn table_is_limited_and_names_the_silent_node() {
        let figures =
            TrafficFigures { connections: 60, refused: 15, connections_per_second: 2.0, ..Default::default() };
        let port = |service: &str| PortTraffic {
            namespace: "shop".into(),
            service: service.into(),
            port: 80,
            protocol: "TCP".into(),
            figures: Some(figures),
        };
        let report = TrafficReport {
            ports: vec![port("web"), port("api")],
            uncounted_nodes: vec![UncountedNode { node: "n3".into(), reason: "the agent did not answer".into() }],
            nodes: 3,
            ..TrafficReport::default()
        };
        let request = GetTrafficRequest { window_seconds: 30, ..GetTrafficRequest::default() };
        let expected = [
            "120 connections to Services in about the last 30s, of which 30 failed. Counted on 2 of 3 nodes.",
            "Warning: connections through n3 are missing: the agent did not answer",
            "",
            "NAMESPACE   SERVICE   PORT     CONN/S   TOTAL   REFUSED   UNANSWERED   FAILING",
            "shop        web       80/TCP   2.0      60      15        0            25%",
            "and 1 more; --limit 0 shows all",
        ];
        assert_eq!(Vec::from_iter(text(&request, &report, 1, usize::MAX).lines()), expected);
        let narrow = text(&request, &report, 1, 50);
        assert!(narrow.lines().all(|line| line.len() <= 50) && narrow.contains("FAILING"), "{narrow}");
    }

    #[test]
    fn retries_are_shown_apart_from_failures() {
        let figures = Some(TrafficFigures { connections: 60, retried: 7, ..TrafficFigures::default() });
        let port = PortTraffic { service: "web".into(), figures, ..PortTraffic::default() };
        let report = TrafficReport { ports: vec![port], nodes: 1, ..TrafficReport::default() };
        let text = text(&GetTrafficRequest::default(), &report, 1, usize::MAX);
        assert!(
            text.contains("of which 0 failed") && text.contains("7 attempts were refused by an endpoint"),
            "{text}"
        );
        assert!(text.contains("FAILING   RETRIED\n") && text.ends_with("0%        7\n"), "{text}");
    }

    #[test]
    fn table_fits_the_screen() {
        let port = PortTraffic { service: "web".into(), port: 80, protocol: "TCP".into(), ..PortTraffic::default() };
        let report = TrafficReport { ports: vec![port; 30], nodes: 1, ..TrafficReport::default() };
        let rows = |columns, lines| {
            let text = text_within(&GetTrafficRequest::default(), &report, 20, Screen { columns, lines });
            text.matches("web").count()
        };
        assert_eq!(rows(200, 50), 20);
        assert_eq!(rows(200, 10), 6);
        // The summary takes two lines.
        assert_eq!(rows(80, 10), 5);
        assert_eq!(rows(0, 0), 1);
    }
}
