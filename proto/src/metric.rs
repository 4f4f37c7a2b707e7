//! Static metric descriptions: name, type and help text. Each process has one table of them.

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
