//! Fixtures that the tests of several crates share. This crate is a dev-dependency only.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

pub mod bus;
pub mod fuzz;
pub mod generated;
pub mod namespace;
pub mod net;
mod ports;
pub mod process;

pub use ports::free_port;

/// Returns the full name of the running test, for tests that start themselves again with `--exact`.
///
/// Call it on the test's own thread, which the test harness names after the test.
pub fn current_test_name() -> String {
    let name = std::thread::current().name().unwrap_or("main").to_owned();
    assert_ne!(name, "main", "not called on a test's thread");
    name
}

/// Reads a file by its path in the repository. With `include_str!`, a change to it would compile the test again.
///
/// # Panics
/// The file cannot be read.
#[must_use]
pub fn read_project_file(path: &str) -> String {
    std::fs::read_to_string(project_path(path)).expect(path)
}

fn project_path(path: &str) -> std::path::PathBuf {
    std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}
