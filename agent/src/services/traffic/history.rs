//! Keeps the connections of the last minute, and answers the servers' queries from them. Pure.

use super::callers::{Caller, Callers};
use super::services::{Attributed, PortId};
use super::tally::Counts;
use fairlead_proto::model::traffic::{MAX_WINDOW_SECONDS, rank};
use fairlead_proto::v1::{CallerTraffic, EndpointTraffic, PortTraffic, TrafficFigures, TrafficQuery, TrafficReport};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The most entries in all intervals, of about 100 bytes each. Beyond it, the history gets shorter.
const MAX_ENTRIES: usize = 100_000;

/// The times between the readings of the counters.
pub(super) struct History {
    /// The newest is first.
    intervals: VecDeque<Interval>,
    /// The time of the latest reading.
    end: Instant,
}

struct Interval {
    start: Instant,
    entries: Vec<Attributed>,
}

impl History {
    pub fn new(now: Instant) -> Self {
        Self { intervals: VecDeque::new(), end: now }
    }

    /// Adds what was counted between the previous reading and `now`.
    pub fn push(&mut self, entries: Vec<Attributed>, now: Instant) {
        let start = std::mem::replace(&mut self.end, now);
        self.intervals.push_front(Interval { start, entries });
        self.intervals.truncate(self.count_intervals(MAX_WINDOW_SECONDS));
        let mut total: usize = self.intervals.iter().map(|interval| interval.entries.len()).sum();
        while total > MAX_ENTRIES && self.intervals.len() > 1 {
            total -= self.intervals.pop_back().map_or(0, |oldest| oldest.entries.len());
        }
    }

    /// Returns how many of the newest intervals cover a window.
    fn count_intervals(&self, window_seconds: u32) -> usize {
        let window = Duration::from_secs(window_seconds.into());
        let last = self.intervals.iter().position(|interval| self.end - interval.start >= window);
        last.map_or(self.intervals.len(), |index| index + 1)
    }

    /// Answers a query. `this_node` is the node of the pods among the `callers`.
    pub fn report(&self, query: &TrafficQuery, callers: &Callers, this_node: &str) -> TrafficReport {
        let intervals = self.intervals.range(..self.count_intervals(query.window_seconds));
        let duration = intervals.clone().next_back().map_or(Duration::ZERO, |oldest| self.end - oldest.start);
        let is_requested = |entry: &&Attributed| {
            let is_in_namespace = query.namespaces.is_empty() || query.namespaces.contains(&entry.service.namespace);
            is_in_namespace && (query.service.is_empty() || query.service == entry.service.name)
        };
        let entries = intervals.flat_map(|interval| &interval.entries).filter(is_requested);
        let entries = entries.map(|entry| (entry, figures(entry.counts, duration)));

        let mut report = TrafficReport::default();
        let by_port = entries.clone().map(|(entry, figures)| ((&entry.service, entry.port), figures));
        for ((name, port), figures) in rank(by_port, &mut report.truncated) {
            let (namespace, service) = (name.namespace.clone(), name.name.clone());
            let (port, protocol) = describe_port(port);
            report.ports.push(PortTraffic { namespace, service, port, protocol, figures: Some(figures) });
        }
        if query.service.is_empty() {
            return report;
        }
        let admitted = entries.clone().filter(|(entry, _)| entry.counts.denied == 0);
        let by_endpoint = admitted.map(|(entry, figures)| ((entry.port, entry.endpoint), figures));
        for ((port, endpoint), figures) in rank(by_endpoint, &mut report.truncated) {
            let (port, protocol) = describe_port(port);
            let address = endpoint.map(|endpoint| endpoint.to_string()).unwrap_or_default();
            let figures = Some(figures);
            report.endpoints.push(EndpointTraffic { port, protocol, address, figures, ..EndpointTraffic::default() });
        }
        let by_caller = entries.map(|(entry, figures)| (callers.name(entry.client), figures));
        for (caller, figures) in rank(by_caller, &mut report.truncated) {
            report.callers.push(CallerTraffic { figures: Some(figures), ..describe_caller(caller, this_node) });
        }
        report
    }
}

#[allow(clippy::cast_precision_loss, reason = "a minute has far fewer than 2^52 connections")]
fn figures(Counts { connections, refused, unanswered, denied, retried }: Counts, duration: Duration) -> TrafficFigures {
    // An agent that has only just started must not report a huge rate.
    let seconds = duration.as_secs_f64().max(1.0);
    TrafficFigures {
        connections,
        refused,
        unanswered,
        denied,
        retried,
        connections_per_second: connections as f64 / seconds,
        failures_per_second: (refused + unanswered) as f64 / seconds,
    }
}

fn describe_port((number, protocol): PortId) -> (u32, String) {
    (number.into(), protocol.name().to_uppercase())
}

fn describe_caller(caller: Caller, this_node: &str) -> CallerTraffic {
    let outside = CallerTraffic::default();
    match caller {
        Caller::Outside => outside,
        Caller::Node(node) => CallerTraffic { node, ..outside },
        Caller::Pod(pod) => {
            CallerTraffic { node: this_node.to_owned(), namespace: pod.namespace, pod: pod.name, ..outside }
        }
        Caller::Guest { node, address } => CallerTraffic { node, address: address.to_string(), ..outside },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::service::Protocol;
    use fairlead_proto::view::NamespacedName;
    use std::sync::Arc;

    fn entry(namespace: &str, connections: u64) -> Attributed {
        Attributed {
            service: Arc::new(NamespacedName::new(namespace, "web")),
            port: (80, Protocol::Tcp),
            endpoint: None,
            client: "0.0.0.0".parse().unwrap(),
            counts: Counts { connections, ..Counts::default() },
        }
    }

    #[test]
    fn window_is_rounded_up_to_whole_intervals_and_the_rate_follows_it() {
        let start = Instant::now();
        let mut history = History::new(start);
        for step in 1..=10 {
            history.push(vec![entry("team", 10 * step), entry("other", 1)], start + Duration::from_secs(10 * step));
        }
        assert_eq!(history.intervals.len(), 6);
        for (window_seconds, connections, rate) in [(1, 100, 10.0), (10, 100, 10.0), (11, 190, 9.5), (60, 450, 7.5)] {
            let query = TrafficQuery { namespaces: vec!["team".into()], window_seconds, ..TrafficQuery::default() };
            let report = history.report(&query, &Callers::default(), "n1");
            let [PortTraffic { figures: Some(figures), .. }] = &report.ports[..] else { panic!("{report:?}") };
            assert_eq!(figures.connections, connections);
            assert!((figures.connections_per_second - rate).abs() < 1e-9, "{figures:?}");
            assert!(report.callers.is_empty(), "only a query for one Service names callers");
        }
    }

    #[test]
    fn busy_history_gets_shorter() {
        let start = Instant::now();
        let mut history = History::new(start);
        for second in 1..=4 {
            let entries = std::iter::repeat_with(|| entry("team", 1)).take(MAX_ENTRIES / 2).collect();
            history.push(entries, start + Duration::from_secs(second));
        }
        assert_eq!(history.intervals.len(), 2);
    }
}
