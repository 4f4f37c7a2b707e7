# shellcheck shell=bash disable=SC2154 # deploy.sh and deploy_tutorial.sh set hosts, run and the tokens
# Sourced by deploy.sh: the examples of the help that need systemd. The others are in tools/scenarios/help_*.py.

# example LINE HOST EFFECT [OBSERVER]: runs an example of the help. The command EFFECT must fail before, and succeed after.
example() {
  local observer=${4:-$2} command=${1//10.0.0./10.77.0.}
  ! has_effect "$observer" "$3" || fail "\`$3\` holds before \`$1\`, so it proves nothing"
  succeeds "$2" "${command/TOKEN/$node_token}"
  within 30 "\`$1\` lacks its effect: $3" has_effect "$observer" "$3"
}

has_effect() { on "$1" "set -e; $2" > /dev/null 2>&1; }

help_cluster() {
  local voters="fairlead member list | grep -c -w -e leader -e follower -e voter"
  step "the help's examples of init and join"
  example 'sudo fairlead init' flh1 'fairlead get node flh1 | grep -w Ready'
  read_tokens
  example 'sudo fairlead join TOKEN' flh2 'fairlead get node flh2 | grep -w Ready' flh1
  on flh3 "echo $server_token > server.token"
  example 'sudo fairlead join --role server --token-file server.token' flh3 "[ \$($voters) = 2 ]" flh1
  example 'sudo fairlead join --role agent' flh3 "[ \$($voters) = 1 ]; fairlead get node flh3 | grep -w Ready" flh1
  on flh2 'ip address add 10.77.0.22/24 dev eth0'
  example 'sudo fairlead join --address 10.0.0.22' flh2 'fairlead get node flh2 -o wide | grep -w 10.77.0.22' flh1
  held "each has its effect"
}

help_expose() {
  local unit=/etc/systemd/system/nginx.service serve="python3 -m http.server --directory /srv/hello"
  step "the help's examples of expose"
  example 'sudo fairlead expose port 8080 --name web --port 80' flh2 'curl -sf -m 1 http://web/ | grep flh2' flh3
  on flh2 "mkdir /srv/hello; echo page > /srv/hello/index.html; touch /srv/hello/healthz"
  on flh2 "printf '[Service]\nExecStart=sh -c \"$serve 443 & exec $serve 80\"\n' > $unit; systemctl start nginx"
  example 'sudo fairlead expose unit nginx --port 80' flh2 'curl -sf -m 1 http://nginx/' flh3
  example 'sudo fairlead expose unit nginx --port 80 --probe http:/healthz' flh2 \
    'fairlead get pod nginx-exposed-flh2 -o yaml | grep /healthz; curl -sf -m 1 http://nginx/' flh1
  on flh2 'rm /srv/hello/healthz'
  within 10 "a unit whose probe fails keeps its traffic" has_effect flh3 '! curl -sf -m 1 http://nginx/'
  on flh2 'touch /srv/hello/healthz'
  example 'sudo fairlead expose unit nginx --port 443' flh2 'curl -sf -m 1 http://nginx:443/' flh3
  example 'sudo fairlead expose unit nginx --port 443 --remove' flh2 \
    'curl -sf -m 1 http://nginx/; ! curl -sf -m 1 http://nginx:443/' flh3
  succeeds flh2 'fairlead expose unit nginx --port 81 --target-port 443'
  succeeds flh2 'fairlead expose unit nginx.service --port 81 --probe http:/index.html'
  has_effect flh3 'curl -sf -m 1 http://nginx:81/' || fail "a new probe has changed the target port"
  held "each has its effect, and the probe decides"
}

help_leave() {
  step "the help's examples of leave and of a restore"
  succeeds flh1 'fairlead snapshot save cluster.snapshot'
  example 'sudo fairlead leave' flh2 'fairlead get node flh1; ! fairlead get node flh2' flh1
  succeeds flh2 '! ls /etc/fairlead/workloads.d/*.exposed.yaml'
  succeeds flh3 'fairlead leave'
  example 'sudo fairlead leave --force' flh1 '! systemctl is-active fairlead-server && [ ! -e /var/lib/fairlead/server ]'
  example 'sudo fairlead init --restore cluster.snapshot' flh1 'fairlead get service nginx web'
  succeeds flh1 'fairlead leave --force'
  held "each has its effect"
}

help_firewall() {
  step "the help's example of init with a firewall"
  install_packages flh3 ufw
  on flh3 'ufw allow 22/tcp && ufw --force enable' > /dev/null
  on flh3 'ip link add eth1 type veth peer eth2 && ip link set eth1 up && ip link set eth2 up && ip address add 10.78.0.13/24 dev eth1'
  example 'sudo fairlead init --address eth1 --open-firewall' flh3 \
    'fairlead get node flh3 -o wide | grep -w 10.78.0.13; ufw status | grep 7400'
  succeeds flh3 'fairlead leave --force'
  held "it uses that address and opens the ports"
}

# Leaves a unit, an address and a firewall on the hosts.
phase_help() {
  local host
  for host in $three; do provide "$host" linked; done
  help_cluster
  help_expose
  help_leave
  help_firewall
}
