"""Host firewalls: those that the agent must pass, and those that it must name."""

from pathlib import Path

from deploy.harness.network import with_port
from deploy.harness.process import Process
from deploy.harness.suite import NO_NFTABLES
from deploy.harness.system import Failure, wait_for
from deploy.test.hosts import diagnosis, host_state
from deploy.test.hosts.case import DATABASE_PORT, LOCAL_PORT, SSH_PORT
from deploy.test.hosts.catalog import profile
from deploy.test.hosts.traffic import flows

DNAT_PORT = 2222
IPTABLES = {4: "iptables", 6: "ip6tables"}
# An ip6tables-restore that holds firewalld's default rules back until the agent has repaired its own.
SLOW_RESTORE = """#!/bin/sh
rules=$(cat)
is_repaired() { ip6tables -w -S INPUT | grep -q "$1"; }
case $rules in *"-N RFC3964_IPv4"*)
  until is_repaired FAIRLEAD-INPUT && is_repaired FAIRLEAD-PROBES; do sleep 1; done
esac
printf '%s\\n' "$rules" | ip6tables-legacy-restore "$@"
"""


def foreign_dnat(case, passes=False):
    """Adds another program's port forward. Fairlead must accept only the flows that it translated itself.

    Like netavark 2.1, it sets the conntrack mark that Fairlead's own flows have too.
    """
    for family, command in IPTABLES.items():
        target = with_port(case.inner.ip[family], DATABASE_PORT)
        for protocol in ("tcp", "udp"):
            append = f"{command} -t nat -A PREROUTING -p {protocol} --dport {DNAT_PORT}"
            case.n1.shell(f"{append} -j CONNMARK --or-mark 0x1000; {append} -j DNAT --to '{target}'")
    return flows("a foreign port forward", case.lan, case.n1.ip, DNAT_PORT, *(["inner"] if passes else []))


def drop_forwarded(case, suffix=""):
    case.n1.shell("; ".join(f"{command}{suffix} -P FORWARD DROP" for command in IPTABLES.values()))


def enable_ufw(case, *ports):
    case.n1.shell("".join(f"ufw allow {port}; " for port in ports) + "ufw --force enable")


def expect_fix_works(case, name, service, paths):
    """Requires a diagnosis, and that running the command it prints repairs the traffic."""
    case.expect_diagnosis(name, service, "FirewallAllowsServices")
    commands = []

    def run_printed_commands():
        # The agent may report a Service's ports one after another, so each poll runs what is new.
        report = case.report("check")
        for command in diagnosis.firewall_commands(report):
            if command not in commands:
                commands.append(command)
                before = set(host_state.named_objects(case.n1, case.in_vm))
                case.n1.shell(command)
                added = set(host_state.named_objects(case.n1, case.in_vm)) - before
                case.admin_rules |= {line for line in added if "FAIRLEAD" not in line and "KUBE-" not in line}
        failing = [f"still fails: {flow}" for flow in case.failing(paths)]
        return failing and [f"ran: {commands}", *diagnosis.describe(report), *failing]

    if not case.eventually(f"{name}: the printed command repairs the traffic", run_printed_commands):
        return
    case.expect_working(f"{name}: after the fix", paths)
    case.expect_exit(f"{name}: why exits 0 after the fix", 0, "why", service.name)


def expect_blocked(case, paths, working):
    """Waits until the agents have programmed `working`, then requires that the firewall blocks some of `paths`."""
    case.expect_traffic("paths that the firewall does not affect", working)
    if not case.failing(paths):
        raise Failure("the firewall blocks nothing, so there is nothing to diagnose")


@profile("forward-drop-mixed", "legacy DROP where iptables-nft is the default", excluded=NO_NFTABLES, backend="mixed")
@profile("forward-drop-legacy", "FORWARD policy DROP in iptables-legacy", backend="legacy")
@profile("forward-drop", "FORWARD policy DROP in iptables-nft", excluded=NO_NFTABLES, backend="nft")
def forward_drop(case, backend):
    case.build()
    for command in IPTABLES.values():
        for verb in ("", "-save", "-restore"):
            link = Path(f"/etc/alternatives/{command}{verb}")
            link.unlink()
            link.symlink_to(f"/usr/sbin/{command}-{'legacy' if backend == 'legacy' else 'nft'}{verb}")
    suffix = "-nft" if backend == "nft" else "-legacy"
    drop_forwarded(case, suffix)
    case.start(case.ordinary_flows(forwards=()) + foreign_dnat(case))
    paths = case.standard_services() + case.to_cluster_ip(case.inner, case.remote)
    case.expect_working("Service traffic", paths)
    # What netfilter-persistent does on a reload: the saved table replaces the current one.
    for command in IPTABLES.values():
        case.n1.run(f"{command}{suffix}-restore", stdin="*filter\n:FORWARD DROP [0:0]\nCOMMIT\n")
    case.expect_working("after the filter table is restored", paths)
    case.expect_node_dns("after the filter table is restored", case.inner)


@profile("ufw", "ufw, enabled before the agent, reloaded and enabled again")
def ufw(case):
    case.build()
    enable_ufw(case, SSH_PORT, LOCAL_PORT)
    case.start(case.ordinary_flows(forwards=(), filters_input=True) + foreign_dnat(case))
    paths = case.standard_services()
    case.expect_working("Service traffic", paths)
    case.n1.shell("ufw reload")
    case.expect_working("after ufw reload", paths)
    case.expect_node_dns("after ufw reload", case.inner)
    if not case.short:
        case.n1.shell("ufw disable; ufw --force enable")
        case.expect_working("after ufw disable and enable", paths)


def start_firewalld(case, *ports):
    if case.in_vm:
        case.n1.shell("sed -i 's/^FirewallBackend=.*/FirewallBackend=iptables/' /etc/firewalld/firewalld.conf")
    rules = "".join(f'<port port="{port}" protocol="{protocol}"/>' for port in ports for protocol in ("tcp", "udp"))
    Path("/etc/firewalld/zones/public.xml").write_text(f"<zone>{rules}</zone>\n")
    Path("/run/dbus").mkdir()
    Process("dbus", "dbus-daemon", "--system", "--nofork", "--nopidfile").start()
    wait_for("D-Bus", Path("/run/dbus/system_bus_socket").exists)
    Process("firewalld", "firewalld", "--nofork", "--nopid").start()
    wait_for("firewalld", lambda: case.n1.run("firewall-cmd", "--state", check=False).returncode == 0)


def reload_slowly(case):
    """Lets the agent repair its rules in the middle of a reload of firewalld's iptables backend."""
    program = Path("/etc/alternatives/ip6tables-restore")
    program.unlink()
    program.write_text(SLOW_RESTORE)
    program.chmod(0o755)
    # The command may give up waiting before the daemon is done.
    case.n1.run("firewall-cmd", "--reload", check=False)
    wait_for("the reload", lambda: "-P OUTPUT ACCEPT" in case.n1.run("ip6tables", "-w", "-S", "OUTPUT").stdout)


@profile("firewalld", "firewalld, with a reload and a complete reload")
def firewalld(case):
    case.build()
    start_firewalld(case, SSH_PORT, LOCAL_PORT)
    case.start(case.ordinary_flows(forwards=(), filters_input=True))
    paths = case.standard_services()
    case.expect_working("Service traffic", paths)
    for flag in ("--reload", "--complete-reload"):
        case.n1.run("firewall-cmd", flag)
        case.expect_working(f"after firewall-cmd {flag}", paths)
        case.expect_node_dns(f"after firewall-cmd {flag}", case.inner)
    if case.in_vm:
        reload_slowly(case)
        case.expect_working("after a slow reload", paths)


@profile("firewalld-closed-port", "firewalld without the backend's port", enable=start_firewalld)
@profile("ufw-closed-port", "ufw without the backend's port", enable=enable_ufw)
def closed_backend_port(case, enable):
    case.build()
    enable(case, SSH_PORT)
    case.start(case.ordinary_flows(forwards=(), filters_input=True))
    paths = case.standard_services()
    working = case.to_cluster_ip(case.n1, case.local) + case.to_cluster_ip(case.n2, case.remote)
    expect_blocked(case, case.to_cluster_ip(case.n2, case.local), working)
    expect_fix_works(case, "the backend's port is closed", case.local, paths)


@profile("nftables-drop-trixie", "the same with Debian 13's nft", excluded=NO_NFTABLES, nft_suite="trixie")
@profile("nftables-drop", "a native nftables forward chain that drops", excluded=NO_NFTABLES)
def native_drop(case):
    case.build()
    chain = "chain forward { type filter hook forward priority filter; policy drop; }"
    case.n1.run("nft", "-f", "-", stdin=f"table inet filter {{\n{chain}\n}}\n")
    case.start(case.ordinary_flows(forwards=()) + foreign_dnat(case))
    paths = case.standard_services()
    working = case.paths(case.local) + case.to_cluster_ip(case.n1, case.remote)
    expect_blocked(case, case.to_node_port(case.lan, case.n1, case.remote), working)
    expect_fix_works(case, "a foreign table drops", case.remote, paths)


@profile("host-firewall-off", "--host-firewall off under a FORWARD policy of DROP")
def host_firewall_off(case):
    case.build()
    drop_forwarded(case)
    case.start(case.ordinary_flows(forwards=()) + foreign_dnat(case), "--host-firewall=off")
    paths = case.standard_services()
    working = case.to_cluster_ip(case.n1, case.remote) + case.to_cluster_ip(case.n2, case.local)
    if not case.expect_traffic("paths that the firewall does not affect", working):
        return
    case.cluster.program_a_change()
    ours = host_state.named_objects(case.n1, case.in_vm)
    case.expect("there is no FAIRLEAD-ACCEPT chain", [line for line in ours if "FAIRLEAD-ACCEPT" in line])
    # Whether anything is dropped depends on the data plane. The diagnosis must match either way.
    if case.failing(paths):
        expect_fix_works(case, "FORWARD drops", case.remote, paths)
    else:
        case.expect_working("Service traffic", paths)
