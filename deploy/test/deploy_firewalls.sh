# shellcheck shell=bash disable=SC2154 # deploy.sh and deploy_tutorial.sh set hosts, run, three and the tokens
# Sourced by deploy.sh: `init`, `join` and `expose` on hosts with public addresses and a firewall that denies by default.

# The operator's namespace is a neighbour on that segment.
public=203.0.113

# reached_by_neighbour HOST: prints those of a server's and the workload's ports that accept its connections.
reached_by_neighbour() {
  local port
  for port in 22 53 7400 7401 7443 8000; do
    ! $hosts from timeout 1 bash -c "exec 3<> /dev/tcp/$public.1${1#flh}/$port" 2> /dev/null || echo "$port"
  done | xargs
}

neighbour_reaches() {
  local found
  found=$(reached_by_neighbour "$1")
  [ "$found" = "$2" ] || fail "a neighbour reaches the ports $found of $1, instead of $2"
}

# run_advice HOST START: runs the first command of the last output that begins with START.
run_advice() {
  said "\`$2"
  succeeds "$1" "$(grep -o "\`$2[^\`]*" "$run/section.log" | head -n 1 | tr -d '`')"
}

firewall_rules() { on flh1 'ufw show added'; on flh2 'firewall-cmd --list-all; firewall-cmd --permanent --list-all'; }

# Leaves firewalls and addresses on the hosts.
phase_firewalls() {
  local host
  step "init and join with public addresses"
  install_packages flh1 ufw
  install_packages flh2 firewalld
  on flh1 'ufw allow 22/tcp && ufw --force enable' > /dev/null
  on flh2 'systemctl start firewalld'
  $hosts from ip address add "$public.1/24" dev br0
  for host in $three; do
    on "$host" "ip address add $public.1${host#flh}/24 dev eth0 && ip route replace default via $public.1"
  done
  provide flh1 package
  provide flh2 linked
  provide flh3 linked
  firewall_rules > "$run/rules-before"
  succeeds flh1 "fairlead init --address $public.11 --open-firewall"
  said 'fairlead join --admit node=ADDRESS'
  read_tokens
  neighbour_reaches flh1 22
  refuses flh3 "fairlead join $node_token" "no server is reachable" "fairlead join --admit node=$public.13"
  example 'sudo fairlead join --admit node=203.0.113.13' flh1 "ufw status | grep $public.13"
  succeeds flh3 "fairlead join $node_token"
  refuses flh2 "fairlead join --role server --open-firewall $server_token" "no server is reachable"
  run_advice flh1 'fairlead join --admit server='
  succeeds flh2 "fairlead join --role server --open-firewall $server_token"
  said "Opening port 7400/tcp to $public.13"
  for host in $three; do within 30 "check fails on $host" has_effect "$host" 'fairlead check'; done
  neighbour_reaches flh1 22
  neighbour_reaches flh2 22
  refuses flh3 "fairlead join --admit node=$public.12" "only for servers"
  held "each refusal names the command that admits the host, and a neighbour stays out"

  step "a workload's port, and a client"
  on flh1 'systemd-run -q -u page python3 -m http.server 8000'
  succeeds flh1 'fairlead expose port 8000 --name page --port 80'
  run_advice flh1 'ufw allow from'
  for host in flh2 flh3; do within 30 "$host does not reach the workload" has_effect "$host" 'curl -sf -m 1 http://page/'; done
  neighbour_reaches flh1 22
  for host in 12 13; do on flh1 "ufw delete allow from $public.$host to any port 8000 proto tcp" > /dev/null; done
  succeeds flh1 "fairlead expose port 8000 --name page --remove; fairlead join --admit client=$public.1"
  neighbour_reaches flh1 "22 7400 7443"
  held "the nodes reach the workload, and a client only the APIs"

  step "a node that one server does not admit"
  on flh1 "ufw delete allow from $public.13 to any port 7400 proto tcp" > /dev/null
  within 30 "check does not notice" has_effect flh1 "fairlead check | grep 'ufw allow from $public.13 to any port 7400'"
  succeeds flh1 'fairlead join --open-firewall'
  said "Opening port 7400/tcp to $public.13"
  held "check names it, and --open-firewall admits it"

  step "leave, and a purge of the package"
  succeeds flh3 'fairlead leave'
  succeeds flh2 'fairlead leave'
  succeeds flh1 'dpkg --purge fairlead'
  firewall_rules | diff "$run/rules-before" - || fail "the firewalls are not as they were"
  held "both remove every rule"
}
