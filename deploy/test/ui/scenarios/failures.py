"""Backends and nodes that fail while a page is open."""

import socket

from deploy.test.ui import shop
from deploy.test.ui.appearance import inspect
from deploy.test.ui.lab import scenario
from deploy.test.ui.page import NODE_ROWS, by_id, endpoint, service_row

# The other sections of `check` are on the nodes' pages.
SERVER_SECTIONS = "(?!node |traffic|endpoints).*"
LAG_COLUMN = ":nth-child(5)"


@scenario("failures", "a killed backend, an ejection, dropped packets, drift, a host condition, and failing nodes")
def failures(lab, page):
    shop.create(lab)
    lab.start_ui()
    killed_backend(lab, page)
    hosts_without_cluster_dns(lab, page)
    ejection(lab, page)
    unknown_fault(lab, page)
    drift(lab, page)
    host_condition(lab, page)
    lagging_node(lab, page)
    stopped_agent(lab, page)
    dead_host(lab, page)


def expect_why(lab, page, name, service):
    page.expect_findings(f"{name}: the findings of why", "#findings", lambda: lab.why(service))


def killed_backend(lab, page):
    node, backend = lab.nodes[0], lab.backends["checkout-node1"]
    card = endpoint(node, "checkout")
    healthy = {"#health .badge.ok": "Healthy", f"{card} .badge.ok": "Ready"}
    page.open("/services/shop/checkout")
    page.expect("the Service is healthy", healthy)
    expect_why(lab, page, "healthy", "checkout")

    backend.kill()
    page.expect(
        "a killed backend shows its probe's output",
        {
            "#health .badge.wrong": "Failing",
            f"{card} .badge": "Not ready",
            f"{card} .probe": ["Readiness probe failed", f"{node.ip[4]}:{shop.CHECKOUT_PORT}", "refused"],
            "#findings": "none is ready",
        },
    )
    expect_why(lab, page, "failing", "checkout")
    backend.start()
    page.expect("the restarted backend is ready", healthy, ["#findings .badge.wrong"])
    expect_why(lab, page, "recovered", "checkout")

    page.open("/")
    backend.kill()
    page.expect("the overview shows the Service and the cause", {"#problems": ["checkout", "none is ready"]})
    page.expect_findings("the overview has the findings of check", "#checks", lambda: lab.check(SERVER_SECTIONS))
    page.follow("Back returns to the Service", "/services/shop/checkout", lambda: page.browser.command("back"))
    page.expect("it does not show its earlier state", {"#health .badge": "Failing"})
    page.open("/")
    backend.start()
    page.expect("the problem leaves the overview", {}, ['#problems a[href="/services/shop/checkout"]'])


def hosts_without_cluster_dns(lab, page):
    lab.case.set_resolvers("127.0.0.1")
    page.open("/services/shop/postgres")
    page.expect("a host's resolver is examined", {"#findings": "fairlead dns install"})
    (health,) = page.texts("#health .badge")
    page.open("/services")
    page.expect("the list agrees with the page about DNS", {f"{service_row('shop/postgres')} .badge": health})
    lab.use_cluster_dns()


def ejection(lab, page):
    client, _, victim = lab.nodes
    address = lab.cluster.api("/api/v1/namespaces/shop/services/cache")["spec"]["clusterIP"]
    card = endpoint(victim, "cache")

    def problems():
        # The agent learns of a dead backend from connections that fail.
        for _ in range(10):
            with client.host.socket(4, socket.SOCK_STREAM) as connection:
                connection.settimeout(2)
                connection.connect_ex((address, shop.CACHE_PORT))
        return page.problems({f"{card} .badge": "Ejected", card: client.name, "#health .badge": "Degraded"})

    page.open("/services/shop/cache")
    lab.backends["cache-node3"].kill()
    lab.eventually("an ejected endpoint is shown with the node that ejected it", problems)
    expect_why(lab, page, "ejected", "cache")
    inspect(page, "service-ejected")
    page.open("/services")
    page.expect("the list agrees with the Service's page", {f"{service_row('shop/cache')} .badge": "Degraded"})
    page.open("/services/shop/cache")
    lab.backends["cache-node3"].start()
    page.expect("the endpoint is readmitted", {f"{card} .badge.ok": "Ready", "#health .badge": "Healthy"})


def unknown_fault(lab, page):
    """Drops a NodePort where no host condition looks, so that only test connections notice."""
    node = lab.nodes[0]
    port = lab.cluster.api("/api/v1/namespaces/monitoring/services/grafana")["spec"]["ports"][0]["nodePort"]
    chain = f"chain in {{ type filter hook ingress device eth0 priority 0; tcp dport {port} drop; }}"
    page.open("/services/monitoring/grafana")
    page.expect("test connections pass", {"#health .badge": "Healthy", "#findings": "test connections passed"})
    node.host.run("nft", f"table netdev fault {{ {chain}; }}")
    failure = f"test connections through node {node.name} fail"
    page.expect("dropped packets degrade the Service", {"#health .badge": "Degraded", "#findings": failure})
    page.open("/")
    page.expect("the overview shows them", {"#problems": [node.name, "grafana"], "#traffic": failure})
    node.host.run("nft", "delete table netdev fault")
    page.expect("the overview recovers", {"#traffic": "test connections passed"}, ["#problems .badge.wrong"])


def drift(lab, page):
    node = lab.nodes[1]
    page.open(f"/nodes/{node.name}")
    page.expect(
        "a node shows its data plane, conditions and workloads",
        {
            "#health .badge.ok": "",
            "main": "nftables",
            "#conditions": ["ForwardingEnabled", "NodeAddressAssigned"],
            "#workloads": [pod for pod in lab.backends if pod.endswith(node.name)],
        },
    )
    node.host.run("nft", "flush", "table", "ip", "fairlead")
    page.expect("repaired drift is shown", {"#events": "DriftRepaired"}, seconds=lab.case.timeout)


def host_condition(lab, page):
    node = lab.nodes[1]
    row, address = by_id(f"node-{node.name}"), f"{node.ip[6]}/64"
    page.open("/nodes")
    node.host.configure(f"address delete {address} dev eth0")
    page.expect("the list shows a failed host condition", {f"{row} .badge.wrong": "", row: "NodeAddressAssigned"})
    page.expect_ids("that node comes first", NODE_ROWS, ["node-node2", "node-node1", "node-node3"])
    inspect(page, "nodes-host-condition")
    page.click(f"{row} a", f"/nodes/{node.name}")
    page.expect(
        "the node explains it", {"#health .badge.wrong": "", "#findings": node.ip[6], "#conditions": node.ip[6]}
    )
    page.expect_findings("the node has the findings of check", "#findings", lambda: lab.check(f"node {node.name}"))
    inspect(page, "node-host-condition")
    node.host.configure(f"address add {address} dev eth0")
    page.expect("the condition clears", {"#health .badge.ok": ""}, ["#findings .badge.wrong"])


def lagging_node(lab, page):
    def programmed():
        script = "return [...document.querySelectorAll('#programmed li:has(.badge.ok)')].map((e) => e.textContent)"
        return [node.name for node in lab.nodes if node.name in str(page.run(script))]

    def expect_programmed(name, nodes):
        lab.eventually(name, lambda: [] if programmed() == [node.name for node in nodes] else page.texts("#programmed"))

    frozen = lab.nodes[2]
    page.open("/services/shop/checkout")
    expect_programmed("every node has programmed the Service", lab.nodes)
    frozen.agent.freeze()
    lab.cli("patch", "service", "checkout", "-n", "shop", "-p", '{"spec": {"sessionAffinity": "ClientIP"}}')
    expect_programmed("a frozen agent has not programmed a change", lab.others(frozen))
    inspect(page, "service-lagging")
    page.open("/nodes")
    page.expect("the list of nodes shows the lag", {f"#node-{frozen.name} > {LAG_COLUMN}": "revision"})
    page.open("/services/shop/checkout")
    frozen.agent.resume()
    expect_programmed("it catches up", lab.nodes)


def stopped_agent(lab, page):
    node = lab.nodes[2]
    row = by_id(f"node-{node.name}")
    page.open("/nodes")
    page.expect("the node is healthy", {row: ["nftables", "none none", "4/4 ready"], f"{row} .badge.ok": "Healthy"})
    node.agent.stop()
    page.expect("a node whose agent stopped is not healthy", {f"{row} .badge:is(.warn, .wrong)": ""}, [f"{row} .ok"])
    page.expect("its last report does not count", {row: "?/4 ready"})
    inspect(page, "nodes-agent-stopped")
    page.open("/")
    page.expect("the overview names the node", {"#problems": node.name})
    page.open("/nodes")
    # A short lease lets the node be lost soon.
    node.agent.start("--renew-seconds=1", "--grace-seconds=8")
    page.expect("the node recovers with its agent", {f"{row} .badge.ok": "Healthy"})


def dead_host(lab, page):
    node = lab.nodes[2]
    card = endpoint(node, "storefront")
    page.open("/services/shop/storefront")
    lab.cut(node)
    page.expect("a dead host's endpoint is out of service", {f"{card} .badge.wrong": "", "#findings": node.name})
    page.expect("it is lost after the grace period", {f"{card} .badge": "Node lost"}, seconds=lab.case.timeout)
    inspect(page, "service-node-lost")
    lab.reconnect(node)
    page.expect("it returns with the host", {f"{card} .badge.ok": "Ready"})
