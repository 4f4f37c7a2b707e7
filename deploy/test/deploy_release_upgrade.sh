# shellcheck shell=bash disable=SC2154,SC2034 # deploy.sh and the files that it sources set hosts, run and three, and read roles
# Sourced by deploy.sh: a cluster that the latest release has set up with `init` and `join` gets this version's package,
# host by host, while clients use it, and then goes back. A host that runs that release without a package gets this version's
# tarball, and goes back too.

# Packs the released program with its own units, settings and maintainer scripts.
build_released_package() {
  local commit tree=$run/released
  # version.sh has noted the program's commit beside it.
  commit=$(cat "$released.is")
  git clone --quiet --shared --no-checkout ../.. "$tree"
  git -C "$tree" checkout --quiet "$commit"
  # The tarball script of 0.3.0 would refuse a development build.
  ln -sf /bin/true "$tree/deploy/build/check-portable.sh"
  strip -o "$tree/fairlead" "$released"
  # A development build loads the copy of RocksDB that phase_up has put there.
  patchelf --add-rpath /opt/rocksdb "$tree/fairlead"
  mv "$(DEVELOPMENT=1 "$tree/deploy/build/deb.sh" "$tree/fairlead" "$run")" "$run/released.deb"
}

# copy_tarball HOST TREE PROGRAM NAME: packs the program with that source tree, and offers it in the host's /root/NAME.
copy_tarball() {
  local tarball directory=$run/tarballs/$4
  tarball=$(DEVELOPMENT=1 "$2/deploy/build/tarball.sh" "$3" "$directory")
  mv "$tarball.sha256" "$directory/SHA256SUMS"
  cp "$2/deploy/install.sh" "$3" "$directory"
  tar -c -C "$run/tarballs" "$4" | on "$1" tar -x -C /root
}

save_snapshot() {
  succeeds "$1" 'fairlead snapshot save /root/saved.snapshot'
  on "$1" 'cat /root/saved.snapshot && rm /root/saved.snapshot' > "$run/before.snapshot"
}

install_current_tarball() {
  succeeds "$1" 'sh /root/current/install.sh /root/current && systemctl restart fairlead-server fairlead-agent'
}

expect_leave_to_remove_everything() {
  succeeds "$1" 'fairlead leave --force'
  succeeds_without "$1" 'find /etc /usr/bin /usr/lib -name "fairlead*"' .
}

# The install script adds units that the released `init` has not recorded, and `leave` must remove them too.
upgrade_lone_binary() {
  succeeds "$1" '/root/released/fairlead init --skip-checks'
  install_current_tarball "$1"
  expect_leave_to_remove_everything "$1"
}

downgrade_lone_binary() {
  local host=$1
  succeeds "$host" '/root/released/fairlead init --skip-checks'
  expose_hello "$host"
  save_snapshot "$host"
  install_current_tarball "$host"
  succeeds "$host" 'fairlead join'
  go_back_to_snapshot 'sh /root/current/install.sh /root/released' "$host"
  within 60 "the Service does not answer" on "$host" curl -sf -m 3 -o /dev/null http://hello/
  settles 60 "check reports a problem" is_well "$host"
  expect_released_daemons "$host"
  install_current_tarball "$host"
  expect_leave_to_remove_everything "$host"
}

create_released_cluster() {
  local host
  for host in $three; do
    on "$host" 'cat > /root/released.deb' < "$run/released.deb"
    succeeds "$host" 'dpkg --purge fairlead && dpkg --install /root/released.deb'
    roles["$host"]=none
  done
  succeeds flh1 'fairlead init --skip-checks'
  roles[flh1]=server
  join_as flh2 server
  join_as flh3 server
  for host in $three; do expose_hello "$host"; done
  succeeds flh1 "fairlead create addresspool lan --addresses 10.77.0.200-10.77.0.210 &&
    fairlead patch service hello -p '{\"spec\": {\"type\": \"LoadBalancer\"}}' &&
    fairlead wait service/hello --for=condition=AddressAnnounced"
}

# Each host asks the Service by name, ten times a second and for at most ten minutes.
start_clients() {
  # shellcheck disable=SC2016 # the host expands it
  local host request='curl -sSf -m 3 -o /dev/null http://hello/ && echo passed || echo failed on $(hostname) at $(date -Ins)'
  for host in $three; do
    succeeds "$host" "systemd-run --unit=requests --property=RuntimeMaxSec=600 \
      sh -c 'while sleep 0.1; do $request; done > /root/requests 2>&1'"
  done
}

stop_clients() {
  local host
  for host in $three; do on "$host" 'systemctl stop requests; cat /root/requests'; done > "$run/requests"
}

# Prints what identifies each Service.
service_identities() {
  on flh1 fairlead get services -A -o json | jq -c '.items[] | [.metadata.uid, .spec.clusterIPs, .spec.ports]'
}

address_moves() { on flh1 fairlead get events -A -o json | jq -r '.items[] | select(.reason == "AddressMoved") | .message'; }

resolved_invocation() { on flh1 systemctl show --property=InvocationID --value systemd-resolved; }

saves_backups() { [ -n "$(on "$1" ls /var/lib/fairlead/backups 2> /dev/null)" ]; }

upgrade_package() {
  succeeds "$1" 'DEBIAN_FRONTEND=noninteractive apt-get install -y /root/current.deb < /dev/null'
  expect_working_cluster
}

expect_released_daemons() {
  local unit pid
  for unit in fairlead-server fairlead-agent; do
    pid=$(on "$1" systemctl show --property=MainPID --value "$unit")
    [ "$(on "$1" "/proc/$pid/exe" --version)" = "$("$released" --version)" ] || fail "$unit on $1 does not run the release"
  done
}

# These functions follow "Go back to an older release" in docs/guides/upgrade.md, with the changelog's steps.
prepare_to_go_back() {
  local host
  for host in "$@"; do succeeds "$host" "fairlead join --address $($hosts address "$host")"; done
  for host in "$@"; do
    succeeds "$host" 'systemctl stop fairlead-dns-standby fairlead-agent && fairlead agent cleanup'
  done
}

# Works only until the machine version rises.
go_back_with_data() {
  prepare_to_go_back "$1"
  succeeds "$1" 'FAIRLEAD_DOWNGRADE=yes dpkg --install /root/released.deb < /dev/null'
  succeeds "$1" 'systemctl restart fairlead-server && systemctl start fairlead-dns-standby fairlead-agent'
}

# go_back_to_snapshot INSTALL-COMMAND HOST…
go_back_to_snapshot() {
  local host members install=$1
  shift
  members=$(for host in "$@"; do echo "$host=$($hosts address "$host"):7401"; done | paste -sd ,)
  prepare_to_go_back "$@"
  for host in "$@"; do
    succeeds "$host" 'systemctl stop fairlead-server && rm -r /var/lib/fairlead/server/*'
    succeeds "$host" "$install"
    on "$host" 'cat > /root/before.snapshot' < "$run/before.snapshot"
    succeeds "$host" "fairlead snapshot restore /root/before.snapshot --data-dir /var/lib/fairlead/server \
      --name $host --initial-cluster $members"
    succeeds "$host" "sed -i -E '/^(join|token-file|initial-cluster) /d' /etc/fairlead/server.toml &&
      echo 'initial-cluster = \"$members\"' >> /etc/fairlead/server.toml"
  done
  for host in "$@"; do succeeds "$host" 'systemctl start --no-block fairlead-server fairlead-dns-standby fairlead-agent'; done
}

# Needs phase_dhcp.
phase_release_upgrade() {
  local host before resolver
  step "a lone binary of the latest release"
  [ -x "$released" ] || fail "set RELEASED to a program that version.sh has built from a release"
  build_packages
  build_released_package
  copy_tarball flh3 ../.. "$run/fairlead" current
  copy_tarball flh3 "$run/released" "$run/released/fairlead" released
  upgrade_lone_binary flh3
  held "the install script upgrades it, and leave removes every unit"

  step "its way back"
  downgrade_lone_binary flh3
  held "the install script goes back to the release, which runs on its snapshot"

  step "a cluster of the latest release"
  create_released_cluster
  expect_working_cluster
  before=$(service_identities)
  held "package $(dpkg-deb --field "$run/released.deb" Version)"

  step "its package upgrade under load"
  save_snapshot flh1
  start_clients
  for host in $three; do upgrade_package "$host"; done
  resolver=$(resolved_invocation)
  # The changelog asks for these.
  for host in $three; do
    succeeds "$host" 'fairlead join && fairlead dns install'
    succeeds "$host" 'grep -rqs "name servers follows the cluster" /etc/resolv.conf /etc/systemd/resolved.conf.d'
  done
  [ "$(resolved_invocation)" = "$resolver" ] || fail "systemd-resolved was restarted, which can lose a look-up"
  expect_working_cluster
  stop_clients
  ! grep -v passed "$run/requests" || fail "requests failed during the upgrade"
  [ "$(service_identities)" = "$before" ] || fail "the Services have changed"
  [ -z "$(address_moves)" ] || fail "the LoadBalancer address has moved: $(address_moves)"
  for host in $three; do within 90 "$host saves no backup" saves_backups "$host"; done
  held "all $(wc -l < "$run/requests") requests passed, the address stayed, and the servers save backups"

  event_reboot flh1
  expect_working_cluster
  held "the upgraded units work at boot"

  step "the way back to the release"
  # shellcheck disable=SC2086 # one argument per host
  go_back_to_snapshot 'dpkg --install /root/released.deb < /dev/null' $three
  expect_working_cluster
  [ "$(service_identities)" = "$before" ] || fail "the Services have changed"
  held "it runs on the snapshot from before the upgrade"

  step "an upgrade that is abandoned before the last server"
  for host in flh2 flh3; do upgrade_package "$host"; done
  for host in flh2 flh3; do
    go_back_with_data "$host"
    expect_working_cluster
    expect_released_daemons "$host"
  done
  [ "$(service_identities)" = "$before" ] || fail "the Services have changed"
  held "two servers go back with their data, one at a time"

  step "a reboot and a second upgrade"
  # 0.3.0 starts too late for the client that event_reboot expects to succeed. On the other two hosts, it would also lose
  # its names when the DHCP client rewrites resolv.conf.
  $hosts shutdown flh1
  $hosts boot flh1
  expect_working_cluster
  for host in $three; do upgrade_package "$host"; done
  for host in $three; do
    succeeds "$host" 'fairlead join --address auto && grep -q ^advertise-interface /etc/fairlead/server.toml'
  done
  expect_working_cluster
  held "the release's units work at boot, and the cluster can be upgraded again"
}
