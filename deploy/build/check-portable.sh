#!/usr/bin/env bash
# Fails if a binary loads RocksDB from the build machine's cache, because it would not start on another host.
# Usage: check-portable.sh PROGRAM
set -euo pipefail
program=${1:?usage: check-portable.sh PROGRAM}
dynamic=$(readelf --dynamic "$program")
if [[ $dynamic == *librocksdb* ]]; then
  echo "$program links the prebuilt development RocksDB and cannot be distributed: build it with 'make build'" >&2
  exit 1
fi
