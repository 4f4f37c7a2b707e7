//! Fuzz targets for whatever reads bytes from outside: laws, and inputs that are mutated for some seconds each. See README.md.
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
