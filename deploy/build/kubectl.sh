#!/usr/bin/env bash
# Fetches two kubectl, conda-forge's and Debian's old one, into a folder of the cache, beside whatever this machine has; and says
# where they are. Usage: kubectl.sh    prints the folder, which then holds 1.34/kubectl and 1.20/kubectl
set -euo pipefail
folder=${FAIRLEAD_CACHE:-$HOME/.cache/fairlead}/kubectl
mkdir -p "$folder"
work=$(mktemp -d "$folder/.fetch-XXXXXX")
trap 'rm -rf "$work"' EXIT
if [ ! -x "$folder/1.34/kubectl" ]; then
  prefix=$("$(dirname "$(realpath "$0")")/conda.sh" kubectl)
  mkdir -p "$folder/1.34"
  ln -sf "$prefix/bin/kubectl" "$folder/1.34/kubectl"
fi
if [ ! -x "$folder/1.20/kubectl" ]; then
  echo "kubectl.sh: fetching Debian's kubectl (package kubernetes-client; it is not installed)" >&2
  fetch() { (cd "$work" && apt-get -qq -o APT::Sandbox::User=root download kubernetes-client > /dev/null); }
  fetch || { apt-get -qq update && fetch; }
  dpkg-deb -x "$work"/kubernetes-client_*.deb "$work/old"
  install -D -m 755 "$work/old/usr/bin/kubectl" "$folder/1.20/kubectl"
fi
echo "$folder"
