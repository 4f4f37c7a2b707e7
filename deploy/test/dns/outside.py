"""The world outside the cluster: name servers (dnsmasq) and web servers (nginx)."""

import socket

from deploy.harness.namespaces import WORK
from deploy.harness.system import wait_for
from deploy.test.dns.queries import dig

WEB_PORT = 8000


def wait_for_port(host, address, port):
    def accepts():
        with host.socket(4, socket.SOCK_STREAM) as client:
            return client.connect_ex((address, port)) == 0

    wait_for(f"{address}:{port}", accepts)


class Upstream:
    """A name server. Every name under a key of `domains` has that key's address, and other names do not exist."""

    def __init__(self, host, address, domains, *flags):
        self.address = address
        self._log = WORK / f"upstream-{address}.queries"
        flags = [f"--address=/{domain}/{answer}" for domain, answer in domains.items()] + list(flags or ["--local=/#/"])
        flags += [f"--local=/{domain}/" for domain in domains]
        flags += ["--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local-ttl=300", "--bind-interfaces"]
        flags += [f"--listen-address={address}", "--log-queries", f"--log-facility={self._log}"]
        self.process = host.start("dnsmasq", "dnsmasq", "--keep-in-foreground", "--user=root", "--pid-file=", *flags)
        wait_for("dnsmasq", lambda: dig(host, address, "version.bind", "CH", "TXT", seconds=1).data)

    def asked(self):
        """Returns the name in each query so far."""
        lines = self._log.read_text().lower().splitlines()
        return [line.split("query[")[1].split()[1] for line in lines if "query[" in line]

    def pause(self):
        self.process.freeze()

    def resume(self):
        self.process.resume()


def start_nginx(host, port, locations):
    config = WORK / f"nginx-{host.name}-{port}.conf"
    paths = " ".join(f"{kind}_temp_path {WORK};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    config.write_text(
        f"daemon off; master_process off; user root; pid {config}.pid; events {{}}\n"
        f"http {{ access_log off; {paths} server {{ listen {port}; {locations} }} }}\n"
    )
    host.start("nginx", "nginx", "-e", "stderr", "-c", config)
    wait_for_port(host, "127.0.0.1", port)


def start_web_server(host):
    """Answers with the address that the client connected to, also as the version of a Docker daemon."""
    version = '{"Version": "$server_addr", "ApiVersion": "1.44"}'
    locations = f"location / {{ return 200 $server_addr; }} location ~ /version$ {{ return 200 '{version}'; }}"
    start_nginx(host, WEB_PORT, locations)
