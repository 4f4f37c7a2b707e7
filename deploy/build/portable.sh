#!/usr/bin/env bash
# Runs a cargo command so that its programs start on any x86-64 Linux with glibc 2.28: they are linked against that glibc, and
# contain RocksDB, libstdc++ and libgcc. Releases and benchmarks are built this way.
# Usage: portable.sh COMMAND…
#
# On another architecture, or with FAIRLEAD_TOOLCHAIN=system, the machine's compiler is used, and the program needs that
# machine's libraries.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
if [ "$(uname -m)" != x86_64 ] || [ "${FAIRLEAD_TOOLCHAIN:-}" = system ]; then
  exec "$here/rocksdb.sh" source "$@"
fi
prefix=$("$here/conda.sh" gcc-x86_64) || {
  echo "portable.sh: the compiler is not available. FAIRLEAD_TOOLCHAIN=system builds for this machine only." >&2
  exit 1
}
tools=$prefix/bin/x86_64-conda-linux-gnu

if [ ! -f "$prefix/static/libgcc_s.a" ]; then
  # This GCC would write its own directory into every program as RPATH.
  sed -i 's|%{!static:-rpath [^}]*}||' "$prefix"/lib/gcc/*/*/specs
  # Crates ask for these libraries by name, so -static-libstdc++ has no effect. The linker finds the archives here first.
  mkdir -p "$prefix/static"
  ln -sf "$("$tools-g++" -print-file-name=libstdc++.a)" "$prefix/static/"
  echo 'INPUT(-lgcc_eh -lgcc)' > "$prefix/static/libgcc_s.a"
fi

suffix=x86_64_unknown_linux_gnu
export "CC_$suffix=$tools-gcc" "CXX_$suffix=$tools-g++" "AR_$suffix=$tools-ar" "CARGO_TARGET_${suffix^^}_LINKER=$tools-gcc"
export RUSTFLAGS="${RUSTFLAGS:+$RUSTFLAGS }-L native=$prefix/static"
FAIRLEAD_COMPILER=gcc$("$tools-gcc" -dumpversion)-glibc2.28
export FAIRLEAD_COMPILER
exec "$here/rocksdb.sh" source "$@"
