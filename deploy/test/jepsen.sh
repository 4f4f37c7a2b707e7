#!/usr/bin/env bash
# Runs one Jepsen scenario briefly, with a fixed seed and the development build of the harness.
# Usage: jepsen.sh FAIRLEAD SCENARIO    SEED overrides the seed, and STORE the directory of the run.
set -euo pipefail
program=$(realpath "${1:?usage: jepsen.sh FAIRLEAD SCENARIO}")
scenario=${2:?usage: jepsen.sh FAIRLEAD SCENARIO}
cd "$(dirname "$0")/../.."
kubectl=$(deploy/build/kubectl.sh)/1.34/kubectl
development=${CARGO_TARGET_DIR:-target}/debug
# The points at which a server crashes by itself exist only with debug assertions.
[ "$scenario" != crash ] || program=$development/fairlead
exec "$development/fairlead-jepsen" run "$scenario" --fairlead "$program" --kubectl "$kubectl" \
  --seconds 16 --seed "${SEED:-2}" --store "${STORE:-store}"
