#!/usr/bin/env bash
# Unpacks packages of a Debian release, with all that they depend on, into the cache. Prints the directory, whose
# subdirectory `root` has the files. A cached copy is reused; delete the directory to fetch the current versions.
# apt verifies the archive's signature, with its own sources and state: nothing is installed and the system's apt is unchanged.
# Its subdirectory `status.d` has their control files. DEBIAN_MIRROR selects the archive, and DEBIAN_ARCH the architecture.
# Usage: unpack-suite.sh NAME SUITE PACKAGE…    for example: engines unstable docker.io podman
set -euo pipefail
[ $# -ge 3 ] || { sed -n 's/^# Usage/usage/p' "$0" >&2; exit 2; }
cache=$(realpath -m "${FAIRLEAD_CACHE:-$HOME/.cache/fairlead}/$1") suite=$2
shift 2
directory=$cache/$suite
mkdir -p "$cache"
exec 9> "$cache/$suite.lock"
flock 9
if [ ! -d "$directory/root" ]; then
  echo "unpack-suite.sh: fetching $* from Debian $suite into $directory" >&2
  work=$(mktemp -d "$cache/.fetch-XXXXXX")
  trap 'rm -rf "$work"' EXIT
  mkdir -p "$work"/{lists/partial,archives/partial,empty,result/status.d}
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
#clear APT::Architectures;
APT::Architecture "${DEBIAN_ARCH:-$(dpkg --print-architecture)}";
Acquire::Languages "none";
Acquire::Retries "3";
APT::Default-Release "";
APT::Sandbox::User "$(id -un)";
CONF
  apt-get -c "$work/apt.conf" -qq --error-on=any update >&2
  apt-get -c "$work/apt.conf" -qq install -y --download-only --no-install-recommends "$@" >&2
  for package in "$work"/archives/*.deb; do
    dpkg-deb -x "$package" "$work/result/root"
    dpkg-deb --field "$package" > "$work/result/status.d/$(dpkg-deb --field "$package" Package)"
  done
  rm -rf "$directory"
  mv "$work/result" "$directory"
fi
echo "$directory"
