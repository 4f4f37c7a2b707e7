"""The shipped alerts in a real Prometheus: silent on an ordinary day, and firing while traffic is broken.

Every duration in the rules is cut to a tenth. The disturbances keep their length, so they count ten times as long.
"""

import base64
import json
import re
import time
from dataclasses import replace
from types import SimpleNamespace

from deploy.harness.load import Sampler
from deploy.harness.namespaces import WORK
from deploy.harness.objects import SERVICE_PORT
from deploy.harness.rest import request
from deploy.harness.system import DEPLOY
from deploy.test.failover import model
from deploy.test.failover.faults import Injector
from deploy.test.failover.lab import BACKEND_PORT, scenario

SHIPPED = DEPLOY / "observability"
SPEED = 10
ADDRESS = "127.0.0.1:9090"
DISTURBED_SECONDS = 8
# The longest wait of the rules under test is five minutes, and `rate()` looks back two.
FIRING_SECONDS = 7 * 60 // SPEED
# These judge the test machine's disk and CPU.
ABOUT_THE_MACHINE = re.compile("Fairlead(Fsync|Disk|ApiSlow|DnsSlow|SyncSlow)")
ONE_MODE = dict.fromkeys(("iptables", "ipvs"), "the counters and the conditions are the same in every mode")


def shorten(match):
    seconds = int(match[2]) * {"m": 60, "h": 3600, "d": 86400}[match[3]]
    return f"{match[1]}{seconds // SPEED}s"


class Prometheus:
    """Runs on the administrator's host, with the shipped configuration."""

    def __init__(self, lab):
        self.lab, directory = lab, WORK / "prometheus"
        directory.mkdir()
        user = lab.cluster.cli("user", "create", "prometheus").stdout
        files = {
            "certificate-authority": "fairlead-ca.pem",
            "client-certificate": "fairlead.pem",
            "client-key": "fairlead.key",
        }
        for field, name in files.items():
            (directory / name).write_bytes(base64.b64decode(re.search(rf'{field}-data": "([^"]+)', user)[1]))
        rules = (SHIPPED / "rules.yaml").read_text()
        (directory / "rules.yaml").write_text(re.sub(r"(for: |offset |\[)(\d+)([mhd])\b", shorten, rules))
        config = re.sub(r"_interval: \w+", "_interval: 2s", (SHIPPED / "prometheus.yaml").read_text())
        (directory / "prometheus.yaml").write_text("global: {evaluation_interval: 2s}\n" + config)
        flags = [f"--config.file={directory}/prometheus.yaml", f"--storage.tsdb.path={directory}/data"]
        lab.lan.start("prometheus", "prometheus", *flags, f"--web.listen-address={ADDRESS}")
        targets = 2 * len(lab.nodes)
        lab.require("the targets", lambda: [] if len(self._query("up==1")) == targets else ["some are down"])

    def firing(self):
        return self._names('ALERTS{alertstate="firing"}')

    def ever_fired(self):
        return self._names('count_over_time(ALERTS{alertstate="firing"}[1h])')

    def _names(self, expression):
        names = {series["metric"]["alertname"] for series in self._query(expression)}
        return sorted(name for name in names if not ABOUT_THE_MACHINE.match(name))

    def _query(self, expression):
        with self.lab.lan.entered():
            return json.loads(request(ADDRESS, f"/api/v1/query?query={expression}"))["data"]["result"]


def start(lab):
    """Returns Prometheus, and an Injector for a Service that an outside client and every node keep using."""
    lab.start()
    owner = lab.nodes[0]
    lab.select(owner)
    lab.create_pool("--node-selector=edge=true")
    address = lab.create_load_balancer()[4]
    spec = lab.get("public")["spec"]
    plan = SimpleNamespace(seed=0, mode=lab.case.mode, family=4, network=model.LAN, policy="Cluster")
    injector = Injector(
        lab, plan, [spec["clusterIP"], address], [spec["ports"][0]["nodePort"]], [BACKEND_PORT], lab.client
    )
    prometheus = Prometheus(lab)
    Sampler(lab.client, address, SERVICE_PORT)
    for node in lab.nodes:
        Sampler(node.host, spec["clusterIP"], SERVICE_PORT)
    return prometheus, injector


def fault(group, variant, *hosts):
    return model.Fault(group, variant, hosts, model.LAN, delay=0)


@scenario("alerts-quiet", "no alert fires for a harmless disturbance, or for a restart", excluded=ONE_MODE)
def quiet(lab):
    prometheus, injector = start(lab)
    lab.select(*lab.nodes[1:])
    for variant in dict.fromkeys(model.DISTURBANCES):
        hosts = ("node1",) if variant == "pause" else model.SERVERS
        injector.inject(replace(fault("disturbance", variant, *hosts), seconds=3))
        time.sleep(DISTURBED_SECONDS)
        injector.heal()
        # Disturbances without a pause between them would add up to a long one.
        time.sleep(2 * 60 // SPEED + 4)
    for group in ("backend", "agent"):
        injector.inject(fault(group, "restarted", "node2"))
        injector.heal()
    time.sleep(FIRING_SECONDS)
    lab.expect("no alert has fired", prometheus.ever_fired())


@scenario("alerts-firing", "each fault that breaks traffic for long fires an alert, which then ends", excluded=ONE_MODE)
def firing(lab):
    prometheus, injector = start(lab)

    def expect_alert(name, alert):
        patience = FIRING_SECONDS + lab.case.patience
        lab.eventually(
            f"{name}: {alert} fires", lambda: [] if alert in (now := prometheus.firing()) else [str(now)], patience
        )
        checked = lab.cluster.cli("check", check=False)
        findings = [line for line in checked.output.splitlines() if "[ok]" not in line]
        lab.expect(f"{name}: check fails", [] if checked.returncode == 1 else [f"exit {checked.returncode}", *findings])
        injector.heal()
        # An alert that outlasted this fault would pass for the next one's.
        lab.eventually(f"{name}: all alerts end", prometheus.firing, patience)

    # Only node1 may have the address, so no other node makes up for a fault there.
    for faults, alert in (
        ([fault("backend", "killed", node) for node in model.SERVERS], "FairleadConnectionsFail"),
        ([fault("backend", "black-holed", node) for node in model.SERVERS], "FairleadConnectionsFail"),
        ([fault("firewall", "forward", "node1")], "FairleadNodeConditionFails"),
        ([fault("firewall", "replies", "node1")], "FairleadConnectionsFail"),
        ([fault("firewall", "ingress", "node1")], "FairleadNodeConditionFails"),
        ([fault("firewall", "set", "node1")], "FairleadNodeConditionFails"),
        ([fault("link", "down", "node1")], "FairleadAgentDown"),
    ):
        for each in faults:
            injector.inject(each)
        expect_alert(f"{faults[0].group} {faults[0].variant}", alert)
