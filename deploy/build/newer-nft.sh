#!/usr/bin/env bash
# Unpacks nft and its libraries from another Debian release into the cache, and prints a directory to put first in PATH.
# apt verifies the archive's signature, with its own sources and state: nothing is installed and the system's apt is unchanged.
# A cached copy is reused; delete $FAIRLEAD_CACHE/nft to fetch the current version. DEBIAN_MIRROR selects the archive.
# Usage: newer-nft.sh SUITE    for example trixie or unstable
set -euo pipefail
suite=${1:?usage: newer-nft.sh SUITE}
cache=$(realpath -m "${FAIRLEAD_CACHE:-$HOME/.cache/fairlead}/nft")
directory=$cache/$suite
mkdir -p "$cache"
exec 9> "$cache/$suite.lock"
flock 9
if [ ! -x "$directory/bin/nft" ]; then
  echo "newer-nft.sh: fetching nft from Debian $suite into $directory" >&2
  work=$(mktemp -d "$cache/.fetch-XXXXXX")
  trap 'rm -rf "$work"' EXIT
  mkdir -p "$work"/{lists/partial,archives/partial,empty,result/bin}
  : > "$work/status"
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] ${DEBIAN_MIRROR:-http://deb.debian.org/debian} $suite main" \
    > "$work/sources.list"
  # Proxy settings are kept. Hooks are not, because they act on the system's package cache.
  cat > "$work/apt.conf" << CONF
#clear APT::Update::Pre-Invoke;
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
#clear Acquire::IndexTargets::deb::DEP-11;
Dir::Etc { SourceList "$work/sources.list"; SourceParts "$work/empty"; Preferences "$work/status"; PreferencesParts "$work/empty"; };
Dir::State "$work";
Dir::State::status "$work/status";
Dir::Cache "$work";
Dir::Log "$work";
Acquire::Languages "none";
Acquire::Retries "3";
APT::Default-Release "";
APT::Sandbox::User "$(id -un)";
CONF
  apt-get -c "$work/apt.conf" -qq --error-on=any update >&2
  apt-get -c "$work/apt.conf" -qq install -y --download-only --no-install-recommends nftables >&2
  for package in "$work"/archives/*.deb; do dpkg-deb -x "$package" "$work/result/root"; done
  loader=$(cd "$work/result" && find root/usr/lib -type f -name 'ld-linux*' -print -quit)
  # The release's own loader and C library run it, since the system's may be too old.
  cat > "$work/result/bin/nft" << WRAPPER
#!/bin/sh
top=\${0%/*}/..
exec "\$top/$loader" --library-path "\$top/${loader%/*}" "\$top/root/usr/sbin/nft" "\$@"
WRAPPER
  chmod 755 "$work/result/bin/nft"
  "$work/result/bin/nft" --version >&2
  rm -rf "$directory"
  mv "$work/result" "$directory"
fi
echo "$directory/bin"
