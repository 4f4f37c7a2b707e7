"""Makes a node distant."""

from deploy.harness.namespaces import WORK
from deploy.harness.process import Process
from deploy.harness.system import wait_for


def add_delay_line(lab, node, milliseconds):
    """Returns a bridge whose frames reach the switch, and come from it, after a delay. It needs no netem."""
    bridge, near, far = (f"{node.name}-{part}" for part in ("delay", "near", "far"))
    lab.lan.configure(
        f"link add {bridge} up type bridge mcast_snooping 0",
        *(f"tuntap add {tap} mode tap" for tap in (near, far)),
        f"link set {near} master {bridge} up",
        f"link set {far} master br0 up",
    )
    hub = WORK / bridge
    # Both programs exit at the end of their standard input.
    Process(f"hub-{node.name}", "sh", "-c", f"sleep infinity | vde_switch --hub --tap {near} --sock {hub}").start()
    wait_for("the hub", (hub / "ctl").exists)
    Process(
        f"wire-{node.name}", "sh", "-c", f"sleep infinity | wirefilter -v {hub}:tap://{far} -d {milliseconds}"
    ).start()
    wait_for("the wire", lambda: "LOWER_UP" in lab.lan.run("ip", "link", "show", far).stdout)
    return bridge
