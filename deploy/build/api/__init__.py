"""Reads the workspace's Rust API from rustdoc's JSON output. Run it through deploy/build/api.sh."""
