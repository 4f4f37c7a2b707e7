# shellcheck shell=bash disable=SC2154 # deploy.sh and deploy_tutorial.sh set hosts, run, three and the tokens
# Sourced by deploy.sh: an operator's week with the unit `shop` and the container `cache`, and restarts when things are broken.
#
# The week uses only the README's commands, and what help and error messages print.

shop_address=10.77.0.200 cache_address=10.77.0.201

# succeeds_on_all COMMAND: runs it on the three hosts at the same time.
succeeds_on_all() { [ "$(exit_codes_of "$1")" = "0 0 0" ] || { cat "$run/section.log"; fail "\`$1\` fails on a host"; }; }

# exit_codes_of COMMAND: runs it on the three hosts at the same time, and prints its sorted exit codes.
exit_codes_of() {
  local host
  for host in $three; do
    { on "$host" "$1" > "$run/output-$host" 2>&1 < /dev/null && echo 0 || echo $?; } &
  done | sort | xargs
  cat "$run"/output-flh? > "$run/section.log"
}

# fails_with HOST COMMAND TEXT…
fails_with() {
  local text
  ! on "$1" "$2" > "$run/section.log" 2>&1 < /dev/null || { cat "$run/section.log"; fail "\`$2\` succeeds on $1"; }
  for text in "${@:3}"; do said "$text"; done
}

# takes_less_than SECONDS HOST COMMAND
takes_less_than() {
  local began ms
  began=$(now)
  succeeds "$2" "$3"
  ms=$(($(now) - began))
  [ "$ms" -lt $(($1 * 1000)) ] || fail "\`$3\` takes $ms ms on $2"
}

# answers_are NAME "HOST:VERSION…": who answers 40 requests at once from flh1.
answers_are() {
  [ "$(on flh1 "for i in \$(seq 40); do { curl -sf -m 5 http://$1/ || echo failed; } & done; wait" | sort -u | xargs)" = "$2" ]
}
# Without waiting, because a deployment returns only once all nodes use the new copy.
expect_version() { answers_are "$1" "flh1:$2 flh2:$2 flh3:$2" || fail "not every host serves version $2 of $1"; }
serves_everywhere() { answers_are "$1" "flh1:$2 flh2:$2 flh3:$2"; }

finds_nothing() { is_well flh1 && ! grep -q -e '\[warn' -e '\[wrong' "$run/section.log"; }
expect_all_is_well() { within 60 "check finds a problem: $(on flh1 fairlead check | grep -A 2 -e '\[warn' -e '\[wrong' || true)" finds_nothing; }
expect_calm() {
  expect_all_is_well
  expect_verdict "All is well" "All is well"
  expect_no_message
}
reports() {
  on flh1 "fairlead $1" > "$run/section.log" 2>&1 || true
  grep -q -- "$2" "$run/section.log"
}

# week_load HOST: asks both LoadBalancer addresses from outside, and the unit's ClusterIP from HOST.
week_load() {
  local address vip
  # shellcheck disable=SC2034 # load_begin reads it
  vip=$(on flh1 "fairlead get service shop -o 'jsonpath={.spec.clusterIP}'")
  load_begin "$1"
  for address in $shop_address $cache_address; do
    $hosts from python3 load.py ask "$address:80" "$run/load-$address.json" &
    load_pids+=($!)
  done
  sleep 1
}

# set_up_shop [FLAG…]: the flags are those of `expose`.
set_up_shop() {
  local host
  for host in $three; do
    provide "$host" linked
    tar -c -C week . | on "$host" 'mkdir -p /srv/shop && tar -x --no-same-owner -C /srv/shop'
    # shellcheck disable=SC2016 # the host's shell expands it
    succeeds "$host" 'cd /srv/shop && for version in 1 2 3 broken crashing short-lived; do
      mkdir -p releases/$version && echo $version > releases/$version/version; done
      ln -s releases/1 current && cp deploy.sh /root && cp shop.service /etc/systemd/system && systemctl enable --now shop'
  done
  succeeds flh1 'fairlead init'
  read_tokens
  for host in flh2 flh3; do succeeds "$host" "fairlead join --role server $server_token"; done
  for host in $three; do succeeds "$host" "fairlead expose unit shop --port 80 --target-port 8000 $*"; done
  said 'systemctl restart shop.*drains'
}

# Returns the command that creates the container, with the host's own Python.
cache_container() {
  local options="--replace --name cache --network host --restart always --stop-signal KILL -v /usr:/usr:ro -v /srv/shop:/srv/shop:ro"
  echo "podman run --detach $options localhost/python /usr/bin/python3 /srv/shop/shop.py 8001 /srv/shop/releases/$1"
}

set_up_cache() {
  local host directory
  mkdir -p "$run/python-image"
  for directory in bin lib lib64; do ln -sfn "usr/$directory" "$run/python-image/$directory"; done
  for host in $three; do
    install_podman "$host"
    tar -c -C "$run/python-image" . | on "$host" 'podman import --quiet - localhost/python' > /dev/null
    succeeds "$host" "systemctl enable podman-restart && systemctl enable --now fairlead-podman.socket && $(cache_container 1)"
    succeeds "$host" 'fairlead expose container cache --port 80 --target-port 8001 --probe http:/'
  done
}

week_host_by_host() {
  local host started cache_start='podman inspect --format {{.State.StartedAt}} cache'
  step "deployments host by host"
  week_load flh1
  for host in $three; do
    succeeds "$host" 'ln -sfn releases/2 /srv/shop/current'
    example 'sudo fairlead restart shop' "$host" "curl -sf http://$host:8000/ | grep :2"
    said "shop.service is ready, and all nodes use it"
    succeeds "$host" "fairlead restart cache -- $(cache_container 2)"
  done
  expect_version shop 2
  expect_version cache 2
  started=$(on flh2 "$cache_start")
  example 'sudo fairlead restart container cache --grace 10s' flh2 "[ \"\$($cache_start)\" != '$started' ]"
  for host in $three; do succeeds "$host" 'systemctl restart shop'; done
  within 30 "a restarted unit does not return" serves_everywhere shop 2
  load_held "fairlead restart for the unit and a recreated container, and systemctl restart"
  expect_calm
}

week_all_at_once() {
  step "deployments on all hosts at once"
  week_load flh2
  succeeds_on_all 'ln -sfn releases/3 /srv/shop/current && systemctl restart shop'
  within 30 "a restarted unit does not return" serves_everywhere shop 3
  succeeds_on_all 'fairlead restart cache'
  said "Waiting for the restart of container cache on flh"
  mkdir -p "$run/recipe/releases/4"
  echo 4 > "$run/recipe/releases/4/version"
  sed -n '/^# deploy.yml$/,/^```$/p' ../../docs/recipes/ansible-deployment.md | grep -v '```' > "$run/recipe/deploy.yml"
  ANSIBLE_CONFIG=$run/ansible.cfg ANSIBLE_HOME=$run/home $hosts from "$ansible/bin/ansible-playbook" "$run/recipe/deploy.yml" \
    -e release=4 > "$run/section.log" 2>&1 < /dev/null || { cat "$run/section.log"; fail "the recipe's playbook fails"; }
  expect_version shop 4
  load_held "systemctl restart, fairlead restart, and the Ansible recipe"
  expect_calm
}

# Prints the hosts whose unit was switched to a release.
hosts_with_release() {
  local host
  for host in $three; do [ "$(on "$host" readlink /srv/shop/current)" != "releases/$1" ] || echo "$host"; done | xargs
}

# bad_release VERSION REASON LOG_LINE PROBLEM
bad_release() {
  local first
  [ "$(exit_codes_of "echo $1 > /srv/shop/next; fairlead restart shop --timeout 8s -- ./deploy.sh")" = "1 1 1" ] ||
    { cat "$run/section.log"; fail "the release $1 does not fail everywhere"; }
  first=$(hosts_with_release "$1")
  [[ $first == flh? ]] || fail "the release $1 reached ${first:-no host}"
  said "shop.service did not become ready: .*$2"
  said "$3"
  said "restart of shop.service on $first has failed"
  within 30 "why does not name the host with the release $1" reports "why shop" "$first"
  expect_problem "$4.*$first" "1 problem needs attention"
  succeeds "$first" 'echo 4 > /srv/shop/next'
  example 'sudo fairlead restart shop -- ./deploy.sh' "$first" "curl -sf http://$first:8000/"
  expect_version shop 4
  expect_message "^ended: $4"
}

week_bad_releases() {
  step "bad releases, on all hosts at once"
  week_load flh3
  bad_release broken "statuscode: 500" "starting version broken" "shop is degraded: pod shop-"
  bad_release crashing "is not running" "the configuration is missing" "shop.service failed on "
  succeeds_on_all 'fairlead restart shop'
  load_held "each stops at the first host, and the others go on once that is repaired"
  expect_calm
}

week_crash() {
  local crashed command
  step "a crash"
  week_load flh1
  succeeds flh2 'systemctl kill --signal KILL shop'
  crashed=$(now)
  for command in check "why shop" "describe service shop"; do
    within 30 "$command does not name the crash" reports "$command" "shop.service failed on flh2 (signal KILL"
    said "journalctl -u shop"
  done
  reports "why shop" "Next: on flh2: journalctl" || fail "why does not suggest the log"
  expect_problem "shop.service failed on flh2 (signal KILL)" "1 problem needs attention"
  status_says "shop $shop_address:80 2/3 [0-9]* degraded" || fail "status does not count the copies"
  succeeds flh2 'fairlead restart shop'
  expect_version shop 4
  expect_message "^ended: shop.service failed on flh2"
  load_held "only requests in flight fail, and the crash is named" "$crashed"
  expect_calm
}

week_reboots() {
  local host other=flh3
  for host in $three; do
    step "maintenance of $host"
    week_load "$other"
    succeeds "$other" "fairlead drain $host"
    reports check "fairlead uncordon $host" || fail "check does not mention the drain"
    $hosts shutdown "$host"
    viewer=$other eventually_says status_says "^All is well.* $host has been drained.* drained, "
    viewer=$other eventually_says check_concludes "Only drained hosts are down"
    boot_host "$host"
    succeeds "$other" "fairlead uncordon $host"
    within 30 "the container does not return" serves_everywhere cache 2
    expect_version shop 4
    load_held "drained, rebooted and returned"
    expect_calm
    other=$host
  done
}

week_stopped_service() {
  step "every copy is stopped"
  succeeds_on_all 'systemctl stop shop'
  answers_are shop failed || fail "a stopped Service answers"
  expect_problem "shop is down: none of its copies runs" "Something is wrong"
  succeeds_on_all 'systemctl start shop'
  within 30 "the units do not return" serves_everywhere shop 4
  expect_message "^ended: shop is down"
  expect_calm
  held "status, check, the UI and one message say that it is down"
}

week_power_cuts() {
  local host viewer=flh3
  for host in $three; do
    step "a power cut of $host"
    $hosts cut "$host"
    expect_problem "$host went down" "Something is wrong"
    status_says "$host [0-9.]* server down for .* cache $cache_address:80 2/3 " || fail "status does not show the dead host"
    succeeds "$viewer" 'curl -sf -m 5 http://shop/ && curl -sf -m 5 http://cache/'
    boot_host "$host"
    within 60 "the container does not return" serves_everywhere cache 2
    expect_message "^ended: $host went down"
    expect_calm
    held "one problem and one message, although two Services lost a copy"
    viewer=$host
  done
}

week_lost_quorum() {
  step "two servers are stopped"
  succeeds flh2 'systemctl stop fairlead-server'
  succeeds flh3 'systemctl stop fairlead-server'
  eventually_says status_says "^1 problem: no quorum, because flh2 and flh3 do not respond"
  eventually_says check_concludes "Something is wrong"
  expect_version shop 4
  expect_message "^began: no quorum"
  succeeds flh2 'systemctl start --no-block fairlead-server'
  succeeds flh3 'systemctl start fairlead-server'
  expect_message "^ended: no quorum"
  expect_calm
  held "traffic goes on, and the last server sends the message"
}

week_withdrawal() {
  step "the container leaves two hosts, and is missing on the third"
  succeeds flh2 'podman stop cache && fairlead restart cache && podman rm --force cache'
  within 30 "check does not name the missing container" reports check "container cache does not exist on flh2"
  succeeds flh3 'fairlead expose container cache --remove'
  succeeds flh1 'fairlead expose container cache --remove && fairlead get service cache'
  succeeds flh2 "fairlead restart container cache -- $(cache_container 3)"
  answers_are cache flh2:3 || fail "the recreated container gets no traffic"
  held "the Service stays for it"
}

phase_week() {
  step "a unit and a container on three hosts"
  set_up_shop --probe http:/
  set_up_cache
  succeeds flh1 "fairlead create addresspool lan --addresses $shop_address-$cache_address"
  for name in shop cache; do
    succeeds flh1 "fairlead patch service $name -p '{\"spec\": {\"type\": \"LoadBalancer\"}}'"
    succeeds flh1 "fairlead wait service/$name --for=condition=AddressAnnounced"
    within 30 "not every host serves $name" serves_everywhere "$name" 1
  done
  set_up_receiver
  expect_calm
  held "both are exposed"
  week_host_by_host
  week_all_at_once
  week_bad_releases
  week_crash
  week_reboots
  week_stopped_service
  week_power_cuts
  week_lost_quorum
  week_withdrawal
}

has_turn() { [ "$(on flh1 "fairlead get lease fairlead-restart-shop -o 'jsonpath={.spec.holderIdentity}'" 2> /dev/null)" = "$1" ]; }
is_waiting_for_turn() { on "$1" "journalctl -u fairlead-drain-shop -n 1 -o cat" | grep -q "Waiting for the restart"; }

# Starts a deployment on flh1 that never ends, and so keeps the turn.
keep_turn() {
  succeeds flh1 'systemd-run --collect --unit endless fairlead restart shop -- sleep infinity'
  within 20 "flh1 does not take the turn" has_turn flh1
  within 20 "flh1 does not run its command" on flh1 'pgrep --exact --full "sleep infinity" > /dev/null'
}

restarts_with_turn_taken() {
  step "while another host has the turn"
  keep_turn
  fails_with flh1 'fairlead restart shop' "being restarted already"
  takes_less_than 10 flh2 'systemctl stop shop && systemctl start shop'
  within 20 "the unit does not return" answers_are shop "flh2:1 flh3:1"
  succeeds flh2 'systemctl restart --no-block shop'
  within 20 "a restart does not wait for its turn" is_waiting_for_turn flh2
  takes_less_than 10 flh2 'systemctl stop shop && systemctl start shop'
  held "a stop does not wait, even if it replaces a restart that does"
  succeeds flh1 'systemctl kill --signal KILL endless'
  takes_less_than 30 flh3 'fairlead restart shop'
  within 20 "the copy whose deployment was killed does not return" serves_everywhere shop 1
  keep_turn
  succeeds flh1 'systemctl kill --signal STOP fairlead-agent'
  takes_less_than 45 flh3 'fairlead restart shop'
  succeeds flh1 'systemctl kill --signal CONT fairlead-agent; systemctl stop endless'
  within 60 "the copy whose agent hung does not return" serves_everywhere shop 1
  held "the turn ends if the command or its agent dies"
}

restarts_without_clients() {
  step "restarts without clients"
  for _ in 1 2 3; do
    succeeds flh1 'fairlead restart shop --min-ready 0s'
    ! grep "open connection" "$run/section.log" || fail "a restart waits for a connection that no client has opened"
  done
  succeeds flh2 'echo short-lived > /srv/shop/next'
  fails_with flh2 'fairlead restart shop -- ./deploy.sh' "did not become ready" "out of memory"
  succeeds flh2 'echo 1 > /srv/shop/next; fairlead restart shop -- ./deploy.sh'
  held "probes do not count as connections, and a copy that crashes after three seconds does not count as ready"
}

restarts_with_long_request() {
  step "a request of six seconds"
  # shellcheck disable=SC2016 # the host's shell expands it
  local ask='for i in $(seq 20); do curl -sf "http://shop/?seconds=6" || echo failed & done; wait'
  local command
  for command in 'systemctl restart shop' 'fairlead restart shop'; do
    on flh1 "$ask" > "$run/long-requests" &
    sleep 1
    succeeds flh2 "$command"
    wait $!
    [ "$(sort -u "$run/long-requests" | xargs)" = "flh1:1 flh2:1 flh3:1" ] || fail "\`$command\` cuts a long request"
    within 20 "the unit does not return" serves_everywhere shop 1
  done
  held "both kinds of restart wait for it"
}

restarts_with_broken_fairlead() {
  local restart='systemctl restart shop && systemctl is-active shop'
  step "a broken or absent Fairlead"
  succeeds flh3 'systemctl kill --signal STOP fairlead-agent'
  takes_less_than 10 flh3 "$restart"
  succeeds flh3 'systemctl kill --signal CONT fairlead-agent; systemctl stop fairlead-agent'
  takes_less_than 10 flh3 "$restart"
  fails_with flh3 'fairlead restart shop' "nothing was restarted" "systemctl status fairlead-agent"
  succeeds flh3 'mv /usr/local/bin/fairlead /root/fairlead.saved'
  takes_less_than 10 flh3 "$restart"
  succeeds flh3 'printf "#!/bin/sh\nexec sleep infinity\n" | install /dev/stdin /usr/local/bin/fairlead'
  takes_less_than 10 flh3 "$restart"
  succeeds flh3 'mv /root/fairlead.saved /usr/local/bin/fairlead && systemctl start fairlead-agent'
  held "a unit restarts within seconds if the agent hangs or is stopped, and if the program is missing or hangs"
  step "no quorum"
  succeeds flh1 'systemctl stop fairlead-server'
  succeeds flh2 'systemctl stop fairlead-server'
  takes_less_than 10 flh3 "$restart"
  fails_with flh3 'fairlead restart shop' "was not restarted" "quorum" "--force"
  succeeds flh1 'systemctl start --no-block fairlead-server'
  succeeds flh2 'systemctl start fairlead-server'
  within 60 "the units do not return" serves_everywhere shop 1
  held "systemctl restart goes on, and fairlead restart refuses"
}

restarts_undone() {
  local expose='fairlead expose unit shop --port 80 --target-port 8000'
  local is_gone='! ls -d /etc/systemd/system/{fairlead-drain-*,shop.service.wants} 2> /dev/null | grep .'
  step "declining and undoing the drain"
  succeeds flh3 'fairlead expose unit shop --port 80 --pod-labels tier=web'
  serves_everywhere shop 1 || fail "a new label takes the unit out of its Service"
  fails_with flh3 'fairlead expose unit ssh --name shop --remove' "exposes no such port"
  succeeds flh3 "$expose --no-drain && systemctl is-active shop && $is_gone"
  succeeds flh3 "$expose && systemctl is-active fairlead-drain-shop"
  fails_with flh3 'echo crashing > /srv/shop/next; fairlead restart shop -- ./deploy.sh' "did not become ready"
  fails_with flh2 'fairlead restart shop' "on flh3 has failed"
  succeeds flh2 'fairlead restart shop --force'
  fails_with flh1 'fairlead restart shop' "on flh3 has failed"
  succeeds flh3 "$expose --remove && $is_gone"
  succeeds flh1 'fairlead restart shop'
  succeeds flh2 "fairlead leave && systemctl is-active shop && $is_gone"
  takes_less_than 5 flh1 'systemctl restart shop'
  held "--no-drain, --remove and leave remove it, a removed copy blocks no other, and an only copy does not wait"
}

phase_restarts() {
  step "a unit on three hosts"
  set_up_shop --probe half-open:
  within 30 "not every host serves" serves_everywhere shop 1
  held "it is exposed"
  restarts_with_turn_taken
  restarts_without_clients
  restarts_with_long_request
  restarts_with_broken_fairlead
  restarts_undone
}
