#!/usr/bin/env bash
# Runs a command as root under a Debian release's kernel, which has WireGuard, IPVS and all of nftables. qemu emulates the
# machine, so this needs no hardware virtualisation and is slow. The guest has no network card. It sees this machine's files
# below a layer in memory, and can write only to the folder named with -w.
# With -a, the machine is an arm64 one, and sees the files of that root instead, which must have busybox-static.
# The status is the command's. 125: the guest broke, 124: too late.
# Usage: qemu.sh [-r RELEASE] [-a ROOT] [-m MEMORY] [-t SECONDS] [-w FOLDER] -- COMMAND [ARGUMENT…]
set -euo pipefail
memory=1G limit=300 folder="" suite=bookworm root=/
while getopts a:r:m:t:w: option; do
  case $option in
    a) root=$(realpath "$OPTARG") ;;
    r) suite=$OPTARG ;;
    m) memory=$OPTARG ;;
    t) limit=$OPTARG ;;
    w) folder=$(realpath "$OPTARG") ;;
    *) exit 125 ;;
  esac
done
shift $((OPTIND - 1))
[ $# -gt 0 ] || { sed -n '2,7s/^# //p' "$0" >&2; exit 125; }
if ! { command -v cpio && command -v busybox; } > /dev/null || [ "$(uname -m)" != x86_64 ]; then
  echo "qemu.sh: this needs an x86-64 machine, and: deploy/build/packages.sh qemu" >&2
  exit 125
fi

# qemu is unpacked and not installed, because its packages conflict with a qemu-utils of another version.
unpack=$(dirname "$0")/../build/unpack-suite.sh
if [ "$root" = / ]; then
  emulator=$("$unpack" qemu bookworm qemu-system-x86)/root
  kernel=$("$unpack" kernel "$suite" linux-image-amd64)/root
  # Newer vector instructions are slow to emulate.
  machine=("$emulator/usr/bin/qemu-system-x86_64" -machine q35 -cpu Nehalem)
  console=ttyS0
  busybox=$(command -v busybox)
else
  emulator=$("$unpack" qemu-arm bookworm qemu-system-arm)/root
  kernel=$(DEBIAN_ARCH=arm64 "$unpack" kernel-arm64 "$suite" linux-image-arm64)/root
  # The oldest kind of arm64 processor, as in a Raspberry Pi 3.
  machine=("$emulator/usr/bin/qemu-system-aarch64" -machine virt -cpu cortex-a53)
  console=ttyAMA0
  busybox=$root/bin/busybox
fi
libraries=$emulator/lib/x86_64-linux-gnu
export QEMU_MODULE_DIR=$emulator/usr/lib/x86_64-linux-gnu/qemu
qemu=("$libraries/ld-linux-x86-64.so.2" --library-path "$libraries:$emulator/usr/lib/x86_64-linux-gnu"
  "${machine[@]}" -L "$emulator/usr/share/qemu" -L "$emulator/usr/share/seabios")

# From Debian 13 on, the modules are in /usr and compressed.
[ -e "$kernel/lib" ] || ln -s usr/lib "$kernel/lib"
release=$(basename "$kernel"/lib/modules/*)
[ -e "$kernel/lib/modules/$release/modules.dep.bin" ] || flock "$kernel" depmod --basedir "$kernel" "$release"

desk=$(mktemp -d -t fairlead-qemu.XXXXXX)
guest=""
# shellcheck disable=SC2317 # the trap calls it
tidy() {
  [ -z "$guest" ] || kill "$guest" 2> /dev/null || true
  rm -rf "$desk"
}
trap tidy EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
mkdir -p "$desk"/{status,initrd/{bin,modules,host,memory,new}}
folder=${folder:-$desk/status}
cp "$busybox" "$desk/initrd/bin"
number=100
for module in $(modprobe --dirname "$kernel" --set-version "$release" --show-depends --all virtio_pci 9pnet_virtio 9p overlay \
  | awk '$1 == "insmod" && !seen[$2]++ {print $2}'); do
  number=$((number + 1))
  xz --decompress --stdout --force "$module" > "$desk/initrd/modules/$number.ko"
done
{
  echo 'export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin HOME=/root LC_ALL=C.UTF-8'
  printf 'mkdir -p %q\n' "$desk/status" "$folder" "$PWD"
  printf 'mount -t 9p -o trans=virtio,version=9p2000.L %s %q\n' status "$desk/status" folder "$folder"
  # The kernel would load them one by one, and start an nftables transaction again after each.
  echo 'modprobe -a nft_{chain_nat,compat,ct,fib_inet,fib_ipv4,fib_ipv6,hash,limit,masq,meta_bridge,nat,numgen}'
  echo 'modprobe -a nft_reject_{inet,ipv4,ipv6} nf_conntrack_netlink veth vxlan wireguard'
  printf 'ip link set lo up; cd %q\n' "$PWD"
  printf '%q ' "$@"
  printf '< /dev/null\necho $? > %q\nsync; busybox poweroff -f\n' "$desk/status/code"
} > "$desk/initrd/command"
cat > "$desk/initrd/init" << INIT
#!/bin/busybox sh
/bin/busybox --install -s /bin
for module in /modules/*; do insmod \$module; done
mount -t 9p -o trans=virtio,version=9p2000.L,ro,cache=loose,msize=512000 host /host
mount -t tmpfs none /memory
mkdir /memory/written /memory/work
mount -t overlay -o lowerdir=/host,upperdir=/memory/written,workdir=/memory/work none /new
for pair in proc:proc sysfs:sys devtmpfs:dev tmpfs:run; do mount -t \${pair%:*} none /new/\${pair#*:}; done
mkdir -p /new/dev/shm /new/usr/lib/modules/$release
ln -s /proc/self/fd /new/dev/fd
ln -s fd/0 /new/dev/stdin
mount -t 9p -o trans=virtio,version=9p2000.L,ro,cache=loose,msize=512000 modules /new/usr/lib/modules/$release
cp /command /new/run/command
exec switch_root /new /bin/bash /run/command
INIT
chmod 755 "$desk/initrd/init"
(cd "$desk/initrd" && find . | cpio --quiet --create --format=newc) > "$desk/initrd.cpio"

share() { echo "local,mount_tag=$1,path=${2//,/,,},security_model=none,multidevs=remap"; }
# With random addresses, qemu would translate a program at each start.
# The guest counts 1 ns for each instruction. On a slow or busy machine its clock slows down, so that no deadline is missed.
timeout --kill-after=5 "$limit" "${qemu[@]}" -icount shift=0 -m "$memory" -nic none -no-reboot \
  -display none -monitor none -serial stdio -kernel "$kernel/boot/vmlinuz-$release" -initrd "$desk/initrd.cpio" \
  -append "console=$console loglevel=0 panic=-1 mitigations=off norandmaps init_on_alloc=0" \
  -virtfs "$(share host "$root"),readonly=on" -virtfs "$(share modules "$kernel/lib/modules/$release"),readonly=on" \
  -virtfs "$(share status "$desk/status")" -virtfs "$(share folder "$folder")" < /dev/null &
guest=$! ended=0
wait "$guest" || ended=$?
guest=""
if [ -s "$desk/status/code" ]; then exit "$(cat "$desk/status/code")"; fi
if [ "$ended" = 124 ]; then echo "qemu.sh: ended after $limit s" >&2; exit 124; fi
echo "qemu.sh: the guest broke" >&2
exit 125
