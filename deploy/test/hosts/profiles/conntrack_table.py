"""A host whose own traffic nearly fills its conntrack table."""

import socket
from ipaddress import IPv4Address

from deploy.test.hosts import diagnosis
from deploy.test.hosts.catalog import profile

FIRST_DESTINATION = IPv4Address("127.1.0.0")
DISCARD_PORT = 9


def fill_table(host, share):
    # All namespaces have the machine's limit, so a test cannot lower it. Each counts its own entries.
    capacity = int(host.sysctl("netfilter/nf_conntrack_max"))
    with host.socket(4, socket.SOCK_DGRAM) as sender:
        for number in range(int(capacity * share)):
            sender.sendto(b"", (str(FIRST_DESTINATION + number), DISCARD_PORT))


@profile("conntrack-table", "a conntrack table that is nearly full")
def conntrack_table(case):
    def warnings():
        texts = [finding["text"] for finding in diagnosis.findings(case.report("check"), "warn")]
        return [text for text in texts if text.startswith("ConntrackTableAvailable needs attention on node n1")]

    case.build()
    case.n1.set_sysctls({"netfilter/nf_conntrack_udp_timeout": 600})
    case.start(case.ordinary_flows())
    paths = case.standard_services()
    case.expect_working("an empty table", paths)
    case.expect("check does not warn", warnings())

    fill_table(case.n1, 0.85)
    case.eventually("check warns", lambda: [] if warnings() else ["it has no such warning"])
    case.expect_working("a nearly full table", paths)

    case.n1.run("conntrack", "--flush")
    case.eventually("the warning ends", warnings)
