//! Integration tests of servers that run in the test process.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

mod cluster;
mod crash;
mod stub_peer_api;
mod three_servers;
