# shellcheck shell=bash disable=SC2154 # deploy.sh and deploy_tutorial.sh set hosts, run, three and the tokens
# Sourced by deploy.sh: `fairlead init`, `join` and `leave` on unusual hosts and during other faults.

join_server() { succeeds "$1" "fairlead join --role server $server_token"; }
voters_are_on() { [ "$(voters_on "$1" 2> /dev/null)" = "$2" ]; }
leaves() { succeeds "$1" "fairlead leave ${2:-}"; is_unchanged "$1" || fail "$1 is not as it was before"; }

move_leadership_to() {
  local leader
  leader=$(on "$1" fairlead status -o json | jq -r '.members[] | select(.leader) | .name')
  [ "$leader" = "$1" ] || { on "$1" "fairlead member drain $leader; fairlead member drain --undo $leader" > /dev/null 2>&1; false; }
}

mishap_environment() {
  local host shell='umask 077; export {http,https,all}_proxy=http://127.0.0.1:9 {HTTP,HTTPS,ALL}_PROXY=http://127.0.0.1:9'
  step "a strict umask, proxy variables and a server that is down"
  succeeds flh1 "$shell; fairlead init"
  read_tokens
  for host in flh2 flh3; do succeeds "$host" "$shell; fairlead join --role server $server_token"; done
  for host in $three; do succeeds "$host" "$shell; fairlead expose port 8080 --name web --port 80"; done
  succeeds flh3 'runuser -u nobody -- curl -sSf http://web/'
  leaves flh3
  on flh2 systemctl stop fairlead-server
  refuses flh3 "fairlead join $node_token" "leader\|quorum"
  on flh2 systemctl start fairlead-server
  join_server flh3
  held "the daemons and other users read the files, and a join needs the quorum"
}

mishap_leader() {
  local host
  step "the first host leaves as the leader, under load"
  within 30 "flh1 does not become the leader" move_leadership_to flh1
  # shellcheck disable=SC2034 # load_begin reads it
  vip=$(on flh1 fairlead get service web -o 'jsonpath={.spec.clusterIP}')
  load_begin flh2 flh3
  leaves flh1
  load_held "no request fails"
  step "a reboot without the first host, which then joins again"
  for host in flh2 flh3; do $hosts cut "$host"; boot_host "$host"; done
  within 60 "the others do not return" ready_nodes_are flh2 "flh2 flh3"
  refuses flh1 "fairlead join --role server $server_token" "no server is reachable" --print-join-command
  server_token=$(on flh2 fairlead token create --role server --print-join-command | awk '{print $NF}')
  join_server flh1
  voters_are_on flh1 "$three" || fail "flh1 is no voter again"
  held "the cluster does not depend on the host that created it"
}

has_no_lease() { [ "$(on flh2 fairlead get node "$1" --no-headers | awk '{print $2}')" = NotReady ]; }

mishap_server_off() {
  local token
  step "a host changes while the first of three servers is off"
  provide flh4 package
  succeeds flh4 "$(on flh1 fairlead token create --print-join-command)"
  succeeds flh4 'fairlead expose port 8080 --name fourth --port 80'
  token=$(on flh1 fairlead token create --role server --print-join-command | awk '{print $NF}')
  $hosts cut flh1
  within 30 "the others have no leader" voters_are_on flh2 "flh2 flh3"
  refuses flh2 'fairlead join --role agent' "quorum"
  succeeds flh4 "fairlead join --role server $token"
  voters_are_on flh2 "flh2 flh3 flh4" || fail "flh4 did not become a voter"
  succeeds flh4 'fairlead expose port 8080 --name fourth --port 81'
  succeeds flh4 'fairlead join --role agent'
  voters_are_on flh2 "flh2 flh3" || fail "flh4 is still a voter"
  succeeds flh2 'fairlead cert revoke node:flh4'
  within 90 "the revoked node keeps its lease" has_no_lease flh4
  succeeds flh4 '! fairlead check'
  said revoked
  succeeds flh4 "$(on flh2 fairlead token create --print-join-command)"
  within 30 "the first port is lost" serves flh2 http://fourth/ flh4
  serves flh2 http://fourth:81/ flh4 || fail "the second port is lost"
  leaves flh4
  withdraw flh4
  succeeds flh2 'fairlead delete service fourth --ignore-not-found'
  boot_host flh1
  within 60 "flh1 does not return" voters_are_on flh2 "$three"
  held "it is promoted and demoted, gets a second port and a new certificate, and keeps its exposure"
}

is_unreachable() { on flh1 fairlead describe host "$1" | grep HostUnreachable > /dev/null; }

mishap_gone() {
  step "a server is lost for good, and a new host takes its name"
  succeeds flh3 'fairlead expose port 8080 --name lost --port 80'
  refuses flh1 'fairlead delete host flh3' "its server is running"
  $hosts cut flh3
  within 60 "flh3 does not count as down" is_unreachable flh3
  succeeds flh1 '! fairlead why flh3'
  said "fairlead delete host flh3"
  succeeds flh1 'fairlead delete host flh3'
  succeeds flh1 'fairlead delete host flh3'
  succeeds_without flh1 'fairlead member list && fairlead get hosts,pods -A -o wide' flh3
  boot_host flh3
  leaves flh3 --force
  succeeds flh1 'fairlead delete host flh3 --force'
  join_server flh3
  voters_are_on flh1 "$three" || fail "flh3 is no voter again"
  held "one command removes its member, node and pods"
  step "a Service is deleted while a host exposes it"
  succeeds flh2 'fairlead expose port 8080 --name lost --port 80'
  succeeds flh1 'fairlead delete service lost'
  said "still exposed on flh2"
  succeeds flh2 "$(sed -n 's/^ *sudo //p' "$run/section.log")"
  within 30 "its pod remains" on flh1 "pods=\$(fairlead get pods --no-headers) && ! grep ^lost <<< \"\$pods\" | grep -qv Terminating"
  held "the warning has the command that removes the exposure"
}

mishap_wipe() {
  step "a server is wiped and joins again"
  on flh2 'fairlead dns uninstall && systemctl disable -q --now fairlead-agent fairlead-server && fairlead agent cleanup
    rm -r /var/lib/fairlead /etc/fairlead' > /dev/null 2>&1
  refuses flh2 "fairlead join --role server $server_token" "member remove flh2"
  succeeds flh1 'fairlead member remove flh2'
  within 60 "flh2 cannot take over its node" on flh2 "fairlead join --dry-run --role server $server_token > /dev/null 2>&1"
  join_server flh2
  voters_are_on flh1 "$three" || fail "flh2 is no voter again"
  held "the refusal names the remedy, and the name can be used again"
  step "leave after the cluster has removed the host"
  succeeds flh1 'fairlead member remove flh3 && fairlead delete node flh3'
  leaves flh3
  held "it needs no --force"
}

mishap_power() {
  local at
  step "power loss during a join"
  for at in 4 5; do
    interrupt flh3 "fairlead join --role server $server_token" "$at" 0.2
    $hosts cut flh3
    boot_host flh3
    join_server flh3
    voters_are_on flh1 "$three" || fail "the join that lost power at step $at made no voter"
    leaves flh3
  done
  held "repeating the command completes it"
}

mishap_disk() {
  local state=/var/lib/fairlead
  step "a full disk, and a file system inside the data directory"
  on flh3 "mkdir $state && mount -t tmpfs -o size=16k,mode=755 none $state"
  refuses flh3 "fairlead join --role server --skip-checks $server_token" "No space left" "as it was before"
  voters_are_on flh1 "flh1 flh2" || fail "the failed join changed the voters"
  succeeds_without flh1 'fairlead member list' flh3
  on flh3 "mount -o remount,size=1g $state"
  succeeds flh3 "fairlead join --role server --skip-checks $server_token"
  on flh3 "mkdir $state/server/nas && mount -t tmpfs none $state/server/nas && touch $state/server/nas/kept
    mount -o remount,size=\$((\$(df --output=used $state | tail -n 1) + 1024))k $state; ! cat /dev/zero > $state/filler 2> /dev/null"
  succeeds flh3 "! fairlead leave && test -e $state/server/nas/kept"
  said "server/nas is a mount point"
  succeeds flh3 "umount $state/server/nas && fairlead leave && umount $state && rmdir $state"
  is_unchanged flh3 || fail "flh3 is not as it was before"
  held "a join is undone, leave works, and it deletes nothing on the other file system"
}

mishap_rotation() {
  step "tokens from before and after a rotation of the CAs"
  succeeds flh1 'fairlead cert rotate client && fairlead cert rotate peer'
  join_server flh3
  succeeds flh3 "$(on flh1 fairlead token create --role server --print-join-command)"
  said "already part of the cluster"
  leaves flh3
  leaves flh2
  succeeds flh1 'fairlead agent renew && systemctl restart fairlead-agent && fairlead cert retire client 1 --force'
  refuses flh3 "fairlead join --role server $server_token" --print-join-command
  leaves flh1 --force
  held "both work until the old CA is retired"
}

mishap_ipv6() {
  local host
  step "IPv6 and dual-stack"
  for host in flh1 flh3; do on "$host" "ip address add fd77::1${host#flh}/64 dev eth0 nodad"; done
  succeeds flh1 'fairlead init --address fd77::11'
  read_tokens
  refuses flh2 "fairlead join $node_token" "no route"
  join_server flh3
  succeeds flh3 'systemd-run -q -u six python3 -m http.server -b :: 8090; fairlead expose port 8090 --name six'
  succeeds flh1 'curl -sSf -m 5 http://six:8090/'
  succeeds flh3 'systemctl stop six; fairlead leave'
  succeeds flh1 'fairlead leave --force && fairlead init --service-cidr 10.96.0.0/12,fd00:96::/112'
  read_tokens
  succeeds flh3 "fairlead join $node_token"
  said "10.77.0.13,fd77::13"
  succeeds flh3 'fairlead leave'
  succeeds flh1 'fairlead leave --force'
  for host in flh1 flh3; do
    on "$host" "ip address del fd77::1${host#flh}/64 dev eth0"
    is_unchanged "$host" || fail "$host is not as it was before"
  done
  held "hosts join, serve by name and leave"
}

mishap_trial() {
  step "a backup is tested beside its running cluster"
  succeeds flh1 'fairlead init --cluster-domain site.example && fairlead expose port 8080 --name web --port 80'
  on flh1 fairlead snapshot save - | on flh2 'cat > /tmp/backup'
  refuses flh2 'fairlead init --restore /tmp/backup' "still running on flh1" --trial
  succeeds flh2 'fairlead init --restore /tmp/backup --trial && fairlead get service web &&
    grep site.example /etc/fairlead/server.toml'
  succeeds_without flh2 'nft list tables' fairlead
  ready_nodes_are flh1 flh1 || fail "the trial has joined the running cluster"
  succeeds flh2 'rm /tmp/backup'
  leaves flh2 --force
  leaves flh1 --force
  held "the trial has the objects and the domain, and programs nothing"
}

mishap_nat() {
  local flag rule='OUTPUT -d 203.0.113.7 -j DNAT --to-destination 10.77.0.11'
  step "a server behind NAT"
  refuses flh1 'fairlead init --address 203.0.113.7' --behind-nat
  succeeds flh2 "iptables -t nat -A $rule"
  # At the second attempt, the host reaches itself at the public address.
  for flag in --behind-nat ""; do
    succeeds flh1 "fairlead init --address 203.0.113.7 $flag"
    read_tokens
    succeeds flh1 'fairlead init --address 203.0.113.7'
    succeeds flh2 "fairlead join $node_token && grep 203.0.113.7 /etc/fairlead/agent.toml"
    succeeds flh1 'fairlead expose port 8080 --name web --port 80'
    succeeds flh2 'curl -sSf -m 5 http://web/ && fairlead leave'
    succeeds flh1 'fairlead init --address 10.77.0.11 && fairlead member list | grep 10.77.0.11:7401'
    succeeds flh1 "fairlead leave --force && iptables -t nat -A $rule"
  done
  succeeds flh1 'nft delete table ip nat'
  succeeds flh2 'nft delete table ip nat'
  held "hosts join it at its public address"
}

network_settings() { on "$1" 'sysctl -a 2> /dev/null | grep -e "\.forwarding " -e tcp_be_liberal'; }
run_of_pod() { on "$1" "fairlead get pod $2 -o 'jsonpath={.metadata.annotations.workload\.fairlead\.io/run}'" 2> /dev/null; }
has_another_run() { run_of_pod "$1" "$2" | grep -qvxF "$3"; }

# The test hosts are system containers, in which the agent's sandbox shows another boot ID than a shell.
mishap_container() {
  local first_run
  step "a system container reboots and leaves"
  succeeds flh1 'fairlead init && fairlead expose port 8080 --name web --port 80'
  first_run=$(run_of_pod flh1 web-exposed-flh1)
  [ -n "$first_run" ] || fail "the pod has no run ID"
  succeeds flh1 'systemctl daemon-reexec && systemctl restart fairlead-agent && fairlead wait service/web --for=programmed'
  [ "$(run_of_pod flh1 web-exposed-flh1)" = "$first_run" ] || fail "a restart of systemd or of the agent counts as a boot"
  $hosts shutdown flh1
  boot_host flh1
  within 60 "the agent does not notice the boot" has_another_run flh1 web-exposed-flh1 "$first_run"
  leaves flh1 --force

  succeeds flh1 'sysctl -w net.ipv4.ip_forward=0 net.netfilter.nf_conntrack_tcp_be_liberal=0'
  host_state flh1 > "$run/provided-flh1"
  network_settings flh1 > "$run/settings"
  succeeds flh1 'fairlead init && fairlead expose port 8080 --name web --port 80'
  within 30 "the agent does not turn forwarding on" on flh1 'grep -qx 1 /proc/sys/net/ipv4/conf/eth0/forwarding'
  leaves flh1 --force
  network_settings flh1 | diff "$run/settings" - || fail "leave has not restored the host's settings"
  held "its pods get a new run, and forwarding is off again"
}

phase_mishaps() {
  local mishap
  provide flh1 lone
  provide flh2 package
  provide flh3 linked
  for mishap in ${MISHAPS:-environment leader server_off gone wipe power disk rotation ipv6 trial nat container}; do "mishap_$mishap"; done
  withdraw flh1 flh2 flh3
}
