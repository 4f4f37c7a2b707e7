#!/usr/bin/env bash
# Packs a built binary, the systemd units and the manual into a release tarball with a checksum file, and prints its
# path. The same binary and sources give the same bytes.
# Usage: tarball.sh PROGRAM OUTPUT-DIRECTORY
# DEVELOPMENT=1, for tests: accepts a program that loads RocksDB from elsewhere.
set -euo pipefail
usage="usage: tarball.sh PROGRAM OUTPUT-DIRECTORY"
program=$(realpath -m "${1:?$usage}") output=$(realpath -m "${2:?$usage}")
cd "$(dirname "$0")/../.."
[ -x "$program" ] || { echo "tarball.sh: $program does not exist: run 'make build'" >&2; exit 1; }
[ -n "${DEVELOPMENT:-}" ] || deploy/build/check-portable.sh "$program"
# shellcheck source=program.sh
. deploy/build/program.sh
version=$(run_program --version)
version=${version##* }
name=fairlead-$version-linux-$arch
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work/$name" "$output"
strip_program "$work/$name/fairlead"
print_sbom "$version" > "$work/$name/sbom.cdx.json"
cp -r --parents LICENSE README.md CHANGELOG.md SECURITY.md docs deploy/{README.md,examples,observability,systemd} "$work/$name"
tar --create --directory "$work" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner \
  --mode=u=rwX,go=rX "$name" | gzip -9n > "$output/$name.tar.gz"
(cd "$output" && sha256sum "$name.tar.gz" > "$name.tar.gz.sha256")
echo "$output/$name.tar.gz"
