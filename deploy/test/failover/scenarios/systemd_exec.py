"""An `exec` probe that a real systemd runs."""

import json

from deploy.harness.case import differs
from deploy.test.failover.container import UNIT, Container
from deploy.test.failover.lab import scenario
from deploy.test.failover.scenarios.systemd import NO_CONTAINERS


@scenario("systemd-exec", "an exec probe whose program has no path", excluded=NO_CONTAINERS)
def systemd_exec(lab):
    node = lab.nodes[2]
    lab.start(without_agent=node)
    container = Container(lab, node)
    etc, marker = container.root / "etc", container.root / "var/ready"
    # The container has no polkit.
    (etc / f"systemd/system/{UNIT}.d/root.conf").write_text("[Service]\nUser=root\nGroup=root\n")
    probe = {"exec": {"command": ["test", "-e", "/var/ready"]}, "periodSeconds": 1, "failureThreshold": 1}
    workload = {"name": "checked", "user": "nobody", "readinessProbe": probe}
    (etc / "fairlead/workloads.d/checked.json").write_text(json.dumps(workload))
    marker.touch()
    container.boot()

    def expect_ready(name, status):
        query = 'jsonpath={.items[*].status.conditions[?(@.type=="Ready")].status}'
        command = ("get", "pods", "--selector=app=checked", "-o", query)
        lab.eventually(name, lambda: differs(lab.cluster.cli(*command).stdout, status))

    expect_ready("the pod is ready while the command succeeds", "True")
    marker.unlink()
    expect_ready("it is not while the command fails", "False")
