#!/usr/bin/env bash
# Unpacks Debian packages into the cache and prints the directory. Installing them would change this machine's resolver or
# mail set-up. Their dependencies are unpacked too, unless they are installed. Usage: unpack.sh PACKAGE…
set -euo pipefail
cache=$(realpath -m "${FAIRLEAD_CACHE:-$HOME/.cache/fairlead}/unpacked/$(IFS=+ && echo "$*")")
mkdir -p "$cache"
exec 9> "$cache/lock"
flock 9
if [ ! -d "$cache/root" ]; then
  echo "unpack.sh: fetching $* into $cache (nothing is installed)" >&2
  work=$(mktemp -d "$cache/.fetch-XXXXXX")
  trap 'rm -rf "$work"' EXIT
  fetch() {
    local simulation missing
    simulation=$(apt-get --simulate --no-install-recommends install "$@") || return
    # An installed package has its version in brackets after its name.
    mapfile -t missing < <(awk '$1 == "Inst" && $3 !~ /^\[/ {print $2}' <<< "$simulation")
    (cd "$work" && apt-get -qq -o APT::Sandbox::User=root download "$@" "${missing[@]}" >&2)
  }
  fetch "$@" || { apt-get -qq update >&2 && fetch "$@"; }
  for package in "$work"/*.deb; do dpkg-deb -x "$package" "$work/root"; done
  mv "$work/root" "$cache/root"
fi
echo "$cache/root"
