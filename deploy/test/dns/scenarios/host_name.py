"""The name and the domain that programs derive for the host. They must be the same with and without Fairlead."""

import itertools
import socket
from pathlib import Path

from deploy.test.dns.host_programs import add_host_programs, own_names
from deploy.test.dns.lab import RESOLV_CONF, scenario
from deploy.test.dns.scenarios.resolved import start_resolved, use_resolved
from deploy.test.dns.scripted import zone

DOMAIN = "corp.example"
HOSTS = Path("/etc/hosts")
# The hostname and its line in /etc/hosts. The upstream knows the host's address, but has no reverse name for it.
IDENTITIES = [("n1", "127.0.1.1 n1"), ("n1", f"127.0.1.1 n1.{DOMAIN} n1"), ("n1", ""), (f"n1.{DOMAIN}", "")]
DOMAIN_LINES = [f"search {DOMAIN} lab.example", f"domain {DOMAIN}", f"domain other.example\nsearch {DOMAIN}"]


def set_identity(hostname, line):
    socket.sethostname(hostname)
    HOSTS.write_text(f"127.0.0.1 localhost\n{line}\n")


def expect_same_names(lab, title):
    before = own_names(lab.n1)
    lab.expect(f"facter has a domain with {title}", [before["facter"]] * ('.example", "n1' not in before["facter"]))
    output = lab.install().output
    after = own_names(lab.n1)
    changed = [
        f"{program}: {name} became {after[program]}" for program, name in before.items() if after[program] != name
    ]
    lab.expect(f"the same names with {title}", changed)
    lab.expect(f"no warning of another name with {title}", [output] * ("take this host for" in output))
    lab.expect_lookups(f"a Service with {title}", {"nginx-service": lab.cluster_ip}, rounds=1)
    lab.uninstall()


@scenario("host-name-resolved", "the same with systemd-resolved", has_resolved=True)
@scenario("host-name", "facter, hostname, Ansible and Postfix derive the host's own name", has_resolved=False)
def host_name(lab, has_resolved):
    add_host_programs()
    upstream = lab.add_scripted(zone({f"n1.{DOMAIN}": lab.n1.ip[4], "example.com": "192.0.2.1"}))
    if has_resolved:
        start_resolved(lab, global_dns=False)
    lab.start()
    # This would give the host's address a reverse name.
    lab.create_service("peers", clusterIP="None")
    lab.create_endpoints("peers", [lab.n1.ip[4]])

    for identity, lines in itertools.product(IDENTITIES, DOMAIN_LINES[:1] if has_resolved else DOMAIN_LINES):
        set_identity(*identity)
        if has_resolved:
            use_resolved("LLMNR=no\n", dns=[upstream.address], domain=[DOMAIN, "lab.example"])
        else:
            RESOLV_CONF.write_text(f"{lines}\nnameserver {upstream.address}\n")
        expect_same_names(lab, f"{identity} and {lines!r}")


@scenario("host-name-at-risk", "the cases in which only a warning can keep the host's name")
def host_name_at_risk(lab):
    add_host_programs()
    upstream = lab.add_scripted(zone({f"n1.{DOMAIN}": lab.n1.ip[4], "example.com": "192.0.2.1"}))
    lab.start()
    set_identity("n1", "127.0.1.1 n1")
    RESOLV_CONF.write_text(f"nameserver {upstream.address}\n")
    output = lab.install().output
    lab.expect("install warns without a domain", [output] * ("it has no domain of its own" not in output))

    set_identity("n1", "")
    RESOLV_CONF.write_text(f"search {DOMAIN}\nnameserver {upstream.address}\n")
    lab.refresh()
    lab.create_service("n1")
    lab.expect_check("warns of a Service with the host's name", 0, "a Service has the host's name")
    set_identity("n1", f"127.0.1.1 n1.{DOMAIN} n1")
    lab.expect_output("the advised line helps", f"n1.{DOMAIN}", "hostname", "-f")
