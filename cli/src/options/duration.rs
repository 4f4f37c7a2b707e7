//! Parses durations in Go's syntax (`1h30m`) and formats them as kubectl's AGE column does.
//!
//! Pure: the current time is an argument.

use fairlead_kube::table;
use jiff::Timestamp;
use std::time::Duration;

/// The longest accepted duration, in seconds: 100 years.
const MAX_SECONDS: f64 = 100.0 * 365.0 * 86_400.0;

/// Parses a duration such as `300ms`, `1.5h`, `2h45m`, `-1s` or `0` into seconds.
///
/// # Errors
/// Fails if `text` is malformed or longer than 100 years. The messages follow Go's `time.ParseDuration`.
pub fn parse_seconds(text: &str) -> Result<f64, String> {
    let invalid = || format!("invalid duration {text:?}");
    let (sign, mut rest) = match text.strip_prefix(['-', '+']) {
        Some(rest) if text.starts_with('-') => (-1.0, rest),
        Some(rest) => (1.0, rest),
        None => (1.0, text),
    };
    if rest == "0" {
        return Ok(0.0);
    }
    if rest.is_empty() {
        return Err(invalid());
    }
    let mut total = 0.0;
    while !rest.is_empty() {
        let number_len = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let number: f64 = rest[..number_len].parse().map_err(|_| invalid())?;
        rest = &rest[number_len..];
        let unit_len = rest.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(rest.len());
        total += number
            * match &rest[..unit_len] {
                "" => return Err(format!("missing unit in duration {text:?}")),
                "ns" => 1e-9,
                "us" | "µs" | "μs" => 1e-6,
                "ms" => 1e-3,
                "s" => 1.0,
                "m" => 60.0,
                "h" => 3600.0,
                unit => return Err(format!("unknown unit {unit:?} in duration {text:?}")),
            };
        rest = &rest[unit_len..];
    }
    if total > MAX_SECONDS { Err(invalid()) } else { Ok(sign * total) }
}

/// Parses a non-negative duration.
///
/// # Errors
/// Fails if [`parse_seconds`] does, or if the duration is negative.
pub fn parse(text: &str) -> Result<Duration, String> {
    let seconds = parse_seconds(text)?;
    Duration::try_from_secs_f64(seconds).map_err(|_| format!("invalid duration {text:?}: must not be negative"))
}

/// Parses a timeout. As in kubectl, an integer without a unit means seconds.
///
/// # Errors
/// Returns kubectl's message for an invalid timeout.
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    if let Ok(seconds) = text.parse::<u32>() {
        return Ok(Duration::from_secs(seconds.into()));
    }
    parse(text).map_err(|_| {
        "Invalid timeout value. Timeout must be a single integer in seconds, or an integer followed by a corresponding time unit (e.g. 1s | 2m | 3h)".to_owned()
    })
}

/// Parses how long to wait, with kubectl's rules: zero means checking once, and a negative value means one week.
///
/// # Errors
/// Fails if [`parse_seconds`] does.
pub fn parse_wait(text: &str) -> Result<Duration, String> {
    let seconds = parse_seconds(text)?;
    let week = Duration::from_secs(7 * 86_400);
    Ok(if seconds < 0.0 { week } else { Duration::try_from_secs_f64(seconds).unwrap_or(week) })
}

/// Formats the time since an RFC 3339 timestamp as the AGE column does.
pub fn age(rfc3339: &str, now: Timestamp) -> String {
    table::format_age(rfc3339, now.as_second())
}

/// Formats milliseconds as Kubernetes' `HumanDuration` does.
pub fn format_millis(millis: i64) -> String {
    table::human_duration(millis / 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_durations_like_kubernetes() {
        const M: i64 = 60;
        const H: i64 = 3600;
        const D: i64 = 24 * H;
        const Y: i64 = 365 * D;
        let table = [
            (-5, "<invalid>"),
            (-2, "<invalid>"),
            (-1, "0s"),
            (0, "0s"),
            (1, "1s"),
            (70, "70s"),
            (119, "119s"),
            (2 * M, "2m"),
            (2 * M + 5, "2m5s"),
            (9 * M + 59, "9m59s"),
            (10 * M + 59, "10m"),
            (179 * M, "179m"),
            (3 * H, "3h"),
            (3 * H + 5 * M, "3h5m"),
            (7 * H + 59 * M, "7h59m"),
            (8 * H + 59 * M, "8h"),
            (47 * H + 59 * M, "47h"),
            (2 * D, "2d"),
            (2 * D + 3 * H, "2d3h"),
            (7 * D + 23 * H, "7d23h"),
            (8 * D + 23 * H, "8d"),
            (729 * D, "729d"),
            (2 * Y, "2y"),
            (2 * Y + 10 * D, "2y10d"),
            (7 * Y + 364 * D, "7y364d"),
            (8 * Y + 3 * D, "8y"),
        ];
        for (seconds, expected) in table {
            assert_eq!(format_millis(seconds * 1000), expected, "{seconds}");
        }
    }

    #[test]
    fn age_of_invalid_timestamp_is_unknown() {
        let now = "2026-01-01T00:05:00Z".parse().unwrap();
        assert_eq!(age("2026-01-01T00:00:00Z", now), "5m");
        assert_eq!(age("", now), "<unknown>");
        assert_eq!(age("yesterday", now), "<unknown>");
    }

    #[test]
    fn parses_go_duration_syntax() {
        for (text, expected) in [
            ("1s", 1.0),
            ("2h45m", 9900.0),
            ("1.5h", 5400.0),
            ("300ms", 0.3),
            ("0", 0.0),
            ("-1s", -1.0),
            ("+2m", 120.0),
        ] {
            assert!((parse_seconds(text).unwrap() - expected).abs() < 1e-9, "{text}");
        }
        for (text, expected_error) in [
            ("5", "missing unit"),
            ("", "invalid"),
            ("x", "invalid"),
            ("1d", "unknown unit"),
            ("1..s", "invalid"),
            ("9999999999999h", "invalid"),
        ] {
            assert!(parse_seconds(text).unwrap_err().contains(expected_error), "{text}");
        }
        assert_eq!(parse_timeout("7"), Ok(Duration::from_secs(7)));
        assert!(parse_timeout("xx").unwrap_err().starts_with("Invalid timeout value"));
        assert_eq!(parse_wait("-1s"), Ok(Duration::from_secs(604_800)));
        assert!(parse("-1s").is_err());
    }
}
