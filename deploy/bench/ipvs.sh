#!/usr/bin/env bash
# What mode ipvs costs by number of services, beside ipvsadm --restore of the same virtual servers, in one run in a
# user-mode kernel: the absolute figures are that kernel's, which is slow; read the ratios and whether a change is flat.
# Usage: ipvs.sh IPVS   (the load program). IPVS_SERVICES and IPVS_PEER_SERVICES (the most that ipvsadm is given) override.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
program=$(realpath "$1") sizes=${IPVS_SERVICES:-1000,10000,45000}
echo "== ipvs: $("$("$here/../vm/kernel.sh")/linux.uml" --version 2> /dev/null | head -n 1), a user-mode kernel on one of $(nproc) cores"
"$here/../vm/run.sh" -m 3G -t 1200 -- "$program" "$sizes" "${IPVS_PEER_SERVICES:-10000}"

# A shared machine may be twice as fast a minute later, and one core faster than the other: the least and the most services
# are asked at the same time, on one core, which rests in between.
least=${sizes%%,*} most=${sizes##*,}
[ "$least" != "$most" ] || exit 0
desk=$(mktemp -d) hosts=()
trap '[ ${#hosts[@]} = 0 ] || kill "${hosts[@]}" 2> /dev/null || true; rm -rf "$desk"' EXIT
trap 'exit 130' INT TERM
core=$(taskset --cpu-list --pid $$) core=${core##*[-, ]}
for size in "$least" "$most"; do
  taskset --cpu-list "$core" "$here/../vm/run.sh" -m 3G -t 600 -w "$desk" -- "$program" changes "$size" "$desk" 2 &
  hosts+=($!)
done
for host in "${hosts[@]}"; do wait "$host"; done
hosts=()
echo "one change, asked of two hosts at the same time (p50 / p99)"
cat "$desk/$least.txt" "$desk/$most.txt" | awk '
  { printf "  %6d services: one added %.2f / %.2f ms, an endpoint replaced %.2f / %.2f ms\n", $1, $2, $3, $4, $5 }
  NR == 1 { least = $1; added = $2; replaced = $4 }
  END { printf "  %d : %d services, p50: %.2f (added), %.2f (endpoint)\n", $1, least, $2 / added, $4 / replaced }'
