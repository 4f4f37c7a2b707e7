# shellcheck shell=bash disable=SC2154 # deploy.sh and the files that it sources set hosts, run, three and the tokens
# Sourced by deploy.sh: a cluster made with `fairlead init` lives through a random sequence of ordinary events.
#
# Each host has another DHCP client: systemd-networkd with systemd-resolved on flh1, NetworkManager on flh2, and dhclient on
# flh3. Each exposes a unit as the Service `hello` and as a Service of its own, such as `only-flh2`.
# The host checks are skipped, because the hosts share one disk and unpack packages on it.
# SEEDS="1 2" selects the sequences, and EVENTS="reboot upgrade" their events. The hosts keep their DHCP clients, so these phases have to be the last.

# Every sequence has a restore as well.
events_per_seed=4
read -ra events <<< "${EVENTS:-reboot renewal new_address upgrade role_change restore_in_place shutdown_all move_all clone commands}"
declare -A roles
seed=0 draws=0 drawn="" leases=0

# draw CHOICE…: sets `drawn` to the next choice of this seed.
draw() {
  local choices=("$@") number
  draws=$((draws + 1))
  number=$(echo "$seed $draws" | sha256sum | cut -c 1-7)
  drawn=${choices[16#$number % $#]}
}

hosts_with_role() {
  local host
  for host in $three; do [ "${roles[$host]}" != "$1" ] || echo "$host"; done | xargs
}

first_server() { hosts_with_role server | cut -d ' ' -f 1; }

# start_dhcp NAME_SERVER DOMAIN: (re)starts the DHCP server, which gives each host the address that hosts.sh expects.
start_dhcp() {
  local host pid_file=$run/upstream-dhcp.pid reservations=()
  if [ -e "$pid_file" ]; then
    kill "$(cat "$pid_file")"
    tail --pid="$(cat "$pid_file")" --sleep-interval=0.05 -f /dev/null
  fi
  for host in $three; do reservations+=("--dhcp-host=$($hosts mac "$host"),$($hosts address "$host")"); done
  $hosts from dnsmasq --conf-file=/dev/null --port=0 --interface=br0 --bind-interfaces --pid-file="$pid_file" --leasefile-ro \
    --dhcp-authoritative --no-ping --dhcp-range=10.77.0.0,static,1h "${reservations[@]}" --dhcp-option=option:router,10.77.0.1 \
    --dhcp-option="option:dns-server,$1" --dhcp-option="option:domain-name,$2" --dhcp-option="option:domain-search,$2"
}

# The site has two name servers, each with a domain and a name that only it knows.
offer_name_server() {
  if [ $((leases % 2)) = 0 ]; then start_dhcp "$upstream" outside.test; else start_dhcp "$vpn_upstream" vpn.test; fi
}

resolves_offered_name() {
  if [ $((leases % 2)) = 0 ]; then resolves "$1" www 192.0.2.80; else resolves "$1" wiki 192.0.2.81; fi
}

has_offered_domain() {
  local domain=outside.test
  [ $((leases % 2)) = 0 ] || domain=vpn.test
  on "$1" "grep -qx 'domain $domain' /etc/resolv.conf"
}

install_dhcp_clients() {
  local host
  install_packages flh2 network-manager
  install_packages flh3 ifupdown isc-dhcp-client
  on flh1 'sed -i "/^DNS=/d; /^Domains=/d" /etc/systemd/resolved.conf
    printf "[Match]\nName=eth0\n[Network]\nDHCP=ipv4\nLinkLocalAddressing=no\n[DHCPv4]\nUseDomains=yes\n" > /etc/systemd/network/eth0.network
    systemctl enable -q systemd-networkd systemd-networkd-wait-online'
  on flh2 'systemctl mask -q systemd-resolved; rm /etc/resolv.conf; touch /etc/resolv.conf
    printf "[main]\nrc-manager=file\nsystemd-resolved=false\n" > /etc/NetworkManager/conf.d/dns.conf
    umask 077; nmcli --offline connection add type ethernet con-name eth0 ifname eth0 ipv6.method disabled \
      > /etc/NetworkManager/system-connections/eth0.nmconnection'
  on flh3 'printf "auto eth0\niface eth0 inet dhcp\n" > /etc/network/interfaces'
  for host in $three; do
    $hosts cut "$host"
    $hosts dhcp "$host" "$($hosts address "$host")"
  done
  offer_name_server
  for host in $three; do $hosts boot "$host"; done
}

# The client starts at boot, as an application would, and tries each name in /etc/client-names once.
install_units() {
  on "$1" 'mkdir -p /srv/hello; hostname > /srv/hello/index.html; cat > /etc/systemd/system/hello.service' < lifecycle/hello.service
  on "$1" 'cat > /etc/systemd/system/client.service' < lifecycle/client.service
  on "$1" "echo $(for host in $three; do [ "$host" = "$1" ] || echo -n "only-$host "; done) > /etc/client-names
    systemctl daemon-reload; systemctl enable -q client; systemctl enable -q --now hello"
}

# Builds this version's package, and a later one with other sample settings.
build_packages() {
  local host tree=$run/package
  [ -e "$run/fairlead.deb" ] || mv "$(DEVELOPMENT=1 ../build/deb.sh "$run/fairlead" "$run")" "$run/fairlead.deb"
  rm -rf "$tree"
  dpkg-deb --raw-extract "$run/fairlead.deb" "$tree"
  dpkg-deb -Znone --build "$tree" "$run/current.deb" > /dev/null
  sed -i 's/^Version: .*/&.1/' "$tree/DEBIAN/control"
  echo "# One more line of explanation." | tee -a "$tree"/usr/share/fairlead/*.toml > /dev/null
  dpkg-deb -Znone --build "$tree" "$run/later.deb" > /dev/null
  for host in $three; do tar -c -C "$run" current.deb later.deb | on "$host" tar -x -C /root; done
}

# Leaves a host with nothing but the package. The settings shorten the waits for a backup and for a lost node's lease.
reinstall() {
  on "$1" 'dpkg --purge fairlead && rm -rf /var/lib/fairlead && nft list tables > /run/tables &&
    ! grep fairlead /run/tables && rm /run/tables && dpkg --install /root/current.deb || exit
    echo FAIRLEAD_BACKUP_EVERY=10s > /etc/default/fairlead-server
    printf "FAIRLEAD_RENEW_SECONDS=2\nFAIRLEAD_GRACE_SECONDS=10\n" > /etc/default/fairlead-agent' > "$run/reinstall-$1.log" 2>&1 ||
    { cat "$run/reinstall-$1.log"; return 1; }
}

reinstall_all() {
  local host pid pids=()
  for host in "$@"; do
    reinstall "$host" &
    pids+=($!)
  done
  for pid in "${pids[@]}"; do wait "$pid" || fail "a purge leaves rules, or the package does not install"; done
}

expose_hello() {
  succeeds "$1" "fairlead expose unit hello --port 80 --target-port 8000 && fairlead expose port 8000 --port 80 --name only-$1"
}

join_as() {
  local command
  command=$(on "$(first_server)" fairlead token create --print-join-command --role "$2")
  succeeds "$1" "$command --skip-checks"
  roles[$1]=$2
}

reaches_everything() {
  # shellcheck disable=SC2016 # the host expands it
  on "$1" 'for name in hello only-flh1 only-flh2 only-flh3; do curl -sSf -m 3 http://$name/ || exit; done' > "$run/section.log" 2>&1
}

endpoints_follow_hosts() {
  local host expected actual
  expected=$(for host in $three; do $hosts address "$host"; done | sort | xargs)
  actual=$(on "$(first_server)" fairlead get endpoints hello -o "'jsonpath={.subsets[*].addresses[*].ip}'" 2> /dev/null | xargs -n 1 | sort | xargs)
  [ "$actual" = "$expected" ]
}

# settles SECONDS PROBLEM COMMAND…: like `within`, but shows what the last attempt printed.
settles() {
  local end=$((SECONDS + $1))
  until "${@:3}"; do
    [ $SECONDS -lt $end ] || { cat "$run/section.log"; fail "$2"; }
    sleep 0.3
  done
}

# What must hold after every event.
expect_working_cluster() {
  local host
  within 60 "the endpoints are not the hosts' addresses" endpoints_follow_hosts
  within 60 "the voters are not $(hosts_with_role server)" voters_are_on "$(first_server)" "$(hosts_with_role server)"
  for host in $three; do
    settles 30 "$host does not reach every Service by name" reaches_everything "$host"
    settles 60 "check on $host reports a problem, although everything works" is_well "$host"
  done
}

# Starts a host, whose client must get through at its first attempt.
boot_with_client() {
  $hosts boot "$1"
  succeeds "$1" 'systemctl is-system-running --wait > /dev/null; journalctl -q -b -u client; systemctl -q is-active client'
}

event_reboot() {
  draw shutdown cut
  step "seed $seed: $drawn and boot of $1"
  $hosts "$drawn" "$1"
  boot_with_client "$1"
}

# Sets `order` to all hosts, in an order of this seed.
draw_order() {
  draw "1 2 3" "1 3 2" "2 1 3" "2 3 1" "3 1 2" "3 2 1"
  order=flh${drawn// / flh}
}

reaches_own_service() { on "$1" "curl -sSf -m 2 http://only-$1/" > "$run/section.log" 2>&1; }

event_shutdown_all() {
  local host order
  draw_order
  step "seed $seed: clean shutdowns of $order"
  for host in $order; do $hosts shutdown "$host"; done
  draw_order
  for host in $order; do
    $hosts boot "$host"
    settles 15 "$host does not reach its own Service" reaches_own_service "$host"
  done
}

# Each host alternates between two addresses.
other_address() {
  local address
  address=$($hosts address "$1")
  if [ "${address##*.}" -lt 20 ]; then echo "10.77.0.2${1#flh}"; else echo "10.77.0.1${1#flh}"; fi
}

event_move_all() {
  local host pid pids=() servers
  step "seed $seed: all hosts boot with new addresses"
  for host in $three; do
    $hosts cut "$host"
    $hosts dhcp "$host" "$(other_address "$host")"
  done
  offer_name_server
  for host in $three; do $hosts boot "$host"; done
  servers=$(for host in $(hosts_with_role server); do echo "$($hosts address "$host"):7400"; done | paste -sd ,)
  for host in $(hosts_with_role server); do
    on "$host" "fairlead join --address auto --server $servers" > "$run/move-$host.log" 2>&1 &
    pids+=($!)
  done
  for pid in "${pids[@]}"; do wait "$pid" || { cat "$run"/move-*.log; fail "a server does not move"; }; done
  for host in $(hosts_with_role agent); do succeeds "$host" "fairlead join --server $servers"; done
}

# The disk boots with another machine ID. The DHCP server needs the host's MAC address, so the saved one changes instead.
event_clone() {
  step "seed $seed: the disk of the ${roles[$1]} $1 boots on another machine"
  succeeds "$1" "sed -i s/$($hosts mac "$1")/02:00:00:00:00:01/ /var/lib/fairlead/agent/machine.json
    tr -d - < /proc/sys/kernel/random/uuid > /etc/machine-id"
  $hosts cut "$1"
  $hosts boot "$1"
  within 30 "the agent does not refuse" on "$1" 'journalctl -q -b -u fairlead-agent | grep -q "comes from another machine"'
  succeeds "$1" '! fairlead join'
  draw moved clone
  if [ "$drawn" = moved ] || [ "${roles[$1]}" = server ]; then
    succeeds "$1" 'fairlead join --moved'
    return
  fi
  succeeds "$1" 'fairlead leave'
  # The original's node must still exist.
  succeeds "$(first_server)" "fairlead delete node $1"
  join_as "$1" agent
  expose_hello "$1"
}

# Prints the files of a host, its running daemons and the cluster's objects.
configuration_of() {
  on "$1" 'find /etc/fairlead /etc/resolv.conf /etc/systemd/resolved.conf.d -type f -exec md5sum {} + 2> /dev/null | sort
    systemctl show -p MainPID fairlead-agent fairlead-server'
  on "$(first_server)" "fairlead get services,pods,nodes -A \
    -o 'jsonpath={range .items[*]}{.metadata.uid} {.metadata.deletionTimestamp} {.spec}{\"\\n\"}{end}'"
}

event_commands() {
  local command commands=(
    'fairlead join' 'fairlead dns install' 'fairlead dns refresh' 'fairlead version'
    'fairlead expose unit hello --port 80 --target-port 8000'
    '! fairlead join --address 10.77.0.99' '! fairlead join --name other' '! fairlead join --server 127.0.0.1:9'
    '! fairlead init --service-cidr 10.200.0.0/16' '! fairlead init --restore /etc/hostname'
    '! fairlead dns install --cluster-domain other.example' '! fairlead expose unit helo --port 80'
    '! fairlead expose unit hello --port 80 --target-port 80000' '! fairlead network create docker'
  )
  [ "${roles[$1]}" = agent ] || commands+=("! fairlead drain node $1" "! fairlead drain pod hello-$1 helo-$1"
    'fairlead snapshot save - | cat > /root/piped && fairlead snapshot status /root/piped && test ! -e -')
  step "seed $seed: repeated and mistaken commands on the ${roles[$1]} $1"
  # Earlier events may have left these something to do.
  succeeds "$1" 'fairlead join && fairlead dns install'
  expect_working_cluster
  configuration_of "$1" > "$run/configuration"
  for command in "${commands[@]}"; do
    succeeds "$1" "$command"
    configuration_of "$1" | diff "$run/configuration" - || fail "\`$command\` has changed something"
    reaches_everything "$1" || fail "a client fails after \`$command\`"
  done
}

event_renewal() {
  local host
  step "seed $seed: leases with another name server"
  leases=$((leases + 1))
  offer_name_server
  succeeds flh1 'networkctl renew eth0'
  succeeds flh2 'nmcli --wait 20 connection up eth0'
  succeeds flh3 'dhclient -x -pf /run/dhclient.eth0.pid; dhclient -1 -pf /run/dhclient.eth0.pid -lf /var/lib/dhcp/dhclient.eth0.leases eth0'
  for host in $three; do within 30 "$host does not use the new name server and domain" resolves_offered_name "$host"; done
  for host in $three; do within 30 "$host has lost its own domain" has_offered_domain "$host"; done
}

event_new_address() {
  local host=$1 address remedy node
  address=$(other_address "$host")
  step "seed $seed: the ${roles[$host]} $host boots with the address $address"
  $hosts shutdown "$host"
  $hosts dhcp "$host" "$address"
  offer_name_server
  boot_with_client "$host"
  [ "${roles[$host]}" = server ] || return 0
  remedy="fairlead join --address $address"
  within 30 "the server's error does not name the remedy" on "$host" "journalctl -q -b -u fairlead-server | grep -qF '$remedy'"
  ! is_well "$host" || fail "check reports no problem, although the server is down"
  succeeds "$host" "$remedy"
  # Nodes learn a new address from the other servers, if there are any.
  [ "$(hosts_with_role server)" = "$host" ] || return 0
  for node in $(hosts_with_role agent); do succeeds "$node" "fairlead join --server $address:7400"; done
}

event_upgrade() {
  local before
  step "seed $seed: package upgrade on $1"
  before=$(on "$1" systemctl show -p MainPID fairlead-agent)
  succeeds "$1" 'DEBIAN_FRONTEND=noninteractive apt-get install -y --reinstall /root/later.deb < /dev/null'
  [ "$(on "$1" systemctl show -p MainPID fairlead-agent)" != "$before" ] || fail "the agent was not restarted"
}

event_role_change() {
  step "seed $seed: another role for the ${roles[$1]} $1"
  if [ "${roles[$1]}" = agent ]; then
    join_as "$1" server
  elif [ "$(hosts_with_role server)" = "$1" ]; then
    ! on "$1" fairlead join --role agent > "$run/section.log" 2>&1 || fail "the only server became a node"
    said "only voting server"
  else
    succeeds "$1" 'fairlead join --role agent'
    roles[$1]=agent
  fi
}

has_current_backup() { [ -n "$(on "$1" find /var/lib/fairlead/backups -type f -newer /run/changed ! -name "'.*'")" ]; }

# take_backup SERVER HOST: copies a current backup of the server to /root/backup on the host.
take_backup() {
  # A server saves another backup only after a change.
  on "$1" "touch /run/changed; fairlead label namespace default --overwrite changed=$draws" > /dev/null
  within 60 "$1 saves no backup" has_current_backup "$1"
  # shellcheck disable=SC2016 # the host expands it
  on "$1" 'cd /var/lib/fairlead/backups; cat "$(ls -t ./*.snapshot | head -n 1)"' | on "$2" 'cat > /root/backup'
}

# All servers stop, and a host of either role goes on from a backup. Every host keeps its exposures.
event_restore_in_place() {
  local host former restore='fairlead init --skip-checks --restore /root/backup'
  step "seed $seed: a restore on the ${roles[$1]} $1"
  former=$(hosts_with_role server)
  take_backup "$(first_server)" "$1"
  ! on "$1" "$restore" > "$run/section.log" 2>&1 || fail "a restore has replaced a running cluster"
  said "nothing was changed"
  for host in $former; do
    succeeds "$host" 'systemctl stop fairlead-server'
    roles[$host]=none
  done
  succeeds "$1" "$restore && fairlead label namespace default --overwrite restored=$draws"
  roles[$1]=server
  for host in $(hosts_with_role agent); do succeeds "$host" "fairlead join --server $($hosts address "$1"):7400"; done
  for host in $(hosts_with_role none); do join_as "$host" server; done
}

# All servers lose their disks.
event_restore() {
  local host lost
  read -ra lost <<< "$(hosts_with_role server)"
  draw "${lost[@]}"
  local first=$drawn
  step "seed $seed: ${lost[*]} lost, and $first restored"
  take_backup "$first" "$first"
  reinstall_all "${lost[@]}"
  for host in "${lost[@]}"; do roles[$host]=none; done
  succeeds "$first" 'fairlead init --skip-checks --restore /root/backup && fairlead get service only-flh1 only-flh2 only-flh3'
  roles[$first]=server
  for host in $(hosts_with_role none); do join_as "$host" server; done
  for host in "${lost[@]}"; do expose_hello "$host"; done
}

create_cluster() {
  local host
  step "seed $seed: init and join"
  # shellcheck disable=SC2086
  reinstall_all $three
  # shellcheck disable=SC2086
  draw $three
  for host in $three; do roles[$host]=none; done
  # As after a plain `su`.
  succeeds "$drawn" 'PATH=/usr/bin:/bin fairlead init --skip-checks'
  roles[$drawn]=server
  for host in $(hosts_with_role none); do
    draw agent server
    join_as "$host" "$drawn"
  done
  for host in $three; do expose_hello "$host"; done
}

live_through_seed() {
  local index restore_at event
  seed=$1 draws=0
  create_cluster
  expect_working_cluster
  held "servers: $(hosts_with_role server)"
  # shellcheck disable=SC2046
  draw $(seq 0 $events_per_seed)
  restore_at=$drawn
  for index in $(seq 0 $events_per_seed); do
    draw "${events[@]}"
    event=$drawn
    [ "$index" != "$restore_at" ] || event=restore
    # shellcheck disable=SC2086
    draw $three
    "event_$event" "$drawn"
    expect_working_cluster
    held "every host reaches every Service by name, and check agrees"
  done
}

# With the units that repair the file switched off, names really stop resolving.
expect_check_to_notice_lost_names() {
  local offered=$upstream
  [ $((leases % 2)) = 0 ] || offered=$vpn_upstream
  step "check while names do not resolve"
  succeeds flh3 "systemctl mask -q --runtime --now fairlead-dns-refresh.path fairlead-dns-refresh.service
    echo nameserver $offered > /etc/resolv.conf; ! getent hosts hello && ! fairlead check"
  succeeds flh3 'systemctl unmask -q --runtime fairlead-dns-refresh.path fairlead-dns-refresh.service; fairlead dns install'
  expect_working_cluster
  held "it fails, until the resolver is set up again"
}

expect_outside_names_without_agent() {
  step "outside names while Fairlead cannot start"
  succeeds flh3 "fairlead dns install --server 169.254.74.53; echo 'listen-metric = 1' >> /etc/fairlead/agent.toml"
  $hosts cut flh3
  $hosts boot flh3
  # Until then, the file may still be the one that dhclient has written.
  within 30 "the boot does not go on" on flh3 systemctl -q is-active network-online.target
  within 30 "a typo costs the host its names" resolves_offered_name flh3
  succeeds flh3 'getent hosts hello && sed -i /listen-metric.=/d /etc/fairlead/agent.toml && chmod -x /usr/bin/fairlead
    systemctl stop fairlead-agent; ! systemctl restart fairlead-dns-standby'
  within 30 "a broken program costs the host its names" resolves_offered_name flh3
  succeeds flh3 'chmod +x /usr/bin/fairlead; systemctl start fairlead-agent'
  expect_working_cluster
  held "they resolve with a typo in agent.toml and without the program, and Service names return"
}

phase_dhcp() {
  local host
  step "hosts with DHCP clients"
  for host in $three; do install_units "$host"; done
  install_dhcp_clients
  held "systemd-networkd, NetworkManager and dhclient have their leases"
}

# Needs phase_dhcp.
phase_lifecycle() {
  local one count=30
  [ -z "$short" ] || count=1
  build_packages
  for one in ${SEEDS:-$(seq $count)}; do live_through_seed "$one"; done
  expect_check_to_notice_lost_names
  expect_outside_names_without_agent
}
