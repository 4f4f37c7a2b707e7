//! The connections to one Service: the rates since its page was opened, and the figures of the last minute.

use fairlead_proto::v1::TrafficReport;
use std::sync::Arc;

/// The most points of a plot. Beyond it, neighbours are merged.
const MAX_POINTS: usize = 360;
/// A report is out of date after this long.
const LIFETIME_MS: i64 = 10_000;

/// The rates at one time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Point {
    /// In milliseconds since the epoch.
    pub time: i64,
    pub connections_per_second: f64,
    pub failures_per_second: f64,
    /// Whether nothing is known about the time between the previous point and this one.
    pub follows_gap: bool,
}

/// What the nodes have reported about one Service.
#[derive(Default)]
pub struct ServiceTraffic {
    /// The oldest is first.
    pub points: Vec<Point>,
    /// The figures of the last minute, and when they were received.
    latest: Option<(Arc<TrafficReport>, i64)>,
    /// Why the last request failed; empty if it did not.
    pub error: String,
    /// What NetworkPolicies have lately denied to and from the Service's pods.
    pub denials: fairlead_proto::v1::DenialReport,
}

impl ServiceTraffic {
    /// Records the current rates, and the `report` on the last minute.
    pub fn record(&mut self, connections_per_second: f64, failures_per_second: f64, report: TrafficReport, now: i64) {
        let follows_gap = self.report(now).is_none();
        self.points.push(Point { time: now, connections_per_second, failures_per_second, follows_gap });
        if self.points.len() > MAX_POINTS {
            self.merge_closest_points();
        }
        self.latest = Some((Arc::new(report), now));
        self.error.clear();
    }

    /// Records a request that failed.
    pub fn record_error(&mut self, error: String) {
        self.latest = None;
        self.error = error;
    }

    /// Returns the figures of the last minute, unless they are out of date.
    pub fn report(&self, now: i64) -> Option<&Arc<TrafficReport>> {
        let (report, received_at) = self.latest.as_ref()?;
        ((now - received_at).abs() < LIFETIME_MS).then_some(report)
    }

    /// Keeps the higher rates of the two, so that a short outage stays visible however long the page is open.
    fn merge_closest_points(&mut self) {
        // The first point stays, because the plot starts at it.
        let pairs = (2..self.points.len()).map(|later| (self.points[later].time - self.points[later - 2].time, later));
        let Some((_, later)) = pairs.min() else { return };
        let removed = self.points.remove(later - 1);
        let kept = &mut self.points[later - 1];
        kept.connections_per_second = kept.connections_per_second.max(removed.connections_per_second);
        kept.failures_per_second = kept.failures_per_second.max(removed.failures_per_second);
        kept.follows_gap |= removed.follows_gap;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_plot_keeps_its_start_its_peak_and_its_gap() {
        let mut traffic = ServiceTraffic::default();
        for step in (0..3_000).filter(|step| !(1_000..1_100).contains(step)) {
            let failures = if step == 500 { 7.0 } else { 0.0 };
            traffic.record(10.0, failures, TrafficReport::default(), step * 2_000);
        }
        let points = &traffic.points;
        assert_eq!((points.len(), points[0].time, points[MAX_POINTS - 1].time), (MAX_POINTS, 0, 2_999 * 2_000));
        assert_eq!(points.iter().filter(|point| point.failures_per_second > 6.0).count(), 1);
        assert_eq!(points.iter().filter(|point| point.follows_gap).count(), 2);
        assert!(traffic.report(2_999 * 2_000 + LIFETIME_MS).is_none());
    }
}
