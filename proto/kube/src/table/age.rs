//! Formats ages for display with two or three significant digits, like apimachinery's util/duration.

use jiff::Timestamp;

const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
const YEAR: i64 = 365 * DAY;

/// Formats the time from an RFC 3339 `instant` to `now` (seconds since the Unix epoch). Returns `<unknown>` if
/// `instant` cannot be parsed, and `<invalid>` if it is more than a second in the future.
#[must_use]
pub fn format_age(instant: &str, now: i64) -> String {
    parse_timestamp(instant).map_or_else(|| "<unknown>".to_owned(), |then| human_duration(now.saturating_sub(then)))
}

/// Parses an RFC 3339 timestamp into seconds since the Unix epoch.
pub(super) fn parse_timestamp(instant: &str) -> Option<i64> {
    instant.parse().ok().map(Timestamp::as_second)
}

/// Formats `seconds` like Kubernetes' `HumanDuration`. To tolerate clock skew, -1 is shown as `0s`; anything lower is
/// `<invalid>`.
#[must_use]
pub fn human_duration(seconds: i64) -> String {
    let two_units = |whole: i64, part: i64, units: [&str; 2]| match (whole, part, units) {
        (whole, 0, [unit, _]) => format!("{whole}{unit}"),
        (whole, part, [unit, smaller]) => format!("{whole}{unit}{part}{smaller}"),
    };
    match seconds {
        ..-1 => "<invalid>".to_owned(),
        -1 => "0s".to_owned(),
        _ if seconds < 2 * MINUTE => format!("{seconds}s"),
        _ if seconds < 10 * MINUTE => two_units(seconds / MINUTE, seconds % MINUTE, ["m", "s"]),
        _ if seconds < 3 * HOUR => format!("{}m", seconds / MINUTE),
        _ if seconds < 8 * HOUR => two_units(seconds / HOUR, seconds % HOUR / MINUTE, ["h", "m"]),
        _ if seconds < 2 * DAY => format!("{}h", seconds / HOUR),
        _ if seconds < 8 * DAY => two_units(seconds / DAY, seconds % DAY / HOUR, ["d", "h"]),
        _ if seconds < 2 * YEAR => format!("{}d", seconds / DAY),
        _ if seconds < 8 * YEAR => two_units(seconds / YEAR, seconds % YEAR / DAY, ["y", "d"]),
        _ => format!("{}y", seconds / YEAR),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn formats_durations_like_kubernetes() {
        for (seconds, expected) in [
            (i64::MIN, "<invalid>"),
            (-2, "<invalid>"),
            (-1, "0s"),
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (121, "2m1s"),
            (599, "9m59s"),
            (600, "10m"),
            (3 * HOUR - 1, "179m"),
            (3 * HOUR, "3h"),
            (3 * HOUR + 59, "3h"),
            (3 * HOUR + 60, "3h1m"),
            (8 * HOUR - 1, "7h59m"),
            (8 * HOUR, "8h"),
            (8 * HOUR + MINUTE, "8h"),
            (2 * DAY - 1, "47h"),
            (2 * DAY, "2d"),
            (5 * DAY + 3 * HOUR, "5d3h"),
            (8 * DAY - 1, "7d23h"),
            (8 * DAY, "8d"),
            (2 * YEAR - 1, "729d"),
            (2 * YEAR, "2y"),
            (2 * YEAR + DAY, "2y1d"),
            (8 * YEAR - 1, "7y364d"),
            (8 * YEAR, "8y"),
            (30 * YEAR, "30y"),
        ] {
            assert_eq!(human_duration(seconds), expected, "{seconds}");
        }
    }

    #[test]
    fn age_is_relative_to_given_time() {
        let instant = "2023-11-14T22:13:20Z";
        for (now, expected) in [
            (1_700_000_000, "0s"),
            (1_700_000_090, "90s"),
            (1_699_999_999, "0s"),
            (1_699_999_990, "<invalid>"),
            (i64::MIN, "<invalid>"),
        ] {
            assert_eq!(format_age(instant, now), expected);
        }
        assert_eq!(format_age("2023-11-14T23:13:20.5+01:00", 1_700_000_007), "7s");
        for unknown in ["", "yesterday", "2023-11-14"] {
            assert_eq!(format_age(unknown, 0), "<unknown>", "{unknown}");
        }
    }

    /// Parses the output of [`human_duration`] back into seconds.
    fn parse_duration(text: &str) -> i64 {
        let mut total = 0;
        let mut digits = 0;
        for ch in text.chars() {
            let unit = match ch {
                's' => 1,
                'm' => MINUTE,
                'h' => HOUR,
                'd' => DAY,
                'y' => YEAR,
                digit => {
                    digits = digits * 10 + i64::from(digit.to_digit(10).unwrap());
                    continue;
                }
            };
            total += digits * unit;
            digits = 0;
        }
        total
    }

    proptest! {
        #[test]
        fn rounds_down_by_at_most_one_eighth(seconds in 0i64..20 * YEAR) {
            let displayed = parse_duration(&human_duration(seconds));
            prop_assert!(displayed <= seconds && (seconds - displayed) * 8 <= seconds, "{}", human_duration(seconds));
        }

        #[test]
        fn formatting_is_monotonic(seconds in 0i64..20 * YEAR, extra in 0i64..DAY) {
            prop_assert!(parse_duration(&human_duration(seconds)) <= parse_duration(&human_duration(seconds + extra)));
        }
    }
}
