"""Docker and Podman containers that take their name servers from the host."""

from deploy.harness.sandbox import TOOLS_ROOT
from deploy.test.dns.lab import full_name, scenario
from deploy.test.dns.scenarios.outages import start_and_wait
from deploy.test.hosts.engines import Docker, Podman, RootlessPodman

# Containers reach the node-local address through the data plane's firewall rules.
MODES = ("nftables", "iptables")


def start_container(engine, name, *flags):
    """Returns the command prefix that runs a program in a new container."""
    engine.run(name, f"--volume={TOOLS_ROOT}/bin:/tools:ro", *flags)
    return [*engine.command, "exec", name]


def expect_container_resolves(lab, name, inside, musl_searches=True):
    names = {host: address for host, address in lab.usual_names().items() if musl_searches or "." in host}
    lab.expect(f"{name}: musl resolves", lab.lookup_problems([*inside, "/tools/lookup-musl"], names, 3))
    # Debian's BusyBox uses glibc.
    wget = [*inside, "/bin/busybox", "wget", "-qO-", "http://nginx-service"]
    lab.expect_output(f"{name}: wget reaches the short name", lab.lan.ip[4], *wget)


def enable_ufw(lab):
    lab.n1.run("ufw", "--force", "enable")


def drop_input(lab):
    lab.n1.shell(
        "iptables -A INPUT -i lo -j ACCEPT; iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT;"
        "iptables -P INPUT DROP"
    )


@scenario("podman-rootless", "rootless Podman", engine_type=RootlessPodman, firewall=None)
@scenario("podman-input-drop", "Podman behind an INPUT policy of DROP", MODES, engine_type=Podman, firewall=drop_input)
@scenario("podman-ufw", "Podman behind ufw", engine_type=Podman, firewall=enable_ufw)
@scenario("podman", "Podman's default network, and one with aardvark-dns", engine_type=Podman, firewall=None)
@scenario("docker-ufw", "Docker behind ufw", MODES, engine_type=Docker, firewall=enable_ufw)
@scenario("docker", "Docker's default bridge and a user-defined network", engine_type=Docker, firewall=None)
def containers(lab, engine_type, firewall):
    if firewall:
        firewall(lab)
    engine = engine_type()
    lab.start()
    lab.install()
    started = [("default network", start_container(engine, "plain"), True)]
    # Podman's own name server for such a network is behind the firewall too, and Podman does not open it.
    if engine_type is Docker or (engine_type is Podman and not firewall):
        bridge = ["--opt=com.docker.network.bridge.name=backend"] * (engine_type is Docker and not firewall)
        engine.cli("network", "create", "--subnet=172.30.0.0/24", *bridge, "second")
        custom = start_container(engine, "custom", "--network=second")
        # Docker sets ndots:0 here unless it is told otherwise, and musl then ignores the search domains.
        started.append(("user-defined network", custom, engine_type is not Docker))
    if engine_type is Docker and not firewall:
        started.append(("--dns-opt", start_container(engine, "option", "--network=second", "--dns-opt=ndots:1"), True))
        lab.install("--ndots=1")
        started.append(("install --ndots=1", start_container(engine, "later", "--network=second"), True))

    def expect_all_resolve(when):
        for name, inside, musl_searches in started:
            expect_container_resolves(lab, f"{name}, {when}", inside, musl_searches)

    expect_all_resolve("after install")
    if engine_type is RootlessPodman:
        # slirp4netns can lose the server's answer after an ICMP error from the node-local address.
        start_and_wait(lab, lab.standby)
    lab.agent.stop()
    expect_all_resolve("while the agent is stopped")
    lab.agent.start()
    lab.wait_for_agent()
    # The server is the containers' second name server, and would hide that they cannot reach the first.
    lab.servers[0].stop()
    expect_all_resolve("through the agent alone")


@scenario("podman-neighbours", "an unrelated Podman project whose db has a Service's name", engine_type=Podman)
@scenario("docker-neighbours", "an unrelated Docker project whose db has a Service's name", engine_type=Docker)
def neighbours(lab, engine_type):
    engine = engine_type()
    lab.start()
    lab.install()
    cluster_ip = lab.create_service("db")
    engine.cli("network", "create", "--subnet=172.30.0.0/24", "project")
    engine.run("db", "--network=project", "--ip=172.30.0.9")
    inside = start_container(engine, "app", "--network=project")
    names = {"db": "172.30.0.9", full_name("db"): cluster_ip}
    lab.expect("each name has its own address", lab.lookup_problems([*inside, "/tools/lookup-musl"], names, 100))
    lab.expect_check("warns of the shared name", 0, "SharedWithService")
    if engine_type is Docker:
        engine.cli("kill", "db")
        said = lab.n1.run(*inside, "/bin/busybox", "wget", "-O-", "http://db", check=False).output
        lab.expect("the Service does not stand in for the stopped container", [] if "bad address" in said else [said])
        del names["db"]
        lab.eventually("its full name works", lambda: lab.lookup_problems([*inside, "/tools/lookup-musl"], names, 3))
