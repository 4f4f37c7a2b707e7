"""Every page of a small cluster: what it shows, how it looks, and use by keyboard."""

import re
from pathlib import Path

from deploy.harness.case import differs
from deploy.harness.objects import workloads_directory
from deploy.test.ui import shop
from deploy.test.ui.appearance import inspect, save_top
from deploy.test.ui.browser import ENTER, TAB
from deploy.test.ui.lab import ADMINISTRATOR, scenario
from deploy.test.ui.page import SERVICE_ROWS, by_id, endpoint, service_row, state

STOREFRONT = "/services/shop/storefront"
MAX_TAB_STOPS = 60


@scenario("pages", "an empty cluster, then every page of a small one, in light and dark and by keyboard")
def pages(lab, page):
    lab.start_ui()
    empty_cluster(lab, page)
    shop.create(lab)
    healthy_overview(lab, page)
    service_page(lab, page)
    other_pages(lab, page)
    keyboard(lab, page)


def empty_cluster(lab, page):
    page.expect("the printed URL opens the overview", {state("live"): "", "#empty": "fairlead"})
    inspect(page, "overview-empty")
    page.open("/services")
    inspect(page, "services-empty")
    commands = page.run("return [...document.querySelectorAll('#empty pre')].map((block) => block.textContent)")
    lab.expect("an empty cluster shows commands", [] if commands else page.texts("main"))
    node = lab.nodes[0]
    backend = lab.start_web_server(node, 8080)
    # The hosts share the sandbox's /etc, so their agents read other directories.
    workloads = Path("/etc/fairlead/workloads.d")
    workloads.parent.mkdir(exist_ok=True)
    workloads.symlink_to(workloads_directory(node.host))
    node.host.shell("\n".join([f"export FAIRLEAD_CONFIG={ADMINISTRATOR}", 'sudo() { "$@"; }', *commands]))
    page.expect("the commands add a working Service", {service_row("default/web"): ["Healthy", "1/1"]}, ["#empty"])
    (workloads / "web.yaml").unlink()
    backend.kill()
    lab.cli("delete", "pod", f"web-{node.name}", "--grace-period=0", "--force", "--ignore-not-found")
    lab.cli("delete", "service", "web")
    page.expect("a deleted Service leaves the list", {"#empty": ""}, [service_row("default/web")])


def healthy_overview(lab, page):
    page.open("/")
    members = {by_id(f"member-{node.name}"): node.ip[4] for node in lab.nodes}
    page.expect("the overview lists the members", members, ["#empty", "#problems .badge.wrong"])
    for leader in lab.nodes[:2]:
        lab.move_leader(leader)
        lab.eventually(
            f"the overview shows that {leader.name} leads",
            lambda leader=leader: differs(
                [node.name for node in lab.nodes if "Leader" in str(page.texts(by_id(f"member-{node.name}")))],
                [leader.name],
            ),
        )
    inspect(page, "overview-healthy")


def service_page(lab, page):
    first, second, third = lab.nodes
    page.open(STOREFRONT)
    stored = lab.cluster.api("/api/v1/namespaces/shop/services/storefront")
    (announced,) = (c["message"] for c in stored["status"]["conditions"] if c["type"] == "AddressAnnounced")
    owner = re.search(r"node\d", announced)[0]
    addresses = [stored["spec"]["clusterIP"], str(stored["spec"]["ports"][0]["nodePort"]), shop.PUBLIC_ADDRESS]
    page.expect(
        "a Service shows its name, addresses, owner and endpoints by node",
        {
            "#health .badge": "Healthy",
            "#dns-name": "storefront.shop.svc.cluster.local",
            "#addresses": [*addresses, f"announced by {owner}", "successors: node"],
            **{f"#group-{node.name} {endpoint(node, 'storefront')} .badge": "Ready" for node in lab.nodes},
            endpoint(first, "storefront"): "weight 3",
            "#labels": ["tier", "frontend"],
            "#annotations": "web-team@example.com",
            "#programmed": [node.name for node in lab.nodes],
        },
    )

    lab.cli("patch", "service", "storefront", "-n", "shop", "-p", '{"spec": {"externalTrafficPolicy": "Local"}}')
    lab.cli("patch", "service", "storefront", "-n", "shop", "-p", '{"spec": {"externalTrafficPolicy": "Cluster"}}')
    lab.cli("annotate", "service", "storefront", "-n", "shop", "fairlead.io/slow-start=30s")
    page.expect(
        "the history shows each change as a diff",
        {"#history .revision": "admin", "#history .removed": "Local", "#history .added": ["Cluster", "slow-start"]},
    )

    lab.cli("drain", "pod", "storefront-old-node3", "-n", "shop", "--grace=1h")
    page.expect("a drained pod is shown", {f"{endpoint(third, 'storefront-old')} .badge": "Draining"})
    lab.backends["storefront-node2"].kill()
    dead = endpoint(second, "storefront")
    page.expect(
        "one dead backend degrades the Service",
        {"#health .badge": "Degraded", f"{dead} .badge": "Not ready", f"{dead} .probe": "refused"},
    )
    page.expect_findings("it has the findings of why", "#findings", lambda: lab.why("storefront"))
    inspect(page, "service")
    save_top(page, "readme", "#diagram")


def other_pages(lab, page):
    lab.backends["checkout-node1"].kill()
    page.open("/")
    page.expect("the overview names a failing Service", {"#problems": "checkout"})
    inspect(page, "overview")
    page.click('#problems a[href="/services/shop/checkout"]', "/services/shop/checkout")
    inspect(page, "service-failing")
    page.click('nav a[href="/services"]', "/services")
    inspect(page, "services")
    for name, path, shown in (
        ("service-headless", "/services/shop/postgres", {endpoint(lab.nodes[1], "postgres"): "Ready"}),
        ("service-external-name", "/services/shop/payments", {"main": "pay.example.com"}),
        ("service-kubernetes", "/services/default/kubernetes", {"#health .badge": "Healthy"}),
        ("services-no-match", "/services?q=nothing", {"main": "No Service"}),
        ("nodes", "/nodes", {by_id(f"node-{node.name}"): "nftables" for node in lab.nodes}),
        ("node", "/nodes/node2", {"#workloads": ["storefront-node2", "grafana-node2"]}),
    ):
        page.open(path)
        page.expect(f"{path} has its content", shown)
        inspect(page, name)
    page.expect_clean("on pages that exist")
    page.open("/services/default/web")
    page.expect(
        "a deleted Service keeps its history",
        {"#missing": "web", "#history .revision": ""},
        ["#diagram", "main .badge.ok"],
    )
    inspect(page, "service-missing")
    page.open("/nodes/node9")
    page.expect("a missing node is not healthy", {"main": "node9"}, ["main .badge.ok"])
    inspect(page, "node-missing")
    page.expect_clean("on missing objects", failed_requests="status of 404")


def keyboard(lab, page):
    def has_focus(selector):
        return page.run("return document.activeElement.matches(arguments[0])", selector)

    def expect_focus(name, selector):
        lab.expect(name, [] if has_focus(selector) else [page.run("return document.activeElement.outerHTML")])

    def tab_to(selector):
        for _ in range(MAX_TAB_STOPS):
            if has_focus(selector):
                break
            page.keys(TAB)
        expect_focus(f"Tab reaches {selector}", selector)
        outline = page.run("return getComputedStyle(document.activeElement).outlineStyle")
        lab.expect(f"the focus on {selector} is visible", ["it has no outline"] * (outline == "none"))

    page.open("/")
    page.keys(TAB)
    expect_focus("the first tab stop skips the navigation", "a.skip")
    page.keys(ENTER + TAB)
    expect_focus("the next one is in the content", "main *")

    page.open("/")
    tab_to('nav a[href="/services"]')
    page.follow("Enter follows a link", "/services", lambda: page.keys(ENTER))
    page.keys("/sto")
    page.expect_ids("/ starts a search", SERVICE_ROWS, ["service-shop/storefront"])
    lab.cluster.apply([shop.service("shop", "stock")])
    page.expect("a new Service joins the results", {service_row("shop/stock"): "Failing"})
    page.keys("re")
    page.expect_ids("typing continues after a live update", SERVICE_ROWS, ["service-shop/storefront"])
    lab.expect("the typed text is kept", differs(page.run("return document.activeElement.value"), "store"))

    link = f'#services a[href="{STOREFRONT}"]'
    tab_to(link)
    lab.cluster.apply([shop.service("shop", "store-locator")])
    both = ["service-shop/store-locator", "service-shop/storefront"]
    page.expect_ids("a row appears above the focused one", SERVICE_ROWS, both)
    expect_focus("the focus stays on its link", link)
    lab.cluster.apply([shop.service("shop", "store-locator", selector={"app": "postgres"})])
    page.expect_ids("the rows change places", SERVICE_ROWS, both[::-1])
    expect_focus("the focus moves with its row", link)
    page.follow("Enter opens the Service", STOREFRONT, lambda: page.keys(ENTER))

    page.open("/")
    tab_to("#checks summary")
    page.keys(ENTER)
    lab.cli("delete", "service", "stock", "-n", "shop")
    page.expect(
        "an opened section stays open after a live update",
        {"#checks li.finding": ""},
        ['#problems a[href="/services/shop/stock"]'],
    )
