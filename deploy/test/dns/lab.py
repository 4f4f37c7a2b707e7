"""The hosts of one scenario, and the checks that scenarios share.

lan          10.0.0.1    upstream name server, web server and administrator
n1           10.0.0.11   the node under test; the sandbox's /etc is its own
n2           10.0.0.12   a host that is not part of the cluster
s1, s2, s3   10.0.0.21-  servers
"""

import collections
import itertools
import os
import resource
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from deploy.harness.cluster import Agent, Cluster
from deploy.harness.objects import DEFAULT_NAMESPACE, workloads_directory
from deploy.harness.sandbox import BINARY
from deploy.harness.suite import Suite
from deploy.harness.system import wait_for
from deploy.test.dns.outside import WEB_PORT, Upstream, start_web_server
from deploy.test.dns.queries import dig
from deploy.test.dns.scripted import ScriptedUpstream
from deploy.test.hosts.case import INTERNET, LAN, HostCase

NODE_LOCAL = "169.254.74.53"
RESOLV_CONF = Path("/etc/resolv.conf")
LIBRARIES = ("glibc", "musl")
OUTSIDE_ADDRESS = INTERNET[4]
# The host's own search domain has one name.
OWN_DOMAIN, PRINTER_ADDRESS = "lan.example.org", "10.0.0.9"
OUTSIDE_DOMAINS = {"example.com": OUTSIDE_ADDRESS, f"printer.{OWN_DOMAIN}": PRINTER_ADDRESS}

SUITE = Suite("dns", HostCase, packages=["host-profiles", "dns-clients"])
_numbers = itertools.count()


def scenario(name, summary, modes=("nftables",), **arguments):
    """Registers a function that takes a Lab and `arguments`."""
    return SUITE.register(name, summary, lambda function, case: function(Lab(case), **arguments), modes=modes)


def full_name(service):
    return f"{service}.default.svc.cluster.local"


def uncached(domain="example.com"):
    return f"name-{next(_numbers)}.{domain}"


SERVICE = full_name("nginx-service")


class Lab:
    def __init__(self, case):
        self.expect, self.eventually, self.mode = case.expect, case.eventually, case.mode
        # As the systemd units do.
        _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(most, 65536), most))
        case.build()
        self.lan, self.n1, self.stranger = case.lan, case.n1, case.n2
        self.add_host = case.switch.add_host
        self._addresses = itertools.count(100)
        # Other modules would ask the machine's daemons, and its hosts file may have any name.
        Path("/etc/nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files dns\n")
        Path("/etc/hosts").write_text("127.0.0.1 localhost n1\n")
        self.upstream = Upstream(self.lan, self.lan.ip[4], OUTSIDE_DOMAINS)
        RESOLV_CONF.write_text(f"# From DHCP\nsearch {OWN_DOMAIN}\nnameserver {self.upstream.address}\n")
        start_web_server(self.lan)

    def add_upstream(self, number, domains, *flags):
        address = LAN[number][4]
        self.lan.configure(f"address add {address}/24 dev br0")
        return Upstream(self.lan, address, domains, *flags)

    def add_scripted(self, script, transports=("udp", "tcp")):
        """Starts a name server on an address that this lab has not used yet."""
        address = LAN[next(self._addresses)][4]
        self.lan.configure(f"address add {address}/24 dev br0")
        return ScriptedUpstream(self.lan, address, script, transports)

    def start(self, *flags, servers=1, server_on_node=False):
        """Starts the cluster with the Service nginx-service. `flags` are for the servers and the agent."""
        hosts = [self.n1] if server_on_node else [self.add_host(f"s{n}", 20 + n) for n in range(1, servers + 1)]
        self.cluster = Cluster(self.lan, hosts, flags, own_resolvers=True).start()
        self.servers = self.cluster.servers
        workloads = workloads_directory(self.n1)
        self.agent = Agent(self.cluster, self.n1, self.mode, *flags, workloads=workloads, default_paths=True).start()
        self.standby = self.agent.standby()
        self.cluster_ip = self.create_service("nginx-service")
        self.create_endpoints("nginx-service", [self.lan.ip[4]])
        wait_for("the node", lambda: self.agent.require_running() or self.cluster.api("/api/v1/nodes")["items"])
        self.cluster.cli("wait", "service/nginx-service", "--for=programmed", "--timeout=90s")
        self.wait_for_agent()
        for server in self.servers:
            wait_for(
                f"{server.name} to trust the node", lambda s=server: "ra" in dig(self.n1, s.address, SERVICE).flags
            )

    def wait_for_agent(self):
        """Waits until the node-local address gives an answer that the servers have confirmed."""

        def current():
            self.agent.require_running()
            response = dig(self.n1, NODE_LOCAL, SERVICE, seconds=1)
            return not response.differs(data=[self.cluster_ip], extended_error=None)

        wait_for("the agent's DNS", current)

    def install(self, *flags, check=True):
        return self.n1.run(BINARY, "dns", "install", *flags, check=check)

    def refresh(self):
        """Does what fairlead-dns-refresh.path would."""
        return self.n1.run(BINARY, "dns", "refresh")

    def uninstall(self):
        return self.n1.run(BINARY, "dns", "uninstall")

    def expect_refusal(self, name, reason, *flags):
        """Requires that the install fails, gives `reason` and leaves the resolver files as they are."""
        before = resolver_files()
        result = self.install(*flags, check=False)
        is_refused = result.returncode == 1 and reason in result.stderr
        self.expect(f"install refuses {name}", [] if is_refused else [f"exit code {result.returncode}", result.output])
        self.expect(f"install changes nothing for {name}", changed_files(before))

    def expect_check(self, when, code, text):
        def problems():
            result = self.cluster.cli("check", check=False)
            is_right = result.returncode == code and text in result.stdout
            return [] if is_right else [f"exit code {result.returncode}, expected {code} and {text}", result.output]

        self.eventually(f"check {when}", problems)

    def look_up(self, names):
        """Looks up all names at once. Returns {(library, name): its addresses in order, or the error}."""
        keys = list(itertools.product(LIBRARIES, names))
        with ThreadPoolExecutor(len(keys)) as pool:
            lines = pool.map(lambda key: self.n1.run(f"lookup-{key[0]}", 1, key[1]).stdout, keys)
            return {key: line.partition(" ")[2].strip() for key, line in zip(keys, lines, strict=True)}

    def create_service(self, name, **spec):
        """Returns the ClusterIP."""
        spec = {"ports": [{"name": "http", "port": 80, "targetPort": WEB_PORT}]} | spec
        manifest = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}
        return self.cluster.api(f"{DEFAULT_NAMESPACE}/services", manifest)["spec"].get("clusterIP")

    def create_endpoints(self, service, addresses):
        manifest = {
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": f"{service}-1", "labels": {"kubernetes.io/service-name": service}},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": WEB_PORT}],
            "endpoints": [{"addresses": [address], "conditions": {"ready": True}} for address in addresses],
        }
        self.cluster.api("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", manifest)

    def usual_names(self):
        """Returns {name: address} for each kind of name that a host must resolve. See lookup.c for the `*`."""
        return {
            "nginx-service": self.cluster_ip,
            SERVICE: self.cluster_ip,
            "*.example.com": OUTSIDE_ADDRESS,
            "printer": PRINTER_ADDRESS,
        }

    def lookup_problems(self, command, names, rounds):
        """Runs lookup.c through `command` and compares its output with {name: address}."""
        lines = self.n1.run(*command, rounds, *names).stdout.splitlines()
        total = rounds * len(names)
        return wrong_lookups(lines, names) + ([] if len(lines) == total else [f"{len(lines)} of {total} look-ups ran"])

    def expect_lookups(self, when, names=None, rounds=3):
        for library in LIBRARIES:
            problems = self.lookup_problems([f"lookup-{library}"], names or self.usual_names(), rounds)
            self.expect(f"{library} resolves {when}", problems)

    def expect_output(self, name, text, *command):
        """Requires that a command on n1 succeeds and prints `text`."""
        result = self.n1.run(*command, check=False)
        worked = result.returncode == 0 and text in result.stdout
        self.expect(name, [] if worked else [f"exit code {result.returncode}, expected {text}", result.output])

    def expect_curl(self, name):
        self.expect_output(name, self.lan.ip[4], "curl", "-fsS", "--max-time", 30, "http://nginx-service")


def name_servers():
    return [line.split()[1] for line in RESOLV_CONF.read_text().splitlines() if line.startswith("nameserver")]


def wrong_lookups(lines, names):
    right = {f"{name} {address}" for name, address in names.items()}
    counts = collections.Counter(line for line in lines if line not in right)
    return [f"{count} of {len(lines)} look-ups: {line}" for line, count in counts.items()]


def resolver_files():
    """Returns {path: (mode, content or link target)} for the files that configure the host's resolver."""
    paths = [RESOLV_CONF, Path("/etc/nsswitch.conf"), Path("/etc/hosts"), *Path("/etc").glob("resolv.conf?*")]
    paths += [*Path("/etc/systemd").glob("resolved.conf"), *Path("/etc/systemd").glob("resolved.conf.d/*")]
    paths = [path for path in [*paths, *Path("/etc/fairlead").glob("resolv.conf*")] if os.path.lexists(path)]
    return {
        str(path): (oct(path.lstat().st_mode), os.readlink(path) if path.is_symlink() else path.read_bytes())
        for path in paths
    }


def changed_files(before):
    now = resolver_files()
    return [
        f"{path}: {before.get(path)} became {now.get(path)}"
        for path in before | now
        if before.get(path) != now.get(path)
    ]
