# shellcheck shell=bash disable=SC2016,SC2154
# Scenarios of package.sh for the RPM, the install script and the OCI image. They start where the Debian package has been purged.

test_rpm() {
  echo "package.sh: the RPM"
  local version before install=(rpm --upgrade --nodeps)
  for version in old new; do
    inside sh -c "cat > /root/$version.rpm" < "$(deploy/build/rpm.sh "${!version}" "$run")"
  done
  expect "it installs" inside "${install[@]}" /root/old.rpm
  refuse "nothing is enabled" inside systemctl --quiet is-enabled fairlead-server fairlead-agent
  expect "init creates a cluster with its units" inside fairlead init --address "$host" --skip-checks
  expect "its files are unchanged, except the settings" sh_in '! rpm --verify --nodeps fairlead | grep -v " /etc/fairlead"'
  expect "it takes a Service" inside fairlead create service clusterip web --tcp 80
  before=$(main_pid fairlead-server):$(main_pid fairlead-agent)
  expect "it upgrades" inside "${install[@]}" /root/new.rpm
  expect "both daemons run, and are still enabled" sh_in 'for u in fairlead-{server,agent}; do systemctl is-active $u && systemctl is-enabled $u || exit; done'
  expect "both were restarted" test "$(main_pid fairlead-server)" != "${before%:*}" -a "$(main_pid fairlead-agent)" != "${before#*:}"
  until_true "the Service's name resolves" 60 inside getent ahostsv4 web
  refuse "a downgrade is refused where there is data" inside "${install[@]}" --oldpackage /root/old.rpm
  spoke "with a reason" FAIRLEAD_DOWNGRADE=yes
  expect "unless it is meant" inside env FAIRLEAD_DOWNGRADE=yes "${install[@]}" --oldpackage /root/old.rpm
  expect "and up again" inside "${install[@]}" /root/new.rpm
  expect "the optional units are enabled" inside systemctl enable fairlead-podman.socket fairlead-address-hook.service
  refuse "a unit has failed" inside systemd-run --wait --unit=fairlead-broken false
  expect "it is removed" inside rpm --erase fairlead
  expect "no failed unit is left" sh_in_without 'systemctl list-units --failed' fairlead
  expect "the host's resolver is restored" inside cmp /root/resolv.conf /etc/resolv.conf
  refuse "nothing runs" inside pgrep -x fairlead
  expect "no rule is left" sh_in_without 'nft list tables' fairlead
  expect "no unit is enabled" sh_in '[ -z "$(find /etc/systemd/system -type l -name "fairlead*")" ]'
  expect "data and settings stay" inside ls /var/lib/fairlead/server/admin.yaml /etc/fairlead/server.toml.rpmsave
  refuse "an older package is refused on that data" inside "${install[@]}" /root/old.rpm
  expect "it comes back" inside "${install[@]}" /root/new.rpm
  expect "it is removed even if the binary is gone" sh_in 'rm /usr/bin/fairlead && rpm --erase fairlead'
}

test_install_script() {
  echo "package.sh: the install script"
  local tarball unit=/etc/systemd/system/fairlead-agent.service
  tarball=$(deploy/build/tarball.sh "$program" "$run/release")
  mv "$tarball.sha256" "$run/release/SHA256SUMS"
  cp deploy/install.sh "$run/release"
  tar -c -C "$run" release | inside tar -x -C /root
  inside rm -rf /var/lib/fairlead /etc/fairlead
  expect "/usr becomes read-only" sh_in 'mount --bind /usr/local /usr/local && mount --rbind /usr /usr && mount -o remount,bind,ro /usr'
  expect "it installs the binary" inside sh /root/release/install.sh /root/release
  expect "init creates a cluster" inside fairlead init --address "$host" --skip-checks
  expect "its units are made outdated" sh_in "cp $unit /root/unit && sed -i 's/^Description=.*/Description=old/' $unit &&
    rm /etc/systemd/system/fairlead-drain.service && systemctl daemon-reload"
  expect "it installs a second binary" inside sh /root/release/install.sh --bin-dir /opt /root/release
  expect "which leaves the units alone" inside grep -x Description=old "$unit"
  expect "it upgrades" inside sh /root/release/install.sh /root/release
  expect "the units are those of the release" sh_in "cmp $unit /root/unit && systemctl cat fairlead-drain"
  expect "systemd has read them" test "$(show fairlead-agent Description)" != old
  expect "the daemons restart" inside systemctl restart fairlead-server fairlead-agent
  until_true "the cluster takes a Service" 60 inside fairlead create service clusterip web --tcp 80
}

# Continues on the host that test_install_script has set up.
test_package_over_binary() {
  echo "package.sh: the RPM replaces a lone binary"
  expect "/usr becomes writable" inside mount -o remount,bind,rw /usr
  install_over_binary rpm --install --nodeps /root/new.rpm
  expect "it is removed" inside rpm --erase fairlead

  echo "package.sh: the Debian package replaces a lone binary"
  inside rm -rf /var/lib/fairlead /etc/fairlead
  expect "the lone binary creates a new cluster" inside /usr/local/bin/fairlead init --address "$host" --skip-checks
  install_over_binary dpkg -i /root/new.deb
}

# Runs a command that installs a package, and checks that the package's units have replaced those of the lone binary.
install_over_binary() {
  expect "the lone binary has its own units" inside test -f /etc/systemd/system/fairlead-agent.service
  expect "the optional units are enabled" inside systemctl enable fairlead-podman.socket fairlead-address-hook.service
  expect "it installs" inside "$@"
  local link
  for link in multi-user.target.wants/fairlead-{server,agent}.service \
    fairlead-agent.service.wants/fairlead-{podman.socket,address-hook.service}; do
    expect "${link##*/} stays enabled" inside test "/etc/systemd/system/$link" -ef "/usr/lib/systemd/system/${link##*/}"
  done
}

# Runs podman in the namespace `out`, with storage of its own.
podman_outside() {
  nsenter --net="/run/netns/$out" podman --root "$run/podman" --runroot "$run/podman-run" --tmpdir "$run/podman-tmp" \
    --storage-driver vfs --cgroup-manager cgroupfs --events-backend none --runtime runc "$@"
}

remove_containers() {
  podman_outside rm --all --force --time 0 > /dev/null 2>&1 || true
  find /sys/fs/cgroup -depth -type d -path "*/$name-image*" -delete 2> /dev/null || true
}

# These three use the variables and the server of test_image.
has_rules_for() { outside "$newer_nft" list table ip fairlead | grep -F "$1"; }
firewall_is_read() { { "${client[@]}" check || true; } | grep '\[ok\].*FirewallAllowsServices'; }

test_image_beside_newer_nft() {
  local newer_nft newest_nft
  newer_nft=$(deploy/build/newer-nft.sh trixie)/nft
  newest_nft=$(deploy/build/newer-nft.sh unstable)/nft
  local with_agent_rights=("${start[@]}" --volume agent:/var/lib/fairlead --cap-drop all --cap-add "NET_ADMIN,NET_RAW")
  local agent=(--env "FAIRLEAD_TOKEN=$token" --detach --name agent "$image" --server 192.0.2.1:7400 agent --node-name node1 --mode nftables)

  expect "the newest nft makes a rule" outside "$newest_nft" \
    'add table ip marks; add chain ip marks input; add rule ip marks input meta mark set meta mark | ct mark'
  expect "an agent starts" "${with_agent_rights[@]}" "${agent[@]}"
  until_true "it programs the kernel" 60 has_rules_for 10.96.0.81
  refuse "the image's first nft crashes on that rule" podman_outside exec agent nft --json list ruleset
  until_true "the agent still reads the firewall" 60 firewall_is_read
  expect "the host's nft still lists the sets" outside nft --terse list sets
  expect "Debian 13's nft makes a set" outside "$newer_nft" 'add table ip host; add set ip host blocked { type ipv4_addr; }'
  refuse "the image's first nft crashes on it" podman_outside exec agent nft --terse list sets
  expect "the agent's table is deleted" outside "$newer_nft" delete table ip fairlead
  until_true "the running agent restores it" 60 has_rules_for 10.96.0.81
  podman_outside logs agent > "$run/agent.log" 2>&1 || true
  refuse "it has logged no error" grep ERROR "$run/agent.log"
  podman_outside rm --force agent > /dev/null || true

  expect "the table is deleted again" outside "$newer_nft" delete table ip fairlead
  expect "the host has an iptables rule" outside iptables-nft -A INPUT -m conntrack --ctstate INVALID -j REJECT
  expect "an agent starts beside the set" "${with_agent_rights[@]}" "${agent[@]}"
  until_true "it programs the kernel" 60 has_rules_for 10.96.0.81
  podman_outside logs agent > "$run/agent.log" 2>&1 || true
  refuse "it has logged no failure of nft" grep -E "ERROR|nft cannot list" "$run/agent.log"
  podman_outside rm --force agent > /dev/null || true
  "${with_agent_rights[@]}" --rm "$image" check --pre > "$run/check.log" 2>&1 || true
  expect "check --pre finds nftables" grep "mode nftables is available" "$run/check.log"
}

test_image() {
  echo "package.sh: the OCI image"
  local archive image mode token
  archive=$(deploy/build/image.sh "$program" "$run")
  image=localhost/fairlead:$("$program" --version | cut -d ' ' -f 2)
  local start=(podman_outside run --network host --cgroup-parent "/$name-image" --ulimit nofile=4096:4096 --ulimit nproc=1024:1024
    --pull never --env FAIRLEAD_DNS_UPSTREAM=none)
  local client=(podman_outside exec server fairlead --config /var/lib/fairlead/server/admin.yaml)
  expect "it loads" podman_outside load --input "$archive"
  expect "a server starts" "${start[@]}" --detach --name server --cap-drop all --cap-add NET_BIND_SERVICE "$image" \
    server --name n1 --initial-cluster n1=192.0.2.1:7401
  until_true "it takes a Service" 60 "${client[@]}" create service clusterip web --tcp 80 --clusterip 10.96.0.81
  token=$("${client[@]}" token create) || true
  for mode in nftables iptables; do
    expect "$mode: an agent starts" "${start[@]}" --detach --name agent --volume agent:/var/lib/fairlead --cap-drop all \
      --cap-add NET_ADMIN,NET_RAW --env "FAIRLEAD_TOKEN=$token" "$image" --server 192.0.2.1:7400 agent --node-name node1 --mode "$mode"
    local list=(nft list table ip fairlead)
    [ "$mode" = nftables ] || list=(iptables-nft-save)
    until_true "$mode: it programs the host's kernel" 60 bash -c "ip netns exec $out ${list[*]} | grep -F 10.96.0.81"
    expect "$mode: it stops cleanly" podman_outside stop --time 60 agent
    expect "$mode: with exit code 0" test "$(podman_outside inspect --format '{{.State.ExitCode}}' agent)" = 0
    podman_outside logs agent > "$run/agent.log" 2>&1 || true
    refuse "$mode: it has logged no error" grep ERROR "$run/agent.log"
    podman_outside rm --force agent > /dev/null || true
  done
  test_image_beside_newer_nft
  expect "the server stops" podman_outside rm --force --volumes server
}
