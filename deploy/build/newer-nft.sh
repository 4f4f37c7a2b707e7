#!/usr/bin/env bash
# Unpacks nft, iptables and their libraries from another Debian release into the cache, and prints a directory to put first in PATH.
# Usage: newer-nft.sh SUITE    for example trixie or unstable
set -euo pipefail
directory=$("$(dirname "$0")/unpack-suite.sh" packet-tools "${1:?usage: newer-nft.sh SUITE}" nftables iptables)
if [ ! -x "$directory/bin/nft" ]; then
  loader=$(cd "$directory" && find root -path '*-linux-gnu/ld-linux*' -print -quit)
  libraries=root/usr/lib/$(basename "${loader%/*}")
  mkdir -p "$directory/bin"
  # The release's own loader and C library run it, since the system's may be too old.
  for name in {iptables,ip6tables}{,-nft,-legacy}{,-save,-restore} nft; do
    program=$name
    [ -e "$directory/root/usr/sbin/$name" ] || program=${name/tables/tables-nft}
    cat > "$directory/bin/$name" << WRAPPER
#!/bin/sh
top=\${0%/*}/..
export XTABLES_LIBDIR="\$top/$libraries/xtables"
exec "\$top/$loader" --library-path "\$top/${loader%/*}:\$top/$libraries" "\$top/root/usr/sbin/$program" "\$@"
WRAPPER
    chmod 755 "$directory/bin/$name"
  done
  "$directory/bin/nft" --version >&2
fi
echo "$directory/bin"
