#!/usr/bin/env bash
# Prints the verdict on the first page of `fairlead ui`.
set -euo pipefail
work=$(mktemp -d)
fairlead ui --no-open > "$work/output" 2>&1 &
trap 'kill $!; rm -r "$work"' EXIT
for _ in $(seq 50); do
  url=$(grep -o -m 1 'http://[^ ]*' "$work/output") && break
  sleep 0.1
done
curl --silent --location --cookie-jar "$work/cookies" "$url" > /dev/null
curl --silent --cookie "$work/cookies" "${url%%\?*}" | grep -o 'id="verdict"><strong>[^<]*' | sed 's/.*>//'
