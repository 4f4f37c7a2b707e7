"""NetworkPolicies for real units, with the packaged agent: from a unit's first packet, and from boot."""

import socket

from deploy.harness.case import differs
from deploy.harness.objects import policy_manifest
from deploy.test.failover.container import UNIT, Container
from deploy.test.failover.lab import BACKEND_PORT, names, scenario
from deploy.test.failover.scenarios.systemd import NO_CONTAINERS

WAIT = "EnvironmentFile=/etc/default/fairlead-agent\nExecStartPre=+fairlead policy wait %n"
DECLARED_PORT = 9100


def mount_binary_late(container):
    """From the next boot on, the policy unit's binary is on a file system that takes three seconds to mount."""
    units = container.root / "etc/systemd/system"
    packaged = (container.root / "usr/lib/systemd/system/fairlead-policy.service").read_text()
    (units / "fairlead-policy.service").write_text(packaged.replace("/usr/bin/fairlead", "/late/fairlead"))
    (units / "slow-disk.service").write_text(
        "[Unit]\nDefaultDependencies=no\n[Service]\nType=oneshot\nExecStart=/bin/sleep 3\n"
    )
    with (container.root / "etc/fstab").open("a") as fstab:
        fstab.write("/usr/bin /late none rbind,x-systemd.requires=slow-disk.service\n")


@scenario("systemd-policy", "a unit is isolated from its first packet, also at boot", excluded=NO_CONTAINERS)
def systemd_policy(lab):
    node = lab.nodes[2]
    lab.start(without_agent=node)
    container = Container(lab, node)
    container.boot()
    lab.require("its endpoint", lambda: differs(lab.ready_endpoints(), names(lab.nodes)))
    lab.require("the mode", lambda: differs(lab.cluster.cli("policy", "mode", "enforce", check=False).returncode, 0))
    lab.cluster.apply([policy_manifest("default/deny", "isolated", ingress=[], egress=[])], "--wait=programmed")
    units = container.root / "etc/systemd/system"

    def write_unit(name, settings, declaration="Labels=app=isolated"):
        """The unit fails if its first connection does."""
        connect = f"/usr/bin/timeout 2 /bin/bash -c ': < /dev/tcp/{lab.nodes[0].ip[4]}/{BACKEND_PORT}'"
        service = f"[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart={connect}\n{settings}\n"
        install = "[Install]\nWantedBy=multi-user.target\n"
        (units / name).write_text(f"[Unit]\nAfter=network.target\n{service}{install}[X-Fairlead]\n{declaration}\n")
        container.systemctl("daemon-reload")

    def outcome(unit):
        status = container.systemctl("show", "--property=ExecMainStatus,ActiveState", unit, check=False).stdout
        return "connected" if "=active\n" in status else "dropped" if "=124\n" in status else status

    def expect_start(unit, expected):
        container.systemctl("start", unit, check=False)
        lab.expect(f"{unit} is {expected}", differs(outcome(unit), expected))

    write_unit("open.service", "User=games", "Labels=app=open")
    expect_start("open.service", "connected")
    write_unit("new.service", "User=news", f"Labels=app=isolated\nPort={DECLARED_PORT}")
    expect_start("new.service", "dropped")
    write_unit("template@.service", f"User=%i\n{WAIT}")
    expect_start("template@mail.service", "dropped")
    write_unit("dynamic.service", f"DynamicUser=yes\n{WAIT}")
    expect_start("dynamic.service", "dropped")

    container.systemctl("enable", "new.service", "open.service")
    (units / f"{UNIT}.d/late.conf").write_text("[Service]\nExecStartPre=/bin/sleep 100\n")
    mount_binary_late(container)
    container.systemctl("poweroff", check=False)
    container.nspawn.wait(120)
    node.host.run("nft", "flush", "ruleset")
    container.nspawn.start()
    lab.eventually(
        "at boot, the rules come before the agent",
        lambda: differs([outcome("open.service"), outcome("new.service")], ["connected", "dropped"]),
    )
    for port, expected in ((DECLARED_PORT, TimeoutError), (DECLARED_PORT + 1, ConnectionRefusedError)):
        with lab.client.socket(4, socket.SOCK_STREAM) as client:
            client.settimeout(1)
            try:
                error = client.connect((node.ip[4], port))
            except OSError as caught:
                error = type(caught)
        lab.expect(f"port {port} of the host, while the unit is stopped", differs(error, expected))
