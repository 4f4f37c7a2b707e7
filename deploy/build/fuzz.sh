#!/usr/bin/env bash
# Runs every fuzz target for so many seconds, one after another, and prints what each did.
set -euo pipefail
cd "$(dirname "$0")/../.."
export FUZZ_SECONDS="${1:?seconds for each target}"
status=0
for target in "fairlead-server --test fuzz" "fairlead-agent --test fuzz" "fairlead-agent --lib inbound::tests::any_listing" \
  "fairlead --bins client::fuzz"; do
  # shellcheck disable=SC2086 # words of a command
  cargo test --locked --package $target -- --nocapture --test-threads 1 | grep -E '^(fuzz|test result|.*panicked)|property' || status=1
done
exit "$status"
