#!/usr/bin/env bash
# Runs a command as a named stage and prints its duration. Exits with the command's status.
# Usage: stage.sh NAME COMMAND [ARGUMENT…]
set -euo pipefail
name=${1:?usage: stage.sh NAME COMMAND [ARGUMENT…]}
shift
echo "==> $name"
status=0
"$@" || status=$?
result=passed
[ "$status" = 0 ] || result=FAILED
printf '<== %s %s in %d min %02d s\n' "$name" "$result" $((SECONDS / 60)) $((SECONDS % 60))
exit "$status"
