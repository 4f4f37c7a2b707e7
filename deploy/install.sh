#!/bin/sh
# Installs the fairlead binary from the files of a release, after verifying its checksum. It starts nothing.
set -eu
umask 022

usage() {
  cat << 'TEXT'
usage: install.sh [--bin-dir DIRECTORY] SOURCE

SOURCE is a directory, or an http(s) URL of one, with SHA256SUMS and the tarballs of a release.
The binary goes to /usr/local/bin, or replaces one in /usr/bin, unless --bin-dir names another directory.
Units that 'fairlead init' or 'fairlead join' installed are replaced by those of the release.
TEXT
}

fail() {
  echo "install.sh: $*" >&2
  exit 1
}

has() { command -v "$1" > /dev/null; }

# Copies the file $1 of the release into the working directory.
fetch() {
  case $source in
    http://* | https://*)
      if has curl; then
        # A redirect may not lead from HTTPS to HTTP.
        curl --fail --silent --show-error --location --globoff --proto-redir "=https,${source%%:*}" --connect-timeout 30 \
          --speed-limit 1 --speed-time 60 --output "$work/$1" "$source/$1"
      elif has wget; then
        # BusyBox's wget can crash on a timeout option.
        wget -q -O "$work/$1" "$source/$1"
      else
        fail "curl or wget is needed to download from $source"
      fi
      ;;
    *) cp -- "$source/$1" "$work/$1" ;;
  esac || fail "cannot get $source/$1"
}

refuse_packaged_binary() {
  if has dpkg-query && dpkg-query --search "$1" > /dev/null 2>&1 || { has rpm && rpm -qf "$1" > /dev/null 2>&1; }; then
    fail "$1 belongs to a package; upgrade that package instead"
  fi
}

# The first line of each file that 'fairlead init' or 'fairlead join' has installed in /etc.
header='# Written by fairlead init or join, which may write it again.'

# Prints the program that the agent's unit in the directory $1 runs.
program_of() {
  sed -n 's|^ExecStart=\([^ ]*fairlead\) .*|\1|p' "$1/systemd/system/fairlead-agent.service" 2> /dev/null
}

# Prints the directory with the unit files that run the binary in $bin_dir, if they are installed.
find_units() {
  if [ "$(head -n 1 /etc/systemd/system/fairlead-agent.service 2> /dev/null)" = "$header" ] &&
    [ "$(readlink -f "$(program_of /etc)")" = "$bin_dir/fairlead" ]; then
    echo /etc
    return 0
  fi
  lib=${bin_dir%/*}/lib
  if [ "$(readlink -f /usr/bin/fairlead)" = "$bin_dir/fairlead" ]; then
    lib=/usr/lib
  else
    # This host's own units run another binary.
    case $(readlink -f "$lib") in /lib | /usr/lib) return 0 ;; esac
  fi
  [ ! -e "$lib/systemd/system/fairlead-agent.service" ] || echo "$lib"
}

# Installs the unpacked unit files into the directory $1, as an upgrade of the package would.
replace_units() {
  program=$(program_of "$1") || return
  for file in "$units"/*; do
    case $file in
      *.service | *.path | *.socket) path=$1/systemd/system/${file##*/} ;;
      *.sysusers | *.tmpfiles) path=$1/${file##*.}.d/fairlead.conf ;;
      *) continue ;;
    esac
    if [ "$1" = /etc ]; then
      # A file without the header is the administrator's.
      [ ! -e "$path" ] || [ "$(head -n 1 "$path")" = "$header" ] || continue
      { echo "$header" && sed "s|/usr/bin/fairlead|$program|g" "$file"; } > "$work/unit" || return
      file=$work/unit
    fi
    new=$path.new
    install -D -m 644 "$file" "$new" && sync "$new" && mv -f "$new" "$path" || return
  done
  case $1 in /etc | /usr/lib) [ -d /run/systemd/system ] || return 0 ;; *) return 0 ;; esac
  systemd-sysusers fairlead.conf && systemd-tmpfiles --create fairlead.conf && systemctl daemon-reload
}

main() {
  bin_dir=/usr/local/bin source="" work="" new=""
  if [ -f /usr/bin/fairlead ] && [ ! -L /usr/bin/fairlead ]; then bin_dir=/usr/bin; fi
  while [ $# -gt 0 ]; do
    case $1 in
      -h | --help) usage && exit ;;
      --bin-dir)
        [ -n "${2:-}" ] || fail "--bin-dir needs a directory"
        bin_dir=$2
        shift
        ;;
      -*) fail "unknown option $1; see --help" ;;
      *)
        [ -z "$source" ] || fail "only one SOURCE is allowed"
        source=$1
        ;;
    esac
    shift
  done
  [ -n "$source" ] || { usage >&2 && exit 2; }
  [ "$source" = / ] || source=${source%/}
  case "$(uname -s) $(uname -m)" in
    "Linux x86_64") arch=x86_64 ;;
    "Linux aarch64" | "Linux arm64") arch=aarch64 ;;
    *) fail "there is no build for $(uname -s) on $(uname -m)" ;;
  esac
  mkdir -p -- "$bin_dir" 2> /dev/null || true
  [ -w "$bin_dir" ] || fail "cannot write to $bin_dir; run as root, or pass --bin-dir"
  # Package managers know /usr/bin, to which /bin may be a link.
  bin_dir=$(CDPATH='' cd -P -- "$bin_dir" && pwd)
  [ ! -d "$bin_dir/fairlead" ] || fail "$bin_dir/fairlead is a directory"
  refuse_packaged_binary "$bin_dir/fairlead"

  trap 'rm -rf "$work" "$new"' EXIT
  trap 'exit 1' HUP INT TERM
  work=$(mktemp -d)
  fetch SHA256SUMS
  tr -d '\r' < "$work/SHA256SUMS" | grep -E "^[0-9a-f]{64} [ *]fairlead-[0-9A-Za-z.+-]+-linux-$arch\.tar\.gz$" > "$work/sum" ||
    fail "$source/SHA256SUMS lists no tarball for $arch"
  [ "$(wc -l < "$work/sum")" -eq 1 ] || fail "$source/SHA256SUMS lists several tarballs for $arch"
  tarball=$(cut -c 67- "$work/sum")
  fetch "$tarball"
  has sha256sum || fail "sha256sum is needed to verify $tarball"
  [ "$(sha256sum < "$work/$tarball" | cut -c -64)" = "$(cut -c -64 "$work/sum")" ] ||
    fail "$tarball does not match its checksum in SHA256SUMS; nothing was installed"

  # Next to its destination, so that the rename is atomic and works while the old binary runs.
  new=$(mktemp "$bin_dir/.fairlead.XXXXXX")
  tar -xzOf - "${tarball%.tar.gz}/fairlead" < "$work/$tarball" > "$new" || fail "cannot unpack $tarball into $bin_dir"
  chmod 755 "$new"
  version=$("$new" --version) || version=""
  [ "${version%% *}" = fairlead ] ||
    fail "the binary does not run here; it needs a 64-bit glibc 2.28 or later, and a directory without noexec. Nothing was installed."
  lib=$(find_units) units=$work/${tarball%.tar.gz}/deploy/systemd
  [ -z "$lib" ] || tar -xzf - -C "$work" "${units#"$work"/}" < "$work/$tarball" || fail "cannot unpack the units in $tarball"
  sync "$new"
  mv -f "$new" "$bin_dir/fairlead"
  if has restorecon; then restorecon "$bin_dir/fairlead" || true; fi
  echo "Installed $version as $bin_dir/fairlead."
  if [ -n "$lib" ]; then
    replace_units "$lib" || fail "cannot update the units in $lib; run this script again before you restart them"
    echo "Updated the units in $lib/systemd/system."
  fi
  if [ "$arch" = x86_64 ] && ! grep -qw sse4_2 /proc/cpuinfo; then
    echo "Warning: a server needs an x86-64-v2 CPU, and this one lacks SSE 4.2. In a virtual machine, change the CPU type." >&2
  fi
  if has fairlead && ! cmp -s "$(command -v fairlead)" "$bin_dir/fairlead"; then
    echo "Warning: your PATH finds another binary first, $(command -v fairlead)." >&2
  fi
  program=$(program_of /etc || echo /usr/bin/fairlead)
  if [ -e "$program" ] && ! cmp -s "$program" "$bin_dir/fairlead"; then
    echo "Warning: the systemd units run $program, which is another binary." >&2
  else
    echo "Create a cluster with 'fairlead init', or restart the units of an existing one to run this version."
  fi
}

# Last, so that a partial download of this script does nothing.
main "$@"
