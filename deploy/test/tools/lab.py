"""The hosts of one scenario, and the checks that scenarios share.

lan   10.0.0.1    the server, with TLS and default flags, and the administrator
n1    10.0.0.11   a node with an agent and the backends
n2    10.0.0.12   a host without an agent, for the program under test

A scenario that asks for machines has its servers on those instead:

m1…   10.0.0.21…  nodes with an agent and `fairlead dns install`; the first three also have a server
"""

import os
import re

from deploy.harness.case import differs
from deploy.harness.cluster import BOOTSTRAP, Agent, Cluster, Server
from deploy.harness.objects import save_workload, workloads_directory
from deploy.harness.sandbox import HOME
from deploy.harness.suite import Suite
from deploy.harness.system import wait_for
from deploy.test.dns.outside import start_nginx
from deploy.test.hosts.case import HostCase
from deploy.test.tools.machine import Machine

# An error or a failed request in the log formats of client-go, CoreDNS and Traefik.
ERROR_LINE = re.compile(r"^[EF]\d{4} |\[(ERROR|FATAL)\]|\b(ERR|FTL)\b|(?i:failed to (list|watch))")
_COLOUR = re.compile(r"\x1b\[[0-9;]*m")

SUITE = Suite("tools", HostCase, packages=["tools"])
# {name: function that adds to the directory that becomes TOOLS_ROOT}
PREPARATIONS = {}


def scenario(name, summary, *, machines=0, containers=False, recipe=False, prepare=None, **arguments):
    """Registers a function that takes a Lab and `arguments`.

    With `containers`, the agent of each machine uses the Docker daemon that the scenario starts on that machine.
    `prepare` runs outside the sandbox, where it can download programs. A `recipe` gets the packages of all recipes.
    """
    if prepare:
        PREPARATIONS[name] = prepare
    fields = {"modes": ("nftables",), "packages": ("databases", "host-profiles", "recipes") if recipe else ()}
    return SUITE.register(
        name, summary, lambda function, case: function(Lab(case, machines, containers), **arguments), **fields
    )


def log_lines(daemon):
    return _COLOUR.sub("", daemon.read_log()).splitlines()


class Lab:
    def __init__(self, case, machines, containers):
        self._containers = containers
        self.expect, self.eventually, self.mode = case.expect, case.eventually, case.mode
        case.build()
        self.lan, self.n1, self.n2, self._switch = case.lan, case.n1, case.n2, case.switch
        # Commands keep their files there.
        os.chdir(HOME)
        os.environ["FAIRLEAD_DNS_UPSTREAM"] = "none"
        self.machines = [self._add_machine(number) for number in range(1, machines + 1)]
        self.cluster = Cluster(self.lan, self.machines[:3] or [self.lan], own_resolvers=True).start()
        self.cluster.cli("kubeconfig", "-o", HOME / "admin.kubeconfig")
        os.environ["KUBECONFIG"] = str(HOME / "admin.kubeconfig")
        # A new cluster stores record kinds only once it has raised its machine version.
        trial = ("create", "configmap", "trial", "--dry-run=server")
        wait_for("record kinds", lambda: self.kubectl(*trial, check=False).returncode == 0)
        for machine in self.machines:
            self._start_node(machine)
        for machine in self.machines:
            wait_for(f"the agent of {machine.name}", machine.answers_dns)
            machine.run("fairlead", "dns", "install")

    def _add_machine(self, number: int) -> Machine:
        machine = Machine.create(f"m{number}")
        self._switch.connect(machine, 20 + number)
        machine.boot()
        return machine

    def _start_node(self, machine: Machine) -> None:
        # The machine's own /run, so only an engine that the scenario starts there.
        socket = "--container-socket=/run/docker.sock" if self._containers else "--container-socket=off"
        Agent(self.cluster, machine, self.mode, "--systemd=off", socket, default_paths=True).start()

    def power_off(self, machine: Machine) -> None:
        """Cuts the link first, so that no other host hears of it, and then kills every process."""
        self.lan.configure(f"link set {machine.name} down")
        machine.halt()
        for server in self._servers_on(machine):
            server.kill()

    def power_on(self, machine: Machine) -> None:
        """Starts the machine's server and agent again. The scenario starts its own programs."""
        self.lan.configure(f"link set {machine.name} up")
        machine.boot()
        for server in self._servers_on(machine):
            server.start()
        self._start_node(machine)

    def _servers_on(self, machine: Machine) -> list[Server]:
        return [server for server in self.cluster.servers if server.host is machine]

    def start_agent(self):
        agent = Agent(
            self.cluster, self.n1, self.mode, workloads=workloads_directory(self.n1), default_paths=True
        ).start()
        wait_for("the node", lambda: agent.require_running() or self.cluster.api("/api/v1/nodes")["items"])

    def add_backend(self, name, port, namespace="default", app="web"):
        """Starts a web server on n1 that answers with `name`, and registers it as a pod."""
        start_nginx(self.n1, port, f"location / {{ return 200 {name}; }}")
        ports = [{"name": "http", "port": port}]
        save_workload(workloads_directory(self.n1), name, namespace=namespace, labels={"app": app}, ports=ports)

    def remove_backend(self, name):
        """Removes the pod. Its web server keeps running, so only a client that follows the API stops using it."""
        (workloads_directory(self.n1) / f"{name}.json").unlink()

    def create_user(self, name, *bindings):
        """Returns the path of a kubeconfig. A binding is a role, or ROLE:NAMESPACE."""
        config, kubeconfig = HOME / f"{name}.yaml", HOME / f"{name}.kubeconfig"
        config.write_text(self.cluster.cli("user", "create", name).stdout)
        for role, _, namespace in (binding.partition(":") for binding in bindings):
            self.cluster.cli("auth", "bind", f"user:{name}", "--role", role, *(["-n", namespace] if namespace else []))
        self.lan.run("fairlead", "--config", config, "kubeconfig", "-o", kubeconfig)
        return kubeconfig

    def administrator_shell(self, script, host=None):
        return (host or self.lan).shell(f"export FAIRLEAD_CONFIG={BOOTSTRAP / 'admin.yaml'}\n{script}")

    def kubectl(self, *arguments, **options):
        return self.lan.run("kubectl", *arguments, **options)

    def names(self, kinds, *flags):
        """Returns KIND/NAME, without the API group, for each object of the comma-separated kinds."""
        lines = self.kubectl("get", kinds, "-o", "name", *flags).stdout.split()
        return {re.sub(r"\.[^/]*/", "/", line) for line in lines}

    def start(self, name, *command, host=None):
        """Starts a program, by default on n2."""
        return (host or self.n2).start(name, *command)

    def expect_response(self, name, client, text, *curl_arguments):
        """Waits until ten requests in a row, each on a new connection, are answered with `text`."""

        def problems():
            command = ["curl", "-sS", "--max-time", 5, *curl_arguments]
            return next(filter(None, (differs(client.run(*command, check=False).output, text) for _ in range(10))), [])

        return self.eventually(name, problems)

    def expect_no_errors(self, daemon, harmless=()):
        errors = [line for line in log_lines(daemon) if ERROR_LINE.search(line)]
        self.expect(f"{daemon.name} logs no errors", [line for line in errors if not any(h in line for h in harmless)])
