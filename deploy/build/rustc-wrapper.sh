#!/usr/bin/env bash
# Runs rustc for test.sh, and turns optimization off for the tests of some packages.
# Usage: RUSTC_WRAPPER=rustc-wrapper.sh cargo …
#
# Unit tests compile their whole crate a second time. For these packages, optimizing that copy takes minutes longer than it
# saves. Their libraries must stay optimized for the servers that tests start, and a Cargo profile cannot tell the two apart.
set -euo pipefail
case ${CARGO_PKG_NAME:-} in
  fairlead-kube | fairlead-proto | fairlead-server | fairlead-server-dns)
    # The last optimization level on the command line wins.
    if [[ " $* " == *" --test "* ]]; then exec "$@" -C opt-level=0; fi
    ;;
esac
exec "$@"
