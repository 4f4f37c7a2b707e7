#!/usr/bin/env bash
# Debian hosts with systemd as their first process, for tests: systemd-nspawn containers, each in a network namespace and
# control groups of its own, on one bridge, with sshd. They share a root made once by mmdebstrap, and write into their own layer.
# Usage: hosts.sh up [N]           N hosts (3), flh1 … at 10.77.0.11 …; the operator's place is the namespace flh-sw, 10.77.0.1
#        hosts.sh ssh NAME [CMD…]  as root, with the key of this run
#        hosts.sh in NAME CMD…     in the host's network namespace, with this machine's files
#        hosts.sh from CMD…        in the operator's namespace
#        hosts.sh cut NAME         the power goes: every process at once, and what its kernel held (rules, connections)
#        hosts.sh shutdown NAME    a clean shutdown
#        hosts.sh boot NAME        the same disk again
#        hosts.sh dhcp NAME IP     from its next boot on, the host configures its link itself, and is expected at IP
#        hosts.sh address NAME     prints its IP address; `mac` prints its MAC address
#        hosts.sh folder           where the key, known_hosts and the hosts' logs are
#        hosts.sh root             prints the shared root's path, after making it if necessary
#        hosts.sh down             everything goes: processes, mounts, namespaces, control groups, files
set -euo pipefail
cache=${FAIRLEAD_CACHE:-$HOME/.cache/fairlead}/hosts
run=$cache/run
net=10.77.0
# What a server of Debian has, what an agent calls, and what tests look with. No network is needed on the hosts.
packages=systemd,systemd-sysv,dbus,systemd-resolved,openssh-server,sudo,python3,python3-apt,zstd,ca-certificates,kmod,procps
packages+=,iproute2,iptables,nftables,ipset,ipvsadm,conntrack,iputils-ping,curl,bind9-dnsutils,libstdc++6
. "$(dirname "$0")/cgroups.sh"
die() { echo "hosts.sh: $*" >&2; exit 1; }
number() { [[ ${1:-} =~ ^flh[1-9]$ ]] && [ -d "$run/$1" ] || die "no host is called ${1:-}: $(names)"; echo "${1#flh}"; }
names() { local one; for one in "$run"/flh?; do [ ! -d "$one" ] || basename "$one"; done | xargs; }
address() { cat "$run/$1/leased" 2> /dev/null || echo "$net.1$(number "$1")"; }
mac() { echo "02:77:00:00:00:0$(number "$1")"; }

# The root that all share; named by what is in it.
rootfs() {
  local tag
  tag=$(printf '%s' "$packages" | sha256sum | cut -c1-12)
  if [ ! -d "$cache/root-$tag" ]; then
    echo "hosts.sh: making a Debian root (mmdebstrap, two minutes, once)" >&2
    mkdir -p "$cache"
    rm -rf "$cache"/root-*
    mmdebstrap --quiet --variant=minbase --include="$packages" bookworm "$cache/root-$tag.new" >&2
    mv "$cache/root-$tag.new" "$cache/root-$tag"
  fi
  echo "$cache/root-$tag"
}

cable() {
  local name=$1 n=${1#flh}
  ip netns add "$name"
  ip -n "$name" link set lo up
  ip link add "$name" netns flh-sw type veth peer name eth0 address "$(mac "$name")" netns "$name"
  ip -n flh-sw link set "$name" master br0 up
  [ ! -e "$run/$name/leased" ] || return 0
  ip -n "$name" addr add "$net.1$n/24" dev eth0
  ip -n "$name" link set eth0 up
  ip -n "$name" route add default via "$net.1"
}

boot() {
  local name=$1 n root="$run/$1/root"
  n=$(number "$1")
  ip netns pids "$name" > /dev/null 2>&1 || cable "$name"
  mountpoint -q "$root" || mount -t overlay overlay -o "lowerdir=$(cat "$run/rootfs"),upperdir=$run/$name/up,workdir=$run/$name/work" "$root"
  # Control groups of its own: else the hosts' systemds share one and end each other's processes.
  (
    for d in $(hierarchies); do mkdir -p "$d/$name"; echo "$BASHPID" > "$d/$name/cgroup.procs"; done
    export SYSTEMD_NSPAWN_API_VFS_WRITABLE=network
    exec setsid systemd-nspawn -q -D "$root" -M "$name" --boot --keep-unit --register=no --network-namespace-path="/run/netns/$name" \
      --capability=all --console=passive --resolv-conf=off --link-journal=no > "$run/$name/log" 2>&1 < /dev/null
  ) &
  echo $! > "$run/$name/pid"
  disown $!
}

await() {
  local name end=$((SECONDS + 120))
  for name in "$@"; do
    until nsenter --net=/run/netns/flh-sw timeout 1 bash -c "exec 3<> /dev/tcp/$(address "$name")/22 && read -r -t 1 -u 3" 2> /dev/null; do
      [ $SECONDS -lt $end ] || { tail -n 20 "$run/$name/log" >&2; die "$name does not come up"; }
      sleep 0.2
    done
  done
}

# Only what runs in the host's namespace or is its container: nothing is ended by name.
power_off() {
  local name=$1 pid lock
  number "$name" > /dev/null
  pid=$(cat "$run/$name/pid" 2> /dev/null || true)
  [ -z "$pid" ] || kill -9 "$pid" $(pgrep -P "$pid" || true) 2> /dev/null || true
  for _ in $(seq 100); do
    ip netns pids "$name" 2> /dev/null | xargs -r kill -9 2> /dev/null || true
    [ -n "$(ip netns pids "$name" 2> /dev/null)" ] || { [ -n "$pid" ] && kill -0 "$pid" 2> /dev/null; } || break
    sleep 0.05
  done
  rm -f "$run/$name/pid"
  lock=$(stat -c 'inode-%d:%i' "$run/$name/root")
  for _ in $(seq 100); do
    umount "$run/$name/root" 2> /dev/null || ! mountpoint -q "$run/$name/root" && break
    sleep 0.05
  done
  ip -n flh-sw link del "$name" 2> /dev/null || true
  ip netns del "$name" 2> /dev/null || true
  for d in $(hierarchies); do [ ! -d "$d/$name" ] || find "$d/$name" -depth -type d -exec rmdir {} \; 2> /dev/null || true; done
  rm -rf "/run/systemd/nspawn/propagate/$name" "/run/systemd/nspawn/locks/$lock"
}

shut_down() {
  "$0" ssh "$1" systemctl poweroff --no-block || true
  timeout 90 tail --pid="$(cat "$run/$1/pid")" --sleep-interval=0.1 -f /dev/null || die "$1 does not shut down"
  rm "$run/$1/pid"
  power_off "$1"
}

# The recorded process IDs may belong to other programs by now, so they must not be signalled.
remove_leftovers() {
  rm -f "$run"/flh?/pid "$run"/upstream-*.pid
  down
}

up() {
  local count=${1:-3} n name root hosts=""
  [[ $count =~ ^[1-9]$ ]] || die "up takes a number of hosts, 1 to 9"
  for name in $(names); do
    [ -z "$(ip netns pids "$name" 2> /dev/null)" ] || die "hosts are up already ($(names)): hosts.sh down"
  done
  # A run that was killed, or a reboot, leaves files and namespaces without processes.
  [ ! -e "$run" ] || remove_leftovers
  for n in systemd-nspawn mmdebstrap ssh ssh-keygen; do command -v $n > /dev/null || die "$n is missing: deploy/build/packages.sh hosts"; done
  root=$(rootfs)
  mkdir -p "$run"
  echo "$root" > "$run/rootfs"
  ssh-keygen -q -t ed25519 -N '' -C flh -f "$run/key"
  ip netns add flh-sw
  ip -n flh-sw link set lo up
  ip -n flh-sw link add br0 type bridge
  ip -n flh-sw addr add "$net.1/24" dev br0
  ip -n flh-sw link set br0 up
  for n in $(seq "$count"); do hosts+="$net.1$n flh$n"$'\n'; done
  for n in $(seq "$count"); do
    name=flh$n
    mkdir -p "$run/$name"/{up,work,root}
    mkdir -p "$run/$name/up/etc/systemd/system" "$run/$name/up/root/.ssh"
    echo "$name" > "$run/$name/up/etc/hostname"
    printf '127.0.0.1 localhost\n%s' "$hosts" > "$run/$name/up/etc/hosts"
    : > "$run/$name/up/etc/machine-id"
    cp "$run/key.pub" "$run/$name/up/root/.ssh/authorized_keys"
    chmod 700 "$run/$name/up/root" "$run/$name/up/root/.ssh"
    echo "$net.1$n,$name $(cut -d' ' -f1,2 "$root/etc/ssh/ssh_host_ed25519_key.pub")" >> "$run/known_hosts"
    # Every third host has its name servers in a plain file, without systemd-resolved.
    if [ $((n % 3)) = 0 ]; then
      ln -s /dev/null "$run/$name/up/etc/systemd/system/systemd-resolved.service"
      echo "# of the operator of $name" > "$run/$name/up/etc/resolv.conf"
    fi
    boot "$name"
  done
  await $(names)
}

down() {
  local name left=""
  for name in $(names); do power_off "$name"; done
  for name in "$run"/upstream-*.pid "$run/receiver.pid"; do [ ! -e "$name" ] || kill "$(cat "$name")" 2> /dev/null || true; done
  ip netns del flh-sw 2> /dev/null || true
  rm -rf "$run"
  left=$(ip netns list | grep -o '^flh[^ ]*' || true; grep -o " $run[^ ]*" /proc/mounts || true)
  [ -z "$left" ] || die "left behind: $left"
}

[ "$(id -u)" = 0 ] || die "containers and network namespaces need root"
case ${1:-} in
  up) up "${2:-3}" ;;
  down) down ;;
  cut) power_off "${2:-}" ;;
  shutdown) number "${2:-}" > /dev/null; shut_down "$2" ;;
  dhcp) number "${2:-}" > /dev/null; echo "${3:?the address is missing}" > "$run/$2/leased" ;;
  address | mac) number "${2:-}" > /dev/null; "$1" "$2" ;;
  boot) boot "${2:-}"; await "$2" ;;
  folder) echo "$run" ;;
  root) rootfs ;;
  from) shift; exec nsenter --net=/run/netns/flh-sw "$@" ;;
  in) number "${2:-}" > /dev/null; exec nsenter --net="/run/netns/$2" "${@:3}" ;;
  ssh)
    number "${2:-}" > /dev/null
    exec nsenter --net=/run/netns/flh-sw ssh -i "$run/key" -o HostKeyAlias="$2" -o UserKnownHostsFile="$run/known_hosts" -o BatchMode=yes -o LogLevel=ERROR \
      -o ControlMaster=auto -o ControlPersist=60 -o ControlPath="$run/ssh-%r@%h" "root@$(address "$2")" "${@:3}" ;;
  *) die "usage: hosts.sh up [N] | ssh NAME [CMD] | in NAME CMD | from CMD | cut NAME | shutdown NAME | boot NAME | dhcp NAME IP | address NAME | mac NAME | folder | root | down" ;;
esac
