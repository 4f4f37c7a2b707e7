#!/usr/bin/env bash
# Installs the arm64 package on an emulated Debian 13 with systemd, creates a cluster, and sends requests through a Service in
# each data plane. The machine has no network card.
# Usage: package_arm64.sh PROGRAM    an arm64 `fairlead` to be packed
set -euo pipefail
self=$(realpath "$0")
readonly node_ip=192.0.2.10 client_ip=192.0.2.20 node_port=30080

start_machine() {
  local program debian directory
  program=$(realpath "$1")
  cd "$(dirname "$self")/../.."
  debian=$(DEBIAN_ARCH=arm64 deploy/build/unpack-suite.sh host-arm64 trixie '?essential' \
    busybox-static curl dbus iproute2 ipset iptables kmod mount netbase nftables passwd systemd)
  for directory in dev proc run sys; do mkdir -p "$debian/root/$directory"; done
  work=$(mktemp -d -p /var/tmp)
  trap 'rm -rf "$work"' EXIT
  deploy/build/deb.sh "$program" "$work"
  cp "$self" "$work"
  # The base system is only unpacked, because installing it under emulation takes minutes. dpkg needs its list all the same.
  sed --separate '$a Status: install ok installed\n' "$debian"/status.d/* > "$work/status"
  deploy/vm/qemu.sh -a "$debian/root" -r trixie -m 4G -t 1800 -w "$work" -- "$work/${self##*/}" --boot
  # systemd also exits with 0 if it is stopped before the test has run.
  [ -e "$work/passed" ]
}

# Does what the base packages' scripts would have done.
configure_base_system() {
  local name
  cp /usr/share/base-passwd/passwd.master /etc/passwd
  cp /usr/share/base-passwd/group.master /etc/group
  cp /usr/share/libc-bin/nsswitch.conf /etc
  cp "${self%/*}/status" /var/lib/dpkg
  for name in {iptables,ip6tables}{,-save,-restore}; do ln -s xtables-nft-multi "/usr/sbin/$name"; done
  rm -rf /var/run
  ln -s ../run /var/run
  systemd-machine-id-setup
  systemd-sysusers 2> /dev/null
  hostname arm
  echo "127.0.0.1 localhost" > /etc/hosts
  : > /etc/resolv.conf
}

connect_client() {
  ip netns add client
  ip link add eth0 type veth peer eth0 netns client
  ip address add "$node_ip/24" dev eth0
  ip link set eth0 up
  ip -n client address add "$client_ip/24" dev eth0
  ip -n client link set eth0 up
  ip route add default via "$client_ip"
}

# Runs systemd until the test has ended. Its own PID namespace lets it exit with the test's status.
boot() {
  configure_base_system
  connect_client
  printf '%s\n' '[Unit]' Wants=dbus.service SuccessAction=exit-force FailureAction=exit-force \
    '[Service]' User=root StandardOutput=tty "ExecStart=$self --test" > /etc/systemd/system/test.service
  container=other unshare --pid --fork --mount-proc /usr/lib/systemd/systemd --unit=test.service --show-status=no
}

# expect_answer URL [COMMAND-PREFIX…]
expect_answer() {
  local url=$1 answer
  shift
  answer=$("$@" curl --silent --show-error --max-time 2 --retry 20 --retry-delay 1 --retry-all-errors "$url")
  [ "$answer" = hello ]
  echo "  holds: $url answers"
}

run_test() {
  local mode
  trap 'journalctl --no-pager --lines 60' EXIT
  dpkg --install "${self%/*}"/fairlead_*_arm64.deb 2>&1 | grep -v 'files list file'
  fairlead init
  echo hello > /root/index.html
  systemd-run --unit=web busybox httpd -f -p 8080 -h /root
  fairlead expose unit web --port 8080
  expect_answer http://web:8080/
  fairlead create service nodeport front --tcp 80:8080 --node-port "$node_port"
  fairlead patch service front --patch '{"spec": {"selector": {"app": "web"}}}'
  mkdir -p /etc/systemd/system/fairlead-agent.service.d
  for mode in nftables iptables ipvs; do
    echo "package_arm64.sh: $mode mode on $(uname -m)"
    systemctl stop fairlead-agent fairlead-dns-standby
    fairlead agent cleanup
    printf '%s\n' '[Service]' "Environment=FAIRLEAD_MODE=$mode" > /etc/systemd/system/fairlead-agent.service.d/mode.conf
    systemctl daemon-reload
    systemctl start fairlead-agent
    expect_answer http://front/
    expect_answer "http://$node_ip:$node_port/" ip netns exec client
    fairlead get nodes -o wide | grep -w "$mode"
  done
  trap - EXIT
  touch "${self%/*}/passed"
}

case ${1:?usage: package_arm64.sh PROGRAM} in
  --boot) boot ;;
  --test) run_test ;;
  *) start_machine "$1" ;;
esac
