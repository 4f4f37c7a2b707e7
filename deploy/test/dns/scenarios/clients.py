"""Programs on a host with a plain /etc/resolv.conf."""

import collections
import contextlib
import http.client
import select
import socket
import time

from deploy.harness.namespaces import WORK
from deploy.harness.objects import DEFAULT_NAMESPACE
from deploy.harness.process import Process
from deploy.harness.system import Failure
from deploy.test.dns.lab import (
    NODE_LOCAL,
    OUTSIDE_ADDRESS,
    RESOLV_CONF,
    SERVICE,
    changed_files,
    full_name,
    name_servers,
    resolver_files,
    scenario,
    uncached,
)
from deploy.test.dns.outside import WEB_PORT, start_nginx, wait_for_port
from deploy.test.dns.queries import NOERROR, NXDOMAIN, STALE_ANSWER, STALE_NXDOMAIN, address_query, dig, summarize

TCP_LIMIT = 1024


@scenario("server-on-node", "the same, with a server on 0.0.0.0:53 of the node", server_on_node=True)
@scenario("short-name", "install, glibc, curl and uninstall", server_on_node=False)
def short_name(lab, server_on_node):
    original = resolver_files()
    lab.start(server_on_node=server_on_node)
    lab.expect("starting Fairlead changes no resolver file", changed_files(original))
    lab.install()
    installed = resolver_files()
    lab.install()
    lab.expect("a second install changes nothing", changed_files(installed))
    lab.expect_output("getent resolves the short name", lab.cluster_ip, "getent", "hosts", "nginx-service")
    lab.expect_output("getent resolves SERVICE.NAMESPACE", lab.cluster_ip, "getent", "hosts", "nginx-service.default")
    lab.expect_output("getent resolves the ClusterIP", SERVICE, "getent", "hosts", lab.cluster_ip)
    lab.expect_curl("curl reaches the short name")
    lab.expect_lookups("after install")

    # They now start on a host whose resolv.conf names themselves.
    for daemon in (lab.agent, *lab.servers):
        daemon.stop()
        daemon.start()
    lab.cluster.wait_until_ready()
    lab.wait_for_agent()
    for address in (NODE_LOCAL, lab.servers[0].address):
        lab.eventually(
            f"{address} finds the original upstream after a restart",
            lambda address=address: dig(lab.n1, address, uncached()).differs(data=[OUTSIDE_ADDRESS]),
        )
    if server_on_node:
        lab.servers[0].stop()
        lab.expect_lookups("through the agent alone")
    lab.uninstall()
    lab.expect("uninstall restores the resolver files", changed_files(original))


@scenario("musl", "musl, which asks all name servers at once")
def musl(lab):
    lab.start()
    lab.install()
    for name, address in lab.usual_names().items():
        lab.expect(f"200 of 200 for {name}", lab.lookup_problems(["lookup-musl"], {name: address}, 200))
    # musl applies the search domains only to names with fewer dots than this.
    lab.install("--ndots=2")
    lab.expect_lookups("with --ndots=2", lab.usual_names() | {"nginx-service.default": lab.cluster_ip})
    warnings = lab.install("--namespace=prod").stderr
    lab.expect("an install without --ndots warns", [] if "earlier --ndots 2 no longer" in warnings else [warnings])
    repeated = lab.install().stdout
    lab.expect("a repeated install keeps the namespace", [] if "search domains: prod.svc." in repeated else [repeated])


@scenario("nslookup-host", "nslookup and host, which skip a server without the RA flag")
def nslookup_and_host(lab):
    lab.start()
    lab.install()
    names = {"nginx-service": lab.cluster_ip, SERVICE: lab.cluster_ip, "www.example.com": OUTSIDE_ADDRESS}
    for program in ("nslookup", "host"):
        for name, address in names.items():
            lab.expect_output(f"{program} {name}", address, program, name)


@scenario("rotate", "options rotate")
def rotate(lab):
    RESOLV_CONF.write_text(RESOLV_CONF.read_text() + "options rotate\n")
    lab.start(servers=3)
    lab.install()
    # The variable applies the option even if the installed file does not have it.
    for command in (["lookup-glibc"], ["env", "RES_OPTIONS=rotate", "lookup-glibc"]):
        lab.expect(" ".join(command), lab.lookup_problems(command, lab.usual_names(), 40))


@scenario("external-name", "an ExternalName to an outside name, with glibc, musl, Go and nginx")
def external_name(lab):
    lab.start()
    lab.install()
    lab.create_service("database", type="ExternalName", externalName="db.example.com")
    name = full_name("database")
    for address in (NODE_LOCAL, lab.servers[0].address):
        response = dig(lab.n1, address, name)
        lab.expect(f"{address} gives CNAME and address", response.differs(data=["db.example.com.", OUTSIDE_ADDRESS]))
    lab.expect_lookups("the ExternalName", {"database": OUTSIDE_ADDRESS, name: OUTSIDE_ADDRESS})

    go = ["env", "GODEBUG=netdns=go", "docker", "--host", f"tcp://database:{WEB_PORT}"]
    lab.expect_output("Go's resolver", OUTSIDE_ADDRESS, *go, "version", "--format={{.Server.Version}}")

    # With a variable, nginx uses its own resolver and not the C library.
    proxy = f"resolver {name_servers()[0]}; set $target {name}; proxy_pass http://$target:{WEB_PORT};"
    start_nginx(lab.n1, 8001, f"location / {{ {proxy} }}")
    lab.expect_output("nginx's resolver", OUTSIDE_ADDRESS, "curl", "-fsS", "http://127.0.0.1:8001")

    def why_problems(service, code):
        result = lab.cluster.cli("why", service, check=False)
        return [] if result.returncode == code and "DNS on n1" in result.stdout else result.output.splitlines()

    lab.create_service("dangling", type="ExternalName", externalName="missing.example.net")
    lab.eventually("why accepts a target that resolves", lambda: why_problems("database", 0))
    lab.eventually("why reports a target that does not", lambda: why_problems("dangling", 1))


HAPROXY_CONFIG = f"""
resolvers host
    parse-resolv-conf
    accepted_payload_size 8192
listen web
    mode http
    bind 127.0.0.1:8002
    balance roundrobin
    timeout connect 30s
    timeout client 30s
    timeout server 30s
    server-template web 60 _http._tcp.{full_name("many")} resolvers host init-addr none
"""


def get(port):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", "/")
        response = connection.getresponse()
        return response.read().decode() if response.status == 200 else f"status {response.status}"


@scenario("haproxy", "HAProxy's server-template with 60 endpoints")
def haproxy(lab):
    lab.start()
    lab.install()
    addresses = [f"10.0.1.{number}" for number in range(1, 61)]
    lab.lan.configure(*(f"address add {address} dev lo" for address in addresses))
    lab.create_service("many", clusterIP="None")
    lab.create_endpoints("many", addresses)
    (WORK / "haproxy.cfg").write_text(HAPROXY_CONFIG)
    Process("haproxy", "haproxy", "-db", "-f", WORK / "haproxy.cfg").start()
    wait_for_port(lab.n1, "127.0.0.1", 8002)

    def problems(requests, pause):
        answers = collections.Counter(time.sleep(pause) or get(8002) for _ in range(requests))
        found = [f"{count} of {requests}: {text}" for text, count in answers.items() if text not in addresses]
        missing = set(addresses) - set(answers)
        return found + ([f"{len(missing)} endpoints got no request"] if missing else [])

    lab.eventually("HAProxy finds all endpoints", lambda: problems(60, 0))
    # HAProxy resolves the name again every second.
    lab.expect("all endpoints stay in use, and no request fails", problems(300, 0.02))


@scenario("tcp-clients", "more TCP clients than a listener's limit")
def tcp_clients(lab):
    lab.start()
    for address in (lab.servers[0].address, NODE_LOCAL):
        connections = []
        for number in range(1, TCP_LIMIT + 101):
            connection = socket.create_connection((address, 53), timeout=30)
            if (answer := ask_while_others_are_active(connection, connections)) != lab.cluster_ip:
                raise Failure(f"client {number} of {address} got: {answer}")
            connections.append(connection)

        def over_limit(connections=connections):
            closed = select.poll()
            for connection in connections:
                closed.register(connection, select.POLLRDHUP)
            still_open = len(connections) - len(closed.poll(0))
            return [f"{still_open} are open"] if still_open > TCP_LIMIT else []

        lab.expect(f"{address} keeps at most {TCP_LIMIT} connections", over_limit())
        for connection in connections:
            connection.close()


def ask_while_others_are_active(connection, others):
    """Returns the address. While it waits the others keep asking, so that no idle timeout makes room."""
    query = address_query(SERVICE)
    frame = len(query).to_bytes(2) + query
    connection.sendall(frame)
    readable = select.poll()
    readable.register(connection, select.POLLIN)
    for _ in range(20):
        if readable.poll(1000):
            with connection.makefile("rb") as stream:
                response = stream.read(int.from_bytes(stream.read(2)))
            return summarize(response)[1] if response else "a closed connection"
        for other in others:
            with contextlib.suppress(OSError):
                other.sendall(frame)
    return "no response"


@scenario("read-after-write", "an acknowledged write is visible at once through the agent")
def read_after_write(lab):
    lab.start(servers=3)
    client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    client.settimeout(30)
    client.connect((NODE_LOCAL, 53))

    problems, current = [], []

    def ask(*expected):
        client.send(address_query(full_name("fresh")))
        code, address, extended_error = summarize(client.recv(1232))
        # An overloaded machine can delay the read barrier. The answer may then be old, but must say so.
        if extended_error not in (STALE_ANSWER, STALE_NXDOMAIN):
            current.append(code)
            if (code, address) != expected:
                problems.append(f"expected code and address {expected}, got {code, address}")

    def more_rounds():
        for _ in range(50):
            ask(NOERROR, lab.create_service("fresh"))
            lab.cluster.api(f"{DEFAULT_NAMESPACE}/services/fresh", method="DELETE")
            ask(NXDOMAIN, None)
        return [] if len(current) >= 100 else [f"only {len(current)} answers were not marked stale"]

    lab.eventually("the agent gives 100 current answers", more_rounds)
    lab.expect("every current answer reflects the last write", problems)
