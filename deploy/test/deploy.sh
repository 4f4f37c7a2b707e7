#!/usr/bin/env bash
# Runs the Ansible collection against real Debian hosts with systemd (hosts.sh) by real ansible-core over ssh, with a service that is
# asked all the while: requests sent and failed are counted in each phase. The exit status is 0 only if all held; nothing is left.
# Usage: deploy.sh FAIRLEAD [NEWER]    the program, and one of a later version, to which it is upgraded
# SHORT=1: three hosts; site, traffic and names, units that are restarted, reset, the tutorial. Otherwise six, and everything else.
# RELEASED=FILE: the program of a release, from version.sh, whose cluster the full form upgrades.
# PHASES="a b": only these, for trying. KEEP=1: the hosts stay up (hosts.sh down). REPORT=FILE: the report as JSON.
set -euo pipefail
fairlead=$(realpath -m "${1:?usage: deploy.sh FAIRLEAD [NEWER]}")
newer=${2:-}
[ -z "$newer" ] || newer=$(realpath -m "$newer")
released=${RELEASED:+$(realpath -m "$RELEASED")}
cd "$(dirname "$0")"
[ -x "$fairlead" ] || { echo "deploy.sh: $fairlead is not there" >&2; exit 1; }
[ "$(id -u)" = 0 ] || { echo "deploy.sh: containers and network namespaces need root" >&2; exit 1; }
kept_cache=${FAIRLEAD_CACHE:-}
unset "${!FAIRLEAD_@}" "${!ANSIBLE_@}" 2> /dev/null || true
[ -z "$kept_cache" ] || export FAIRLEAD_CACHE=$kept_cache
hosts=./hosts.sh
run=$($hosts folder)
short=${SHORT:-}
# Seconds from a host's death until its pods get nothing new: its lease, and the turn of who looks.
grace=6 late=$((6 + 4))
rows=() json=() title="" begun=0 result=FAILED
. ./deploy_lib.sh
. ./deploy_phases.sh
. ./deploy_dns.sh
. ./deploy_tutorial.sh
. ./deploy_mishaps.sh
. ./deploy_lifecycle.sh
. ./deploy_release_upgrade.sh
. ./deploy_engines.sh
. ./deploy_help.sh
. ./deploy_firewalls.sh
. ./deploy_verdicts.sh
. ./deploy_week.sh
. ./deploy_crashes.sh
. ./deploy_notifications.sh

finish() {
  local status=$?
  trap '' INT TERM
  load_end > /dev/null 2>&1 || true
  if [ -n "${KEEP:-}" ]; then echo "hosts are up: $hosts ssh flh1; $hosts down"; else $hosts down || { status=1; result="FAILED: not all could be removed"; }; fi
  report
  printf '\n%s\n' "$result"
  exit "$status"
}
trap finish EXIT
trap 'result=stopped; exit 130' INT
trap 'result=stopped; exit 143' TERM HUP
trap 'fail "a command failed, as said above"' ERR

phases=${PHASES:-$([ -n "$short" ] && echo "up site traffic dns units reset tutorial" ||
  echo "up virgin site again site_notifications traffic dns units upgrade add remove power backup rotate quorum reset tutorial tutorial_again pod_network mishaps refusals interruptions adoption down up engines down up help down up notifications down up firewalls down up crashes down up dhcp release_upgrade lifecycle")}
for phase in $phases; do "phase_$phase"; done
result="all held"
