//! Reads the workspace's crates and source files for the other checks.

use crate::root;
use std::fs;
use std::path::{Path, PathBuf};

/// The directory of each of our crates.
pub const CRATES: &[&str] = &[
    "proto",
    "proto/kube",
    "proto/testkit",
    "server",
    "server/dns",
    "server/machine",
    "agent",
    "agent/plan",
    "cli",
    "cli/load",
    "jepsen",
];

/// A Rust source file.
pub struct Source {
    /// The path relative to the workspace root.
    pub path: String,
    pub text: String,
}

impl Source {
    /// Returns the numbered lines before the unit tests, without comments.
    pub fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = self.text.lines().take(self.lines_before_tests());
        lines.enumerate().map(|(index, line)| (index + 1, line.split("//").next().unwrap_or_default()))
    }

    /// Counts the lines before the first inline `#[cfg(test)]` module.
    pub fn lines_before_tests(&self) -> usize {
        let lines: Vec<&str> = self.text.lines().collect();
        let starts_tests = |index: &usize| {
            lines[*index].trim() == "#[cfg(test)]"
                && lines.get(index + 1).is_some_and(|next| next.contains("mod ") && next.ends_with('{'))
        };
        (0..lines.len()).find(starts_tests).unwrap_or(lines.len())
    }

    /// Returns true if the whole file is test code.
    pub fn is_test(&self) -> bool {
        ["/tests/", "/benches/", "/fixtures/"].iter().any(|directory| self.path.contains(directory))
            || self.path.ends_with("/tests.rs")
    }
}

/// Returns the source files of all crates.
pub fn sources() -> Vec<Source> {
    CRATES.iter().flat_map(|directory| crate_sources(directory)).collect()
}

/// Returns the source files of one crate, including its tests, examples and build script.
pub fn crate_sources(directory: &str) -> Vec<Source> {
    let directory = root().join(directory);
    let mut paths = Vec::new();
    for subdirectory in ["src", "tests", "examples", "benches"] {
        walk(&directory.join(subdirectory), &mut paths);
    }
    paths.extend(Some(directory.join("build.rs")).filter(|build| build.exists()));
    paths.sort();
    let read = |path: PathBuf| Source {
        text: fs::read_to_string(&path).unwrap(),
        path: path.strip_prefix(root()).unwrap().to_string_lossy().into_owned(),
    };
    paths.into_iter().map(read).collect()
}

fn walk(directory: &Path, paths: &mut Vec<PathBuf>) {
    let Ok(entries) = fs::read_dir(directory) else {
        return;
    };
    for path in entries.map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            walk(&path, paths);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            paths.push(path);
        }
    }
}

/// Fails with the complete list of violations, if there are any.
#[track_caller]
pub fn assert_none(violations: Vec<String>) {
    assert!(violations.is_empty(), "{} violations:\n{}", violations.len(), violations.join("\n"));
}

/// Returns true if `word` occurs in `text` other than as part of a longer identifier.
pub fn has_word(text: &str, word: &str) -> bool {
    let is_identifier = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(word).any(|(start, _)| {
        let before = text[..start].chars().next_back();
        let after = text[start + word.len()..].chars().next();
        !before.is_some_and(is_identifier) && (word.ends_with(':') || !after.is_some_and(is_identifier))
    })
}
