#!/usr/bin/env bash
# Packs a program that is built already into a Debian package, with manual pages, completions and a bill of materials. Needs no
# root. The same program and sources make the same bytes.
# Usage: deb.sh PROGRAM OUTPUT [VERSION]    a `fairlead`; the folder of the package, whose path is printed; its version as Debian's,
# by default Cargo.toml's with -1
# DEVELOPMENT=1, for tests: accepts a program that loads RocksDB from elsewhere, declares no libraries for it and compresses little.
set -euo pipefail
cd "$(dirname "$0")/../.."
program=$1 output=$2
[ -x "$program" ] || { echo "deb.sh: there is no program $program: build it first (make build)" >&2; exit 1; }
[ -n "${DEVELOPMENT:-}" ] || deploy/build/check-portable.sh "$program"
version=${3:-$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)-1}
. deploy/build/program.sh
architecture=$debian_arch maintainer="Fairlead maintainers <${DEBEMAIL:-maintainers@fairlead.invalid}>"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022
made=$work/made root=$work/root
mkdir -p "$made/completion" "$root/DEBIAN" "$work/debian"

strip_program "$made/fairlead"
run_program man "$made/man1"
run_program completion bash > "$made/completion/fairlead"
run_program completion zsh > "$made/completion/_fairlead"
run_program completion fish > "$made/completion/fairlead.fish"
print_sbom "${version%-*}" > "$made/sbom.cdx.json"
cat > "$made/changelog" <<EOF
fairlead ($version) stable; urgency=medium

  * What changed is in changelog.gz beside this file.

 -- $maintainer  $(LC_ALL=C date -u -R -d "@$SOURCE_DATE_EPOCH")
EOF

while read -r source place mode; do
  case $source in
    '' | '#'*) continue ;;
    %*) source=$made/${source#%} ;;
  esac
  install -D -m "$mode" "$source" "$root/$place"
done < deploy/package/files
install -D -m 644 -t "$root/usr/share/man/man1" "$made"/man1/*.1
# As Debian has it: manuals and changelogs always, other documents where they are long.
gzip -9n "$root"/usr/share/man/man1/*.1 "$root"/usr/share/doc/fairlead/{changelog,changelog.Debian,README.md,CHECKS.md,sbom.cdx.json}

# dpkg-shlibdeps looks for a source package around it.
touch "$work/debian/control"
libraries=libc6 compression=(-Zgzip -z1)
[ -n "${DEVELOPMENT:-}" ] || compression=(-Zxz)
! is_self_contained || libraries="libc6 (>= $(required_glibc))"
[ -n "${DEVELOPMENT:-}" ] || is_self_contained || libraries=$(cd "$work" && dpkg-shlibdeps -O "$root/usr/bin/fairlead" 2> "$work/said" | sed -n 's/^shlibs:Depends=//p')
[ -n "$libraries" ] || { cat "$work/said" >&2; echo "deb.sh: which libraries it needs can't be told" >&2; exit 1; }
sed -e "s/@VERSION@/$version/; s/@ARCHITECTURE@/$architecture/; s/@SIZE@/$(du -sk "$root" | cut -f1)/" \
  -e "s/@SHARED_LIBRARIES@/$libraries/; s/@MAINTAINER@/$maintainer/" deploy/package/control > "$root/DEBIAN/control"
install -m 755 -t "$root/DEBIAN" deploy/package/{preinst,postinst,prerm,postrm}
(cd "$root" && find usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum) > "$root/DEBIAN/md5sums"
find "$root" -print0 | xargs -0 touch --no-dereference --date="@$SOURCE_DATE_EPOCH"
mkdir -p "$output"
file=$(realpath "$output")/fairlead_${version}_$architecture.deb
dpkg-deb --root-owner-group "${compression[@]}" --build "$root" "$file" > /dev/null
echo "$file"
