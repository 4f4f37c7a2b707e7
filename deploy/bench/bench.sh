#!/usr/bin/env bash
# Measures Fairlead beside its peers, in one run on one machine: read the ratios, not the absolute figures.
# 1. Linearizable reads on three servers on loopback, beside three of Debian's etcd on the same disk, and beside servers
#    that do nothing but answer.
# 2. The leader killed: time without a successful write, beside etcd.
# 3. A write to many watchers of one server, beside etcd; what they cost.
# 4. Endpoint change → programmed rule → first answered connection, with 1,000 and 5,000 services, in a network namespace
#    of its own, with iptables and with nftables, beside a full iptables-restore of the same rules (a full sync's cost).
# 5. The whole way: `apply` on three servers → first connection through the new endpoint, beside etcd's put → watch event.
# 6. Lists and watches of Kubernetes' API, beside the same over gRPC.
# 7. What one server holds of a cluster in memory and on disk, and how soon it answers again after a kill -9, beside etcd.
# Usage: bench.sh FAIRLEAD PROGRAMS   (the binary, and the folder of the load programs). SECONDS_EACH, CLIENTS, WATCHERS,
# TURNS, FAILOVERS, SERVICES and FILLED override. SECTIONS selects among the seven, by the names in `all` below.
set -euo pipefail
readonly fairlead=$1 load=$2/load fan=$2/fan kube=$2/kube size=$2/size
each=${SECONDS_EACH:-4} clients=${CLIENTS:-1,16,128,512} sizes=${SERVICES:-1000 5000}
watchers=${WATCHERS:-1,1000,10000}
filled=${FILLED:-10000:20000 10000:100000}
all="reads failover watchers endpoint whole kube size"
for section in ${SECTIONS:=$all}; do
  [[ " $all " == *" $section "* ]] || { echo "bench: unknown section $section; choose from $all" >&2; exit 2; }
done
selected() { [[ " $SECTIONS " == *" $1 "* ]]; }
work=$(mktemp -d "${BENCH_DIR:-/var/tmp}/fairlead-bench.XXXXXX")
pids=() netns="" inside=()
cleanup() {
  for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
  for pid in "${pids[@]}"; do wait "$pid" 2>/dev/null || true; done
  [ -z "$netns" ] || ip netns del "$netns" 2>/dev/null || true
  rm -rf "$work"
}
trap cleanup EXIT
trap 'exit 130' INT TERM
start() { "${inside[@]}" "$@" > "$work/$((${#pids[@]})).log" 2>&1 & pids+=($!); }
stop_all() { for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done; for pid in "${pids[@]}"; do wait "$pid" 2>/dev/null || true; done; pids=(); }
memory() { awk '/^VmRSS/ {rss = $2} /^RssAnon/ {printf "%.1f MiB anonymous, %.1f MiB RSS", $2 / 1024, rss / 1024}' "/proc/$1/status"; }
wait_for() { for _ in $(seq 100); do "$@" > /dev/null 2>&1 && return 0; sleep 0.1; done; echo "bench: not up: $*" >&2; tail -n 5 "$work"/*.log >&2; return 1; }

# A member of each, by its number.
server_f() { start "$fairlead" --insecure server --name "n$(($1 + 1))" --data-dir "$work/f$1" --initial-cluster "$cluster" \
  --listen-grpc "127.0.0.1:174${1}0" --listen-peer "127.0.0.1:174${1}1" --listen-https "127.0.0.1:174${1}2" \
  --listen-dns "127.0.0.1:174${1}3" --listen-metrics "127.0.0.1:174${1}4"; }
server_e() { start etcd --name "e$1" --data-dir "$work/e$1" --listen-client-urls "http://127.0.0.1:184${1}0" --advertise-client-urls "http://127.0.0.1:184${1}0" \
  --listen-peer-urls "http://127.0.0.1:184${1}1" --initial-advertise-peer-urls "http://127.0.0.1:184${1}1" --initial-cluster "$etcds" --initial-cluster-state new; }

# Begins anew with so many members of fairlead or etcd: `servers` are their addresses, `members` their processes.
found() {
  local i base=174
  [ "$1" = fairlead ] || base=184
  cluster="" etcds="" servers="" members=()
  rm -rf "$work"/[ef][012]
  for ((i = 0; i < $2; i++)); do
    cluster+=${cluster:+,}n$((i + 1))=127.0.0.1:174${i}1 etcds+=${etcds:+,}e$i=http://127.0.0.1:184${i}1 servers+=${servers:+,}127.0.0.1:$base${i}0
  done
  for ((i = 0; i < $2; i++)); do "server_${1:0:1}" "$i"; members[i]=${pids[-1]}; done
  if [ "$1" = fairlead ]; then wait_for "$fairlead" --insecure --server 127.0.0.1:17400 get ns default; else wait_for curl -sf http://127.0.0.1:18400/health; fi
}

# Peer, ours, peer, …: a shared machine may be twice as fast a minute later.
turns=(etcd)
for _ in $(seq "${TURNS:-3}"); do turns+=(fairlead etcd); done
# Of lines "store|what|figure": each of our turns against the mean of etcd's before and after it.
ratios() {
  awk -F '|' '$1 == "fairlead" { ours[$2] = $3; next }
    !($2 in peer) { order[++count] = $2 }
    $2 in ours { told[$2] = told[$2] sprintf(" %5.2f", 2 * ours[$2] / (peer[$2] + $3)) }
    { peer[$2] = $3 }
    END { for (i = 1; i <= count; i++) printf "%-42s%s times etcd\n", order[i] ":", told[order[i]] }'
}

if selected reads; then
  echo "== linearizable reads, three servers on loopback, $(nproc) cores, data on $(df --output=source "$work" | tail -n 1)"
  for what in "${turns[@]}"; do
    found "$what" 3
    "$load" load --on "$what" --op read --servers "$servers" --clients "$clients" --seconds "$each" | tee -a "$work/load.txt"
    stop_all
  done
  awk '{ of = $1 "|" $2 ", " $3 " clients, " } $3 == 1 { print of "p50|" $8; next } { print of "a second|" $5; print of "p99|" $11 }' "$work/load.txt" | ratios

  echo "== the same clients, and servers that only answer: no store can be faster here"
  for i in 0 1 2; do start "$load" nothing --listen "127.0.0.1:174${i}0"; done
  sleep 1
  "$load" load --on fairlead --op read --servers 127.0.0.1:17400,127.0.0.1:17410,127.0.0.1:17420 --clients "$clients" --seconds "$each" | sed 's/^fairlead /nothing  /'
  stop_all
fi

if selected failover; then
  echo "== time without a successful write when the leader is killed -9; three servers on loopback"
  for what in fairlead etcd; do
    times=()
    found "$what" 3
    for _ in $(seq "${FAILOVERS:-20}"); do
      sleep 3
      # The shell would tell of each process that is killed; what the program says is kept.
      {
        said=$("$load" failover --on "$what" --servers "$servers" --pids "$(IFS=,; echo "${members[*]}")" 2>&3)
        wait "${said#* }" || true
      } 3>&2 2> /dev/null
      times+=("${said% *}")
      for i in 0 1 2; do [ "${members[i]}" != "${said#* }" ] || { "server_${what:0:1}" "$i"; members[i]=${pids[-1]}; }; done
    done
    printf '%s\n' "${times[@]}" | sort -n | awk -v what="$what, killed" '{t[NR] = $1} END {printf "%-17s: best %.0f ms, median %.0f ms, worst %.0f ms of %d\n", what, t[1], t[int((NR + 1) / 2)], t[NR], NR}'
    stop_all
  done
fi

if selected watchers; then
  echo "== many watchers of one server, on loopback"
  for what in "${turns[@]}"; do
    found "$what" 1
    "$fan" watchers --on "$what" --server "$servers" --pid "${pids[-1]}" --counts "$watchers" | tee -a "$work/watchers.txt"
    stop_all
  done
  sed -E 's/^([a-z]+) watchers +([0-9]+).*one of them p50 +([0-9.]+).*/\1|write to event, \2 watchers, p50|\3/' "$work/watchers.txt" | ratios
fi

if selected endpoint; then
  echo "== endpoint change, one server and one agent in a network namespace, $(iptables --version), $(nft --version)"
  for count in $sizes; do
    for mode in iptables nftables; do
      netns="fl-bench-$$"
      ip netns add "$netns"
      ip -n "$netns" link set lo up
      for a in 10.244.0.1 10.244.0.2; do ip -n "$netns" addr add "$a/32" dev lo; done
      ip -n "$netns" route add 10.96.0.0/12 dev lo src 10.244.0.1
      ip -n "$netns" route add 10.245.0.0/16 dev lo src 10.244.0.1
      start ip netns exec "$netns" "$fairlead" --insecure server --name b1 --data-dir "$work/s$count$mode" --listen-dns 127.0.0.1:7453
      wait_for ip netns exec "$netns" "$fairlead" --insecure --server 127.0.0.1:7400 get ns default
      start ip netns exec "$netns" "$fairlead" --insecure --server 127.0.0.1:7400 agent --node-name bench --mode "$mode" \
        --state-dir "$work/a$count$mode" --node-ip 10.244.0.1 --renew-seconds 1 --grace-seconds 30
      agent_pid=${pids[-1]}
      wait_for ip netns exec "$netns" "$fairlead" --insecure --server 127.0.0.1:7400 get node bench
      ip netns exec "$netns" "$load" endpoint --server 127.0.0.1:7400 --services "$count" --rounds 20 | sed "s/^/$mode /"
      echo "$mode $(printf %6d "$count") services: the agent holds $(memory "$agent_pid")"
      if [ "$mode" = iptables ]; then
        ip netns exec "$netns" iptables-save > "$work/rules"
        from=$(date +%s%N)
        ip netns exec "$netns" iptables-restore < "$work/rules"
        echo "iptables $(printf %6d "$count") services: a full iptables-restore of the same $(grep -c '^-A' "$work/rules") rules takes $((($(date +%s%N) - from) / 1000000)) ms"
      fi
      stop_all
      ip netns del "$netns"
      netns=""
    done
  done
fi

if selected whole; then
  echo "== the whole way, with ${WHOLE_SERVICES:-1000} services: apply → first connection through the new endpoint, beside etcd's put → watch event;"
  echo "   three servers each, asked in turn, in a network namespace"
  netns="fl-bench-$$"
  ip netns add "$netns"
  inside=(ip netns exec "$netns")
  ip -n "$netns" link set lo up
  for a in 10.244.0.1 10.244.0.2; do ip -n "$netns" addr add "$a/32" dev lo; done
  ip -n "$netns" route add 10.96.0.0/12 dev lo src 10.244.0.1
  rm -rf "$work"/[ef][012]
  cluster=n1=127.0.0.1:17401,n2=127.0.0.1:17411,n3=127.0.0.1:17421
  etcds=e0=http://127.0.0.1:18401,e1=http://127.0.0.1:18411,e2=http://127.0.0.1:18421
  for i in 0 1 2; do server_e "$i"; done
  for i in 0 1 2; do server_f "$i"; done
  wait_for "${inside[@]}" curl -sf http://127.0.0.1:18400/health
  wait_for "${inside[@]}" "$fairlead" --insecure --server 127.0.0.1:17400 get ns default
  start "$fairlead" --insecure --server 127.0.0.1:17400,127.0.0.1:17410,127.0.0.1:17420 agent --node-name bench --mode nftables \
    --state-dir "$work/whole" --node-ip 10.244.0.1
  # Each of both in short turns: a shared machine may be twice as fast a minute later.
  for _ in 1 2 3; do
    for i in 0 1 2; do
      "${inside[@]}" "$fan" watchers --on etcd --server "127.0.0.1:184${i}0" --pid "${pids[i]}" --counts 1 --rounds "${WHOLE_ROUNDS:-50}"
      "${inside[@]}" "$load" endpoint --server "127.0.0.1:174${i}0" --services "${WHOLE_SERVICES:-1000}" --rounds "${WHOLE_ROUNDS:-50}"
    done
  done | grep -e 'one of them p50' -e 'first answered' | tee "$work/whole.txt"
  stop_all
  inside=()
  ip netns del "$netns"
  netns=""
  awk '/one of them p50/ { sub(/.*one of them p50 */, ""); etcd += $1 } /first answered/ { sub(/.*median */, ""); ours += $1; turns++ }
    END { printf "median of the whole way %.2f ms, of etcd'"'"'s put → event %.2f ms: %.2f times\n", ours / turns, etcd / turns, ours / etcd }' "$work/whole.txt"
fi

if selected kube; then
  echo "== Kubernetes' API of one server, beside its gRPC API"
  ulimit -n "$(ulimit -Hn)"
  "$fairlead" --insecure server --name n1 --data-dir "$work/k0" --initial-cluster n1=127.0.0.1:17401 --listen-grpc 127.0.0.1:17400 \
    --listen-peer 127.0.0.1:17401 --listen-https 127.0.0.1:17402 --listen-dns 127.0.0.1:17403 --listen-metrics 127.0.0.1:17404 > "$work/k0.log" 2>&1 &
  pids+=($!)
  wait_for "$fairlead" --insecure --server 127.0.0.1:17400 get ns default
  "$kube" --grpc 127.0.0.1:17400 --https 127.0.0.1:17402 --pid "${pids[-1]}" --seconds "$each"
  stop_all
fi

if selected size; then
  echo "== a cluster in one server: memory, disk, and time from a start after kill -9 to the first read"
  held() { memory "${pids[-1]}"; }
  for counts in $filled; do
    services=${counts%:*} pods=${counts#*:}
    for what in fairlead etcd; do
      found "$what" 1
      "$size" --on "$what" --server "$servers" fill --services "$services" --pods "$pods" > /dev/null
      before=$(held)
      sleep 15
      before+=" (15 s later $(held))"
      kill -9 "${pids[-1]}"
      wait "${pids[-1]}" 2> /dev/null || true
      "server_${what:0:1}" 0
      took=$("$size" --on "$what" --server "$servers" ready --pods "$pods")
      printf '%-9s %6d services, %6d pods: %s, %s on disk; started again, it answers after %s ms, with %s\n' \
        "$what" "$services" "$pods" "$before" "$(du -sh "$work/${what:0:1}0" | cut -f1)" "$took" "$(held)"
      stop_all
    done
  done
fi
