"""Outside names: who may ask for them, and which upstream is asked."""

from deploy.test.dns.lab import (
    NODE_LOCAL,
    OUTSIDE_ADDRESS,
    OUTSIDE_DOMAINS,
    RESOLV_CONF,
    SERVICE,
    full_name,
    scenario,
    uncached,
)
from deploy.test.dns.outside import Upstream
from deploy.test.dns.queries import dig


def resolvers(lab):
    return NODE_LOCAL, lab.servers[0].address


@scenario("recursion", "a host outside the cluster, without and with --dns-allow-recursion")
def recursion(lab):
    lab.start()
    lab.create_service("database", type="ExternalName", externalName="private.example.com")
    # A neighbour can route the node-local address to the node.
    lab.stranger.configure(f"route add {NODE_LOCAL} via {lab.n1.ip[4]}")
    for address in resolvers(lab):
        for transport in ("+notcp", "+tcp"):
            name = uncached()
            trusted = dig(lab.n1, address, name, transport)
            lab.expect(f"{address} {transport} forwards for the node", trusted.differs(data=[OUTSIDE_ADDRESS]))
            lab.expect(f"{address} {transport} offers recursion", [] if "ra" in trusted.flags else [str(trusted)])
            for kind, asked in (("a cached", name), ("a new", uncached())):
                refused = dig(lab.stranger, address, asked, transport).differs(status="REFUSED", flags=["qr", "rd"])
                lab.expect(f"{address} {transport} refuses a stranger {kind} name, without RA", refused)
        service = dig(lab.stranger, address, SERVICE).differs(data=[lab.cluster_ip], flags=["qr", "aa", "rd"])
        lab.expect(f"{address} gives a stranger a Service, without RA", service)
        alias = dig(lab.stranger, address, full_name("database")).differs(data=["private.example.com."])
        lab.expect(f"{address} gives a stranger only the CNAME of an ExternalName", alias)

    for daemon in (lab.servers[0], lab.agent):
        daemon.stop()
        daemon.start("--dns-allow-recursion", f"{lab.stranger.ip[4]}/32")
    for address in resolvers(lab):
        lab.eventually(
            f"{address} forwards for the allowed range",
            lambda address=address: dig(lab.stranger, address, uncached(), seconds=1).differs(data=[OUTSIDE_ADDRESS]),
        )
    other = dig(lab.lan, lab.servers[0].address, uncached())
    lab.expect("other hosts are still refused", other.differs(status="REFUSED"))


def expect_forwarding(lab, when, domain="example.com", answer=OUTSIDE_ADDRESS):
    for address in resolvers(lab):
        responses = [dig(lab.n1, address, uncached(domain)) for _ in range(5)]
        lab.expect(f"{address} forwards {when}", [line for r in responses for line in r.differs(data=[answer])])


@scenario("upstream-failover", "two upstreams in resolv.conf that fail in turn; the cache; a large answer")
def upstream_failover(lab):
    records = [f"--txt-record=large.example.com,{letter * 250}" for letter in "abcdefghijklmnopqrst"]
    first, second = (lab.add_upstream(number, OUTSIDE_DOMAINS, "--local=/#/", *records) for number in (2, 3))
    RESOLV_CONF.write_text(f"nameserver {first.address}\nnameserver {second.address}\n")
    lab.start()
    lab.install()
    for address in resolvers(lab):
        response = dig(lab.n1, address, "large.example.com", "TXT")
        lab.expect(f"{address} fetches 5 kB over TCP", [] if len(response.data) == len(records) else [str(response)])

    cached = uncached()
    for address in resolvers(lab):
        dig(lab.n1, address, cached)
    first.pause()
    expect_forwarding(lab, "while the first upstream is silent")
    second.pause()
    for address in resolvers(lab):
        lab.expect(f"{address} answers from its cache", dig(lab.n1, address, cached).differs(data=[OUTSIDE_ADDRESS]))
        lab.expect(
            f"{address} reports the outage", dig(lab.n1, address, uncached(), seconds=30).differs(status="SERVFAIL")
        )
    lab.expect_lookups("Services without any upstream", {"nginx-service": lab.cluster_ip})
    second.process.kill()
    first.resume()
    for address in resolvers(lab):
        lab.eventually(
            f"{address} returns to the first upstream",
            lambda address=address: dig(lab.n1, address, uncached()).differs(data=[OUTSIDE_ADDRESS]),
        )
    expect_forwarding(lab, "while the second upstream is gone")


@scenario("zone-upstream", "--dns-upstream ZONE=IP")
def zone_upstream(lab):
    zone, answer = "corp.example.com", "10.0.0.77"
    corporate = lab.add_upstream(2, {zone: answer})
    lab.start("--dns-upstream", f"{zone}={corporate.address}")
    lab.install()
    expect_forwarding(lab, "the zone to its upstream", zone, answer)
    expect_forwarding(lab, "other names to the host's upstream")
    lab.expect_lookups("both", lab.usual_names() | {f"*.{zone}": answer})
    leaked = [name for name in lab.upstream.asked() if name.endswith((zone, "cluster.local"))]
    lab.expect("the host's upstream sees neither the zone nor cluster names", leaked)
    lab.expect(
        "the zone's upstream sees no other name",
        [n for n in corporate.asked() if n.endswith(".example.com") and not n.endswith(zone)],
    )


@scenario("forwarding-loop", "an upstream that forwards back to Fairlead")
def forwarding_loop(lab):
    # A local cache that was pointed at the node-local address, and is still the host's name server.
    looping = Upstream(lab.n1, "127.0.0.2", {}, f"--server={NODE_LOCAL}")
    lab.start()
    for upstreams, expected in (
        ([looping], {"status": "SERVFAIL"}),
        ([looping, lab.upstream], {"data": [OUTSIDE_ADDRESS]}),
    ):
        when = f"with {len(upstreams) - 1} working upstreams"
        lab.agent.stop()
        lab.agent.start("--dns-upstream", ",".join(upstream.address for upstream in upstreams))
        lab.wait_for_agent()

        def still_loops(expected=expected):
            name = uncached()
            problems = dig(lab.n1, NODE_LOCAL, name, seconds=30).differs(**expected)
            return problems + ([f"{name} went into the loop"] if name in looping.asked() else [])

        lab.eventually(f"{when}, the agent stops using the loop", still_loops)
        lab.expect(f"{when}, Services resolve", dig(lab.n1, NODE_LOCAL, SERVICE).differs(data=[lab.cluster_ip]))
