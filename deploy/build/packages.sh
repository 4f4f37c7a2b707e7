#!/usr/bin/env bash
# Installs the Debian packages that a purpose needs, and only those that are missing. Says what it does. No installed
# daemon is started, now or at the next boot: a policy-rc.d refuses starts for the time of the install (an own one of
# the machine is left as it is), and what the packages enabled is disabled again.
# Usage: packages.sh PURPOSE…    build: to compile · run: what an agent calls · vm: a kernel with IPVS · kubectl: to fetch it ·
# units · deb · dist · package: a host to try it on · hosts: containers that are Debian hosts, and what drives them · lint: what holds the
# Ansible collection to its rules · demo · test · jepsen · bench · bench-dns · bench-failover · failover · ci ·
# host-profiles: the container engines and firewalls of `make test-hosts` · dns-clients: the programs of `make test-dns` ·
# tools: the clients and backends of `make test-tools` · differential: to run kube-apiserver · browser: to test `fairlead ui` ·
# databases: MariaDB, PostgreSQL, Patroni, Redis and their clients · qemu: a kernel with WireGuard · bench-pods ·
# recipes: the other programs of the slow recipes
set -euo pipefail
packages=()
for purpose in "$@"; do
  case $purpose in
    build) packages+=(ca-certificates clang libclang-dev g++ make pkg-config python3-venv) ;;
    run) packages+=(iproute2 iptables nftables) ;;
    units) packages+=(systemd) ;;
    deb) packages+=(binutils dpkg-dev python3-minimal) ;;
    dist) packages+=(debian-archive-keyring iproute2 qemu-user-static rpm umoci util-linux) ;;
    package) packages+=(mmdebstrap systemd-container lintian bind9-dnsutils podman runc) ;;
    vm) packages+=(debian-archive-keyring patchelf kmod ipset ipvsadm gcc) ;;
    qemu) packages+=(busybox-static conntrack cpio kmod xz-utils debian-archive-keyring) ;;
    bench-pods) packages+=(iperf3 wireguard-tools) ;;
    demo) packages+=(nginx curl bind9-dnsutils procps) ;;
    test) packages+=(age conntrack dbus-daemon curl bind9-dnsutils faketime openssl procps prometheus python3-venv) ;;
    kubectl) packages+=(python3-venv) ;;
    jepsen) packages+=(faketime) ;;
    lint) packages+=(git python3-venv shellcheck) ;;
    hosts) packages+=(systemd-container mmdebstrap openssh-client python3-venv iproute2 nftables procps binutils jq bc patchelf dnsmasq-base busybox-static) ;;
    host-profiles)
      packages+=(podman netavark aardvark-dns uidmap slirp4netns busybox-static conntrack fail2ban ufw firewalld dbus-daemon procps util-linux debian-archive-keyring)
      # Docker's own packages conflict with Debian's. Where they are installed, the tests use them.
      vendor=$(dpkg-query -W -f ' ${db:Status-Status}' docker-ce docker-ce-cli containerd.io 2> /dev/null || true)
      [[ $vendor == *" installed"* ]] || packages+=(docker.io runc) ;;
    dns-clients)
      packages+=(aardvark-dns bind9-dnsutils bind9-host curl dnsmasq-base gcc haproxy libc6-dev musl-tools nginx openssl systemd) ;;
    failover) packages+=(bind9-dnsutils bird2 procps prometheus vde-switch vde-wirefilter) ;;
    tools) packages+=(bind9-dnsutils curl nginx openssl util-linux) ;;
    databases) packages+=(mariadb-server patroni postgresql python3-psycopg python3-psycopg-pool python3-pymysql python3-redis redis-sentinel redis-server) ;;
    recipes)
      packages+=(age awscli dbus-daemon dnsmasq-base galera-4 haproxy hcloud-cli jq keepalived lego openssh-client openssh-server pebble rsync systemd) ;;
    browser) packages+=(chromium chromium-driver fonts-dejavu-core) ;;
    differential) packages+=(ca-certificates etcd-server openssl python3-venv) ;;
    ci) packages+=(rsync) ;;
    bench) packages+=(etcd-server curl haproxy keepalived openssl procps util-linux) ;;
    bench-dns) packages+=(dnsperf knot bind9-dnsutils util-linux) ;;
    bench-failover) packages+=(haproxy keepalived util-linux) ;;
    *) echo "packages.sh: no purpose is called $purpose: see its usage" >&2; exit 2 ;;
  esac
done
if ! command -v dpkg-query > /dev/null || ! command -v apt-get > /dev/null; then
  echo "packages.sh: this is no Debian: please see to the equivalents of ${packages[*]}" >&2
  exit 0
fi

missing=()
for package in "${packages[@]}"; do
  state=$(dpkg-query -W -f '${db:Status-Status}' "$package" 2> /dev/null || true)
  case " ${missing[*]} " in *" $package "*) continue ;; esac
  [ "$state" = installed ] || missing+=("$package")
done
[ ${#missing[@]} -gt 0 ] || exit 0
if [ "$(id -u)" != 0 ]; then
  echo "packages.sh: needs ${missing[*]}: as root, apt-get install --no-install-recommends ${missing[*]}" >&2
  exit 1
fi

policy=/usr/sbin/policy-rc.d ours=""
forget_policy() { [ -z "$ours" ] || rm -f "$policy"; ours=""; }
trap forget_policy EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
if [ ! -e "$policy" ]; then
  ours=yes
  printf '#!/bin/sh\n# For the time of an install by Fairlead: no daemon starts.\nexit 101\n' > "$policy"
  chmod 755 "$policy"
fi
install() {
  DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 -o Dpkg::Use-Pty=0 -qq install -y --no-remove --no-install-recommends "${missing[@]}" > /dev/null
}
enabled_units() { find /etc/systemd/system /etc/systemd/user -type l -path '*.wants/*' 2> /dev/null | sort || true; }
enabled_before=$(enabled_units)
echo "packages.sh: installing ${missing[*]} (no daemon is started)" >&2
if ! install 2> /dev/null; then
  apt-get -o DPkg::Lock::Timeout=300 -qq update
  install
fi
# What a package enabled would start at the next boot.
for daemon in nginx:nginx haproxy:haproxy keepalived:keepalived bird2:bird etcd-server:etcd knot:knot prometheus:prometheus \
  openssh-server:ssh rsync:rsync \
  mariadb-server:mariadb patroni:patroni postgresql:postgresql redis-sentinel:redis-sentinel redis-server:redis-server; do
  case " ${missing[*]} " in
    *" ${daemon%%:*} "*)
      if command -v systemctl > /dev/null; then systemctl -q disable "${daemon##*:}" > /dev/null 2>&1 || true; fi
      if command -v update-rc.d > /dev/null; then update-rc.d "${daemon##*:}" disable > /dev/null 2>&1 || true; fi ;;
  esac
done
# Container engines and firewalls enable several units each, some through their dependencies.
comm -13 <(echo "$enabled_before") <(enabled_units) | while read -r link; do
  unit=${link##*/} scope=--system
  [[ $unit =~ ^(docker|containerd|podman|netavark|ufw|firewalld|fail2ban) ]] || continue
  [[ $link != /etc/systemd/user/* ]] || scope=--global
  systemctl -q "$scope" disable "$unit" > /dev/null 2>&1 || rm -f "$link"
done
