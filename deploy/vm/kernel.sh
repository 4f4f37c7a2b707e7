#!/usr/bin/env bash
# Unpacks the user-mode kernel into the cache. Prints the directory that has `linux.uml` and `modules`.
# It is Debian 13's, which starts programs about twice as fast as Debian 12's.
set -euo pipefail
cd "$("$(dirname "$0")/../build/unpack-suite.sh" uml trixie user-mode-linux)"
exec 9> lock
flock 9
if [ ! -e linux.uml ]; then
  ln -sfn root/usr/lib/uml/modules modules
  # It needs the C library of its own release.
  libraries=$PWD/root/usr/lib/x86_64-linux-gnu
  patchelf --set-interpreter "$libraries/ld-linux-x86-64.so.2" --set-rpath "$libraries" --output partial root/usr/bin/linux.uml
  mv partial linux.uml
fi
pwd
