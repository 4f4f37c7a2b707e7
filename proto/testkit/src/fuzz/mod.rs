//! A mutation fuzzer for stable Rust. `server/tests/fuzz/README.md` explains how to run it.

pub mod driver;
pub mod mutate;
pub mod tree;
