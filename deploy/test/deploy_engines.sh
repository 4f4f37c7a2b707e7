# shellcheck shell=bash disable=SC2154 # deploy.sh and deploy_tutorial.sh set hosts, run and the tokens
# Sourced by deploy.sh: the packaged agent with Docker and podman as systemd runs them. Docker is on flh1, and podman on flh2.
#
# The host profiles test the engines' networks, so these containers use the host's. Docker runs none, because it needs
# control groups that these hosts cannot write. The engines stay on the hosts.

image=localhost/busybox
alice_id=1000

# Returns the arguments of `podman run` for a web server that is a pod with this NAME and PORT.
web_container() {
  local labels="--label fairlead.io/name=$1 --label fairlead.io/labels.app=$1 --label fairlead.io/port=$2"
  echo "run --detach --network host --stop-signal KILL $labels $image /bin/busybox httpd -f -p $2 -h /www"
}

install_podman() {
  on "$1" 'mkdir /etc/containers; cat > /etc/containers/containers.conf' < engines/containers.conf
  on "$1" 'cat > /etc/containers/storage.conf' < engines/storage.conf
  install_packages "$1" podman crun "${@:2}"
}

install_engines() {
  mkdir -p "$run/image/bin" "$run/image/www"
  cp /bin/busybox "$run/image/bin"
  echo container > "$run/image/www/index.html"
  tar -c -C "$run/image" . | on flh2 'cat > /srv/image.tar'
  # The hosts are containers themselves, on an overlay file system and without a kernel keyring.
  on flh1 'mkdir /etc/docker; cat > /etc/docker/daemon.json' < engines/daemon.json
  install_packages flh1 docker.io
  install_podman flh2 uidmap dbus-user-session systemd-container
  succeeds flh1 'systemctl start docker'
  succeeds flh2 "podman import /srv/image.tar $image"
}

# expect_served NAME PORT: a new Service reaches the container.
expect_served() {
  succeeds flh1 "fairlead create service clusterip $1 --tcp 80:$2"
  within 30 "the container $1 gets no traffic" serves flh1 "http://$1/" container
}

names_remedy() { on "$1" fairlead check 2>&1 | grep -qF -- "$2"; }

# The agent is Docker's only client.
follows_docker() { [ -n "$(on flh1 ss --unix --no-header state established src /run/docker.sock)" ]; }

engine_docker() {
  step "Docker is stopped while docker.socket listens"
  succeeds flh1 "usermod --append --groups docker fairlead-agent && systemctl restart fairlead-agent"
  within 10 "the agent does not follow Docker" follows_docker
  succeeds flh1 'systemctl stop docker.service && sleep 5 && systemctl restart fairlead-agent && sleep 5'
  succeeds flh1 'systemctl is-active docker.socket && ! systemctl is-active docker.service'
  succeeds flh1 'systemctl start docker.service'
  within 10 "the agent does not notice Docker's return" follows_docker
  held "the agent does not start it, and notices its return"
}

engine_podman() {
  local remedy="systemctl enable --now fairlead-podman.socket"
  local expose="fairlead expose container plain --port 80 --target-port 8095 --probe http:/"
  step "rootful podman"
  succeeds flh2 "podman $(web_container in-podman 8092)"
  within 30 "check does not name the command" names_remedy flh2 "$remedy"
  succeeds flh2 "podman run --detach --name plain --network host --stop-signal KILL $image /bin/busybox httpd -f -p 8095 -h /www"
  ! on flh2 "$expose" > "$run/section.log" 2>&1 || fail "expose succeeds without access to the engine"
  said "$remedy"
  succeeds flh2 "$remedy"
  succeeds flh2 "$expose"
  serves flh1 http://plain/ container || fail "the exposed container gets no traffic"
  expect_served in-podman 8092
  succeeds flh2 'systemctl restart fairlead-agent'
  succeeds flh2 "podman $(web_container after-restart 8093)"
  expect_served after-restart 8093
  held "the one command that check and expose name makes containers endpoints"
}

# Follows the section "Rootless Podman" of docs/reference/workloads.md.
engine_rootless() {
  local socket=/run/user/$alice_id/podman/podman.sock
  local as_alice="systemd-run --user --machine alice@ --quiet --wait --pipe -p KillMode=none"
  step "rootless podman"
  succeeds flh2 "useradd --create-home --uid $alice_id alice && loginctl enable-linger alice && systemctl start user@$alice_id"
  succeeds flh2 'systemctl --user --machine alice@ enable --now podman.socket'
  sed -n '/^# .*rootless.conf$/,/^```$/p' ../../docs/reference/workloads.md | grep -v '```' |
    on flh2 'mkdir -p /etc/systemd/system/fairlead-agent.service.d; cat > /etc/systemd/system/fairlead-agent.service.d/rootless.conf'
  succeeds flh2 "echo FAIRLEAD_CONTAINER_SOCKET=/run/fairlead-podman.sock,$socket > /etc/default/fairlead-agent"
  succeeds flh2 'systemctl daemon-reload && systemctl restart fairlead-agent'
  succeeds flh2 "$as_alice podman import /srv/image.tar $image && $as_alice podman $(web_container rootless 8094)"
  expect_served rootless 8094
  held "the manual's recipe makes a user's containers endpoints"
}

phase_engines() {
  step "hosts with container engines"
  install_engines
  provide flh1 package
  provide flh2 linked
  succeeds flh1 'fairlead init --skip-checks'
  read_tokens
  succeeds flh2 "fairlead join --skip-checks $node_token"
  held "$(on flh1 docker --version), $(on flh2 podman --version)"
  engine_docker
  engine_podman
  engine_rootless
  step "leave with an exposed container"
  succeeds flh2 'fairlead leave --force && ! ls /etc/fairlead/workloads.d/*.exposed.yaml && curl -sf http://127.0.0.1:8095/'
  held "the exposure is gone, and the container still runs"
}
