"""docs/recipes/laptop.md, with OpenSSH and systemd-resolved.

    home --- laptop --- m1 --- m2

home is the laptop's own name server. A veth pair to m1 stands in for the VPN, to which m2 has no route.
"""

import shutil
import subprocess
from pathlib import Path

from deploy.harness.case import catching, differs
from deploy.harness.network import Host, Subnet
from deploy.harness.sandbox import TOOLS, TOOLS_ROOT
from deploy.harness.system import DEPLOY, wait_for
from deploy.test.dns.outside import Upstream, start_nginx, wait_for_port
from deploy.test.tools.lab import Lab, scenario
from deploy.test.tools.machine import Machine
from deploy.test.tools.manual import load_recipe

VPN, HOME_NETWORK = Subnet("172.30.0.0/24"), Subnet("192.168.1.0/24")
GATEWAY, LAPTOP = VPN[1][4], VPN[2][4]
OUTSIDE_NAME, OUTSIDE_ADDRESS = "printer.example", "192.168.1.9"
WORKLOAD = "/etc/fairlead/workloads.d/web.yaml"
AS_USER = ("runuser", "-u", "alice", "--")
REQUESTS = 30


def add_resolved(directory: Path) -> None:
    unpack = [DEPLOY / "build/unpack.sh", "systemd-resolved", "libsystemd-shared"]
    package = subprocess.check_output(unpack, text=True).strip()
    shutil.copytree(package, directory / "resolved", symlinks=True)


def start_resolved(laptop: Machine) -> Upstream:
    """Makes systemd-resolved the laptop's resolver, and returns the name server of its home network."""
    home = Host.create("home")
    home.connect("eth0", laptop, "eth0")
    home.add_address("eth0", HOME_NETWORK, 1)
    laptop.add_address("eth0", HOME_NETWORK, 2)
    upstream = Upstream(home, home.address, {OUTSIDE_NAME: OUTSIDE_ADDRESS})

    package = TOOLS_ROOT / "resolved"
    libraries = next(package.glob("**/libsystemd-shared-*.so")).parent
    for pattern in ("**/systemd/systemd-resolved", "**/bin/resolvectl"):
        program = next(package.glob(pattern))
        (TOOLS / program.name).write_text(f'#!/bin/sh\nLD_LIBRARY_PATH={libraries} exec {program} "$@"\n')
        (TOOLS / program.name).chmod(0o755)
    policy = "dbus-1/system.d/org.freedesktop.resolve1.conf"
    laptop.write(f"/etc/{policy}", (package / "usr/share" / policy).read_text())
    laptop.write("/etc/resolv.conf", "nameserver 127.0.0.53\n")
    laptop.shell("id systemd-resolve || useradd --system systemd-resolve; mkdir -p /run/dbus /run/systemd/system")
    laptop.run("dbus-daemon", "--system", "--fork", "--nopidfile")
    laptop.start("resolved", "systemd-resolved")
    configure = ("resolvectl", "dns", "eth0", home.address)
    wait_for("systemd-resolved", lambda: laptop.run(*configure, check=False).returncode == 0)
    return upstream


def allow_login(laptop: Machine, node: Machine) -> None:
    for host in (laptop, node):
        host.run("useradd", "--create-home", "--home-dir=/var/lib/alice", "--password=*", "alice")
    keys, generate = "/var/lib/alice/.ssh", ("ssh-keygen", "-t", "ed25519", "-N", "", "-f")
    laptop.run(*AS_USER, *generate, f"{keys}/id_ed25519")
    node.run(*generate, "/etc/ssh/test_key")
    node.write(f"{keys}/authorized_keys", laptop.path(f"{keys}/id_ed25519.pub").read_text())
    laptop.write(f"{keys}/known_hosts", f"{GATEWAY} {node.path('/etc/ssh/test_key.pub').read_text()}")
    node.run("mkdir", "/run/sshd")
    node.start("sshd", "/usr/sbin/sshd", "-De", "-f", "/dev/null", "-h", "/etc/ssh/test_key")
    wait_for_port(laptop, GATEWAY, 22)


@scenario("laptop", "its recipe: ssh -L, and a route with split DNS", machines=2, recipe=True, prepare=add_resolved)
def reach_services(lab: Lab) -> None:
    node, other = lab.machines
    forward, request_forwarded, route, split_dns, request_routed = load_recipe("laptop")
    laptop = Machine.create("laptop")
    node.connect("vpn0", laptop, "vpn0")
    node.add_address("vpn0", VPN, 1)
    laptop.add_address("vpn0", VPN, 2)
    laptop.boot()
    upstream = start_resolved(laptop)
    allow_login(laptop, node)
    for host in lab.machines:
        start_nginx(host, 8080, f'location / {{ return 200 "{host.name} from $remote_addr\\n"; }}')
        host.write(WORKLOAD, "name: web\nports: [8080]\n")
    lab.cluster.cli("create", "service", "clusterip", "web", "--tcp=80:8080")

    def expect_answers(check: str, request: str, *expected: str) -> None:
        """Waits until a series of requests has no failure, and exactly these answers."""
        series = f"for _ in $(seq {REQUESTS}); do timeout 3 {request} done"

        def problems() -> list[str]:
            return differs(set(laptop.shell(series).stdout.splitlines()), set(expected))

        lab.eventually(check, lambda: catching(problems))

    local, remote = (f"{host.name} from {node.address}" for host in lab.machines)
    laptop.start("ssh", *AS_USER, "sh", "-ec", f"NODE={GATEWAY}\n{forward}")
    expect_answers("the tunnel reaches both pods", request_forwarded, local, remote)

    variables = f"VPN=vpn0 GATEWAY={GATEWAY} SERVER={node.address}"
    laptop.shell(f"{variables}\n{route}{split_dns}")
    expect_answers("the route reaches both pods without --masquerade-all", request_routed, f"m1 from {LAPTOP}", remote)
    resolved = laptop.run("getent", "ahostsv4", OUTSIDE_NAME).stdout.split()[0]
    lab.expect("other names resolve at home", differs(resolved, OUTSIDE_ADDRESS))
    lab.expect("no cluster name is sent there", [name for name in upstream.asked() if "cluster.local" in name])

    other.path(WORKLOAD).unlink()
    expect_answers("the tunnel outlives a pod", request_forwarded, local)
