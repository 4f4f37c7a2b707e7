#!/usr/bin/env bash
# Fails unless a program is fit for a release: it loads only glibc, searches no directory of the build machine, and on glibc
# 2.28 runs a server that stores an object across a restart. A program for another architecture runs under qemu.
# Usage: verify-release.sh PROGRAM
set -euo pipefail
program=$(realpath "${1:?usage: verify-release.sh PROGRAM}")
if [ -z "${FAIRLEAD_IN_NAMESPACE:-}" ]; then
  cd "$(dirname "$0")/../.."
  user=()
  [ "$(id -u)" = 0 ] || user=(--map-root-user)
  # This downloads the old glibc while there is still a network.
  (. deploy/build/program.sh && find_oldest_glibc)
  FAIRLEAD_IN_NAMESPACE=1 exec unshare "${user[@]}" --net deploy/build/verify-release.sh "$program"
fi
# shellcheck source=program.sh
. deploy/build/program.sh
fail() { echo "verify-release.sh: $program $*" >&2; exit 1; }

is_self_contained || fail "loads libraries besides glibc: $(needed_libraries | xargs)"
[[ ! $(readelf --dynamic "$program") =~ \((RPATH|RUNPATH)\) ]] || fail "has a library search path"
[ "$(printf '%s\n' 2.28 "$(required_glibc)" | sort -V | tail -n 1)" = 2.28 ] || fail "needs glibc $(required_glibc)"

work=$(mktemp -d) server=""
trap '[ -z "$server" ] || kill -KILL "$server"; rm -rf "$work"' EXIT
[ ${#on_oldest_glibc[@]} -gt 0 ] || find_oldest_glibc
fairlead=(env -i FAIRLEAD_DNS_UPSTREAM=none FAIRLEAD_MEMBER_CACHE=off "${on_oldest_glibc[@]}" "$program")
client() { "${fairlead[@]}" --config "$work/data/admin.yaml" "$@"; }
start_server() {
  "${fairlead[@]}" server --name n1 --data-dir "$work/data" --initial-cluster n1=127.0.0.1:7401 >> "$work/log" 2>&1 &
  server=$!
  local deadline=$((SECONDS + 120))
  until client get namespace default > "$work/client.log" 2>&1; do
    if [ "$SECONDS" -ge "$deadline" ] || ! kill -0 "$server" 2> /dev/null; then
      tail -n 20 "$work/log" "$work/client.log" >&2
      fail "does not start a server"
    fi
    sleep 0.5
  done
}
ip link set lo up
start_server
client create service clusterip web --tcp 80:8080 --clusterip 10.96.0.80 > /dev/null
{ kill -KILL "$server" && wait "$server"; } 2> /dev/null || true
start_server
[ "$(client get service web -o 'jsonpath={.spec.clusterIP}')" = 10.96.0.80 ] || fail "has lost a Service"
kill -TERM "$server"
wait "$server" || { server=""; fail "does not stop cleanly"; }
server=""
echo "verify-release.sh: $("${fairlead[@]}" version --client | xargs), $arch: a server works on glibc 2.28" >&2
