#!/bin/sh
# Stands in for systemctl in a sandbox, which has no systemd. It runs the real systemd-resolved and knows no other unit.
set -eu
pid_file=/run/test/resolved.pid
running() { [ -e $pid_file ] && kill -0 "$(cat $pid_file)" 2> /dev/null; }
verb="" unit=""
for word in "$@"; do
  case $word in
    -*) ;;
    *) if [ -z "$verb" ]; then verb=$word; else unit=${word%.service}; fi ;;
  esac
done
case "$verb $unit" in
  "show systemd-resolved")
    printf 'LoadState=loaded\nUnitFileState=enabled\n'
    if running; then echo ActiveState=active; else echo ActiveState=inactive; fi ;;
  "show "*) echo LoadState=not-found ;;
  "reset-failed systemd-resolved") ;;
  "restart systemd-resolved")
    if running; then kill "$(cat $pid_file)"; fi
    while running; do sleep 0.05; done
    systemd-resolved < /dev/null >> /run/test/resolved.log 2>&1 &
    echo $! > $pid_file
    until resolvectl status > /dev/null 2>&1; do
      running
      sleep 0.1
    done ;;
  *) echo "systemctl: the sandbox does not support: $*" >&2; exit 1 ;;
esac
