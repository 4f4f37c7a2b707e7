#!/usr/bin/env bash
# Verifies built programs, packs each in every format, and writes the install script and SHA256SUMS beside the packages.
# SHA256SUMS covers all files of this version in the directory, so architectures can be added one at a time.
# Usage: dist.sh OUTPUT-DIRECTORY [PROGRAM…]
set -euo pipefail
output=$(realpath -m "${1:?usage: dist.sh OUTPUT-DIRECTORY [PROGRAM…]}")
shift
programs=()
for program in "$@"; do programs+=("$(realpath "$program")"); done
cd "$(dirname "$0")/../.."
version=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
mkdir -p "$output"
for program in "${programs[@]}"; do
  deploy/build/verify-release.sh "$program"
  # shellcheck source=program.sh
  . deploy/build/program.sh
  [ "$(run_program --version)" = "fairlead $version" ] || { echo "dist.sh: $program is not version $version" >&2; exit 1; }
  deploy/build/tarball.sh "$program" "$output"
  deb=$(deploy/build/deb.sh "$program" "$output")
  echo "$deb"
  deploy/build/rpm.sh "$deb" "$output"
  deploy/build/image.sh "$program" "$output"
  print_sbom "$version" > "$output/fairlead-$version-linux-$arch.cdx.json"
done
install -m 755 deploy/install.sh "$output/install.sh"
cd "$output"
sums=$(find . -maxdepth 1 -type f \( -name "fairlead[-_]$version-*" -o -name install.sh \) ! -name '*.sha256' -printf '%P\n' | LC_ALL=C sort | xargs sha256sum)
echo "$sums" > SHA256SUMS
echo "$output/SHA256SUMS"
