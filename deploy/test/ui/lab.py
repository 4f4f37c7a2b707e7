"""The cluster of one scenario: the hosts of the failover tests, with workloads that scenarios choose.

lan       10.0.0.1      the administrator, `fairlead ui` and the browser
node1-3   10.0.0.11-    each has a server and an agent, with mutual TLS and the default timing
"""

import json
import os
import re
import sys
from pathlib import Path

from deploy.harness.case import differs
from deploy.harness.cluster import BOOTSTRAP, Cluster
from deploy.harness.objects import save_workload, workloads_directory
from deploy.harness.sandbox import BINARY, HOME
from deploy.harness.suite import Suite
from deploy.test.failover.lab import Lab as FailoverLab
from deploy.test.failover.lab import Node
from deploy.test.hosts import diagnosis
from deploy.test.hosts.case import HostCase
from deploy.test.ui.browser import Browser
from deploy.test.ui.page import Page
from deploy.test.ui.ui_process import UiProcess

ADMINISTRATOR = BOOTSTRAP / "admin.yaml"
# A browser and a cluster keep a CPU busy.
SUITE = Suite("ui", HostCase, packages=["browser"], cpus=1)


def scenario(name, summary):
    """Registers a function that takes a Lab with a running, empty cluster."""

    def call(function, case):
        lab = Lab(case)
        lab.start()
        with Browser(record_requests=True) as browser:
            lab.page = Page(lab, browser)
            function(lab, lab.page)
            lab.page.expect_clean("at the end")

    return SUITE.register(name, summary, call, modes=("nftables",))


class Lab(FailoverLab):
    def start(self):
        os.chdir(HOME)
        os.environ["FAIRLEAD_DNS_UPSTREAM"] = "none"
        self.use_cluster_dns()
        # {pod name: its web server}
        self.backends = {}
        self.cluster = Cluster(self.lan, [node.host for node in self.nodes], own_resolvers=True).start()
        self.cli = self.cluster.cli
        for node, server in zip(self.nodes, self.cluster.servers, strict=True):
            node.server, node.agent = server, self.agent(node, [])
            node.agent.start()
        ready = ["True"] * len(self.nodes)
        self.require("the nodes", lambda: differs([self.cluster.condition(n, "Ready") for n in self.nodes], ready))

    def use_cluster_dns(self):
        """Sets the resolver of all hosts, as `fairlead dns install` would."""
        search = "search default.svc.cluster.local svc.cluster.local cluster.local"
        Path("/etc/resolv.conf").write_text(f"nameserver 169.254.74.53\n{search}\n")

    def start_ui(self, *flags, config=ADMINISTRATOR):
        """Starts `fairlead ui` with these global flags, and opens the URL that it prints."""
        ui = UiProcess("--config", config, *flags, "ui", "--no-open", "--port=0")
        self.page.log_in(ui)
        return ui

    def add_workload(self, node, namespace, name, port, **fields):
        """Registers a pod with a readiness probe, and returns its name. `fields` are those of a workload file."""
        defaults = {
            "namespace": namespace,
            "ports": [{"name": "http", "port": port}],
            "readinessProbe": {"httpGet": {"path": "/", "port": "http"}, "periodSeconds": 1, "timeoutSeconds": 10},
        }
        save_workload(workloads_directory(node.host), name, **defaults | fields)
        return f"{name}-{node.name}"

    def start_web_server(self, node, port):
        return node.host.start("backends", sys.executable, "-m", "http.server", port)

    def add_backend(self, node, namespace, name, port, **fields):
        """Starts a web server and registers it as a pod."""
        backend = self.start_web_server(node, port)
        self.backends[self.add_workload(node, namespace, name, port, **fields)] = backend

    def create_viewer(self, name, namespace):
        """Returns the client configuration of a new user who can read one namespace."""
        config = HOME / f"{name}.yaml"
        config.write_text(self.cli("user", "create", name).stdout)
        self.cli("auth", "bind", f"user:{name}", "--role", "viewer", "-n", namespace)
        return config

    def why(self, service, config=ADMINISTRATOR):
        """Returns the findings of `why` for a Service in the namespace `shop`."""
        command = (BINARY, "--config", config, "why", service, "-n", "shop", "-o", "json")
        return diagnosis.findings(self.lan.run(*command, check=False))

    def check(self, sections):
        """Returns the findings of `check` in the sections whose names match a regular expression."""
        report = json.loads(self.cli("check", "-o", "json", check=False).stdout)
        return [
            item for part in report["sections"] if re.fullmatch(sections, part["name"]) for item in part["findings"]
        ]

    def _add_node(self, name, number, _backend_ports):
        return Node(self.add_host(name, number), backend=None)
