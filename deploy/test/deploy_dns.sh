# shellcheck shell=bash disable=SC2154 # deploy.sh sets hosts, run, three and all
# Sourced by deploy.sh: the hosts' original resolvers, and the phase that tests the DNS set-up.

node_local=169.254.74.53
upstream=10.77.0.1
vpn_upstream=10.77.0.2

# start_upstream ADDRESS NAME ANSWER: a name server in the operator's namespace that knows one name. hosts.sh stops it.
start_upstream() {
  $hosts from dnsmasq --conf-file=/dev/null --no-resolv --no-hosts --bind-interfaces --listen-address="$1" \
    --address='/#/' --host-record="$2,$3" --pid-file="$run/upstream-$1.pid"
}

configure_link() { on flh2 "resolvectl dns eth0 $upstream; resolvectl domain eth0 outside.test"; }

# boot_host HOST: a link's name server does not survive a reboot, so this sets it again, as DHCP would.
boot_host() {
  $hosts boot "$1"
  [ "$1" != flh2 ] || configure_link
}

# Gives the first three hosts the same upstream: as a global DNS=, as a link's name server, and in /etc/resolv.conf.
configure_resolvers() {
  $hosts from ip address add "$vpn_upstream/24" dev br0
  start_upstream "$upstream" www.outside.test 192.0.2.80
  start_upstream "$vpn_upstream" wiki.vpn.test 192.0.2.81
  on flh1 "printf 'DNS=$upstream\nDomains=outside.test\n' >> /etc/systemd/resolved.conf; systemctl restart systemd-resolved"
  configure_link
  on flh3 "printf 'nameserver $upstream\nsearch outside.test\noptions rotate\n' >> /etc/resolv.conf"
  local host
  for host in $three; do resolver_state "$host" > "$run/resolver-$host"; done
}

# container_resolv_conf HOST: prints the file that a container engine would copy.
container_resolv_conf() { on "$1" 'cat /run/systemd/resolve/resolv.conf 2> /dev/null || cat /etc/resolv.conf'; }

resolver_state() {
  on "$1" 'stat -c "%N %a" /etc/resolv.conf; cat /etc/resolv.conf; find /etc/systemd -path "*resolved.conf*"'
  container_resolv_conf "$1"
}

# resolves HOST NAME ADDRESS: through the C library.
resolves() { [[ $(on "$1" getent ahostsv4 "$2") == "$3 "* ]]; }

# answers HOST SERVER NAME ADDRESS
answers() { [ "$(on "$1" dig +short +time=2 +tries=1 "@$2" "$3")" = "$4" ]; }

expect_names() {
  local host=$1 server servers
  within 15 "$host does not resolve the short name web" resolves "$host" web "$vip"
  on "$host" curl -sf --max-time 15 http://web/ > /dev/null || fail "$host does not reach http://web/"
  resolves "$host" www.outside.test 192.0.2.80 || fail "$host does not resolve an outside name"
  resolves "$host" www 192.0.2.80 || fail "$host lost its own search domain"
  servers=$(container_resolv_conf "$host" | awk '$1 == "nameserver" && ++count <= 3 {print $2}')
  [[ $servers == "$node_local"* ]] || fail "containers on $host do not start with $node_local: $servers"
  for server in $servers; do
    answers "$host" "$server" web.default.svc.cluster.local "$vip" || fail "$server, listed on $host, does not know the Service"
    answers "$host" "$server" www.outside.test 192.0.2.80 || fail "$server, listed on $host, does not forward"
  done
}

# Needs the Service of phase_traffic.
phase_dns() {
  local host
  step "short and outside names"
  for host in $three; do expect_names "$host"; done
  held "with a global DNS=, a link's name server and resolv.conf; each of the three servers that containers get answers both"

  step "split DNS"
  on flh2 "ip link add vpn0 link eth0 type macvlan; ip address add 10.77.0.112/32 dev vpn0; ip link set vpn0 up
    ip route add $vpn_upstream dev vpn0; resolvectl domain vpn0 '~vpn.test'; resolvectl dns vpn0 $vpn_upstream"
  within 15 "flh2 does not resolve a name of its second link" resolves flh2 wiki.vpn.test 192.0.2.81
  expect_names flh2
  on flh2 ip link delete vpn0
  held "a link's own domain still goes to that link's name server"

  step "names while the agent is stopped"
  for host in $three; do
    on "$host" systemctl --quiet is-enabled fairlead-dns-standby || fail "the standby is not enabled on $host"
    on "$host" systemctl stop fairlead-agent
    expect_names "$host"
    on "$host" systemctl start fairlead-agent
  done
  held "the standby answers on $node_local"

  step "a lease that systemd does not report"
  # systemd also misses changes just as a refresh ends.
  on flh3 'systemctl stop fairlead-dns-refresh.path fairlead-dns-refresh.service
    cat /etc/fairlead/resolv.conf.before > /etc/resolv.conf
    systemctl start fairlead-dns-refresh.path'
  within 60 "flh3 does not return to Fairlead" on flh3 "grep -qx 'nameserver $node_local' /etc/resolv.conf"
  expect_names flh3
  held "the agent requests the refresh"

  step "dns uninstall and install by hand"
  for host in $three; do
    on "$host" fairlead dns uninstall > /dev/null
    resolver_state "$host" | diff "$run/resolver-$host" - || fail "dns uninstall did not restore the resolver of $host"
    ! on "$host" systemctl --quiet is-active fairlead-dns-standby || fail "the standby still runs on $host"
    resolves "$host" www 192.0.2.80 || fail "$host does not resolve an outside name after dns uninstall"
    on "$host" fairlead dns install > /dev/null
    [[ $(on "$host" fairlead dns install) == *"host resolver unchanged" ]] || fail "a second dns install changed $host"
    expect_names "$host"
  done
  within 60 "the cluster is not healthy after dns install" fl_try check
  held "uninstall restores each resolver, and install needs no flags"
}
