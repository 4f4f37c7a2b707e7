# shellcheck shell=bash disable=SC2154 # deploy.sh sets hosts, run and three
# Sourced by deploy.sh: the phases that test the tutorial, `fairlead init`, `join`, `leave` and `expose`.

tutorial=../../docs/tutorial.md
server_token="" node_token=""

# provide HOST package|linked|lone: puts the program on a host, and records the state that `leave` must restore.
provide() {
  case $2 in
    package)
      [ -e "$run/fairlead.deb" ] || mv "$(DEVELOPMENT=1 ../build/deb.sh "$run/fairlead" "$run")" "$run/fairlead.deb"
      on "$1" 'cat > /tmp/fairlead.deb && dpkg -i /tmp/fairlead.deb > /dev/null' < "$run/fairlead.deb" ;;
    linked) on "$1" 'cat > /usr/local/bin/fairlead && chmod 755 /usr/local/bin/fairlead' < "$run/fairlead" ;;
    # The daemons' users cannot reach this directory.
    lone) on "$1" 'cat > /root/fairlead && chmod 755 /root/fairlead && ln -s /root/fairlead /usr/local/bin' < "$run/fairlead" ;;
  esac
  discard_backups "$1"
  host_state "$1" > "$run/provided-$1"
}

withdraw() {
  local host
  for host in "$@"; do
    on "$host" 'rm -f /root/fairlead /usr/local/bin/fairlead; dpkg --purge fairlead > /dev/null 2>&1'
  done
}

host_state() {
  picture "$1" 2> /dev/null | grep -v -e '/srv/hello' -e 'hello\.service' -e ' transient ' -e '^#' | sed 's/\[[0-9]*:[0-9]*\]//; s/packets [0-9]* bytes [0-9]*//'
  on "$1" 'ip -br address | sed "s/@[^ ]* *//; s/ fe80[^ ]*//"; ip route; cat /etc/resolv.conf'
}

# `leave`, a purge and Ansible's reset keep the backups on purpose.
discard_backups() {
  on "$1" 'if [ -d /var/lib/fairlead/backups ]; then
    rm -r /var/lib/fairlead/backups; dpkg -s fairlead > /dev/null 2>&1 || rmdir /var/lib/fairlead
  fi'
}

is_unchanged() {
  discard_backups "$1"
  host_state "$1" | diff "$run/provided-$1" -
}

# run_section TITLE: runs that section's code blocks, each where its first line says. The output goes to $run/section.log.
run_section() {
  local block host places
  rm -f "$run"/block-* "$run/section.log"
  awk -v title="## $1" -v prefix="$run/block-" '
    /^## / { is_wanted = $0 == title }
    /^```$/ { file = "" }
    file { print > file }
    is_wanted && /^```sh$/ { file = prefix (++count) }' "$tutorial"
  for block in "$run"/block-*; do
    sed -i "s/10\.0\.0\./10.77.0./g; s/TOKEN/$server_token/" "$block"
    places=$(head -n 1 "$block" | sed 's/host\([1-3]\)/flh\1/g' | grep -o -e 'flh[1-3]' -e 'another machine') ||
      fail "a block of \"$1\" does not say where it runs"
    [ "$places" != "another machine" ] || places=outside
    for host in $places; do
      if [ "$host" = outside ]; then $hosts from bash -e "$block"; else on "$host" "bash -ec $(printf %q "$(cat "$block")")"; fi \
        >> "$run/section.log" 2>&1 < /dev/null || { cat "$run/section.log"; fail "a block of \"$1\" fails on $host"; }
      read_tokens
    done
  done
}

read_tokens() {
  grep -q 'fairlead join --role server fl2' "$run/section.log" || return 0
  server_token=$(awk '/^ *fairlead join --role server fl2/ {print $NF}' "$run/section.log")
  node_token=$(awk '/^ *fairlead join fl2/ {print $NF}' "$run/section.log")
}

said() { grep -q -- "$1" "$run/section.log" || { cat "$run/section.log"; fail "the output lacks: $1"; }; }

succeeds() { on "$1" "$2" > "$run/section.log" 2>&1 || { cat "$run/section.log"; fail "\`$2\` fails on $1"; }; }

# succeeds_without HOST COMMAND PATTERN: the command must succeed, and no line of its standard output may match.
succeeds_without() {
  local output
  output=$(on "$1" "$2") || { echo "$output"; fail "\`$2\` fails on $1"; }
  ! grep -- "$3" <<< "$output" || fail "the output of \`$2\` on $1 has: $3"
}

# refuses HOST COMMAND TEXT…: the command must fail with each TEXT and leave the host as it was.
refuses() {
  local text
  host_state "$1" > "$run/refusing"
  ! on "$1" "$2" > "$run/section.log" 2>&1 < /dev/null || { cat "$run/section.log"; fail "\`$2\` succeeds on $1"; }
  for text in "${@:3}"; do said "$text"; done
  # A running agent writes files into its state directory at any time. The directory itself is still compared.
  host_state "$1" | diff -I ' /var/lib/fairlead/agent/.' "$run/refusing" - || fail "\`$2\` failed, but changed $1"
}

# serves HOST URL "NAME…": exactly these hosts answer 40 requests.
serves() { [ "$(on "$1" "for i in \$(seq 40); do curl -sf -m 2 $2 || { echo failed; break; }; echo; done" | sort -u | xargs)" = "$3" ]; }
ready_nodes_are() { [ "$(on "$1" fairlead get nodes --no-headers 2> /dev/null | awk '$2 == "Ready" {print $1}' | xargs)" = "$2" ]; }
voters_on() { on "$1" fairlead status -o json | jq -r '[.members[] | select(.voter and .error == "") | .name] | sort | join(" ")'; }
is_well() { on "$1" fairlead check > "$run/section.log" 2>&1; }
is_alone() { [ "$(on "$1" 'fairlead member list; fairlead get nodes' | grep -c '^flh')" = 2 ]; }

# follow_tutorial FORM FORM FORM: with the program in these forms on the three hosts.
follow_tutorial() {
  local host
  step "tutorial: $*"
  provide flh1 "$1"
  provide flh2 "$2"
  provide flh3 "$3"
  succeeds flh1 'fairlead init --dry-run'
  is_unchanged flh1 || fail "init --dry-run changed the host"
  held "init --dry-run changes nothing"
  step "init and join"
  run_section "Create the cluster"
  held "three commands, then get nodes and check"
  said "has two voters"
  ready_nodes_are flh3 "$three" || fail "not all nodes are ready"
  [ "$(voters_on flh2)" = "$three" ] || fail "not all servers vote"
  succeeds flh1 'fairlead token list > /tmp/tokens && fairlead init && fairlead token list | diff /tmp/tokens -'
  ! grep "needs three" "$run/section.log" || fail "a repeated init asks for more servers"
  step "a Service by name and by LoadBalancer address"
  run_section "Reach a Service by name"
  said "hello:80"
  for host in $three; do serves "$host" http://hello/ "$three" || fail "$host does not reach every endpoint by name"; done
  run_section "Add a LoadBalancer address"
  held "every host reaches every endpoint"
  step "a deployment"
  run_section "Deploy a new release"
  said "hello.service is ready, and all nodes use it"
  serves flh1 http://hello/ "$three" || fail "not every host serves after the deployment"
  held "every host restarts, and serves again"
  step "reboot of all hosts"
  for host in $three; do $hosts cut "$host"; done
  for host in $three; do boot_host "$host"; done
  for host in $three; do within 90 "$host does not reach every endpoint after the reboot" serves "$host" http://hello/ "$three"; done
  within 60 "the cluster is not well after the reboot" is_well flh1
  held "nodes, names and the exposed unit are back"
  step "loss of the first host"
  $hosts cut flh1
  for host in flh2 flh3; do within 20 "$host still uses the dead host" serves "$host" http://hello/ "flh2 flh3"; done
  run_section "Pull a plug"
  boot_host flh1
  within 90 "the first host does not return" serves flh2 http://hello/ "$three"
  held "the others serve the name and the address, and it returns"
  step "leave"
  succeeds flh3 "fairlead join --role server $server_token"
  said "already part of the cluster"
  succeeds flh3 'fairlead leave --dry-run'
  run_section "Take a host out"
  for host in $three; do
    is_unchanged "$host" || fail "$host is not as it was before"
    succeeds "$host" 'fairlead leave; systemctl disable -q --now hello; rm -r /srv/hello /etc/systemd/system/hello.service'
    said "not part of a cluster"
  done
  withdraw flh1 flh2 flh3
  held "files, units, users, rules, routes and the resolver are as they were"
}

phase_tutorial() { follow_tutorial package linked lone; }
phase_tutorial_again() { follow_tutorial lone package package; }

# install_packages HOST PACKAGE…: the hosts reach no mirror, so this machine downloads for them.
install_packages() {
  mkdir -p "$run/debs-$1/partial"
  apt-get install -qq --download-only --no-install-recommends -o "Dir::State::status=$($hosts root)/var/lib/dpkg/status" \
    -o "Dir::Cache::archives=$run/debs-$1" -o Dir::Cache::pkgcache= -o Debug::NoLocking=1 -o APT::Sandbox::User=root "${@:2}" > /dev/null
  tar -c -C "$run/debs-$1" . | on "$1" 'mkdir /tmp/debs && tar -x -C /tmp/debs && DEBIAN_FRONTEND=noninteractive dpkg -i /tmp/debs/*.deb > /dev/null 2>&1'
}

# Leaves a cluster of flh1 alone, for the next two phases.
phase_refusals() {
  step "init on unsuitable hosts"
  install_packages flh1 ufw
  install_packages flh2 firewalld
  install_packages flh3 faketime
  on flh1 'ufw allow 22/tcp && ufw --force enable' > /dev/null
  on flh2 'systemctl start firewalld'
  provide flh1 lone
  provide flh2 package
  provide flh3 linked
  refuses flh3 'runuser -u nobody -- /usr/local/bin/fairlead init' "run it as root"
  refuses flh3 'unshare -m sh -c "mount -t tmpfs none /run && fairlead init"' "does not run systemd"
  on flh2 'sed -i "s/^# name = /name = /" /etc/fairlead/server.toml'
  refuses flh2 'fairlead init' "server.toml has settings"
  on flh2 'sed -i "s/^name = /# name = /" /etc/fairlead/server.toml'
  on flh1 'ip link add eth1 type veth peer eth2 && ip link set eth1 up && ip link set eth2 up && ip address add 10.96.5.1/24 dev eth1'
  refuses flh1 'fairlead init' "several candidate addresses" "--address 10.96.5.1  (eth1)"
  refuses flh1 'fairlead init --address eth0' 'ufw allow from 10.77.0.0/24 to any port 7400 proto tcp'
  refuses flh1 'fairlead init --address eth0 --open-firewall --service-cidr 10.96.0.0/16' "overlaps 10.96.5.0/24"
  on flh1 'systemd-run -q -u taken python3 -m http.server -b 10.77.0.11 53; until ss -ltn | grep -q "11:53 "; do sleep 0.1; done'
  succeeds flh1 'fairlead init --address eth0 --open-firewall --cluster-domain example.internal'
  said "Service range 10.112.0.0/12"
  said "on port 7453"
  read_tokens
  on flh3 dig +time=2 -p 7453 @10.77.0.11 example.internal SOA > /dev/null || fail "the firewall closes the server's DNS port"
  # The agent updates its rules once it knows that no other host routes eth1's network through this one.
  within 30 "the agent's rules do not settle" on flh1 'nft list ruleset 2> /dev/null | grep -qwF 10.96.5.1'
  refuses flh1 'fairlead init --name other' "set up with --name flh1"
  refuses flh1 'fairlead leave' "only voting server" --force
  held "each cause is named, and the host stays as it was"
  step "join with something wrong"
  refuses flh3 "faketime -f +5m fairlead join $node_token" "clock is" chrony
  refuses flh3 "faketime -f -30d fairlead join $node_token" "check the clocks"
  refuses flh3 "fairlead join --name flh1 $node_token" "flh1 already exists"
  refuses flh3 "fairlead join --role server $node_token" "is for nodes"
  refuses flh3 "fairlead join ${node_token%?}" "cut off"
  refuses flh3 "sleep 2; $(on flh1 fairlead token create --ttl 1s --print-join-command)" expired --print-join-command
  on flh1 'ufw delete allow from 10.77.0.0/24 to any port 7400 proto tcp' > /dev/null
  refuses flh3 "fairlead join $node_token" "no server is reachable" 'fairlead join --admit node=10.77.0.13'
  on flh1 'ufw allow from 10.77.0.0/24 to any port 7400 proto tcp' > /dev/null
  refuses flh2 "fairlead join --role server $server_token" 'zone=public --add-rich-rule=.*address=10.77.0.0/24 port port=7401'
  refuses flh2 "fairlead join --role server --skip-checks $server_token" "cannot connect to port 7400"
  # The resolver is the last step before the promotion, so everything else has to be undone.
  on flh3 'mount --bind -o ro /etc/resolv.conf /etc/resolv.conf'
  refuses flh3 "fairlead join --role server $server_token" --no-dns "as it was before"
  on flh3 'umount /etc/resolv.conf'
  is_alone flh1 || fail "a failed join stays in the cluster"
  held "each cause is named, and the host and the cluster stay as they were"
  step "a node without credentials"
  on flh1 fairlead token create | succeeds flh3 'fairlead join --no-dns --server 10.77.0.11:7400 -'
  succeeds flh3 'fairlead check && fairlead status && fairlead get services && fairlead why kubernetes'
  refuses flh3 'runuser -u nobody -- fairlead get services' "root"
  refuses flh3 'fairlead delete service kubernetes' "only servers have"
  on flh3 'systemd-run -q -u inner python3 -m http.server -b 127.0.0.1 8090'
  refuses flh3 'fairlead expose port 8090 --name inner' "only on the loopback address"
  refuses flh3 'fairlead expose unit missing --port 80' "no unit missing"
  refuses flh3 'fairlead expose port 8080 --name plain --type NodePort' "only a plain ClusterIP Service"
  succeeds flh3 'systemctl stop inner; fairlead expose port 8080 --name plain --port 80'
  serves flh1 http://plain/ flh3 || fail "the exposed port is not reached by name"
  succeeds flh3 'fairlead get all && fairlead get nodes | grep "flh1 *Ready *server"'
  succeeds flh3 "curl -sSf -m 5 http://$(on flh3 fairlead get service plain -o 'jsonpath={.spec.clusterIP}')/"
  within 20 "the node does not see its own traffic" on flh3 'fairlead top --once | grep -qw plain'
  refuses flh3 'fairlead drain node flh1' "only itself"
  refuses flh3 'fairlead drain node flh3' "no other ready endpoint"
  on flh1 'fairlead expose port 8080 --name plain --port 80' > /dev/null
  succeeds flh3 'fairlead drain node flh3 --wait-for-connections'
  serves flh1 http://plain/ flh1 || fail "the node that drained itself still serves"
  succeeds flh3 'fairlead drain node flh3 --undo'
  on flh1 'fairlead expose port 8080 --name plain --remove' > /dev/null
  succeeds flh3 'fairlead leave'
  is_unchanged flh3 || fail "flh3 is not as it was before"
  succeeds_without flh1 'fairlead get pods -o name' flh3
  held "it joins with a token without addresses, exposes a port, drains itself and leaves"
}

# interrupt HOST COMMAND STEP DELAY: kills the command DELAY seconds after it has printed that many steps, if it still runs.
interrupt() {
  on "$1" bash -s 2> /dev/null <<SCRIPT
: > /tmp/steps
$2 > /tmp/steps 2>&1 < /dev/null &
while kill -0 \$! 2> /dev/null && [ "\$(grep -c '^==>' /tmp/steps)" -lt $3 ]; do sleep 0.01; done
sleep $4
kill -9 \$! 2> /dev/null || true
SCRIPT
}

phase_interruptions() {
  local at delay join="fairlead join --role server $server_token"
  step "join and leave, interrupted at each step"
  for at in 1 2 3 4 5 6 7 8; do
    interrupt flh3 "$join" "$at" "0.0$at"
    succeeds flh3 "$join"
    [ "$(voters_on flh1)" = "flh1 flh3" ] || fail "the join that was interrupted at step $at made no voter"
    ready_nodes_are flh1 "flh1 flh3" || fail "the join that was interrupted at step $at made no ready node"
    interrupt flh3 "fairlead leave" "$((at + 1))" "0.0$at"
    succeeds flh3 "fairlead leave"
    is_unchanged flh3 || fail "the leave that was interrupted at step $((at + 1)) left something"
    is_alone flh1 || fail "flh3 stays in the cluster"
  done
  held "repeating the command completes it"
  step "leave while the daemons of an interrupted join are starting"
  for at in 4 5; do
    for delay in 0.05 0.1 0.15 0.2 0.3; do
      interrupt flh3 "$join" "$at" "$delay"
      succeeds flh3 "fairlead leave"
      is_alone flh1 || fail "the join that was interrupted $delay s after step $at stays in the cluster"
    done
  done
  is_unchanged flh3 || fail "flh3 is not as it was before"
  held "it undoes the join"
  step "leave after a command was killed while it had the resolver's lock"
  succeeds flh3 "$join"
  succeeds flh3 'fairlead dns uninstall && touch /run/fairlead-dns.lock && fairlead leave'
  is_unchanged flh3 || fail "flh3 is not as it was before"
  held "it removes the lock file"
  step "init, interrupted at each step"
  for at in 2 3 4 5; do
    interrupt flh3 "fairlead init" "$at" "0.$((at - 2))"
    succeeds flh3 "fairlead init && fairlead check && fairlead leave --force"
    is_unchanged flh3 || fail "the init that was interrupted at step $at left something"
  done
  held "repeating the command completes it"
}

phase_adoption() {
  local host
  step "two joins at once"
  on flh2 "fairlead join --role server --open-firewall $server_token" > "$run/join.log" 2>&1 &
  succeeds flh3 "echo $server_token > /tmp/token; fairlead join --role server --token-file /tmp/token"
  wait $! || { cat "$run/join.log"; fail "the join through firewalld fails"; }
  [ "$(voters_on flh2)" = "$three" ] || fail "not all servers vote"
  on flh3 systemctl stop fairlead-server
  succeeds flh2 'fairlead get nodes && ! fairlead leave && systemctl is-active fairlead-server'
  said "lose its quorum.*flh3"
  on flh3 systemctl start fairlead-server
  within 20 "flh3 does not return" on flh2 "fairlead leave --dry-run > /dev/null 2>&1"
  succeeds flh2 'fairlead leave'
  succeeds_without flh2 'firewall-cmd --permanent --list-rich-rules' .
  # firewalld keeps its own copy of a zone that was ever changed.
  on flh2 'rm /etc/firewalld/zones/public.xml*'
  is_unchanged flh2 || fail "flh2 and its firewall are not as they were before"
  held "both become voters, and one leaves only while the quorum holds"
  step "Ansible on a cluster from init"
  on flh1 'ufw --force disable' > /dev/null
  on flh2 'systemctl disable -q --now firewalld'
  inventory "$three" "$three"
  play site -e "fairlead_file=$run/fairlead" || fail "site fails"
  play site -e "fairlead_file=$run/fairlead" || fail "site fails the second time"
  [ "$(changed)" = 0 ] || fail "the second run changed $(changed) things"
  [ "$(voters_on flh2)" = "$three" ] || fail "site did not add the third server"
  for host in $three; do
    succeeds "$host" 'getent hosts plain.default.svc.example.internal'
    said '^10\.1[12][0-9]\.'
  done
  succeeds flh2 'fairlead leave'
  [ "$(voters_on flh1)" = "flh1 flh3" ] || fail "a server from Ansible did not leave"
  held "it keeps the range and the domain, adds a server, and that one can leave"
}

# Under the packaged unit's restrictions. The hosts have no container engine.
phase_pod_network() {
  local host
  step "init --pod-network"
  for host in $three; do provide "$host" linked; done
  succeeds flh1 'fairlead init --pod-network vxlan --pod-network-cidr 10.200.0.0/16'
  read_tokens
  for host in flh2 flh3; do succeeds "$host" "fairlead join $node_token"; done
  within 30 "the pod network does not work" on flh1 'fairlead network status > /dev/null'
  succeeds flh1 'fairlead network status'
  said 'flh3 *10\.200\.2\.0/24 *ok: .* VXLAN'
  $hosts cut flh2
  boot_host flh2
  within 60 "flh2 has no routes after a reboot" on flh2 'ip route get 10.200.2.9 | grep -q fairlead-vxlan'
  succeeds flh3 'fairlead leave'
  is_unchanged flh3 || fail "flh3 is not as it was before"
  succeeds_without flh1 'fairlead network status' flh3
  # A new node gets the lowest free range. Under its old name, the host would also get a range that it still held.
  succeeds flh3 "fairlead join --name successor $node_token"
  within 30 "the range of flh3 is not given out again" on flh1 'fairlead network status | grep -q "successor *10\.200\.2\.0/24 *ok"'
  succeeds flh3 'fairlead leave'
  held "every node gets a range and passes the probes, and leave frees the range"
  step "the pod network with Ansible"
  inventory flh1 "flh1 flh2"
  play site -e "fairlead_file=$run/fairlead" -e fairlead_pod_network=true || fail "site fails"
  succeeds flh1 'fairlead network status'
  said '10\.200\.0\.0/16, transport auto'
  succeeds flh2 'fairlead leave'
  succeeds flh1 'fairlead leave --force'
  # shellcheck disable=SC2086
  withdraw $three
  play reset -e fairlead_confirm=reset || fail "reset fails"
  held "it keeps the range and sets the transport"
}
