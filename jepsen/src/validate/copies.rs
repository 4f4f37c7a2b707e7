//! Compares a copy of the Services, such as a watcher's or a kernel's, with the state.

use std::collections::BTreeSet;
use std::fmt::Debug;

/// Maximum number of differing items that a description lists.
const MAX_EXAMPLES: usize = 5;

/// Describes how the copy `found` at `source` differs from `expected`. Returns `None` if they are equal.
pub(crate) fn difference<T: Ord + Debug>(
    source: &str,
    expected: impl IntoIterator<Item = T>,
    found: impl IntoIterator<Item = T>,
) -> Option<String> {
    let (expected, found): (BTreeSet<T>, BTreeSet<T>) = (expected.into_iter().collect(), found.into_iter().collect());
    let parts = [("lacks", expected.difference(&found)), ("has an extra", found.difference(&expected))];
    let parts = parts.into_iter().filter_map(|(verb, items)| {
        let count = items.clone().count();
        let examples: Vec<&T> = items.take(MAX_EXAMPLES).collect();
        (count > 0).then(|| format!("{verb} {count}: {examples:?}"))
    });
    let parts: Vec<String> = parts.collect();
    (!parts.is_empty()).then(|| format!("{source} {}", parts.join(", and ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_missing_extra_and_changed_items() {
        assert_eq!(difference("a1", [1, 2], [2, 1]), None);
        assert_eq!(difference("a1", 0..9, 7..9).unwrap(), "a1 lacks 7: [0, 1, 2, 3, 4]");
        assert_eq!(difference("a1", 0..0, 0..1).unwrap(), "a1 has an extra 1: [0]");
        let changed = difference("a1", [('s', 1)], [('s', 2)]).unwrap();
        assert_eq!(changed, "a1 lacks 1: [('s', 1)], and has an extra 1: [('s', 2)]");
    }
}
