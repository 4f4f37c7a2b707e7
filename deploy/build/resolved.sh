#!/usr/bin/env bash
# Unpacks Debian's systemd-resolved into the cache and prints the directory. Installing it would replace /etc/resolv.conf.
# It needs libsystemd-shared in exactly its own version, so that is unpacked too. Usage: resolved.sh
set -euo pipefail
cache=$(realpath -m "${FAIRLEAD_CACHE:-$HOME/.cache/fairlead}/resolved")
mkdir -p "$cache"
exec 9> "$cache/lock"
flock 9
if [ ! -d "$cache/root" ]; then
  echo "resolved.sh: fetching systemd-resolved into $cache (it is not installed)" >&2
  work=$(mktemp -d "$cache/.fetch-XXXXXX")
  trap 'rm -rf "$work"' EXIT
  fetch() { (cd "$work" && apt-get -qq -o APT::Sandbox::User=root download systemd-resolved libsystemd-shared >&2); }
  fetch || { apt-get -qq update >&2 && fetch; }
  for package in "$work"/*.deb; do dpkg-deb -x "$package" "$work/root"; done
  mv "$work/root" "$cache/root"
fi
echo "$cache/root"
