# shellcheck shell=bash
# Sourced by the scripts that pack a built `fairlead`, which may be for another architecture. They set `program` first and
# run in the top directory. Sets `arch` (as uname prints it), `debian_arch` and SOURCE_DATE_EPOCH.

# shellcheck disable=SC2034,SC2154
case $(LC_ALL=C readelf --file-header "$program" | sed -n 's/^ *Machine: *//p') in
  *X86-64) arch=x86_64 debian_arch=amd64 ;;
  AArch64) arch=aarch64 debian_arch=arm64 ;;
  *) echo "$program is not a program for x86-64 or arm64" >&2; exit 1 ;;
esac
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2> /dev/null || stat -c %Y CHANGELOG.md)}
export SOURCE_DATE_EPOCH

# The command that runs the program on the oldest glibc that it supports, under emulation if necessary.
on_oldest_glibc=()
find_oldest_glibc() {
  local sysroot
  sysroot=$(deploy/build/conda.sh "gcc-$arch")/$arch-conda-linux-gnu/sysroot
  [ "$arch" = "$(uname -m)" ] || on_oldest_glibc=("qemu-$arch-static")
  on_oldest_glibc+=("$sysroot"/lib64/ld-linux-*.so.? --inhibit-cache --library-path "$sysroot/lib64")
}

strip="strip"
if [ "$arch" != "$(uname -m)" ]; then
  find_oldest_glibc
  strip=$(deploy/build/conda.sh "gcc-$arch")/bin/$arch-conda-linux-gnu-strip
fi

run_program() {
  if [ "$arch" = "$(uname -m)" ]; then "$program" "$@"; else "${on_oldest_glibc[@]}" "$program" "$@"; fi
}

strip_program() { "$strip" --strip-unneeded -o "$1" "$program"; }

needed_libraries() { LC_ALL=C readelf --dynamic "$program" | sed -n 's/.*(NEEDED).*\[\(.*\)\]/\1/p'; }

# Succeeds if the program loads nothing but glibc.
is_self_contained() {
  [ "$(needed_libraries | grep -cvE '^(ld-linux.*|lib(c|dl|m|pthread|rt|util))\.so\.[0-9]$')" = 0 ]
}

required_glibc() { readelf --version-info "$program" | grep -oP 'GLIBC_\K[0-9.]+' | sort -V | tail -n 1; }

# Prints the bill of materials for a version.
print_sbom() {
  local gcc=()
  # The newest compiler that left its name built the runtime libraries. The older one built glibc's start-up code.
  if is_self_contained; then
    gcc=("$(readelf --string-dump=.comment "$program" | grep -oP 'GCC: \(.*\) \K[0-9.]+' | sort -V | tail -n 1)")
  fi
  deploy/build/sbom.py "$1" "$arch-unknown-linux-gnu" "${gcc[@]}"
}
