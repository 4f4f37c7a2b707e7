"""What a host's resolver did before the install: patience, bursts, rotation, reverse names and encryption."""

import itertools
import os
import select
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from deploy.harness.resolver_files import etc_of
from deploy.harness.system import poll, run
from deploy.test.dns.lab import (
    NODE_LOCAL,
    OWN_DOMAIN,
    RESOLV_CONF,
    SERVICE,
    full_name,
    name_servers,
    scenario,
    uncached,
)
from deploy.test.dns.queries import NOERROR, address_query, dig, summarize
from deploy.test.dns.scenarios.resolved import start_resolved, use_resolved
from deploy.test.dns.scripted import SERVFAIL, TLS_NAME, Reply, trust_certificate, zone

ADDRESS = "192.0.2.1"
ANY = zone({"example.com": ADDRESS})


def start_with(lab, *upstreams, options="", flags=()):
    servers = "".join(f"nameserver {upstream.address}\n" for upstream in upstreams)
    RESOLV_CONF.write_text(f"{servers}search {OWN_DOMAIN}\n{options}\n")
    lab.start(*flags)
    lab.install()


def expect_all(lab, when, results, expected):
    lab.expect(when, [f"{key}: {result}" for key, result in results.items() if result != expected])


@scenario("slow-upstream", "a private name server that takes seconds, before a fast public one")
def slow_upstream(lab):
    private, public = lab.add_scripted(ANY), lab.add_scripted(zone({}))
    start_with(lab, private, public)
    for delay in (0.45, 2.5, 3.5):
        private.script = zone({"example.com": ADDRESS}, delay)
        expect_all(
            lab, f"an answer after {delay} s counts", lab.look_up([f"*.{n}.example.com." for n in "abc"]), ADDRESS
        )
    private.script = zone({f"dns.{OWN_DOMAIN}": ADDRESS}, 2.5)
    expect_all(lab, "a slow short name that the cluster zone has too", lab.look_up(["dns"]), ADDRESS)
    private.script = lambda name: Reply((ADDRESS,), 2 * name.endswith("slow.example.com"))
    expect_all(lab, "one slow name counts", lab.look_up(["*.slow.example.com."]), ADDRESS)
    lab.expect("it is not sent to the public name server", [name for name in public.names() if "slow" in name])
    private.script, public.script = lambda name: None, ANY
    expect_all(lab, "the second name server answers in time", lab.look_up(["*.example.com."]), ADDRESS)
    lab.expect_check("warns of one dead upstream", 0, f"does not work ({private.address})")
    public.script = private.script
    lab.expect_check("fails without any upstream", 1, "cannot forward")
    private.script = public.script = ANY
    lab.expect_check("passes again", 0, "All is well")


@scenario("burst", "5,000 look-ups at once, of a name server that takes 250 ms")
def burst(lab):
    upstream = lab.add_scripted(ANY)
    start_with(lab, upstream)
    upstream.script = zone({"example.com": ADDRESS}, delay=0.25)
    clients, waiting, wrong = {}, select.epoll(), []
    # A look-up has two queries.
    for _ in range(10_000):
        client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        client.connect((NODE_LOCAL, 53))
        clients[client.fileno()] = client
        waiting.register(client, select.EPOLLIN | select.EPOLLONESHOT)
    for client in clients.values():
        client.send(address_query(uncached()))
    while clients and (ready := waiting.poll(20)):
        results = [summarize(clients.pop(descriptor).recv(1232))[:2] for descriptor, _ in ready]
        wrong += [str(result) for result in results if result != (NOERROR, ADDRESS)]
    lab.expect("every query is answered correctly", [f"{len(clients)} got no reply"] * bool(clients) + wrong[:5])


@scenario("tcp", "options use-vc with UDP blocked; pipelined queries; connections to the upstream")
def tcp(lab):
    upstream = lab.add_scripted(lambda name: None if name.startswith("lame") else ANY(name), ("tcp",))
    start_with(lab, upstream, options="options use-vc")
    before = upstream.connections
    lab.expect("glibc resolves over TCP", lab.lookup_problems(["lookup-glibc"], {"*.example.com.": ADDRESS}, 50))
    opened = upstream.connections - before
    lab.expect("connections are reused", [f"{opened} for 100 queries"] * (opened > 8))
    with socket.create_connection((NODE_LOCAL, 53), timeout=30) as client, client.makefile("rb") as replies:
        for name in ("lame.example.com", SERVICE):
            query = address_query(name)
            client.sendall(len(query).to_bytes(2) + query)
            time.sleep(0.2)
        first = summarize(replies.read(int.from_bytes(replies.read(2))))[1]
    lab.expect("a Service is answered before an earlier, slow query", [] if first == lab.cluster_ip else [str(first)])


@scenario("address-order", "rotating and fixed answers through the cache")
def address_order(lab):
    addresses, turns = [f"192.0.2.{number}" for number in (1, 2, 3)], itertools.count()

    def script(name):
        first = next(turns) % 3 if name.startswith("rotating") else 0
        return Reply((*addresses[first:], *addresses[:first]))

    upstream = lab.add_scripted(script)
    start_with(lab, upstream)
    for name, expected in (("rotating.example.com", set(addresses)), ("fixed.example.com", {addresses[0]})):
        firsts = {dig(lab.n1, NODE_LOCAL, name).data[0] for _ in range(12)}
        lab.expect(f"{name} keeps its order", [] if firsts == expected else [str(firsts)])
        lab.expect(f"{name} is cached", ["it was always forwarded"] * (upstream.names().count(name) > 4))


@scenario("reverse-names", "the host's own reverse name, the names above a ClusterIP, and the AA flag")
def reverse_names(lab):
    own = f"n1.{OWN_DOMAIN}"
    upstream = lab.add_scripted(zone({"example.com": ADDRESS, "11.0.0.10.in-addr.arpa": own}))
    start_with(lab, upstream)
    for service in ("peers", "statistics"):
        lab.create_service(service, clusterIP="None")
        lab.create_endpoints(service, [lab.n1.ip[4], "10.9.8.7"])
    lab.create_service("database", type="ExternalName", externalName="db.example.com")
    labels = [*reversed(lab.cluster_ip.split(".")), "in-addr", "arpa"]
    for address in (NODE_LOCAL, lab.servers[0].address):
        lab.expect(
            f"{address} keeps the host's name", dig(lab.n1, address, "-x", lab.n1.ip[4]).differs(data=[f"{own}."])
        )
        endpoint = dig(lab.n1, address, "-x", "10.9.8.7").differs(data=[f"10-9-8-7.{full_name('peers')}."])
        lab.expect(f"{address} names an endpoint that the upstream does not know", endpoint)
        for name in [*(".".join(labels[start:]) for start in range(1, 5)), "8.9.10.in-addr.arpa"]:
            lab.expect(f"{address} does not deny {name}", dig(lab.n1, address, name, "PTR").differs(status="NOERROR"))
        lab.expect(f"{address} denies others", dig(lab.n1, address, "9.9.10.in-addr.arpa").differs(status="NXDOMAIN"))
        alias = dig(lab.n1, address, full_name("database")).differs(flags=["qr", "aa", "rd", "ra"])
        lab.expect(f"{address} is authoritative for its CNAME", alias)
        namespace = dig(lab.n1, address, "default.svc.cluster.local").differs(status="NOERROR")
        lab.expect(f"{address} does not deny a namespace", namespace)

    # A query with the CD flag has a cache entry of its own, so it reaches the upstream.
    upstream.script = lambda name: Reply(code=SERVFAIL)
    for address in (NODE_LOCAL, lab.servers[0].address):
        kept = dig(lab.n1, address, "-x", lab.n1.ip[4], "+cdflag").differs(data=[f"{own}."], ttls=[0])
        lab.expect(f"{address} keeps the host's name while the upstream fails", kept)


@scenario("recovery-resolved", "the same through systemd-resolved", through_resolved=True)
@scenario("recovery", "no cache prolongs a denial, an error or a silence by more than 5 s", through_resolved=False)
def recovery(lab, through_resolved):
    # {name: (the first reply, for how many seconds)}. A silence of 3.5 s swallows three copies of a query.
    faults = {
        "denied.example.com": (Reply(), 0.5),
        "empty.example.com": (Reply(code=NOERROR), 0.5),
        "failing.example.com": (Reply(code=SERVFAIL), 0.5),
        "long-failing.example.com": (Reply(code=SERVFAIL), 9),
        "silent.example.com": (None, 3.5),
    }
    ends = {}
    upstream = lab.add_scripted(lambda name: faults[name][0] if time.monotonic() < ends.get(name, 0) else ANY(name))
    if through_resolved:
        start_resolved(lab, global_dns=False)
        use_resolved(f"DNS={upstream.address}\n")
        lab.start()
        lab.install()
    else:
        start_with(lab, upstream)
    resolver = "127.0.0.53" if through_resolved else NODE_LOCAL

    def seconds_late(name):
        ends[name] = time.monotonic() + faults[name][1]
        poll(lambda: dig(lab.n1, resolver, name, seconds=1).differs(data=[ADDRESS]), 30)
        return time.monotonic() - ends[name]

    with ThreadPoolExecutor(len(faults)) as pool:
        for name, late in zip(faults, pool.map(seconds_late, faults), strict=True):
            lab.expect(f"{name} resolves within 5 s", [] if 0 <= late <= 5 else [f"after {late:.1f} s"])


@scenario("strict-short-names", "the host's short names with --dns-stale strict and without servers")
def strict_short_names(lab):
    lab.start("--dns-stale=strict")
    lab.install()
    lab.servers[0].kill()
    lab.eventually("Services fail", lambda: dig(lab.n1, NODE_LOCAL, SERVICE).differs(status="SERVFAIL"))
    lab.expect("unknown names are not denied", dig(lab.n1, NODE_LOCAL, full_name("later")).differs(status="SERVFAIL"))
    lab.expect_lookups("the host's short name", {"printer": lab.usual_names()["printer"]})


@scenario("resolved-tls", "DNS over TLS and DNSSEC on a link of systemd-resolved")
def resolved_tls(lab):
    trust_certificate()
    upstream = lab.add_scripted(ANY, ("udp", "tcp", "tls"))
    start_resolved(lab, global_dns=False)
    lab.start()
    (etc_of(lab.servers[0].host) / "resolv.conf").write_text(f"nameserver {upstream.address}\n")

    def expect_encrypted(when, expected=(ADDRESS,)):
        upstream.asked.clear()
        if expected:
            lab.expect_lookups(when, {"*.example.com.": ADDRESS})
        lab.expect(f"the agent forwards {when}", dig(lab.n1, NODE_LOCAL, uncached()).differs(data=list(expected)))
        lab.expect(f"no name travels in clear {when}", upstream.names("udp") + upstream.names("tcp"))

    for mode, name in (("yes", TLS_NAME), ("opportunistic", "other.example.net")):
        use_resolved("", dns=[f"{upstream.address}#{name}"], dnsovertls=[mode])
        lab.install()
        expect_encrypted(f"with DNSOverTLS={mode}")
        lab.expect("no server is listed", [line for line in uplinks() if lab.servers[0].address in line])
        lab.uninstall()

    use_resolved("", dns=[f"{upstream.address}#{TLS_NAME}"], dnsovertls=["yes"])
    lab.install()
    lab.agent.stop()
    lab.agent.start()
    lab.wait_for_agent()
    expect_encrypted("after a restart")
    run("resolvectl", "dns", "eth0", f"{upstream.address}#other.example.net")
    lab.expect_check("fails for a wrong certificate", 1, "cannot forward")
    expect_encrypted("with a wrong certificate", expected=())
    lab.uninstall()

    use_resolved("", dns=[upstream.address])
    installed = lab.install().output
    lab.expect("the server is listed without TLS", [] if lab.servers[0].address in "".join(uplinks()) else [installed])
    run("resolvectl", "dns", "eth0", f"{upstream.address}#{TLS_NAME}")
    run("resolvectl", "dnsovertls", "eth0", "yes")
    lab.expect_check("fails for a listed server once the link needs TLS", 1, "clear text")
    expect_encrypted("when TLS is turned on later")
    os.kill(int(Path("/run/test/resolved.pid").read_text()), signal.SIGTERM)
    lab.agent.stop()
    lab.agent.start()
    lab.wait_for_agent()
    expect_encrypted("while systemd-resolved is stopped", expected=())
    lab.uninstall()

    use_resolved("", dns=[upstream.address], dnssec=["yes"])
    lab.expect_refusal("a link that validates", "validates DNSSEC on eth0")
    lab.expect("the stub stays", [] if name_servers() == ["127.0.0.53"] else name_servers())


def uplinks():
    with open("/run/systemd/resolve/resolv.conf") as file:
        return file.readlines()
