"""The connections on a Service's page, and what a user with one namespace sees of them."""

import json
import re
import socket

from deploy.harness.case import differs
from deploy.harness.objects import policy_manifest
from deploy.harness.sandbox import BINARY
from deploy.test.ui import shop
from deploy.test.ui.appearance import inspect
from deploy.test.ui.lab import scenario

# The bottom of the plot, in its own units.
ZERO = 100


def connect(lab, node, namespace, service, count):
    spec = lab.cluster.api(f"/api/v1/namespaces/{namespace}/services/{service}")["spec"]
    for _ in range(count):
        with node.host.socket(4, socket.SOCK_STREAM) as connection:
            connection.settimeout(2)
            connection.connect_ex((spec["clusterIP"], spec["ports"][0]["port"]))


def line_problems(page, line):
    """Checks that a line of the plot starts at zero and has risen since."""
    path = page.run(f"return document.getElementById('plot-{line}')?.getAttribute('d') ?? ''")
    heights = [ZERO - float(y) for y in re.findall(r"[ML][\d.]+ ([\d.]+)", path)]
    return [] if heights and heights[0] == 0 and max(heights) > 0 else [f"the line is {path!r}"]


@scenario("traffic", "the plot, the endpoints' shares and the callers, for a user with one namespace")
def traffic(lab, page):
    shop.create(lab)
    first, second, _ = lab.nodes
    viewer = lab.create_viewer("anna", "shop")
    lab.start_ui("-n", "shop", config=viewer)
    page.open("/services/shop/checkout")
    page.expect("an idle Service", {"#connections": "No client has connected", "#rates": "0 connections/s"})

    connect(lab, first, "shop", "checkout", 3)
    connect(lab, second, "shop", "checkout", 9)
    connect(lab, second, "monitoring", "prometheus", 2)
    shown = {
        "#endpoint-shares": f"{first.ip[4]}:{shop.CHECKOUT_PORT} checkout-node1 80/TCP 100% 12 0 0",
        "#callers": ["node node2 node2 75% 9 0 0", "node node1 node1 25% 3 0 0"],
        "#findings": "real clients made 12 connections",
    }
    page.expect("the endpoint and the callers", shown)
    lab.eventually("the plot shows the connections", lambda: line_problems(page, "connections"))

    def top(*arguments):
        return lab.lan.run(BINARY, "--config", viewer, "top", "--once", "--window=1m", *arguments, check=False)

    services = {port["service"] for port in json.loads(top("-o", "json").stdout)["ports"]}
    lab.expect("top shows only the user's namespace", differs(services, {"checkout"}))
    for arguments in (("-n", "monitoring"), ("service", "monitoring/prometheus")):
        denied = top(*arguments)
        lab.expect(f"top {arguments} is forbidden", [] if "Forbidden" in denied.output else [denied.output])
    lab.expect_output("an administrator sees both", ["checkout", "prometheus"], "top", "--once", "--window=1m")

    lab.cli("policy", "mode", "audit")
    lab.cluster.apply([policy_manifest("shop/deny", ingress=[])], "--wait=programmed")
    connect(lab, second, "shop", "checkout", 2)
    denial = f"root on node2 pod shop/checkout-node1 {shop.CHECKOUT_PORT}/TCP ingress would drop 2"
    page.expect("what a policy would drop", {"#denials": denial})

    lab.backends["checkout-node1"].kill()
    page.expect("the backend is not ready", {"#health .badge": "Failing"})
    lab.cli("wait", "service/checkout", "-n", "shop", "--for=programmed")
    connect(lab, second, "shop", "checkout", 5)
    page.expect("failures", {"#endpoint-shares": "no endpoint", "#findings": "real clients are failing"})
    lab.eventually("the plot shows the failures", lambda: line_problems(page, "failures"))
    inspect(page, "service-traffic")

    second.agent.freeze()
    page.expect("a node that does not answer is named", {"#connections .uncounted": "node2"})
    second.agent.resume()
