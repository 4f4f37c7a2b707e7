#!/usr/bin/env bash
# Runs the workspace's tests with cargo-nextest, or with `cargo test` where that can't be had. The last line counts them.
# Usage: test.sh [all|unit|integration] [ARGUMENT…]    unit: those of `make check`; integration: all others.
# FILTER, a nextest filterset, narrows the selection. SHORT=1 makes nextest leave out the tests in slow-tests.txt.
set -euo pipefail
cd "$(dirname "$0")/../.."
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}
export RUSTC_WRAPPER=${RUSTC_WRAPPER-$PWD/deploy/build/rustc-wrapper.sh}
# The unit tests of Jepsen's disk mount a file system, and some of the agent's write rules or conntrack entries. They need root.
unit='(kind(lib) or kind(bin) or binary(tidy)) and not test(/^(disk|kernel::keeper|kernel::linux::conntrack::socket|host::half_closed|services::reset::gate)::tests::/)'
# Not tests: other tests start these as subprocesses.
targets=() skip=(--skip subprocess_serves_disk --skip subprocess_appends_until_killed --skip mounts_and_waits) tier="all()"
case ${1:-} in
  all) shift ;;
  unit) shift; targets=(--lib --bins --test tidy) skip+=(--skip disk::tests:: --skip kernel::keeper::tests:: --skip conntrack::socket::tests:: --skip half_closed::tests:: --skip reset::gate::tests::) tier=$unit ;;
  integration) shift; tier="not ($unit)" ;;
esac
# Integration tests spend about half of their time waiting, so more of them run at once than there are CPUs.
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(($(nproc) + 2))}
if prefix=$(deploy/build/conda.sh cargo-nextest); then PATH=$prefix/bin:$PATH; fi
if command -v cargo-nextest > /dev/null; then
  if [ -n "${SHORT:-}" ]; then
    slow=$(grep -vE '^(#|$)' deploy/build/slow-tests.txt | paste -sd '|')
    tier="($tier) and not ($slow)"
    echo "test.sh: SHORT leaves out the tests in deploy/build/slow-tests.txt" >&2
    # Each simulated cluster keeps a CPU busy for half a minute.
    export SIMULATIONS=${SIMULATIONS:-2}
  fi
  # Without a selection, cargo would also build the examples, which only the benchmarks run.
  exec cargo-nextest nextest run --workspace --locked "${targets[@]:---tests}" -E "($tier) and (${FILTER:-all()})" "$@"
fi
[ -z "${FILTER:-}" ] || { echo "test.sh: FILTER needs cargo-nextest: install it" >&2; exit 1; }
echo "test.sh: cargo-nextest is not available: using cargo test" >&2
log=$(mktemp)
trap 'rm -f "$log"' EXIT
status=0
cargo test --workspace --locked --no-fail-fast "${targets[@]}" "$@" -- "${skip[@]}" 2>&1 | tee "$log" || status=$?
awk '/^test result:/ {for (i = 1; i < NF; i++) {if ($(i + 1) == "passed;") p += $i; if ($(i + 1) == "failed;") f += $i}}
  END {printf "Summary: %d tests run: %d passed, %d failed\n", p + f, p, f}' "$log"
exit "$status"
