//! Keeps files that tests generate, such as the manual's reference pages, in step with the code.

use crate::project_path;

/// Returns whether tests rewrite their generated files instead of comparing them, as `FAIRLEAD_WRITE_DOCS=1` asks.
#[must_use]
pub fn should_write() -> bool {
    std::env::var_os("FAIRLEAD_WRITE_DOCS").is_some_and(|value| value == "1")
}

/// Compares the file at `path` in the repository with `expected`, or rewrites it if [`should_write`] says so.
///
/// # Panics
/// The file is stale or missing, or cannot be written.
pub fn check_or_write(path: &str, expected: &str) {
    if should_write() {
        std::fs::write(project_path(path), expected).expect(path);
        return;
    }
    let actual = std::fs::read_to_string(project_path(path)).unwrap_or_default();
    if actual == expected {
        return;
    }
    // A page can have thousands of lines, so only the first difference is shown.
    let equal_lines = actual.lines().zip(expected.lines()).take_while(|(old, new)| old == new).count();
    let found = actual.lines().nth(equal_lines).unwrap_or_default();
    let wanted = expected.lines().nth(equal_lines).unwrap_or_default();
    let line_number = equal_lines + 1;
    panic!("{path}:{line_number} is stale; set FAIRLEAD_WRITE_DOCS=1 to update it\n- {found}\n+ {wanted}");
}
