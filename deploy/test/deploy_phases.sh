# Sourced by deploy.sh: what is done, one function a phase.

three="flh1 flh2 flh3"
all=$three
[ -n "$short" ] || all="$three flh4 flh5"

phase_up() {
  step "hosts"
  ../build/packages.sh hosts
  $hosts up "$(echo $all | wc -w)"
  tools
  # Small enough to be copied often; symbols help nobody here.
  strip -o "$run/fairlead" "$fairlead"
  [ -z "$newer" ] || strip -o "$run/fairlead-newer" "$newer"
  prebuilt_rocksdb $all
  inventory "$three" "$three"
  workload $all
  configure_resolvers
  for one in $all; do picture "$one" > "$run/before-$one"; done
  held "$(echo $all | wc -w) Debian hosts, systemd $(on flh1 systemctl is-system-running --wait), $("$ansible/bin/ansible" --version < /dev/null 2>&1 | sed -n 1p)"
}

phase_down() { $hosts down; }

phase_virgin() {
  step "check mode on virgin hosts"
  play site --check -e "fairlead_file=$run/fairlead" || fail "site --check fails"
  for one in $three; do
    picture "$one" | diff "$run/before-$one" - || fail "check mode changed $one"
  done
  held "nothing failed, nothing changed on the hosts"
}

phase_site() {
  step "site"
  play site -e "fairlead_file=$run/fairlead" || fail "site fails"
  modes=$(fl status -o json | jq -r '[.nodes[].mode] | unique | join(" ")')
  [[ $modes =~ ^(nftables|iptables|ipvs)$ ]] || fail "the kernels are programmed by: $modes"
  held "$(changed) changes; mode $modes"
}

phase_again() {
  step "site again"
  play site -e "fairlead_file=$run/fairlead" || fail "site fails the second time"
  [ "$(changed)" = 0 ] || { grep -B 8 '^changed:' "$last_play" | grep -e '^TASK' -e '^changed'; fail "the second run changed $(changed) things"; }
  held "changed=0"
}

phase_traffic() {
  local one
  step "a service"
  { service; for one in $(members agents); do pod "$one"; done; } | fl apply -f - --wait=programmed > /dev/null
  vip=$(fl get svc web -o 'jsonpath={.spec.clusterIP}')
  within 30 "not all endpoints are ready" endpoints_are "$(members agents | wc -l)"
  held "$(endpoints) endpoints behind $vip"
  step "requests from every host"
  load_begin $(members agents)
  sleep 8
  for one in $(members agents); do
    for asked in $(members agents); do
      jq -e --arg who "$asked" '.by[$who] > 0' "$run/load-$one.json" > /dev/null || { sleep 5; jq -e --arg who "$asked" '.by[$who] > 0' "$run/load-$one.json" > /dev/null; } ||
        fail "no request from $one reached $asked"
    done
  done
  load_held "each host reached each endpoint by $vip"
  step "names"
  for one in $(printf '%s\n' $(members servers) $(members agents) | sort -u); do
    on "$one" curl -sf --max-time 15 http://web.default.svc.cluster.local/ > /dev/null || fail "$one does not find web.default.svc.cluster.local"
  done
  held "web.default.svc.cluster.local, by systemd-resolved and by resolv.conf"
  step "names without one of the servers"
  for dead in $(members servers); do
    on "$dead" systemctl stop fairlead-server
    for one in $three; do on "$one" curl -sf --max-time 25 http://web.default.svc.cluster.local/ > /dev/null || fail "$one finds no names without $dead"; done
    on "$dead" systemctl start fairlead-server
    within 60 "the cluster is not well after $dead came back" fl_try check
  done
  held "each server away in turn"
  step "ports"
  $hosts from timeout 2 bash -c 'exec 3<> /dev/tcp/10.77.0.11/7400' 2> /dev/null || fail "the API can't be reached from outside"
  ! $hosts from timeout 2 bash -c 'exec 3<> /dev/tcp/10.77.0.11/7401' 2> /dev/null || fail "the members' port can be reached from outside"
  held "the API is open, the members' port is for members only"
}

phase_units() {
  local one count vip
  count=$(echo $three | wc -w)
  step "plain units"
  unit_begin $three
  within 30 "not every unit is an endpoint" endpoints_are "$count" plain
  vip=$(fl get svc plain -o 'jsonpath={.spec.clusterIP}')
  held "$count units are endpoints behind $vip"
  step "units restarted one after the other"
  load_begin $three
  for one in $three $three $three; do on "$one" systemctl restart plain || fail "plain does not start again on $one"; done
  load_held "each of $count three times"
  step "what becomes of units while no agent looks"
  on flh1 'systemctl stop fairlead-agent; systemctl stop plain; systemctl start fairlead-agent'
  within 20 "a unit that ended is still an endpoint" endpoints_are $((count - 1)) plain
  on flh1 systemctl start plain
  within 20 "a unit that was started is no endpoint" endpoints_are "$count" plain
  held "one that ended is none, one that started is one"
  step "a file"
  on flh1 'cat > /etc/fairlead/workloads.d/.file; mv /etc/fairlead/workloads.d/.file /etc/fairlead/workloads.d/file.yaml' <<< '{name: file, ports: [8081], systemd: plain, terminationGracePeriodSeconds: 1}'
  within 20 "a file makes no pod" pods_are file 1
  on flh1 'echo "name: [" > /etc/fairlead/workloads.d/file.yaml'
  within 20 "check passes over a wrong file" check_says "file file.yaml"
  pods_are file 1 || fail "a wrong file took its pod out"
  on flh1 rm /etc/fairlead/workloads.d/file.yaml
  within 60 "a file that is gone leaves its pod" pods_are file 0
  within 20 "the cluster is not well without the file" fl_try check
  held "a pod while it is there, and also while it is wrong"
  unit_end $three
  within 20 "units that are gone leave pods" pods_are plain 0
}

# versions_are VERSION: of every member's program and every node's agent
versions_are() {
  local one
  for one in $(members servers) $(members agents); do [ "$(on "$one" fairlead --version)" = "fairlead $1" ] || return 1; done
  [ "$(fl status -o json | jq -r '[.nodes[].version] | unique | join(" ")')" = "$1" ]
}
# Members that vote, by name.
voters() { fl status -o json | jq -r '[.members[] | select(.voter and .error == "") | .name] | sort | join(" ")'; }
voters_are() { [ "$(voters)" = "$1" ]; }

phase_upgrade() {
  local new old
  [ -n "$newer" ] || fail "say where a later version is: deploy.sh FAIRLEAD NEWER"
  old=$("$run/fairlead" --version | cut -d' ' -f2) new=$("$run/fairlead-newer" --version | cut -d' ' -f2)
  step "upgrade under load"
  load_begin $(members agents)
  on flh1 "systemd-run --quiet --unit=version-loop sh -c 'while fairlead --version > /dev/null; do sleep 0.02; done'"
  play upgrade -e "fairlead_file=$run/fairlead-newer" || fail "upgrade fails"
  on flh1 'systemctl --quiet is-active version-loop && systemctl stop version-loop' ||
    fail "the binary did not run while it was being replaced"
  versions_are "$new" || fail "not every host runs $new"
  load_held "$old to $new on $(members agents | wc -l) hosts, servers one by one"
  step "rollback under load"
  load_begin $(members agents)
  play upgrade -e "fairlead_file=$run/fairlead" || fail "rollback fails"
  versions_are "$old" || fail "not every host runs $old"
  load_held "$new to $old"
  step "a host dies in the middle of an upgrade"
  load_begin flh1 flh2
  (
    until [ "$(on flh3 fairlead --version 2> /dev/null)" = "fairlead $new" ] || [ "$(on flh2 fairlead --version)" = "fairlead $new" ]; do sleep 0.2; done
    $hosts cut flh3
  ) &
  ! play upgrade -e "fairlead_file=$run/fairlead-newer" || fail "upgrade says that all is well without flh3"
  wait $!
  boot_host flh3
  play upgrade -e "fairlead_file=$run/fairlead-newer" || fail "upgrade does not go on"
  versions_are "$new" || fail "not every host runs $new"
  # Requests to the dead host's own endpoint fail until its lease is over: those are counted, and none later.
  load_end
  held "it stopped, and went on when run again; $(jq -s 'map(.failed) | add' "$run"/load-*.json) of $(jq -s 'map(.sent) | add' "$run"/load-*.json) requests failed, by the dead host's endpoint"
}

phase_add() {
  step "two hosts more, one a server"
  inventory "$three flh4" "$three flh4 flh5"
  load_begin $three
  play add_node -e "fairlead_file=$(program)" || fail "add_node fails"
  for one in flh4 flh5; do pod $one; done | fl apply -f - --wait=programmed > /dev/null
  within 30 "not all endpoints are ready" endpoints_are 5
  voters_are "flh1 flh2 flh3 flh4" || fail "voters are $(voters)"
  on flh5 curl -sf --max-time 15 http://web.default.svc.cluster.local/ > /dev/null || fail "flh5 does not find the service"
  load_held "voters $(voters), 5 endpoints"
}

phase_remove() {
  step "a host less, a server and node"
  load_begin flh1 flh2 flh4 flh5
  play remove_node -e fairlead_node=flh3 || fail "remove_node fails"
  fl delete pod web-flh3 > /dev/null
  inventory "flh1 flh2 flh4" "flh1 flh2 flh4 flh5"
  play site || fail "site fails"
  voters_are "flh1 flh2 flh4" || fail "voters are $(voters)"
  load_held "voters $(voters)"
  picture flh3 | diff "$run/before-flh3" - || fail "remove_node left something on flh3, or took too much"
}

phase_power() {
  local one other since
  for one in $(members agents); do
    step "power cut of $one"
    load_begin $(members agents | grep -v "$one")
    speaker=$(members servers | grep -v "$one" | head -1)
    $hosts cut "$one"
    since=$(($(now) + late * 1000))
    within 60 "its endpoint is not taken out" endpoints_are $(($(members agents | wc -l) - 1))
    for other in $(members agents | grep -v "$one"); do
      on "$other" curl -sf --max-time 25 http://web.default.svc.cluster.local/ > /dev/null || fail "$other finds no names without $one"
    done
    sleep $((late / 2))
    boot_host "$one"
    within 120 "the cluster is not well after $one came back" fl_try check
    within 60 "its endpoint does not come back" endpoints_are "$(members agents | wc -l)"
    sleep 3
    load_held "back and well; failures only within $late s of the cut" "$since"
  done
  speaker=flh1
}

state() { fl get services,pods,nodes -A -o json | jq -S 'del(.. | .resourceVersion?, .managedFields?) | [.items[] | {kind, name: .metadata.name, uid: .metadata.uid, spec}]'; }

phase_backup() {
  local one file
  step "backup"
  play backup || fail "backup fails"
  file=$(ls -t "$run"/backups/*.snapshot | head -1)
  state > "$run/state"
  held "$(du -h "$file" | cut -f1), with the administrator's configuration"
  step "loss of all data, and restore"
  load_begin $(members agents)
  for one in $(members agents); do
    on "$one" 'systemctl kill -s KILL fairlead-server fairlead-agent 2> /dev/null; systemctl stop fairlead-server fairlead-agent 2> /dev/null; rm -rf /var/lib/fairlead/* /etc/fairlead/admin.yaml'
  done
  refused "limit excludes" play restore -e "fairlead_backup=$file" --limit flh1
  refused "has the cluster domain cluster.local" play restore -e "fairlead_backup=$file" -e server_cluster_domain=other.test
  on flh1 'mkdir /var/lib/fairlead/server.restored && touch /var/lib/fairlead/server.restored/of-another-snapshot'
  play restore -e "fairlead_backup=$file" || fail "restore fails"
  state | diff "$run/state" - || fail "the state is not what was saved"
  within 60 "not all endpoints are ready" endpoints_are "$(members agents | wc -l)"
  load_held "every server and agent had lost everything; $(voters)"
}

phase_rotate() {
  step "certificates rotated"
  fl auth whoami > /dev/null
  on flh1 cp /etc/fairlead/admin.yaml /run/admin.old
  load_begin $(members agents)
  play rotate_certs -e fairlead_retire=true || fail "rotate_certs fails"
  [ "$(fl cert status | grep -c ' CA ')" = 2 ] || fail "an old authority is still trusted"
  ! on flh1 fairlead --config /run/admin.old --server "$(servers)" auth whoami > /dev/null 2>&1 || fail "a certificate of an old authority is still good"
  on flh1 cp /run/admin.old /etc/fairlead/admin.yaml
  play check || fail "a playbook does not replace its refused certificate"
  fl check > /dev/null || fail "the cluster is not well"
  load_held "authorities of generation $(fl cert status | awk '/ CA / {print $3}' | sort -u | xargs), old ones trusted no longer"
}

# Runs a playbook while Ansible cannot reach the host $1.
play_without() {
  local status=0
  echo "$1 ansible_port=9 ansible_ssh_args=-oControlPath=none" > "$run/unreachable.ini"
  play "${@:2}" -i "$run/inventory.ini" -i "$run/unreachable.ini" || status=$?
  [ "$2" = remove_node ] || grep -q "$1.*UNREACHABLE" "$last_play" || fail "Ansible has reached $1"
  return "$status"
}
# refused TEXT COMMAND…: the playbook must fail, with this text in its output.
refused() { ! "${@:2}" && grep -q "$1" "$last_play" || fail "not refused with '$1': ${*:2}"; }
servers_are_intact() { voters_are "$(members servers | sort | xargs)"; }

phase_quorum() {
  local one lost last
  lost=$(members servers | tail -n +2) last=$(members servers | tail -n 1)
  step "refused playbooks delete nothing"
  refused "does not need recovery" play recover_quorum -e fairlead_survivor=flh1
  refused "does not need recovery" play recover_quorum -e fairlead_survivor=flh1 --check
  refused "Pass -e fairlead_survivor" play recover_quorum -e fairlead_survivor=flh9
  refused "Pass -e fairlead_survivor" play recover_quorum -e fairlead_survivor=flh1 --limit "$last"
  refused "limit excludes" play recover_quorum -e fairlead_survivor=flh1 --limit flh1
  refused UNREACHABLE play_without flh1 recover_quorum -e fairlead_survivor=flh1
  refused "data is kept" play remove_node -e "fairlead_node=$last" --limit "$last"
  refused "limit excludes" play rotate_certs -e fairlead_retire=true --limit flh1
  refused UNREACHABLE play_without flh1 add_node
  ! grep -q 'Prepare every host' "$last_play" || fail "add_node goes on without its health check"
  refused "Report failed health checks" play_without flh1 check
  play remove_node -e "fairlead_node=$last" --check || fail "remove_node --check fails"
  for one in $(members servers); do on "$one" 'mv /etc/fairlead/admin.yaml /root'; done
  refused "runs but does not answer" play recover_quorum -e fairlead_survivor=flh1
  for one in $(members servers); do on "$one" 'mv /root/admin.yaml /etc/fairlead'; done
  servers_are_intact || fail "voters are $(voters)"
  on flh1 systemctl stop fairlead-server
  refused "does not need recovery" play recover_quorum -e fairlead_survivor=flh1
  on flh1 systemctl start fairlead-server
  within 30 "a server was emptied" servers_are_intact
  held "with a quorum, a wrong survivor, unreachable servers, no credentials or --limit"
  step "two of three servers lost for good"
  within 60 "flh1 does not become the leader" move_leadership_to flh1
  load_begin $(members agents)
  for one in $lost; do on "$one" 'systemctl kill -s KILL fairlead-server; systemctl stop fairlead-server; rm -rf /var/lib/fairlead/server'; done
  play_without "$last" recover_quorum -e fairlead_survivor=flh1 || fail "recover_quorum fails"
  play recover_quorum -e fairlead_survivor=flh1 || fail "recover_quorum fails the second time"
  refused "limit excludes flh1" play site --limit '!flh1'
  play site || fail "site fails"
  voters_are "$(members servers | sort | xargs)" || fail "voters are $(voters)"
  [ "$(fl get svc web -o 'jsonpath={.spec.clusterIP}')" = "$vip" ] || fail "the service is not what it was"
  load_held "$(voters) vote again"
  step "a dead server is removed"
  on "$last" systemctl stop fairlead-server fairlead-agent
  play_without "$last" remove_node -e "fairlead_node=$last" -e fairlead_dead=true || fail "remove_node fails"
  [ "$(fl status -o json | jq --arg name "$last" '[.members[], .nodes[] | select(.name == $name)] | length')" = 0 ] || fail "$last is left"
  held "voters $(voters)"
}

phase_reset() {
  local one
  step "reset"
  fl delete svc web > /dev/null 2>&1 || true
  play reset || true
  grep -q 'pass -e fairlead_confirm=reset' "$last_play" || fail "reset does not ask whether it is meant"
  on flh1 '! systemd-run --quiet --wait --unit=fairlead-broken false' || fail "no failed unit is there to be cleared"
  on flh1 'install -D -o fairlead-agent /dev/null /var/lib/fairlead/backups/kept.snapshot'
  play reset -e fairlead_confirm=reset || fail "reset fails"
  on flh1 'test -O /var/lib/fairlead/backups/kept.snapshot' || fail "reset does not keep the backups for root"
  for one in $(members agents); do
    on "$one" 'if [ -d /var/lib/fairlead/backups ]; then rm -r /var/lib/fairlead/backups; rmdir /var/lib/fairlead; fi'
    picture "$one" | diff "$run/before-$one" - || fail "reset left something on $one, or took too much"
  done
  if [ -z "$short" ]; then
    play reset -e fairlead_confirm=reset || fail "reset fails the second time"
  fi
  held "files, units, users, rules and settings of the hosts are as they were before"
}

# For trying: hosts of an earlier run that was told to KEEP=1.
phase_attach() {
  step "hosts of before"
  tools
  vip=$(fl get svc web -o 'jsonpath={.spec.clusterIP}' 2> /dev/null || true)
  held "$(members agents | xargs), service at ${vip:-none}"
}
