"""A host with the real systemd-resolved."""

import shutil
from functools import partial
from pathlib import Path

from deploy.harness.sandbox import TOOLS, TOOLS_ROOT
from deploy.harness.system import run
from deploy.test.dns.host_programs import add_host_programs, start_dbus
from deploy.test.dns.lab import OWN_DOMAIN, PRINTER_ADDRESS, RESOLV_CONF, changed_files, resolver_files, scenario
from deploy.test.dns.scenarios.containers import expect_container_resolves, start_container
from deploy.test.dns.scripted import ScriptedUpstream, zone
from deploy.test.hosts.engines import Docker

PACKAGE = TOOLS_ROOT / "resolved"
USER_ID = 64124


def start_resolved(lab, global_dns):
    """The upstream is the link's name server, as after DHCP, or the global one."""
    shutil.copy(TOOLS_ROOT / "systemctl.sh", TOOLS / "systemctl")
    libraries = next(PACKAGE.glob("**/libsystemd-shared-*.so")).parent
    for name in ("systemd-resolved", "resolvectl"):
        program = next(path for path in PACKAGE.glob(f"**/{name}") if path.parent.name in ("bin", "systemd"))
        (TOOLS / name).write_text(
            f'#!/bin/sh\nLD_LIBRARY_PATH={libraries} SYSTEMD_LOG_TARGET=console exec {program} "$@"\n'
        )
        (TOOLS / name).chmod(0o755)
    if run("getent", "passwd", "systemd-resolve", check=False).returncode != 0:
        with open("/etc/passwd", "a") as file:
            print(f"systemd-resolve:x:{USER_ID}:{USER_ID}::/:/usr/sbin/nologin", file=file)

    for directory in ("/etc/dbus-1/system.d", "/run/systemd/system"):
        Path(directory).mkdir(parents=True, exist_ok=True)
    shutil.copy(PACKAGE / "usr/share/dbus-1/system.d/org.freedesktop.resolve1.conf", "/etc/dbus-1/system.d")
    start_dbus()

    shutil.rmtree("/etc/systemd/resolved.conf.d", ignore_errors=True)
    if global_dns:
        use_resolved(f"DNS={lab.upstream.address}\nDomains={OWN_DOMAIN}\n")
    else:
        use_resolved("", dns=[lab.upstream.address], domain=[OWN_DOMAIN])


def use_resolved(settings, **link):
    """Makes systemd-resolved the host's resolver. `link` has the arguments of resolvectl's commands for eth0."""
    Path("/etc/systemd/resolved.conf").write_text(f"[Resolve]\n{settings}")
    RESOLV_CONF.unlink(missing_ok=True)
    RESOLV_CONF.symlink_to("../run/systemd/resolve/stub-resolv.conf")
    run("systemctl", "restart", "systemd-resolved")
    run("resolvectl", "revert", "eth0")
    for command, arguments in link.items():
        run("resolvectl", command, "eth0", *arguments)


@scenario("resolved-global", "the same with a global DNS=", global_dns=True, servers=1)
@scenario("resolved-three", "the same with three servers, which fill a container's list", global_dns=False, servers=3)
@scenario("resolved", "systemd-resolved, for the host and a Docker container", global_dns=False, servers=1)
def resolved(lab, global_dns, servers):
    start_resolved(lab, global_dns)
    original = resolver_files()
    docker = Docker()
    lab.start(servers=servers)
    lab.expect("starting Fairlead changes no resolver file", changed_files(original))
    outside = {name: address for name, address in lab.usual_names().items() if address != lab.cluster_ip}
    lab.expect_lookups("outside names before install", outside)

    lab.install()
    lab.expect_lookups("after install", rounds=20)
    lab.expect_curl("curl reaches the short name")
    lab.expect_output("resolvectl resolves the short name", lab.cluster_ip, "resolvectl", "query", "nginx-service")
    container = start_container(docker, "plain")
    expect_container_resolves(lab, "container", container)

    for daemon in (lab.agent, lab.servers[0]):
        daemon.stop()
        run("resolvectl", "flush-caches")
        lab.expect_lookups(f"while {daemon.name} is stopped")
        expect_container_resolves(lab, f"container while {daemon.name} is stopped", container)
        daemon.start()
        lab.wait_for_agent()

    lab.uninstall()
    lab.expect("uninstall restores the resolver files", changed_files(original))
    for daemon in (lab.agent, *lab.servers):
        daemon.stop()
    lab.expect_lookups("outside names after uninstall", outside)


@scenario("resolved-links", "global domains with two links, a hidden name of one link, and a copied resolv.conf")
def resolved_links(lab):
    lab.lan.connect("peer7", lab.n1, "vpn7")
    lab.lan.configure("address add 10.9.0.1/24 dev peer7")
    lab.n1.configure("address add 10.9.0.11/24 dev vpn7", "link set vpn7 up")
    common = {"example.com": "192.0.2.1"}
    lan = lab.add_scripted(zone(common | {"lan.corp.test": "192.0.2.10"}))
    vpn = ScriptedUpstream(lab.lan, "10.9.0.1", zone(common | {"vpn.corp.test": "192.0.2.30"}), ("udp", "tcp"))
    start_resolved(lab, global_dns=False)
    lab.start()
    names = ["lan.corp.test.", "vpn.corp.test.", "none.corp.test.", "*.example.com."]

    def configure(settings, domain):
        use_resolved(f"LLMNR=no\n{settings}\n", dns=[lan.address])
        run("resolvectl", "dns", "vpn7", vpn.address)
        run("resolvectl", "domain", "vpn7", domain)

    def differences(before):
        run("resolvectl", "flush-caches")
        return [f"{key}: {result}" for key, result in lab.look_up(names).items() if result != before[key]]

    for settings, domain in (("Domains=corp.test", ""), ("Domains=~.", ""), ("Domains=corp.test", "~.")):
        configure(settings, domain)
        before = lab.look_up(names)
        lab.install()
        lab.eventually(f"{settings}, and {domain!r} on the VPN", partial(differences, before))
        lab.uninstall()

    RESOLV_CONF.unlink()
    RESOLV_CONF.write_text("nameserver 127.0.0.53\n")
    lab.install("--mode=resolv-conf")
    output = lab.install("--dry-run").output
    lab.expect("an install without --mode warns", [output] * ("earlier --mode resolv-conf no longer" not in output))
    lab.uninstall()

    configure("", "corp.test")
    lab.create_service("vpn")
    output = lab.install().output
    lab.expect("install warns of a link's hidden name", [output] * ("own name vpn (192.0.2.30)" not in output))
    copy = Path("/run/systemd/resolve/resolv.conf").read_text()
    RESOLV_CONF.unlink()
    RESOLV_CONF.write_text(copy)
    lab.uninstall()
    lab.agent.stop()
    lab.servers[0].stop()
    lab.expect_lookups("after uninstall with a copied resolv.conf", {"*.example.com.": "192.0.2.1"})


@scenario("nss-resolve-global", "the same with a global search domain, where the Service wins", global_dns=True)
@scenario("nss-resolve", "a machine in a link's search domain has a Service's name", global_dns=False)
def nss_resolve(lab, global_dns):
    add_host_programs()
    start_resolved(lab, global_dns)
    lab.start()
    cluster_ip = lab.create_service("printer")
    Path("/etc/nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files resolve [!UNAVAIL=return] dns\n")
    hidden = f"a Service hides the host's own name printer ({PRINTER_ADDRESS})"
    contested = f"short name can lead to another machine: printer ({PRINTER_ADDRESS})"
    true, untrue = (hidden, contested) if global_dns else (contested, hidden)
    for command, output in (("install", lab.install().output), ("refresh", lab.refresh().output)):
        lab.expect(f"{command} says who wins", [output] * (true not in output or untrue in output))
    lab.expect_check("says who wins", 0, true)

    def problems():
        run("resolvectl", "flush-caches")
        # A cached answer has a head start in the race.
        run("resolvectl", "query", f"printer.{OWN_DOMAIN}")
        return lab.lookup_problems(["lookup-glibc"], {"printer": cluster_ip if global_dns else PRINTER_ADDRESS}, 1)

    if global_dns:
        lab.expect("the Service always wins", [problem for _ in range(5) for problem in problems()])
    else:
        lab.eventually("the other machine can win", problems)

    Path("/etc/nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files dns resolve\n")
    lab.expect_lookups("the Service with the advised order", {"printer": cluster_ip})
    lab.expect_check("says so", 0, hidden)


@scenario("resolved-changes", "a VPN, a new global domain, and a program that takes /etc/resolv.conf")
def resolved_changes(lab):
    start_resolved(lab, global_dns=False)
    lab.start()
    lab.install()
    uplinks = Path("/run/systemd/resolve/resolv.conf")
    server = f"nameserver {lab.servers[0].address}\n"
    lab.expect("the server is listed", [uplinks.read_text()] * (server not in uplinks.read_text()))

    vpn = lab.add_scripted(zone({"example.com": "192.0.2.1", "wiki.corp.test": "192.0.2.30"}))
    run("resolvectl", "dns", "eth0", vpn.address)
    Path("/etc/systemd/resolved.conf").write_text("[Resolve]\nDomains=corp.test\n")
    lab.refresh()
    lab.expect("the server is no longer listed", [uplinks.read_text()] * (server in uplinks.read_text()))
    names = {"nginx-service": lab.cluster_ip, "wiki": "192.0.2.30", "*.example.com": "192.0.2.1"}
    lab.expect_lookups("after the changes", names)
    output = lab.refresh().output
    lab.expect("a second refresh changes nothing", [output] * ("host resolver unchanged" not in output))

    replacement = f"search {OWN_DOMAIN}\nnameserver {lab.upstream.address}\n"
    RESOLV_CONF.unlink()
    RESOLV_CONF.write_text(replacement)
    lab.refresh()
    lab.expect_lookups("after the host has left systemd-resolved")
    lab.uninstall()
    lab.expect("uninstall gives that file back", [RESOLV_CONF.read_text()] * (RESOLV_CONF.read_text() != replacement))
