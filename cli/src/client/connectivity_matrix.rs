//! Renders the results of `connectivity test` as a table, JSON or JUnit XML. Pure.

use crate::client::table::Aligner;
use crate::console::escape_line;
use fairlead_proto::v1::ReachResult;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Maximum number of failures listed in text output. The other formats include all of them.
const MAX_LISTED_FAILURES: usize = 50;

/// The connectivity results from one node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeResults {
    /// The result for each target that the node tested.
    pub results: Vec<ReachResult>,
    /// Errors that prevented the node from running some or all tests.
    pub problems: Vec<String>,
}

impl NodeResults {
    fn counts(&self) -> Counts {
        let mut counts = Counts { failed: self.problems.len(), ..Counts::default() };
        self.results.iter().for_each(|result| counts.add(result));
        counts
    }
}

/// The results of all nodes, by node name.
pub type Matrix = BTreeMap<String, NodeResults>;

/// The numbers of passed, failed and skipped tests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Tests that passed.
    pub ok: usize,
    /// Tests that failed, plus errors that prevented a node from testing.
    pub failed: usize,
    /// Tests that were skipped or inconclusive.
    pub skipped: usize,
}

impl Counts {
    fn add(&mut self, result: &ReachResult) {
        match result.verdict.as_str() {
            "ok" => self.ok += 1,
            "skipped" => self.skipped += 1,
            _ => self.failed += 1,
        }
    }

    fn total(self) -> usize {
        self.ok + self.failed + self.skipped
    }

    fn table_cell(self) -> String {
        match (self.ok, self.failed, self.total()) {
            (_, _, 0) => "-".to_owned(),
            (_, 0, _) if self.ok > 0 => "ok".to_owned(),
            (_, 0, _) => "skipped".to_owned(),
            (_, 1, 1) => "FAILED".to_owned(),
            (_, failed, total) => format!("FAILED {failed}/{total}"),
        }
    }
}

/// Returns the totals over all nodes.
pub fn total_counts(matrix: &Matrix) -> Counts {
    matrix.values().map(NodeResults::counts).fold(Counts::default(), |total, node| Counts {
        ok: total.ok + node.ok,
        failed: total.failed + node.failed,
        skipped: total.skipped + node.skipped,
    })
}

/// Renders a table with a row per Service and test kind and a column per node, followed by the failures and a summary
/// line.
pub fn render_matrix(matrix: &Matrix) -> String {
    let mut rows: BTreeMap<(&str, &str), BTreeMap<&str, Counts>> = BTreeMap::new();
    for (node, node_results) in matrix {
        for result in &node_results.results {
            let row = rows.entry((&result.service, &result.kind)).or_default();
            row.entry(node).or_default().add(result);
        }
    }
    let mut lines =
        vec![["SERVICE", "WHAT"].into_iter().chain(matrix.keys().map(String::as_str)).map(str::to_owned).collect()];
    for ((service, kind), cells) in &rows {
        let cell = |node: &String| cells.get(node.as_str()).copied().unwrap_or_default().table_cell();
        let line: Vec<String> =
            [(*service).to_owned(), (*kind).to_owned()].into_iter().chain(matrix.keys().map(cell)).collect();
        lines.push(line);
    }
    let mut text = if rows.is_empty() { String::new() } else { format!("{}\n", Aligner::default().render(&lines)) };
    let failed: Vec<String> =
        matrix.iter().flat_map(|(node, node_results)| failure_lines(node, node_results)).collect();
    for line in failed.iter().take(MAX_LISTED_FAILURES) {
        text.push_str(&format!("  {}\n", escape_line(line)));
    }
    if failed.len() > MAX_LISTED_FAILURES {
        text.push_str(&format!("  and {} more; use -o json to see all\n", failed.len() - MAX_LISTED_FAILURES));
    }
    let Counts { ok, failed, skipped } = total_counts(matrix);
    let nodes = if matrix.len() == 1 { "1 node".to_owned() } else { format!("{} nodes", matrix.len()) };
    text.push_str(&format!("{ok} ok, {failed} failed, {skipped} skipped, from {nodes}\n"));
    text
}

fn failure_lines(node: &str, node_results: &NodeResults) -> Vec<String> {
    let problems = node_results.problems.iter().map(|problem| format!("{node}: {problem}"));
    let failed = node_results.results.iter().filter(|result| result.verdict == "failed");
    let line =
        |result: &ReachResult| format!("{node}: {} {} {}: {}", result.service, result.kind, result.target, result.text);
    problems.chain(failed.map(line)).collect()
}

/// Returns the results as `-o json` prints them.
pub fn to_json(matrix: &Matrix) -> Value {
    let counts = total_counts(matrix);
    let result = |result: &ReachResult| {
        json!({
            "service": result.service,
            "kind": result.kind,
            "target": result.target,
            "verdict": result.verdict,
            "text": result.text,
            "tookUs": result.took_us,
        })
    };
    let nodes = matrix.iter().map(|(node, node_results)| {
        json!({"node": node, "problems": node_results.problems, "results": node_results.results.iter().map(result).collect::<Vec<_>>()})
    });
    json!({
        "ok": counts.failed == 0,
        "counts": {"ok": counts.ok, "failed": counts.failed, "skipped": counts.skipped},
        "nodes": nodes.collect::<Vec<_>>(),
    })
}

/// Renders the results as JUnit XML for CI systems, with one test suite per node.
pub fn to_junit(matrix: &Matrix) -> String {
    let start_tag = |tag: &str, name: &str, counts: Counts| {
        let (name, total, Counts { failed, skipped, .. }) = (escape_xml(name), counts.total(), counts);
        format!("<{tag} name=\"{name}\" tests=\"{total}\" failures=\"{failed}\" skipped=\"{skipped}\">\n")
    };
    let mut text = String::from("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n");
    text.push_str(&start_tag("testsuites", "fairlead connectivity test", total_counts(matrix)));
    for (node, node_results) in matrix {
        text.push_str("  ");
        text.push_str(&start_tag("testsuite", node, node_results.counts()));
        for problem in &node_results.problems {
            text.push_str(&junit_test_case(
                "agent",
                node,
                0,
                &format!("<failure message=\"{}\"/>", escape_xml(problem)),
            ));
        }
        for result in &node_results.results {
            let body = match result.verdict.as_str() {
                "ok" => String::new(),
                "skipped" => format!("<skipped message=\"{}\"/>", escape_xml(&result.text)),
                _ => format!("<failure message=\"{}\"/>", escape_xml(&result.text)),
            };
            let name = format!("{} {}", result.kind, result.target);
            text.push_str(&junit_test_case(&result.service, &name, result.took_us, &body));
        }
        text.push_str("  </testsuite>\n");
    }
    text.push_str("</testsuites>\n");
    text
}

fn junit_test_case(class: &str, name: &str, took_us: u64, body: &str) -> String {
    let start_tag = format!(
        "    <testcase classname=\"{}\" name=\"{}\" time=\"{}.{:06}\"",
        escape_xml(class),
        escape_xml(name),
        took_us / 1_000_000,
        took_us % 1_000_000
    );
    if body.is_empty() { format!("{start_tag}/>\n") } else { format!("{start_tag}>{body}</testcase>\n") }
}

/// Escapes text for an XML attribute. Newlines and tabs become spaces, and other control characters are dropped.
fn escape_xml(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\n' | '\t' => out.push(' '),
            other if other.is_control() => {}
            other => out.push(other),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn result(service: &str, kind: &str, verdict: &str) -> ReachResult {
        ReachResult {
            service: service.into(),
            kind: kind.into(),
            target: "10.96.0.10:80/tcp".into(),
            verdict: verdict.into(),
            text: "so & \"so\"".into(),
            took_us: 1_500,
        }
    }

    fn matrix() -> Matrix {
        let n1_results = vec![
            result("default/web", "ClusterIP", "ok"),
            result("default/web", "NodePort", "ok"),
            result("default/web", "NodePort", "failed"),
            result("default/web", "Affinity", "skipped"),
        ];
        let n2_results = vec![result("default/web", "ClusterIP", "failed")];
        BTreeMap::from([
            ("n1".to_owned(), NodeResults { results: n1_results, problems: Vec::new() }),
            ("n2".to_owned(), NodeResults { results: n2_results, problems: vec!["it is slow".into()] }),
        ])
    }

    #[test]
    fn table_has_service_rows_and_node_columns() {
        let text = render_matrix(&matrix());
        let line = |needle: &str| {
            text.lines().find(|line| line.contains(needle)).unwrap().split_whitespace().collect::<Vec<_>>()
        };
        assert_eq!(line("SERVICE"), ["SERVICE", "WHAT", "n1", "n2"]);
        assert_eq!(line("ClusterIP "), ["default/web", "ClusterIP", "ok", "FAILED"]);
        assert_eq!(line("NodePort"), ["default/web", "NodePort", "FAILED", "1/2", "-"]);
        assert_eq!(line("Affinity"), ["default/web", "Affinity", "skipped", "-"]);
        assert!(text.contains("\n  n2: it is slow\n"), "{text}");
        assert!(text.contains("  n1: default/web NodePort 10.96.0.10:80/tcp: so & \"so\"\n"), "{text}");
        assert!(text.ends_with("2 ok, 3 failed, 1 skipped, from 2 nodes\n"), "{text}");
    }

    #[test]
    fn json_and_junit_include_all_results() {
        let value = to_json(&matrix());
        assert_eq!((&value["ok"], &value["counts"]["failed"]), (&json!(false), &json!(3)));
        assert_eq!(value["nodes"][1]["problems"][0], "it is slow");
        assert_eq!(value["nodes"][0]["results"][2]["verdict"], "failed");
        let junit = to_junit(&matrix());
        assert!(junit.contains("tests=\"6\" failures=\"3\" skipped=\"1\""), "{junit}");
        assert!(junit.contains("<testsuite name=\"n2\" tests=\"2\" failures=\"2\" skipped=\"0\">"), "{junit}");
        assert!(
            junit.contains("classname=\"default/web\" name=\"ClusterIP 10.96.0.10:80/tcp\" time=\"0.001500\"/>"),
            "{junit}"
        );
        assert!(junit.contains("<failure message=\"so &amp; &quot;so&quot;\"/></testcase>"), "{junit}");
        assert_eq!(escape_xml("a\u{0}<\n>"), "a&lt; &gt;");
    }
}
