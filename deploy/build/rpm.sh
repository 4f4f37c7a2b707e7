#!/usr/bin/env bash
# Packs the files of a Debian package from deb.sh into an RPM, and prints its path. The same package gives the same bytes.
# Usage: rpm.sh DEB OUTPUT-DIRECTORY
set -euo pipefail
usage="usage: rpm.sh DEB OUTPUT-DIRECTORY"
deb=$(realpath "${1:?$usage}") output=$(realpath -m "${2:?$usage}")
cd "$(dirname "$0")/../.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022
dpkg-deb --extract "$deb" "$work/root"
program=$work/root/usr/bin/fairlead
# shellcheck source=program.sh
. deploy/build/program.sh
version=$(dpkg-deb --field "$deb" Version)

share=$work/root/usr/share
mv "$share/zsh/vendor-completions" "$share/zsh/site-functions"
rm -r "$share/doc/fairlead/changelog.Debian.gz" "$share/lintian"
install -D -m 644 -t "$share/licenses/fairlead" LICENSE
rpmbuild --quiet -bb --target "$arch-linux" -D "_topdir $work" -D "_dbpath $work/db" -D "_tmppath $work" -D "files_root $work/root" \
  -D "package_version ${version%-*}" -D "package_release ${version##*-}" deploy/package/fairlead.spec > /dev/null
install -D -m 644 -t "$output" "$work/RPMS/$arch/fairlead-$version.$arch.rpm"
echo "$output/fairlead-$version.$arch.rpm"
