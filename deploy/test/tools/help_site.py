"""The hosts that the examples of `fairlead --help` name, and the function that runs one and checks its effect.

lan       10.0.0.1     the administrator
n1 … n4   10.0.0.11 …  machines, on which nothing runs until a scenario starts it

`tidy` fails unless every example that changes something is the first argument of a call of `example`.
"""

import os
from collections.abc import Mapping

from deploy.harness.cluster import BOOTSTRAP, Agent, Cluster
from deploy.harness.network import Host, Switch
from deploy.harness.process import Process
from deploy.harness.sandbox import HOME
from deploy.harness.system import Failure, Result, poll, wait_for
from deploy.test.hosts.case import LAN
from deploy.test.tools.lab import PREPARATIONS, SUITE
from deploy.test.tools.machine import Machine


def scenario(name, summary, prepare=None):
    """Registers a function that takes a Site. `prepare` runs outside the sandbox, where it can download programs."""
    if prepare:
        PREPARATIONS[name] = prepare
    fields = {"modes": ("nftables",), "packages": ("databases", "host-profiles", "recipes")}
    return SUITE.register(name, summary, lambda function, case: function(Site(case)), **fields)


class Site:
    def __init__(self, case):
        self._case = case
        self.lan = Host.create("lan", current=True)
        self._switch = Switch(self.lan, LAN)
        # The administrator's configuration. Only commands on `lan` get it.
        self.config = BOOTSTRAP / "admin.yaml"
        # The servers that the administrator uses, if not those in that configuration.
        self.servers = ""
        os.chdir(HOME)
        os.environ["FAIRLEAD_DNS_UPSTREAM"] = "none"
        self.n1, self.n2, self.n3, self.n4 = (self._add_machine(number) for number in range(1, 5))

    def _add_machine(self, number: int) -> Machine:
        machine = Machine.create(f"n{number}")
        self._switch.connect(machine, 10 + number)
        machine.boot()
        return machine

    def start_cluster(self, servers: list[Machine], nodes: Mapping[str, Machine]) -> dict[str, Agent]:
        """Starts servers, and agents with default directories. Returns those by node name."""
        self.cluster = Cluster(self.lan, servers).start()
        # A new cluster stores record kinds only once it has raised its machine version.
        self.wait_for(f"kubectl --kubeconfig {self.cluster.kubeconfig} create configmap trial --dry-run=server")
        agents = {}
        for name, machine in nodes.items():
            flags = ("--systemd=off", "--container-socket=auto", "--node-name", name)
            agents[name] = Agent(self.cluster, machine, self._case.mode, *flags, default_paths=True).start()
        for name, machine in nodes.items():
            wait_for(f"the agent of {name}", machine.answers_dns)
        return agents

    def shell(self, script: str, on: Host | None = None, check: bool = True) -> Result:
        """Runs a script as root on a machine, or else as the administrator."""
        if on:
            return on.shell(script, check=check)
        return self.lan.shell(f"{self._administrator()}{script}", check=check)

    def _administrator(self) -> str:
        servers = f" FAIRLEAD_SERVER={self.servers}" if self.servers else ""
        return f"export FAIRLEAD_CONFIG={self.config}{servers}; "

    def holds(self, condition: str, on: Host | None = None) -> bool:
        return self.shell(condition, on, check=False).returncode == 0

    def wait_for(self, condition: str, on: Host | None = None) -> None:
        wait_for(f"`{condition}`", lambda: self.holds(condition, on), self._case.timeout)

    def example(
        self,
        line: str,
        effect: str,
        *,
        on: Machine | None = None,
        seen_on: Host | None = None,
        values: Mapping[str, str] = {},
        stdin: str = "/dev/null",
        is_daemon: bool = False,
    ) -> Process:
        """Runs an example of the help as it is written. The shell condition `effect` must fail before, and hold after.

        The example runs as the administrator, or `on` a machine, and so does the condition unless it is `seen_on`
        another host. It finds the example's output in the file `output`. `values` replaces what no reader would copy,
        such as an ID. With `is_daemon`, the example keeps running.
        """
        # The sandbox has only root.
        command = line.removeprefix("sudo ")
        for placeholder, value in values.items():
            command = command.replace(placeholder, value)
        observer = None if seen_on is self.lan else seen_on or on
        output = HOME / "output"
        output.unlink(missing_ok=True)
        output.touch()
        if self.holds(effect, observer):
            raise Failure(f"`{effect}` holds before `{line}`, so it proves nothing")
        setting = "" if on else self._administrator()
        process = (on or self.lan).start(
            "example", "sh", "-c", f"{setting}exec < {stdin} > {output} 2>&1; exec {command}"
        )
        if not is_daemon and process.wait() != 0:
            raise Failure(f"`{line}` fails:\n{output.read_text()[-2000:]}")
        if poll(lambda: not self.holds(effect, observer), self._case.timeout):
            seen = self.shell(effect, observer, check=False).output
            raise Failure(f"`{line}` lacks its effect `{effect}`:\n{output.read_text()[-2000:]}\n{seen[-1000:]}")
        self._case.expect(line, [])
        return process


def field_is(resource: str, path: str, value: str) -> str:
    """Returns the condition that an object exists and has `value` at a JSONPath."""
    return f"""found=$(fairlead get {resource} -o 'jsonpath={{{path}}}'); [ "$found" = '{value}' ]"""


def is_gone(resource: str) -> str:
    return f"fairlead get {resource} 2>&1 | grep -q 'not found'"


def answers(address: str, text: str) -> str:
    """Returns the condition that a web server answers with `text`."""
    return f'[ "$(curl -sf -m 1 http://{address}/)" = {text} ]'
