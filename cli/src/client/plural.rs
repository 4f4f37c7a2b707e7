//! Puts a number and its noun into words.

use std::fmt::Display;

/// Returns `1 connection` or `2 connections`.
pub fn counted(count: impl Display, noun: &str) -> String {
    counted_as(count, noun, &format!("{noun}s"))
}

/// Like [`counted`], for a phrase with a verb or an irregular plural.
pub fn counted_as(count: impl Display, singular: &str, plural: &str) -> String {
    let number = count.to_string();
    format!("{number} {}", if number == "1" { singular } else { plural })
}

/// Puts a duration into words, in the largest unit of which there are at least two.
pub fn format_age(seconds: u64) -> String {
    let units = [(86_400, "day"), (3_600, "hour"), (60, "minute")];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "second"));
    counted(seconds / length, unit)
}

/// Returns `a`, `a and b` or `a, b and c`. Beyond `limit` names, the rest are counted.
pub fn list_names(mut names: Vec<String>, limit: usize) -> String {
    if names.len() > limit {
        let rest = names.split_off(limit).len();
        names.push(format!("{rest} more"));
    }
    match names.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}
