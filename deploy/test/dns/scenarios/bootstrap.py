"""Servers that know each other by name, on hosts whose resolver is Fairlead."""

from deploy.harness.cluster import Cluster
from deploy.harness.resolver_files import with_own_resolver
from deploy.harness.sandbox import BINARY
from deploy.test.dns.lab import OUTSIDE_ADDRESS, OUTSIDE_DOMAINS, OWN_DOMAIN, RESOLV_CONF, SERVICE, scenario, uncached
from deploy.test.dns.queries import dig
from deploy.test.dns.scripted import zone


@scenario("servers-by-name", "two of three such servers return after a power cut")
def servers_by_name(lab):
    hosts = [lab.add_host(f"s{number}", 20 + number) for number in (1, 2, 3)]
    upstream = lab.add_scripted(zone(OUTSIDE_DOMAINS | {f"{host.name}.{OWN_DOMAIN}": host.ip[4] for host in hosts}))
    RESOLV_CONF.write_text(f"search {OWN_DOMAIN}\nnameserver {upstream.address}\n")
    flags = ["--tls-names", ",".join(host.ip[4] for host in hosts)]
    lab.cluster = Cluster(lab.lan, hosts[::-1], flags, peers_by_name=True, own_resolvers=True).start()
    dead, *returning = lab.cluster.servers
    for server in lab.cluster.servers:
        lab.eventually(
            f"{server.name} forwards for the other servers",
            lambda to=server.address: [
                line for host in hosts for line in dig(host, to, uncached()).differs(data=[OUTSIDE_ADDRESS])
            ],
        )
    # This Service has the short name of a server.
    lab.create_service(returning[0].host.name)
    lab.create_service("nginx-service")
    listed = ",".join(server.address for server in lab.cluster.servers)
    for host in hosts:
        lab.n1.run(*with_own_resolver(host, BINARY, "dns", "install", "--server", listed))
    for server in lab.cluster.servers:
        server.kill()
    # As behind a router, the first name server is now silent.
    dead.host.configure(*(f"route add blackhole {server.address}" for server in returning))
    dead.host.set_sysctls({"ipv4/conf/all/rp_filter": 0, "ipv4/conf/eth0/rp_filter": 0})
    for server in returning:
        server.start()
    for server in returning:
        lab.eventually(
            f"{server.name} has a quorum",
            lambda to=server.address: dig(lab.lan, to, SERVICE).differs(status="NOERROR", extended_error=None),
        )
