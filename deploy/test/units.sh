#!/usr/bin/env bash
# Checks the units without a running systemd: every setting is known (systemd-analyze verify), and what they may do is little
# (systemd-analyze security, at most 2.1 of 10). Installs the package systemd if it is missing; nothing is started.
# Usage: units.sh
set -euo pipefail
cd "$(dirname "$0")/../.."
# The score gives no credit for DevicePolicy=closed, which the agent has instead of PrivateDevices=.
most=2.1
deploy/build/packages.sh units
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT

# A root of its own, for `verify` also looks for the programs, users and units that a unit names.
install -D -m 755 /dev/null "$root/usr/bin/fairlead"
mkdir -p "$root/usr/lib/systemd/system" "$root/etc"
cp -a /usr/lib/systemd/system/. "$root/usr/lib/systemd/system/"
install -m 644 deploy/systemd/*.{service,path} "$root/usr/lib/systemd/system/"

failed=0
for unit in fairlead-server fairlead-agent fairlead-dns-standby; do
  said=$(systemd-analyze verify --root="$root" --man=no --recursive-errors=no "$unit.service" 2>&1) || failed=1
  if [ -n "$said" ]; then
    printf '%s: systemd-analyze verify says:\n%s\n' "$unit" "$said"
    failed=1
  fi
  table=$(systemd-analyze security --offline=true --no-pager --root="$root" "$unit.service")
  exposure=$(sed -n 's/.*Overall exposure level for .*: \([0-9.]*\) .*/\1/p' <<< "$table")
  if awk -v is="$exposure" -v most="$most" 'BEGIN {exit !(is != "" && is <= most)}'; then
    echo "$unit: exposure $exposure, at most $most"
  else
    printf '%s: exposure %s is more than %s:\n%s\n' "$unit" "${exposure:-unknown}" "$most" "$table"
    failed=1
  fi
done

# Whichever early target waits for the network on a host, the units add no ordering cycle to its boot.
for early in local-fs sysinit sockets paths; do
  units=$root/$early
  mkdir -p "$units"/{multi-user.target.wants,"$early.target.d"}
  cp deploy/systemd/fairlead-* "$units"
  for unit in deploy/systemd/fairlead-*; do ln -s "../${unit##*/}" "$units/multi-user.target.wants/"; done
  printf '[Unit]\nWants=network-online.target\nAfter=network-online.target\n' > "$units/$early.target.d/network.conf"
  said=$(SYSTEMD_UNIT_PATH=$units:/usr/lib/systemd/system systemd-analyze verify --man=no multi-user.target 2>&1) || true
  if grep 'ordering cycle\|Found dependency' <<< "$said"; then
    echo "there is an ordering cycle if $early.target waits for the network"
    failed=1
  fi
done

# Without default dependencies, a unit can start before the binary's file system is mounted.
for unit in deploy/systemd/*.service; do
  grep -q '^DefaultDependencies=no' "$unit" && grep -q '^ExecStart=/usr/bin/fairlead' "$unit" || continue
  grep -q '^ExecStartPre=.*-e /usr/bin/fairlead' "$unit" || { echo "$unit does not wait for the binary"; failed=1; }
done

# Such a unit can also start while systemd-tmpfiles empties /tmp.
for unit in deploy/systemd/*.service; do
  grep -q '^DefaultDependencies=no' "$unit" || continue
  ! grep -q '^PrivateDevices=' "$unit" || { echo "$unit needs /tmp for PrivateDevices="; failed=1; }
done

# What makes users and files is understood too.
install -D -m 644 deploy/systemd/fairlead.sysusers "$root/usr/lib/sysusers.d/fairlead.conf"
install -D -m 644 deploy/systemd/fairlead.tmpfiles "$root/usr/lib/tmpfiles.d/fairlead.conf"
systemd-sysusers --root="$root" fairlead.conf 2> /dev/null
for user in fairlead fairlead-agent; do
  grep -q "^$user:" "$root/etc/passwd" || { echo "fairlead.sysusers makes no user $user"; failed=1; }
done
mkdir -p "$root/run"
said=$(systemd-tmpfiles --root="$root" --create fairlead.conf 2>&1) || { echo "fairlead.tmpfiles: $said"; failed=1; }
for made in etc/fairlead/workloads.d var/lib/fairlead run/xtables.lock; do
  [ -e "$root/$made" ] || { echo "fairlead.tmpfiles makes no /$made: $said"; failed=1; }
done
[ "$failed" = 0 ] && echo "units: good"
exit "$failed"
