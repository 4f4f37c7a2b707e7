//! Draws the connection and failure rates of a Service over time.

use super::components::format_time;
use crate::client::model::traffic::Point;
use crate::client::traffic::{format_rate, share};
use maud::{Html, html};
use std::fmt::Write as _;

/// The size of the drawing in its own units. The style sheet stretches it.
const WIDTH: f64 = 1_000.0;
const HEIGHT: f64 = 100.0;
/// The time axis is at least this long, so that the first points do not fill it.
const MIN_SPAN_MS: i64 = 60_000;

/// Renders the plot with its scale. There must be a point.
pub fn render(points: &[Point]) -> Html {
    let (Some(first), Some(last)) = (points.first(), points.last()) else { return html! {} };
    let span_ms = (last.time - first.time).max(MIN_SPAN_MS);
    let highest = |rate: fn(&Point) -> f64| points.iter().map(rate).fold(0.0, f64::max);
    let most_connections = highest(|point| point.connections_per_second);
    let most_failures = highest(|point| point.failures_per_second);
    let top = round_up(most_connections.max(most_failures));
    let line = |rate: fn(&Point) -> f64| {
        let mut path = String::new();
        for point in points {
            let x = WIDTH * share((point.time - first.time).unsigned_abs(), span_ms.unsigned_abs());
            let y = HEIGHT * (1.0 - rate(point) / top);
            // Writing to a string cannot fail. The line of no length makes a single point visible.
            let _ = if point.follows_gap { write!(path, "M{x:.1} {y:.1}h0") } else { write!(path, "L{x:.1} {y:.1}") };
        }
        path
    };
    let description = format!(
        "Since {}, at most {} connections and {} failures per second",
        format_time(first.time),
        format_rate(most_connections),
        format_rate(most_failures)
    );
    html! {
        div #plot .plot {
            div .scale.muted { span { (format_rate(top)) "/s" } span { "0" } }
            svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" role="img" aria-label=(description) {
                path #plot-connections .connections d=(line(|point| point.connections_per_second)) {}
                path #plot-failures .failures d=(line(|point| point.failures_per_second)) {}
            }
            div .times.muted { span { (format_time(first.time)) } span { (format_time(first.time + span_ms)) } }
        }
    }
}

/// Returns the next of 1, 2, 5, 10, 20 and so on.
fn round_up(rate: f64) -> f64 {
    let magnitude = 10_f64.powf(rate.max(1.0).log10().floor());
    let steps = [1.0, 2.0, 5.0].map(|step| step * magnitude);
    steps.into_iter().find(|step| *step >= rate).unwrap_or(10.0 * magnitude)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_scaled_and_broken_at_a_gap() {
        let point = |time, connections_per_second, follows_gap| Point {
            time,
            connections_per_second,
            failures_per_second: 0.0,
            follows_gap,
        };
        let markup = render(&[point(0, 0.0, true), point(6_000, 40.0, false), point(30_000, 25.0, true)]).into_string();
        assert!(markup.contains(r#"d="M0.0 100.0h0L100.0 20.0M500.0 50.0h0""#), "{markup}");
        assert!(markup.contains("50.0/s"), "{markup}");
    }
}
