//! Static metric descriptions: name, type and help text. Each process has one table of them.
//!
//! [`Samples`] renders the metrics whose series come and go with objects.

use std::fmt::{Display, Write as _};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::metric::*;

/// A Prometheus metric type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    /// A value that only increases.
    Counter,
    /// A value that can increase and decrease.
    Gauge,
    /// Observations counted in buckets.
    Histogram,
}

/// The description of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metric {
    /// The metric's name, including its base unit.
    pub name: &'static str,
    /// The metric's type.
    pub kind: MetricKind,
    /// The HELP text, one sentence.
    pub help: &'static str,
    /// Whether the metric has labels. If so, it has no series until a value is recorded.
    pub labelled: bool,
}

/// Describes a counter without labels.
#[must_use]
pub const fn counter(name: &'static str, help: &'static str) -> Metric {
    Metric { name, kind: MetricKind::Counter, help, labelled: false }
}

/// Describes a counter with labels.
#[must_use]
pub const fn labelled_counter(name: &'static str, help: &'static str) -> Metric {
    Metric { name, kind: MetricKind::Counter, help, labelled: true }
}

/// Describes a gauge.
#[must_use]
pub const fn gauge(name: &'static str, help: &'static str) -> Metric {
    Metric { name, kind: MetricKind::Gauge, help, labelled: false }
}

/// Describes a histogram.
#[must_use]
pub const fn histogram(name: &'static str, help: &'static str) -> Metric {
    Metric { name, kind: MetricKind::Histogram, help, labelled: false }
}

/// The samples of one counter or gauge, in Prometheus' text format.
///
/// A metric with a series for each object bypasses the metrics recorder, which would keep the series of a deleted
/// object for ever.
#[derive(Debug)]
pub struct Samples {
    name: &'static str,
    lines: String,
}

impl Samples {
    /// Starts a metric without samples.
    #[must_use]
    pub fn new(name: &'static str) -> Self {
        Self { name, lines: String::new() }
    }

    /// Adds a sample. It must have at least one label.
    pub fn add(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.lines.push_str(self.name);
        for (index, (key, text)) in labels.iter().enumerate() {
            self.lines.push(if index == 0 { '{' } else { ',' });
            self.lines.push_str(key);
            self.lines.push_str("=\"");
            push_escaped(&mut self.lines, text);
            self.lines.push('"');
        }
        // Writing to a string cannot fail.
        let _ = writeln!(self.lines, "}} {value}");
    }

    /// Returns the samples under the metric's description in `table`, or nothing if there are none.
    #[must_use]
    pub fn render(self, table: &[Metric]) -> String {
        let Self { name, lines } = self;
        let described = table.iter().find(|metric| metric.name == name);
        let Some(metric) = described.filter(|_| !lines.is_empty()) else { return String::new() };
        let kind = if metric.kind == MetricKind::Counter { "counter" } else { "gauge" };
        format!("# HELP {name} {}\n# TYPE {name} {kind}\n{lines}\n", metric.help)
    }
}

fn push_escaped(out: &mut String, text: &str) {
    if text.bytes().any(|byte| matches!(byte, b'\\' | b'"' | b'\n')) {
        out.push_str(&text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"));
    } else {
        out.push_str(text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_stay_text() {
        let mut samples = Samples::new("m");
        samples.add(&[("plain", "a"), ("odd", "a\"} 1\nb\\")], 7);
        let expected = "# HELP m Help.\n# TYPE m gauge\nm{plain=\"a\",odd=\"a\\\"} 1\\nb\\\\\"} 7\n\n";
        assert_eq!(samples.render(&[gauge("m", "Help.")]), expected);
    }
}
