"""What `dns install` and `dns uninstall` find out for themselves."""

from pathlib import Path

from deploy.harness.case import differs
from deploy.harness.resolver_files import etc_of
from deploy.harness.sandbox import BINARY
from deploy.harness.system import wait_for
from deploy.test.dns.lab import (
    NODE_LOCAL,
    OUTSIDE_DOMAINS,
    OWN_DOMAIN,
    PRINTER_ADDRESS,
    RESOLV_CONF,
    name_servers,
    scenario,
)
from deploy.test.dns.scripted import zone

LEASES = Path("/var/lib/dhcp/dhclient.eth0.leases")


def expect_text(lab, name, text, result):
    lab.expect(name, [] if text in result.output else [f"expected {text}", result.output])


@scenario("rollback", "an install that would lose names, or the search list")
def rollback(lab):
    other = lab.add_scripted(zone({"example.com": OUTSIDE_DOMAINS["example.com"]}))
    lab.start("--dns-upstream", other.address)
    lab.expect_refusal("an upstream that lacks a name", f"printer: {PRINTER_ADDRESS} before", "--verify=printer")
    other.script = zone({})
    lab.expect_refusal("an upstream that lacks every name", "made look-ups worse")
    domains = " ".join(f"{letter * 50}.example" for letter in "abcd")
    RESOLV_CONF.write_text(f"nameserver {lab.upstream.address}\nsearch {domains}\n")
    lab.expect_refusal("a search list that musl would lose", "search line")


@scenario("lease-during-install", "a DHCP client writes /etc/resolv.conf while an install runs, or is undone")
def lease_during_install(lab):
    records = zone({"example.com": OUTSIDE_DOMAINS["example.com"]})
    verified = "verified.example.com"
    upstream = lab.add_scripted(records)
    RESOLV_CONF.write_text(f"nameserver {upstream.address}\n")
    lab.start()

    def lease(domain):
        return f"nameserver {upstream.address}\nsearch {domain}\n"

    def renew_before_the_change(name):
        if name == verified:
            upstream.script = records
            RESOLV_CONF.write_text(lease("first.example"))
        return records(name)

    upstream.script = renew_before_the_change
    lab.install(f"--verify={verified}")
    lab.expect("the install starts again", differs(name_servers()[0], NODE_LOCAL))
    lab.uninstall()
    lab.expect("uninstall restores the lease", differs(RESOLV_CONF.read_text(), lease("first.example")))

    no_records = zone({})
    lost = "lost.example.com"

    def renew_after_the_change(name):
        if name != lost or NODE_LOCAL not in name_servers():
            return records(name)
        # The name disappears, which makes the install undo its change.
        upstream.script = no_records
        RESOLV_CONF.write_text(lease("second.example"))
        return no_records(name)

    upstream.script = renew_after_the_change
    expect_text(lab, "the install is undone", "made look-ups worse", lab.install(f"--verify={lost}", check=False))
    lab.expect("the lease stays", differs(RESOLV_CONF.read_text(), lease("second.example")))


@scenario("hidden-name", "a Service with the short name of one of the host's machines")
def hidden_name(lab):
    lab.start()
    lab.create_service("printer")
    message = f"own name printer ({PRINTER_ADDRESS})"
    expect_text(lab, "install warns", message, lab.install())
    lab.expect_check("warns", 0, message)
    lab.expect_lookups("the full name", {f"printer.{OWN_DOMAIN}": PRINTER_ADDRESS})
    lab.create_service("nas")
    Path("/etc/hosts").write_text("127.0.0.1 localhost n1\n10.0.0.77 nas\n10.0.0.78 printer\n")
    winners = "can lead to another machine: printer (10.0.0.78), nas (10.0.0.77)"
    expect_text(lab, "install says that /etc/hosts wins", winners, lab.install())


@scenario("other-site", "a server with other upstreams, for a node and for a host without an agent")
def other_site(lab):
    lab.start()
    lab.install()
    server = lab.servers[0]
    elsewhere = lab.add_scripted(zone({"example.com": "203.0.113.1"}))
    (etc_of(server.host) / "resolv.conf").write_text(f"nameserver {elsewhere.address}\n")
    lab.expect_check("fails when a listed server has moved", 1, "resolves outside names differently")
    trigger = Path("/var/lib/fairlead/agent/dns-servers-changed")
    wait_for("the agent to request a refresh", trigger.exists, 60)
    lab.refresh()
    lab.expect("refresh leaves the server out", differs(name_servers(), [NODE_LOCAL]))
    (etc_of(server.host) / "resolv.conf").write_text(f"nameserver {lab.upstream.address}\n")
    lab.refresh()
    lab.expect("refresh lists it again once it is back", differs(name_servers(), [NODE_LOCAL, server.address]))
    (etc_of(server.host) / "resolv.conf").write_text(f"nameserver {elsewhere.address}\n")
    expect_text(lab, "install leaves the server out", f"leaving out {server.address}", lab.install())
    lab.expect_lookups("through the agent alone", rounds=20)
    lab.expect_check("passes again", 0, "All is well")
    lab.install("--allow-other-upstreams")
    lab.expect_check("accepts what the user has allowed", 0, "All is well")
    RESOLV_CONF.write_text(RESOLV_CONF.read_text() + f"nameserver {lab.upstream.address}\n")
    lab.expect_check("warns of an added name server", 0, f"also lists {lab.upstream.address}")
    lab.uninstall()
    lab.agent.stop()
    lab.n1.run(BINARY, "agent", "cleanup")
    lab.expect_refusal("only servers elsewhere", "--allow-other-upstreams", "--server", server.address)


def write_lease(address):
    LEASES.parent.mkdir(parents=True, exist_ok=True)
    with LEASES.open("a") as file:
        file.write(f'lease {{\n  interface "eth0";\n  option domain-name-servers {address};\n}}\n')


@scenario("renumbered-by-flag", "the same, where only the agent's --dns-upstream has the new one", by_dhcp=False)
@scenario("renumbered", "the network's name server changes while the host is set up", by_dhcp=True)
def renumbered(lab, by_dhcp):
    if by_dhcp:
        write_lease(lab.upstream.address)
    lab.start()
    lab.install()
    new = lab.add_upstream(2, OUTSIDE_DOMAINS)
    lab.upstream.process.kill()
    if by_dhcp:
        write_lease(new.address)
    else:
        lab.agent.stop()
        lab.agent.start("--dns-upstream", new.address)
    outside = {name: address for name, address in lab.usual_names().items() if address != lab.cluster_ip}
    lab.eventually("the agent uses the new one", lambda: lab.lookup_problems(["lookup-glibc"], outside, 1))
    expect_text(lab, "uninstall says so", "name servers have changed", lab.uninstall())
    lab.expect("the new one is listed", [] if name_servers() == [new.address] else name_servers())
    lab.agent.stop()
    lab.expect_lookups("after uninstall", outside)
