#!/usr/bin/env bash
# The package and its units on a Debian with systemd (systemd-nspawn, in network namespaces of its own): installed, used, hung,
# upgraded, downgraded, removed and purged. Prints a line for each thing that must hold, and fails if one doesn't.
# Mode ipvs is not tried: it needs a kernel that has it.
# Usage: package.sh PROGRAM    a `fairlead` to be packed; as root, some minutes
set -euo pipefail
cd "$(dirname "$0")/../.."
program=$1
cache=${FAIRLEAD_CACHE:-$HOME/.cache/fairlead}
[ "$(id -u)" = 0 ] || { echo "package.sh: a container and network namespaces need root" >&2; exit 1; }
host=192.0.2.10 name=flpkg out=flpkg-out
run=$(mktemp -d)
pid="" leader="" failed=0 held=0

. deploy/test/cgroups.sh
# What ends is the container and what runs in its namespace, by number.
down() {
  [ -z "$pid" ] || kill -9 "$pid" $leader 2> /dev/null || true
  [ ! -d "$run/podman" ] || remove_containers
  for _ in $(seq 100); do
    ip netns pids $name 2> /dev/null | xargs -r kill -9 2> /dev/null || true
    [ -n "$(ip netns pids $name 2> /dev/null)" ] || break
    sleep 0.05
  done
  for _ in $(seq 100); do umount "$run/root" 2> /dev/null || ! mountpoint -q "$run/root" && break; sleep 0.05; done
  ip netns del $name 2> /dev/null || true
  ip netns del $out 2> /dev/null || true
  for d in $(hierarchies); do [ ! -d "$d/$name" ] || find "$d/$name" -depth -type d -exec rmdir {} \; 2> /dev/null || true; done
  mountpoint -q "$run/root" || rm -rf "$run"
}
trap down EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# expect WHAT CMD…: it must succeed.   refuse WHAT CMD…: it must not.   until_true WHAT SECONDS CMD…: it must, by then.
said=$run/said
note() {
  if [ "$1" = 0 ]; then held=$((held + 1)); echo "  holds: $2"; else failed=$((failed + 1)); echo "  FAILS: $2"; sed 's/^/         /' "$said" | tail -n 20; fi
  cp "$said" "$said.before"
}
# What the last command said.
spoke() { expect "$1" grep -q "$2" "$said.before"; }
expect() { local what=$1 code=0; shift; "$@" > "$said" 2>&1 || code=$?; note $code "$what"; }
refuse() { local what=$1 code=0; shift; "$@" > "$said" 2>&1 || code=$?; note $((code == 0)) "$what"; }
until_true() {
  local what=$1 end=$((SECONDS + $2)) code=1
  shift 2
  while [ $SECONDS -lt $end ]; do code=0; "$@" > "$said" 2>&1 || code=$?; [ $code != 0 ] || break; sleep 0.2; done
  note $code "$what"
}
inside() { nsenter -t "$leader" -m -u -i -n -p -r -w -- env PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive "$@"; }
outside() { ip netns exec $out "$@"; }
# A shell line in the host.
sh_in() { inside bash -c "$1"; }
# sh_in_without LINE GREP_ARGUMENT…: the line must succeed, and grep must find nothing in its standard output.
sh_in_without() {
  local output
  output=$(sh_in "$1") && ! grep "${@:2}" <<< "$output"
}
show() { inside systemctl show -p "$2" --value "$1"; }
main_pid() { show "$1" MainPID; }
answers() { [ "$(outside curl -sk --max-time 2 https://10.96.0.50/livez)" = ok ]; }
admin() { inside fairlead --config /var/lib/fairlead/server/admin.yaml "$@"; }

echo "package.sh: packing"
old=$(deploy/build/deb.sh "$program" "$run")
new=$(deploy/build/deb.sh "$program" "$run" 99.0.0-1)

echo "package.sh: the files"
# It has no bug number to close. The others: what is generated, and a library that is linked on purpose.
suppressed=initial-upload-closes-no-bugs,no-manual-page,embedded-library,very-long-line-length-in-source-file
expect "lintian finds nothing" lintian --fail-on error,warning --suppress-tags "$suppressed" "$old"
expect "the bill of materials names what is linked" python3 -c "
import gzip, io, json, subprocess, sys, tarfile
tar = tarfile.open(fileobj=io.BytesIO(subprocess.run(['dpkg-deb', '--fsys-tarfile', '$old'], check=True, stdout=subprocess.PIPE).stdout))
file = next(m for m in tar.getnames() if '/sbom.cdx.json' in m)
text = tar.extractfile(file).read()
bom = json.loads(gzip.decompress(text) if file.endswith('.gz') else text)
names = {c['name'] for c in bom['components']}
missing = {'openraft', 'rocksdb', 'jemalloc', 'tonic', 'fairlead-agent'} - names
refs = {c['bom-ref'] for c in bom['components']} | {bom['metadata']['component']['bom-ref']}
unknown = {r for d in bom['dependencies'] for r in [d['ref'], *d['dependsOn']]} - refs
unlicensed = [c['name'] for c in bom['components'] if not c.get('licenses')]
sys.exit(f'{missing=} {unknown=} {unlicensed=}' if missing or unknown or unlicensed or 'proptest' in names else 0)
"

echo "package.sh: a Debian"
packages=systemd,systemd-sysv,dbus,init-system-helpers,passwd,iproute2,iptables,nftables,procps,libstdc++6,bash-completion,rpm
root=$cache/debian-root-$(printf '%s' "$packages" | sha256sum | cut -c1-12)
if [ ! -d "$root" ]; then
  echo "package.sh: making a Debian root (mmdebstrap, two minutes, once)"
  mkdir -p "$cache"
  rm -rf "$cache"/debian-root-*
  mmdebstrap --quiet --variant=minbase --include="$packages" bookworm "$root.new"
  mv "$root.new" "$root"
fi
ip netns add $name
ip netns add $out
ip -n $name link set lo up
ip -n $out link set lo up
ip link add eth0 netns $name type veth peer name eth0 netns $out
ip -n $name addr add $host/24 dev eth0
ip -n $name link set eth0 up
ip -n $name route add default via 192.0.2.1
ip -n $out addr add 192.0.2.1/24 dev eth0
ip -n $out link set eth0 up
ip -n $out route add default via $host
mkdir -p "$run"/{up,work,root} "$run/up/etc" "$run/up/root"
echo $name > "$run/up/etc/hostname"
# Nothing listens at this address. It only has to come back after the removal.
printf 'nameserver 192.0.2.1\noptions rotate\n' | tee "$run/up/etc/resolv.conf" > "$run/up/root/resolv.conf"
cp "$old" "$run/up/root/old.deb"
cp "$new" "$run/up/root/new.deb"
mount -t overlay overlay -o "lowerdir=$root,upperdir=$run/up,workdir=$run/work" "$run/root"
(
  # Control groups of its own, beside this machine's.
  for d in $(hierarchies); do mkdir -p "$d/$name"; echo "$BASHPID" > "$d/$name/cgroup.procs"; done
  export SYSTEMD_NSPAWN_API_VFS_WRITABLE=network
  exec setsid systemd-nspawn -q -D "$run/root" -M $name --boot --keep-unit --register=no --network-namespace-path=/run/netns/$name \
    --capability=all --console=passive --resolv-conf=off --link-journal=no > "$run/log" 2>&1 < /dev/null
) &
pid=$!
disown $pid
for _ in $(seq 300); do leader=$(pgrep -P $pid -x systemd || true); [ -z "$leader" ] || break; sleep 0.1; done
[ -n "$leader" ] || { cat "$run/log"; exit 1; }
until_true "it is up" 60 sh_in 'systemctl is-system-running | grep -Eqx "running|degraded"'

echo "package.sh: installed"
expect "it installs" inside dpkg -i /root/old.deb
refuse "the server is not enabled" inside systemctl --quiet is-enabled fairlead-server
refuse "the agent is not enabled" inside systemctl --quiet is-enabled fairlead-agent
expect "nothing runs" sh_in_without 'systemctl show -p ActiveState --value fairlead-server fairlead-agent' -x active
expect "both users are there, without a shell" sh_in 'getent passwd fairlead fairlead-agent | grep -c nologin | grep -qx 2'
expect "the manual is there" sh_in 'zcat /usr/share/man/man1/fairlead-server.1.gz | grep -q initial.*cluster'
expect "bash completes" sh_in '. /usr/share/bash-completion/bash_completion; . /usr/share/bash-completion/completions/fairlead; complete -p fairlead'
expect "systemd knows every setting of the units" inside systemd-analyze verify --man=no fairlead-server.service fairlead-agent.service fairlead-dns-standby.service fairlead-drain.service fairlead-wait.service fairlead-policy.service fairlead-dns-refresh.{path,service}

echo "package.sh: a server"
sh_in "printf 'name = \"n1\"\nlisten-dns = \"$host:53\"\ninitial-cluster = \"n1=$host:7401\"\nbackup-dir = \"/var/lib/fairlead/backups\"\n' >> /etc/fairlead/server.toml"
expect "it starts" inside systemctl start fairlead-server
# Right after `start`: what is READY has its sockets open.
expect "DNS is on port 53 as soon as it is up" sh_in "ss -Hlntu 'sport = :53' | awk '{print \$1}' | sort -u | xargs | grep -qx 'tcp udp'"
expect "it runs as fairlead" sh_in 'ps -o user= -p $(systemctl show -p MainPID --value fairlead-server) | grep -qx fairlead'
expect "with CAP_NET_BIND_SERVICE and nothing else" sh_in 'grep -qx "CapEff:.0*400" /proc/$(systemctl show -p MainPID --value fairlead-server)/status'
until_true "it leads" 60 sh_in 'systemctl show -p StatusText --value fairlead-server | grep "leader of 1 voters"'
until_true "its administrator is let in" 60 admin get namespaces
until_true "DNS answers those outside" 60 bash -c "ip netns exec $out dig +short +time=1 +tries=1 @$host -t SOA cluster.local | grep -q ."
until_true "a backup is made" 180 sh_in 'ls /var/lib/fairlead/backups | grep -q .'
expect "what it keeps is for its user alone" sh_in '[ "$(stat -c %U:%a /var/lib/fairlead/server)" = fairlead:700 ] && [ -z "$(find /var/lib/fairlead/server -perm /077 ! -type d)" ]'

echo "package.sh: an agent"
sh_in "umask 027; fairlead --config /var/lib/fairlead/server/admin.yaml token create --ttl 1h > /etc/fairlead/agent.token; chgrp fairlead-agent /etc/fairlead/agent.token"
sh_in "printf 'server = [\"$host:7400\"]\nnode-name = \"node1\"\ntoken-file = \"/etc/fairlead/agent.token\"\nrenew-seconds = 1\ngrace-seconds = 5\n' >> /etc/fairlead/agent.toml"
expect "it starts" inside systemctl start fairlead-agent
expect "it runs as fairlead-agent" sh_in 'ps -o user:20= -p $(systemctl show -p MainPID --value fairlead-agent) | grep -qx fairlead-agent'
expect "with three capabilities" sh_in 'grep -qx "CapEff:.0*3400" /proc/$(systemctl show -p MainPID --value fairlead-agent)/status'
until_true "it joins with its token" 60 sh_in 'systemctl show -p StatusText --value fairlead-agent | grep "connected to"'
sh_in 'rm /etc/fairlead/agent.token'
cat > "$run/web.yaml" <<EOF
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {clusterIP: 10.96.0.50, selector: {app: web}, ports: [{port: 443, targetPort: 7490}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeName: node1
  hostNetwork: true
  containers:
  - {name: web, image: none, ports: [{containerPort: 7490}], readinessProbe: {tcpSocket: {port: 7490}, periodSeconds: 1}}
status: {podIP: $host}
EOF
expect "it takes a service" admin apply -f - < "$run/web.yaml"
for mode in nftables iptables-nft iptables-legacy; do
  sh_in "sed -i '/^mode/d' /etc/fairlead/agent.toml; echo 'mode = \"${mode%-*}\"' >> /etc/fairlead/agent.toml"
  # Whoever changes which iptables the host has takes its rules away before: they are not looked for in the other one.
  case $mode in iptables-*) sh_in "systemctl stop fairlead-agent; fairlead agent cleanup; update-alternatives --quiet --set iptables /usr/sbin/$mode; update-alternatives --quiet --set ip6tables /usr/sbin/ip6$(echo "${mode#ip}")" ;; esac
  expect "$mode: it starts again, without the token" inside systemctl restart fairlead-agent
  until_true "$mode: it is what the node does" 60 sh_in "systemctl show -p StatusText --value fairlead-agent | grep -q '^${mode%-*}: serves revision [1-9].*connected'"
  until_true "$mode: packets from outside reach the service" 60 answers
  expect "$mode: check finds nothing wrong" admin check
done
expect "iptables-legacy took the lock of all" sh_in '[ "$(stat -c %U:%G:%a /run/xtables.lock)" = root:fairlead-agent:640 ]'
expect "auto: it starts" sh_in "sed -i '/^mode/d' /etc/fairlead/agent.toml; systemctl restart fairlead-agent"
until_true "auto: nftables again" 60 sh_in "systemctl show -p StatusText --value fairlead-agent | grep -q '^nftables: serves revision [1-9].*connected'"
until_true "and the other mode's rules are gone" 60 sh_in_without 'iptables-legacy-save && iptables-nft-save' KUBE-
expect "nothing was refused to either by its unit" sh_in_without 'journalctl -q -u fairlead-server -u fairlead-agent' -iE 'permi[st]|denied|read-only|EPERM|EACCES'

echo "package.sh: the host's resolver"
expect "an upgrade does not change it" sh_in 'dpkg -i /root/old.deb && cmp /root/resolv.conf /etc/resolv.conf && ! systemctl --quiet is-enabled fairlead-dns-standby'
expect "dns install needs no flags" inside fairlead dns install
expect "a short name resolves" sh_in 'getent ahostsv4 web | grep -q "^10.96.0.50 "'
expect "the standby is enabled and runs as fairlead-agent" sh_in 'systemctl --quiet is-enabled fairlead-dns-standby && ps -o user:20= -p $(systemctl show -p MainPID --value fairlead-dns-standby) | grep -qx fairlead-agent'
expect "its sandbox denied it nothing" sh_in_without 'journalctl -q -u fairlead-dns-standby' -iE 'permi[st]|denied|read-only|EPERM|EACCES'
sh_in 'cp /etc/resolv.conf /root/resolv.conf.installed'

echo "package.sh: hung"
before=$(show fairlead-server NRestarts):$(show fairlead-agent NRestarts)
sh_in 'kill -STOP $(systemctl show -p MainPID --value fairlead-server) $(systemctl show -p MainPID --value fairlead-agent)'
restarted() { [ "$(show "$1" NRestarts)" -gt "$2" ] && inside systemctl --quiet is-active "$1"; }
until_true "a server that hangs is started again" 90 restarted fairlead-server "${before%:*}"
until_true "an agent that hangs is started again" 90 restarted fairlead-agent "${before#*:}"
expect "by the watchdog" sh_in "[ \$(journalctl -q -u fairlead-server -u fairlead-agent | grep -c 'Watchdog timeout') = 2 ]"
until_true "the service goes on" 60 answers

echo "package.sh: upgraded"
# Packets while the agent, and then the server, is replaced: the endpoint is the server itself, so only the agent's counts here.
before=$(main_pid fairlead-server):$(main_pid fairlead-agent)
sh_in "echo '# mine' >> /etc/fairlead/server.toml"
standby_before=$(main_pid fairlead-dns-standby)
expect "it upgrades" inside dpkg -i /root/new.deb
expect "the standby was restarted" test "$(main_pid fairlead-dns-standby)" != "$standby_before"
expect "and was ready before the agent stopped" test "$(show fairlead-dns-standby ActiveEnterTimestampMonotonic)" -lt "$(show fairlead-agent ActiveExitTimestampMonotonic)"
expect "the resolver is as dns install left it" inside cmp /root/resolv.conf.installed /etc/resolv.conf
expect "what ran runs the new program" sh_in "systemctl --quiet is-active fairlead-server fairlead-agent && [ \$(systemctl show -p MainPID --value fairlead-server):\$(systemctl show -p MainPID --value fairlead-agent) != $before ]"
expect "both were restarted" bash -c "[ '$(main_pid fairlead-server)' != '${before%:*}' ] && [ '$(main_pid fairlead-agent)' != '${before#*:}' ]"
expect "settings are kept" sh_in "grep -qx '# mine' /etc/fairlead/server.toml"
until_true "the service goes on" 60 answers
expect "what the cluster knew it knows" admin get service web
sh_in 'systemctl stop fairlead-agent'
expect "stopping the agent took no rule" answers
expect "what was stopped stays stopped" sh_in 'dpkg -i /root/new.deb && ! systemctl --quiet is-active fairlead-agent && systemctl --quiet is-active fairlead-server'
expect "and nothing is enabled" sh_in '! systemctl --quiet is-enabled fairlead-server && ! systemctl --quiet is-enabled fairlead-agent'

echo "package.sh: downgraded"
before=$(main_pid fairlead-server)
refuse "an older package is refused where there is data" inside dpkg -i /root/old.deb
spoke "with a reason" FAIRLEAD_DOWNGRADE=yes
expect "and nothing has changed" sh_in "dpkg-query -W -f '\${Status} \${Version}' fairlead | grep -qx 'install ok installed 99.0.0-1' && [ \$(systemctl show -p MainPID --value fairlead-server) = $before ]"
expect "unless it is meant" sh_in 'FAIRLEAD_DOWNGRADE=yes dpkg -i /root/old.deb && systemctl --quiet is-active fairlead-server'
expect "and up again" inside dpkg -i /root/new.deb

echo "package.sh: removed"
sh_in 'systemctl --quiet enable fairlead-server; systemctl start fairlead-agent'
until_true "with rules in the kernel" 60 sh_in 'nft list table ip fairlead'
expect "it is removed" inside dpkg -r fairlead
expect "the host's resolver is restored" sh_in 'cmp /root/resolv.conf /etc/resolv.conf && ! ls /etc/fairlead/resolv.conf.* && ! ls /etc/systemd/system/*.wants/fairlead-dns-standby.service'
refuse "nothing runs" sh_in 'pgrep -x fairlead'
expect "no rule is left" sh_in_without 'nft list tables' fairlead
expect "data, settings and users stay" sh_in 'ls /var/lib/fairlead/server/admin.yaml /etc/fairlead/server.toml && getent passwd fairlead fairlead-agent'
refuse "an older package is refused on that data" inside dpkg -i /root/old.deb
expect "it comes back" inside dpkg -i /root/new.deb
expect "what was enabled is" inside systemctl --quiet is-enabled fairlead-server
expect "it starts" inside systemctl start fairlead-server fairlead-agent
until_true "what the cluster knew it knows" 60 admin get service web
until_true "the service goes on" 60 answers
refuse "cleanup leaves a running agent's rules" inside fairlead agent cleanup
expect "stopped, its rules go" sh_in_without 'systemctl stop fairlead-agent && fairlead agent cleanup >&2 && nft list tables' fairlead

echo "package.sh: purged"
expect "the optional units are enabled" inside systemctl enable fairlead-podman.socket fairlead-address-hook.service
sh_in 'echo TOKEN=example > /etc/default/fairlead-address-hook'
refuse "a unit has failed" inside systemd-run --wait --unit=fairlead-broken false
sh_in 'install -D -o fairlead /dev/null /var/lib/fairlead/backups/kept.snapshot'
expect "a unit has a drain, as after expose" sh_in 'cd /etc/systemd/system &&
  printf "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStop=true\n[Install]\nWantedBy=shop.service\n" > fairlead-drain-shop.service &&
  systemctl enable -q --now fairlead-drain-shop.service'
expect "it is purged" inside dpkg -P fairlead
expect "only the backups are kept, for root" sh_in 'cd /var/lib && [ -O fairlead/backups/kept.snapshot ] && rm -r fairlead/backups && rmdir fairlead'
expect "no user is left" sh_in '! getent passwd fairlead && ! getent passwd fairlead-agent && ! getent group fairlead && ! getent group fairlead-agent'
expect "no file is left" sh_in 'left=$(find / -xdev -iname "*fairlead*" -not -path "/proc/*" -not -path "/sys/*" -not -path "/root/.cache/*"; find / -xdev \( -nouser -o -nogroup \) -not -path "/proc/*"); echo "$left"; [ -z "$left" ]'
expect "no unit is left" sh_in '[ -z "$(systemctl list-units --all --no-legend "fairlead*")" ]'

. deploy/test/package_formats.sh
test_rpm
test_install_script
test_package_over_binary
test_image

echo "package.sh: $held hold, $failed fail"
[ "$failed" = 0 ]
