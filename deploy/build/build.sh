#!/usr/bin/env bash
# Builds the fairlead binary.
# Usage: build.sh demo|dev|quick|release [CARGO-ARGUMENT…]
set -euo pipefail
cd "$(dirname "$0")/../.."
profile=${1:?usage: build.sh demo|dev|quick|release [CARGO-ARGUMENT…]}
shift
if [ "$profile" = demo ]; then
  # A first build is the longest wait of a new user, and the demo needs no speed.
  deploy/build/rocksdb.sh
  # Assertions and unwinding are much of unoptimized code. rustc's allocator is faster on huge pages.
  export CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=false CARGO_PROFILE_DEV_OVERFLOW_CHECKS=false CARGO_PROFILE_DEV_PANIC=abort
  export MALLOC_CONF=thp:always,metadata_thp:always
  CARGO_PROFILE_DEV_OPT_LEVEL=0 CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 \
    exec cargo build --locked --package fairlead --bin fairlead --no-default-features "$@"
elif [ "$profile" = quick ]; then
  deploy/build/rocksdb.sh
  exec cargo build --profile quick --locked --package fairlead --bin fairlead "$@"
elif [ "$profile" != dev ]; then
  if [ -z "${FAIRLEAD_COMMIT:-}" ] && [ -e .git ] && [ -n "$(git status --porcelain --untracked-files=no)" ]; then
    FAIRLEAD_COMMIT=$(git rev-parse --short=12 HEAD)-dirty
    export FAIRLEAD_COMMIT
  fi
  exec deploy/build/portable.sh cargo build --profile "$profile" --locked --package fairlead --bin fairlead "$@"
fi
deploy/build/rocksdb.sh
# Cargo enables the features of dev-dependencies only when a test is selected. Selecting the smallest one gives every
# crate the features that it has under `cargo test`, so the tests, the suites and Jepsen share one build.
exec cargo build --locked --workspace --bin fairlead --test tidy "$@"
