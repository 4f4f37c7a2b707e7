//! Fuzz targets for the parsers of external input. Each target checks properties against its corpus and, if
//! `FUZZ_SECONDS` is set, against mutations of it. See README.md.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

mod bodies;
mod dns_and_tokens;
mod fixtures;
mod patches;
mod requests;
mod rest_api;
mod server_side_apply;
#[path = "../it/stub_peer_api.rs"]
mod stub_peer_api;
mod wire;

use fairlead_testkit::fuzz::{driver, mutate, tree};
