//! Fuzz targets for the parsers of external input. Each target checks properties against its corpus and, if
//! `FUZZ_SECONDS` is set, against mutations of it. See README.md.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

mod applies;
mod bodies;
mod face;
mod others;
mod patches;
mod requests;
#[path = "../it/silent.rs"]
mod silent;
mod wire;
mod world;

use fairlead_testkit::fuzz::{driver, mutate, tree};
