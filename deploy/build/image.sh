#!/usr/bin/env bash
# Packs a built program, and Debian's nftables and iptables with their libraries, into an OCI archive, and prints its path.
# It needs no root, container engine or base image.
# Usage: image.sh PROGRAM OUTPUT-DIRECTORY
set -euo pipefail
usage="usage: image.sh PROGRAM OUTPUT-DIRECTORY"
program=$(realpath "${1:?$usage}") output=$(realpath -m "${2:?$usage}")
cd "$(dirname "$0")/../.."
# shellcheck source=program.sh
. deploy/build/program.sh
is_self_contained || { echo "image.sh: $program loads libraries besides glibc: build it with 'make dist'" >&2; exit 1; }
version=$(run_program --version)
version=${version##* }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022
root=$work/root

# A new download each time, so that the image has Debian's security updates.
unpack() { FAIRLEAD_CACHE=$work DEBIAN_ARCH=$debian_arch deploy/build/unpack-suite.sh image "$@"; }
debian=$(unpack bookworm nftables iptables)
mv "$debian/root" "$root"

# agent/src/kernel/linux/newer_nft.rs says why there is a second nft. It needs its own release's loader and libraries.
newer=$(unpack trixie nftables)
newer_root=$root/opt/newer-nft
mkdir -p "$root/opt"
mv "$newer/root" "$newer_root"
loader=$(find "$newer_root" -path '*-linux-gnu/ld-linux*' -printf %P -quit)
ln -s "$loader" "$newer_root/loader"
ln -s "${loader%/*}" "$newer_root/libraries"
# Character set conversions are a large part of glibc, and nft uses none.
rm -rf "$newer_root/libraries/gconv"

rm -rf {"$root","$newer_root"}/usr/share/{info,lintian,locale,man}
find {"$root","$newer_root"}/usr/share/doc -type f ! -name copyright -delete
mkdir -p "$root"/{run,tmp,var/lib/dpkg,var/lib/fairlead}
chmod 1777 "$root"/{run,tmp}
# Vulnerability scanners read the list of packages here.
mv "$debian/status.d" "$root/var/lib/dpkg/"
for package in "$newer"/status.d/*; do mv "$package" "$root/var/lib/dpkg/status.d/${package##*/}-trixie"; done
for name in {iptables,ip6tables}{,-save,-restore}; do ln -s xtables-nft-multi "$root/usr/sbin/$name"; done
printf '%s\n' root:x:0:0::/:/nonexistent fairlead:x:995:995::/var/lib/fairlead:/nonexistent > "$root/etc/passwd"
printf '%s\n' root:x:0: fairlead:x:995: > "$root/etc/group"

mkdir -p "$work/own"/usr/{bin,share/doc/fairlead}
strip_program "$work/own/usr/bin/fairlead"
cp LICENSE deploy/package/copyright "$work/own/usr/share/doc/fairlead"
print_sbom "$version" > "$work/own/usr/share/doc/fairlead/sbom.cdx.json"

pack() { tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --numeric-owner --owner=0 --group=0 "$@"; }
pack --create --file "$work/debian.tar" --directory "$root" --exclude ./var/lib/fairlead .
pack --append --file "$work/debian.tar" --directory "$root" --owner=995 --group=995 --mode=700 ./var/lib/fairlead
pack --create --file "$work/fairlead.tar" --directory "$work/own" usr

image=$work/oci:localhost/fairlead:$version
umoci init --layout "$work/oci"
umoci new --image "$image"
created=$(date -u -d "@$SOURCE_DATE_EPOCH" +%FT%TZ)
for layer in debian fairlead; do
  umoci raw add-layer --history.created "$created" --history.created_by "$layer" --image "$image" "$work/$layer.tar"
done
umoci config --no-history --image "$image" --os linux --architecture "$debian_arch" \
  --created "$created" --config.user 995:995 --config.volume /var/lib/fairlead \
  --config.env PATH=/usr/sbin:/usr/bin:/sbin:/bin --config.entrypoint /usr/bin/fairlead --config.cmd --help \
  --config.label "org.opencontainers.image.version=$version" \
  --config.label "org.opencontainers.image.revision=$(run_program version --client | sed -n 's/^Client Commit: //p')"
umoci gc --layout "$work/oci"
mkdir -p "$output"
pack --create --file "$output/fairlead-$version-linux-$arch.oci.tar" --directory "$work/oci" --mode=u=rwX,go=rX blobs index.json oci-layout
echo "$output/fairlead-$version-linux-$arch.oci.tar"
