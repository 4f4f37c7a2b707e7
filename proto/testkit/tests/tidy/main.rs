//! Checks of the repository itself: its source files, documents and set-up scripts.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

mod dependencies;
mod documents;
mod endpoint_flags;
mod help_examples;
mod install;
mod makefile;
mod mistakes;
mod setup;
mod sources;
mod workspace;

/// Returns the top directory of the repository.
fn root() -> std::path::PathBuf {
    std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}
