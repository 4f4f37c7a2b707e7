# shellcheck shell=bash disable=SC2154 # deploy.sh and deploy_tutorial.sh set hosts, run, three and the tokens
# Sourced by deploy.sh: units that crash, are stopped, keep restarting or finish, and what the commands say about them.
#
# The host profiles docker-crashes and podman-crashes do the same with containers. The hosts stay in their cluster.

# write_unit HOST NAME LINE…: a unit with these lines after [Service].
write_unit() {
  printf '%s\n' '[Service]' "${@:3}" | on "$1" "cat > /etc/systemd/system/$2.service && systemctl daemon-reload"
}

# state_is NAME NODE "STATE[: EXIT]": what `get workloads` says on the server. An empty state means no row.
state_is() {
  # shellcheck disable=SC2016 # these are jq's variables
  local filter='.items[] | select(.metadata.name == $name and .node == $node) | [.state, .exit.text // empty] | join(": ")'
  on flh1 fairlead get workloads -o json > "$run/workloads.json" || return 1
  [ "$(jq -r --arg name "$1" --arg node "$2" "$filter" "$run/workloads.json")" = "$3" ]
}

becomes() { within 30 "$1 on $2 does not become \"$3\"; see $run/workloads.json" state_is "$@"; }

# exits HOST CODE COMMAND TEXT…: the command exits with CODE and says each TEXT.
exits() {
  local status=0 text
  on "$1" "$3" > "$run/section.log" 2>&1 || status=$?
  [ "$status" = "$2" ] || { cat "$run/section.log"; fail "\`$3\` exits with $status on $1"; }
  for text in "${@:4}"; do said "$text"; done
}

blames_nothing() { ! grep '\[warn\].* on flh. (' "$run/section.log" || fail "$1"; }

crash_of_copies() {
  local failure='shop.service failed on flh2 (signal KILL, ' log='on flh2: journalctl -u shop.service'
  step "one copy crashes, and then the other"
  succeeds flh2 'systemctl kill -s KILL shop'
  becomes shop-exposed flh2 "Failed: signal KILL"
  exits flh1 0 'fairlead why shop' "warn.*$failure" "$log"
  exits flh1 0 'fairlead check' "warn.*$failure" "$log"
  exits flh1 0 'fairlead describe service shop' "$failure" "$log"
  succeeds flh1 'systemctl kill -s KILL shop'
  becomes shop-exposed flh1 "Failed: signal KILL"
  exits flh1 1 'fairlead why shop' 'wrong.*has no working copy' 'Next: on flh1: journalctl -u shop.service'
  ! grep selector "$run/section.log" || fail "why blames the selector"
  exits flh1 1 'fairlead check' 'wrong.*Service default/shop has no working copy'
  succeeds flh1 'systemctl start shop'
  becomes shop-exposed flh1 Running
  held "the first is a warning, and both are wrong"
}

crash_is_remembered() {
  step "the agent restarts, and the host is off and boots"
  succeeds flh2 'systemctl restart fairlead-agent && sleep 5'
  state_is shop-exposed flh2 "Failed: signal KILL" || fail "the agent's restart loses the failure"
  $hosts cut flh2
  within 30 "flh2 does not lose its lease" ready_nodes_are flh1 "flh1 flh3"
  exits flh1 0 'fairlead describe service shop' 'shop.service failed on flh2.*before that node was lost'
  boot_host flh2
  within 90 "flh2 does not return" ready_nodes_are flh1 "$three"
  sleep 5
  state_is shop-exposed flh2 "Failed: signal KILL" || fail "the reboot loses the failure"
  succeeds flh1 'systemctl restart fairlead-server'
  becomes shop-exposed flh2 "Failed: signal KILL"
  held "the failure stays known, also after the leader has restarted"
}

deliberate_stops() {
  step "stops and a job"
  succeeds flh2 'systemctl start shop'
  becomes shop-exposed flh2 Running
  succeeds flh2 'systemctl stop shop'
  becomes shop-exposed flh2 "Stopped: signal TERM"
  write_unit flh3 java "ExecStart=/bin/sh -c 'trap \"exit 143\" TERM; sleep 999 & wait'" '[X-Fairlead]' Port=8001
  write_unit flh3 deaf "ExecStart=/bin/sh -c 'trap \"\" TERM; sleep 999'" TimeoutStopSec=1 '[X-Fairlead]' Port=8002
  write_unit flh3 job 'ExecStart=/bin/sleep 2' '[X-Fairlead]' Port=8003
  succeeds flh3 'systemctl start java deaf job && sleep 1 && systemctl stop java deaf'
  becomes java flh3 "Stopped: exit code 143"
  becomes deaf flh3 "Stopped: timeout, signal KILL"
  becomes job flh3 "Completed: exit code 0"
  exits flh1 0 'fairlead check' 'note.*shop.service is stopped on flh2' 'note.*java.service is stopped on flh3'
  blames_nothing "a deliberate stop is a warning"
  ! grep job.service "$run/section.log" || fail "check mentions a job that has ended"
  held "a stop is a note however the program exits, and a job is nothing"
}

restart_loops() {
  step "units that keep restarting"
  write_unit flh3 loop "ExecStart=/bin/sh -c 'sleep 1; exit 3'" Restart=always RestartSec=2 '[X-Fairlead]' Port=8004
  write_unit flh3 burst 'ExecStart=/bin/false' Restart=always '[X-Fairlead]' Port=8005
  succeeds flh3 'systemctl start loop burst'
  becomes loop flh3 "Restarting: exit code 3"
  becomes burst flh3 "Failed: exit code 1"
  exits flh1 0 'fairlead check' 'warn.*loop.service keeps restarting on flh3 (exit code 3'
  exits flh3 0 'fairlead check' 'warn.*loop.service keeps restarting on flh3 (exit code 3'
  exits flh3 0 'fairlead get workloads' 'burst  *flh3  *Failed'
  held "a loop and the start limit are warnings, also on the node itself"
}

removed_declarations() {
  local name
  step "declarations are removed"
  succeeds flh2 'fairlead expose unit shop --remove'
  succeeds flh3 'systemctl stop loop && cd /etc/systemd/system && rm {java,deaf,job,loop,burst}.service && systemctl daemon-reload'
  becomes shop-exposed flh2 ""
  for name in java deaf job loop burst; do becomes "$name" flh3 ""; done
  held "their workloads are forgotten"
}

phase_crashes() {
  local host
  step "a cluster with a unit on two hosts"
  for host in $three; do provide "$host" linked; done
  succeeds flh1 'fairlead init --skip-checks'
  read_tokens
  for host in flh2 flh3; do succeeds "$host" "fairlead join --skip-checks $node_token"; done
  for host in flh1 flh2; do
    # It is not enabled, so systemd unloads it when it stops, and does not start it at a boot.
    write_unit "$host" shop 'ExecStart=/usr/bin/python3 -m http.server 8000 --directory /srv'
    succeeds "$host" 'systemctl start shop && fairlead expose unit shop --port 80 --target-port 8000'
    becomes shop-exposed "$host" Running
  done
  held "get workloads lists both copies"
  crash_of_copies
  crash_is_remembered
  deliberate_stops
  restart_loops
  removed_declarations
}
