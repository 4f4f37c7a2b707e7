//! The report of a run: text, JSON, an SVG timeline and the EDN history.

use crate::edn;
use crate::history::count_outcomes;
use crate::history::{Operation, Verdict};
use crate::nemesis::FaultRecord;
use crate::scenario::Plan;
use crate::workload::RunContext;
use crate::workload::dns::{DnsAnswer, Lookup};
use fairlead_proto::lock::MutexExt as _;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::sync::atomic::Ordering;

/// The results of a run.
pub struct Report {
    /// Name of the scenario.
    pub scenario: String,
    /// Seed of the run.
    pub seed: u64,
    /// The name and verdict of each check.
    pub checks: Vec<(&'static str, Verdict)>,
    /// The faults that were injected or skipped.
    pub faults: Vec<FaultRecord>,
    /// Statistics by label, such as the number of operations.
    pub counts: BTreeMap<&'static str, u64>,
}

/// The overall result of a run. A violation takes precedence over an inconclusive check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// All checks passed.
    Valid,
    /// At least one guarantee was violated.
    Broken,
    /// No violation was found, but at least one check was inconclusive.
    Unknown,
}

impl Report {
    /// Builds the report of a finished run.
    #[must_use]
    pub fn from_parts(
        plan: &Plan,
        context: &RunContext,
        faults: Vec<FaultRecord>,
        checks: Vec<(&'static str, Verdict)>,
    ) -> Self {
        let history = context.history.locked();
        let (done, refused, unknown) = count_outcomes(&history);
        let sessions = context.watched.locked();
        let lookups = context.lookups.locked();
        let count_lookups =
            |wanted: &[DnsAnswer]| lookups.iter().filter(|lookup| wanted.contains(&lookup.said)).count();
        let agent_lookups = context.agent_lookups.locked();
        let agent_answers =
            agent_lookups.iter().filter(|lookup| matches!(lookup.said, DnsAnswer::Addresses(_) | DnsAnswer::Nothing));
        let (stale_answers, fresh_answers): (Vec<&Lookup>, Vec<&Lookup>) =
            agent_answers.partition(|lookup| lookup.stale);
        let to_u64 = |count: usize| count as u64;
        let mut counts = BTreeMap::from([
            ("operations", to_u64(history.len())),
            ("operations done", to_u64(done)),
            ("operations refused", to_u64(refused)),
            ("operations unknown", to_u64(unknown)),
            ("faults", to_u64(faults.iter().filter(|fault| fault.skipped.is_none()).count())),
            ("faults skipped", to_u64(faults.iter().filter(|fault| fault.skipped.is_some()).count())),
            ("watch sessions", to_u64(sessions.len())),
            ("watch events", to_u64(sessions.iter().map(|session| session.events.len()).sum())),
            ("kubectl runs", context.kubectl.load(Ordering::Relaxed)),
            ("lookups", to_u64(lookups.len())),
            ("lookups answered stale", to_u64(lookups.iter().filter(|lookup| lookup.stale).count())),
            ("lookups without an answer", to_u64(count_lookups(&[DnsAnswer::Failure, DnsAnswer::Silence]))),
            ("agent lookups", to_u64(agent_lookups.len())),
            ("agent lookups answered fresh", to_u64(fresh_answers.len())),
            ("agent lookups answered stale", to_u64(stale_answers.len())),
            ("connections", context.connections.answered.load(Ordering::Relaxed)),
            ("connections failed", context.connections.failed.load(Ordering::Relaxed)),
            ("pods replaced", context.replaced.load(Ordering::Relaxed)),
            ("deaths of a node", to_u64(context.deaths.locked().len())),
        ]);
        let periods = context.failover.periods.locked();
        let large_service = context.large_service.locked();
        let in_some_scenarios = [
            ("agents silent with a live pod", context.silences.locked().len()),
            ("pool lists", context.pool_snapshots.locked().len()),
            ("lists of the large Service's pods", large_service.pods.len()),
            ("versions of its Endpoints", large_service.versions.len()),
            ("peer addresses changed", context.cluster.moves()),
            ("host faults", context.failover.disturbances.locked().len()),
            ("ARP surveys", periods.iter().map(|period| period.surveys.len()).sum()),
        ];
        let occurred = in_some_scenarios.into_iter().filter(|(_, count)| *count > 0);
        counts.extend(occurred.map(|(label, count)| (label, to_u64(count))));
        Self { scenario: plan.scenario.name.to_owned(), seed: plan.seed, checks, faults, counts }
    }

    /// Combines the verdicts of all checks.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        let any = |wanted: fn(&Verdict) -> bool| self.checks.iter().any(|(_, verdict)| wanted(verdict));
        if any(|verdict| matches!(verdict, Verdict::Broken(_))) {
            Outcome::Broken
        } else if any(|verdict| matches!(verdict, Verdict::Unknown(_))) {
            Outcome::Unknown
        } else {
            Outcome::Valid
        }
    }

    /// Returns `check: kind` for each check that found a violation, using the kind of its first anomaly.
    #[must_use]
    pub fn violations(&self) -> Vec<String> {
        let broken = self.checks.iter().filter_map(|(check, verdict)| match verdict {
            Verdict::Broken(anomalies) => Some(format!("{check}: {}", anomalies.first()?.kind)),
            Verdict::Valid | Verdict::Unknown(_) => None,
        });
        broken.collect()
    }

    /// Renders the report as text.
    #[must_use]
    pub fn text(&self) -> String {
        let mut text = format!("{} (seed {}): {:?}\n", self.scenario, self.seed, self.outcome());
        let counts: Vec<String> = self.counts.iter().map(|(label, count)| format!("{count} {label}")).collect();
        let _ = writeln!(text, "  {}", counts.join(", "));
        let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
        for fault in self.faults.iter().filter(|fault| fault.skipped.is_none()) {
            *kinds.entry(fault.kind.name()).or_default() += 1;
        }
        let kinds: Vec<String> = kinds.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
        let _ = writeln!(text, "  faults: {}", kinds.join(", "));
        for (check, verdict) in &self.checks {
            match verdict {
                Verdict::Valid => {}
                Verdict::Unknown(reason) => drop(writeln!(text, "  {check}: unknown: {reason}")),
                Verdict::Broken(anomalies) => {
                    for anomaly in anomalies {
                        let _ = writeln!(text, "  {check}: {}: {}", anomaly.kind, anomaly.what);
                    }
                }
            }
        }
        text
    }

    /// Renders the report as JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        let checks: BTreeMap<&str, Value> = self
            .checks
            .iter()
            .map(|(check, verdict)| {
                let entry = match verdict {
                    Verdict::Valid => json!({"valid": true}),
                    Verdict::Unknown(reason) => json!({"valid": "unknown", "why": reason}),
                    Verdict::Broken(anomalies) => json!({
                        "valid": false,
                        "anomalies": anomalies
                            .iter()
                            .map(|anomaly| json!({"kind": anomaly.kind, "what": anomaly.what, "operations": anomaly.operations}))
                            .collect::<Vec<_>>(),
                    }),
                };
                (*check, entry)
            })
            .collect();
        let valid = match self.outcome() {
            Outcome::Valid => json!(true),
            Outcome::Broken => json!(false),
            Outcome::Unknown => json!("unknown"),
        };
        json!({
            "scenario": self.scenario, "seed": self.seed, "valid": valid, "counts": self.counts,
            "faults": self.faults, "checks": checks,
        })
    }

    /// Writes the text and JSON reports, the history and the timeline to `dir`.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn save(&self, dir: &Path, history: &[Operation]) -> anyhow::Result<()> {
        std::fs::write(dir.join("report.txt"), self.text())?;
        std::fs::write(dir.join("report.json"), serde_json::to_vec_pretty(&self.json())?)?;
        std::fs::write(dir.join("history.edn"), edn::render(history))?;
        std::fs::write(dir.join("timeline.svg"), render_timeline(history, &self.faults))?;
        Ok(())
    }
}

const WIDTH: f64 = 1_000.0;
const HEIGHT: f64 = 160.0;
/// Number of time buckets in the timeline.
const BUCKETS: usize = 200;

/// Renders an SVG chart of throughput and p99 latency over time, with faults shaded.
#[allow(clippy::cast_precision_loss, reason = "a chart needs no exact values")]
fn render_timeline(history: &[Operation], faults: &[FaultRecord]) -> String {
    let done: Vec<&Operation> = history.iter().filter(|operation| operation.is_done()).collect();
    let end = done.iter().map(|operation| operation.returned).max().unwrap_or(1).max(1);
    let mut latencies: Vec<Vec<u64>> = vec![Vec::new(); BUCKETS];
    for operation in &done {
        let bucket = (u128::from(operation.returned) * BUCKETS as u128 / (u128::from(end) + 1)) as usize;
        if let Some(latencies) = latencies.get_mut(bucket) {
            latencies.push(operation.returned.saturating_sub(operation.called));
        }
    }
    let seconds = end as f64 / 1e9;
    let rates: Vec<f64> = latencies.iter().map(|bucket| bucket.len() as f64 * BUCKETS as f64 / seconds).collect();
    let p99_ms: Vec<f64> = latencies
        .iter_mut()
        .map(|bucket| {
            bucket.sort_unstable();
            bucket.get(bucket.len() * 99 / 100).copied().unwrap_or(0) as f64 / 1e6
        })
        .collect();
    let mut svg = format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{}" font-family="sans-serif" font-size="11">"#,
        HEIGHT * 2.0 + 50.0
    );
    for (row, (title, values)) in [("operations/s", rates), ("p99, ms", p99_ms)].into_iter().enumerate() {
        let top = row as f64 * (HEIGHT + 20.0) + 15.0;
        for fault in faults.iter().filter(|fault| fault.skipped.is_none()) {
            let (from, to) = (fault.begun / seconds * WIDTH, fault.ended / seconds * WIDTH);
            let _ = write!(
                svg,
                r##"<rect x="{from:.1}" y="{top}" width="{:.1}" height="{HEIGHT}" fill="#d33" opacity="0.15"><title>{} {}</title></rect>"##,
                (to - from).max(1.0),
                fault.kind.name(),
                fault.hosts.join(" ")
            );
        }
        let max_value = values.iter().copied().fold(1.0, f64::max);
        let points: Vec<String> = values
            .iter()
            .enumerate()
            .map(|(bucket, value)| {
                let (x, y) = (bucket as f64 * WIDTH / BUCKETS as f64, top + HEIGHT - value / max_value * HEIGHT);
                format!("{x:.1},{y:.1}")
            })
            .collect();
        let _ = write!(svg, r##"<polyline fill="none" stroke="#246" points="{}"/>"##, points.join(" "));
        let _ =
            write!(svg, r#"<text x="4" y="{}">{title}, up to {max_value:.0}, over {seconds:.0} s</text>"#, top - 3.0);
    }
    svg.push_str("</svg>\n");
    svg
}
