# Sourced by deploy.sh: hosts, plays, load, and the report.

now() { local us=${EPOCHREALTIME/[.,]/}; echo $((us / 1000)); }
step() { title=$1; begun=$(now); printf '\n== %s\n' "$title"; }
# row RESULT SENT FAILED TEXT
row() {
  local ms=$(($(now) - begun))
  rows+=("$(printf '%-7s %7d.%01d s %8s %7s  %s: %s' "$1" $((ms / 1000)) $((ms % 1000 / 100)) "$2" "$3" "$title" "$4")")
  json+=("$(jq -cn --arg phase "$title" --arg result "$1" --arg text "$4" --argjson ms "$ms" --arg sent "$2" --arg failed "$3" \
    '{phase: $phase, result: $result, seconds: ($ms / 1000), sent: ($sent | tonumber? // null), failed: ($failed | tonumber? // null), text: $text}')")
}
held() { row ok - - "$1"; printf '   ok: %s\n' "$1"; }
fail() {
  trap - ERR
  row FAILED - - "$1"
  printf '   FAILED: %s\n' "$1"
  [ -z "${last_play:-}" ] || { echo "   the end of $last_play:"; grep -v '^\(ok\|skipping\|included\):' "$last_play" | tail -n 60 | sed 's/^/   /'; }
  exit 1
}
within() {
  local end=$(($(now) + $1 * 1000)) what=$2
  shift 2
  until "$@"; do
    [ "$(now)" -lt "$end" ] || fail "$what"
    sleep 0.3
  done
}
report() {
  [ ${#rows[@]} -gt 0 ] || return 0
  printf '\nresult      time       sent  failed  phase\n'
  printf '%s\n' "${rows[@]}"
  [ -z "${REPORT:-}" ] || printf '%s\n' "${json[@]}" | jq -s '{phases: .}' > "$REPORT"
}

# on NAME COMMAND…: as root there
on() { $hosts ssh "$@"; }
# Ansible refuses non-blocking streams, and an ssh connection that ends with its host leaves ours that way.
galaxy() { "$ansible/bin/ansible-galaxy" "$@" < /dev/null > "$run/galaxy.log" 2>&1 || { cat "$run/galaxy.log"; false; }; }
# fl COMMAND…: the command line as the administrator, on the first server that lives
speaker=flh1
servers() { local one; for one in $(members servers); do printf '10.77.0.1%s:7400,' "${one#flh}"; done | sed 's/,$//'; }
fl() { on "$speaker" fairlead --config /etc/fairlead/admin.yaml --server "$(servers)" "$@"; }
fl_try() { fl "$@" > /dev/null 2>&1; }

# members GROUP: of the inventory
members() { sed -n "/^\[$1\]/,/^\$/{/^flh/p}" "$run/inventory.ini"; }
# inventory "SERVERS" "AGENTS": all that a user writes; the rest is this test's: quick to call a node dead
inventory() {
  {
    printf '[servers]\n%s\n\n[agents]\n%s\n\n' "$(printf '%s\n' $1)" "$(printf '%s\n' $2)"
    printf '[all:vars]\nagent_renew_seconds=1\nagent_grace_seconds=%s\n\n[addresses]\n' $((grace - 1))
    for one in $(printf '%s\n' $1 $2 | sort -u); do echo "$one ansible_host=10.77.0.1${one#flh}"; done
  } > "$run/inventory.ini"
}

# The collection as a user gets it: packed, and installed from the archive.
tools() {
  ansible=$(../build/ansible.sh)
  rm -rf "$run/collections" "$run/built"
  (cd ../ansible && galaxy collection build --output-path "$run/built" .)
  ANSIBLE_COLLECTIONS_PATH=$run/collections galaxy collection install --offline -p "$run/collections" "$run"/built/*.tar.gz
  cat > "$run/ansible.cfg" <<CFG
[defaults]
inventory = $run/inventory.ini
collections_path = $run/collections
remote_user = root
private_key_file = $run/key
forks = 10
interpreter_python = /usr/bin/python3
local_tmp = $run/tmp
nocolor = true
[ssh_connection]
pipelining = true
ssh_args = -o UserKnownHostsFile=$run/known_hosts -o ControlMaster=auto -o ControlPersist=120 -o LogLevel=ERROR
control_path = $run/ssh-a-%%h
CFG
}
# play NAME ARGUMENTS…: a playbook of the collection; its output goes to a file
play() {
  plays=$((plays + 1))
  last_play=$run/$(printf %02d "$plays")-$1.log
  printf '   $ ansible-playbook fairlead.fairlead.%s\n' "$*"
  ANSIBLE_CONFIG=$run/ansible.cfg ANSIBLE_HOME=$run/home \
    $hosts from "$ansible/bin/ansible-playbook" "fairlead.fairlead.$1" "${@:2}" > "$last_play" 2>&1 < /dev/null
}
plays=0
# The file of the program that the hosts run.
program() {
  local file=$run/fairlead-newer
  [ -x "$file" ] && [ "$("$file" --version)" = "$(on "$speaker" fairlead --version)" ] || file=$run/fairlead
  echo "$file"
}
# prebuilt_rocksdb NAME…: a development build loads RocksDB from this machine's cache, so the hosts get a copy
prebuilt_rocksdb() {
  local library libraries one
  library=$(ldd "$fairlead" | awk '/librocksdb/ {print $3}')
  [ -n "$library" ] || return 0
  libraries=$(ldd "$fairlead" | awk -v dir="${library%/*}/" 'index($3, dir) == 1 {print $1}')
  for one in "$@"; do
    tar -ch -C "${library%/*}" $libraries | on "$one" 'mkdir -p /opt/rocksdb && tar -x -C /opt/rocksdb'
  done
  for one in "$run/fairlead" ${newer:+"$run/fairlead-newer"}; do patchelf --add-rpath /opt/rocksdb "$one"; done
}
# How much the last play changed, on all hosts.
changed() { sed -n 's/^flh.* changed=\([0-9]*\) .*/\1/p' "$last_play" | paste -sd+ | bc; }

# A workload on each host that has an agent, and one service in front of them.
workload() {
  local one
  for one in "$@"; do
    on "$one" 'cat > /opt/load.py' < load.py
    on "$one" 'cat > /etc/systemd/system/web.service; systemctl daemon-reload; systemctl enable -q --now web.service' <<'UNIT'
[Unit]
Description=A workload
[Service]
ExecStart=/usr/bin/python3 /opt/load.py serve 8080
DynamicUser=yes
Restart=always
[Install]
WantedBy=multi-user.target
UNIT
  done
}
pod() {
  cat <<YAML
---
apiVersion: v1
kind: Pod
metadata: {name: web-$1, labels: {app: web}}
spec:
  nodeName: $1
  hostNetwork: true
  containers:
    - name: web
      image: web
      ports: [{containerPort: 8080}]
      readinessProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 1, failureThreshold: 1}
status: {podIP: 10.77.0.1${1#flh}}
YAML
}
service() {
  cat <<'YAML'
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
YAML
}
# The lines for a unit that `agent hold --help` shows.
hold_lines() {
  echo '[Service]'
  "$fairlead" agent hold --help | grep -o 'ExecSt[A-Za-z]*=-+fairlead agent hold.*%n'
}
# unit_begin NAME…: a plain unit that is a workload by the example's drop-in, and one service in front of them
unit_begin() {
  local one
  for one in "$@"; do
    on "$one" 'cat > /etc/systemd/system/plain.service' <<'UNIT'
[Unit]
Description=A workload that knows nothing of Fairlead
[Service]
ExecStart=/usr/bin/python3 /opt/load.py serve 8081
DynamicUser=yes
UNIT
    { sed 's/app=web/app=plain/; s/8080/8081/' ../examples/workloads/unit.conf; hold_lines; } |
      on "$one" 'mkdir -p /etc/systemd/system/plain.service.d; cat > /etc/systemd/system/plain.service.d/fairlead.conf; systemctl daemon-reload; systemctl start plain'
  done
  service | sed 's/web/plain/' | fl apply -f - --wait=programmed > /dev/null
}
unit_end() {
  local one
  for one in "$@"; do on "$one" 'systemctl stop plain; rm -r /etc/systemd/system/plain.service*; systemctl daemon-reload'; done
  fl delete svc plain > /dev/null
}
pods_are() { [ "$(fl get pods -l "app=$1" -o 'jsonpath={.items[*].metadata.name}' 2> /dev/null | wc -w)" = "$2" ]; }
check_says() { [[ $(fl check 2> /dev/null || true) == *"$1"* ]]; }

endpoints() { fl get endpoints "${1:-web}" -o 'jsonpath={.subsets[*].addresses[*].ip}' 2> /dev/null | wc -w; }
endpoints_are() { [ "$(endpoints "${2:-web}")" = "$1" ]; }

# load_begin NAME…: asks the service's address from these hosts, with this machine's Python
load_pids=()
load_begin() {
  local one
  rm -f "$run"/load-*.json
  load_pids=()
  for one in "$@"; do
    $hosts in "$one" python3 load.py ask "$vip:80" "$run/load-$one.json" &
    load_pids+=($!)
  done
}
load_end() {
  local one
  [ ${#load_pids[@]} -gt 0 ] || return 0
  for one in "${load_pids[@]}"; do kill "$one" 2> /dev/null || true; done
  for one in "${load_pids[@]}"; do wait "$one" 2> /dev/null || true; done
  load_pids=()
}
# load_held TEXT [SINCE]: ends the load; no request may have failed, or none that began later than SINCE (ms)
load_held() {
  local sent failed late slowest
  load_end
  sent=$(jq -s 'map(.sent) | add' "$run"/load-*.json)
  failed=$(jq -s 'map(.failed) | add' "$run"/load-*.json)
  slowest=$(jq -s 'map(.slowest_ms) | max' "$run"/load-*.json)
  late=$(jq -s --argjson since "${2:-0}" '[.[].failures[] | select(.[0] * 1000 > $since)] | length' "$run"/load-*.json)
  if [ "$late" != 0 ] || [ "$sent" -lt 20 ]; then
    jq -r --argjson since "${2:-0}" '.failures[] | select(.[0] * 1000 > $since) | "\(.[0]) \(.[1])"' "$run"/load-*.json | head -n 20
    row FAILED "$sent" "$failed" "$1"
    fail "$late of $sent requests failed"
  fi
  row ok "$sent" "$failed" "$1; slowest $slowest ms"
  printf '   ok: %s; %s requests sent, %s failed, slowest %s ms\n' "$1" "$sent" "$failed" "$slowest"
}

# What a host has, to be compared: files (names, and what is in those of /etc), units, users, rules, settings.
picture() {
  on "$1" bash -s <<'PICTURE'
find / -xdev \( -path /proc -o -path /sys -o -path /run -o -path /tmp -o -path /var/tmp -o -path /var/log -o -path /root/.ansible -o -path /var/lib/systemd \
  -o -path /var/backups -o -path /var/cache/ldconfig -o -path '/var/cache/apt/*.bin' \) -prune -o -printf '%y %m %u %g %p\n' | grep -v -e '/etc/\(passwd\|shadow\|group\|gshadow\|subuid\|subgid\)-$' -e '/etc/\.pwd\.lock$' -e '__pycache__' | sort
find /etc -xdev -type f ! -name '*-' -exec sha256sum {} + | sort -k 2
ls -A /run | grep -i fairlead || true
systemctl list-unit-files --no-legend --no-pager | sort
systemctl list-units --no-legend 'fairlead*'
getent passwd; getent group
nft --stateless list ruleset; iptables-save; ip6tables-save 2> /dev/null | grep -v '^#'
ip rule; ip -br link 2> /dev/null | awk '{sub(/@.*/, "", $1); print $1}'
sysctl net.ipv4.ip_forward net.ipv4.conf.all.route_localnet net.netfilter.nf_conntrack_max
PICTURE
}
