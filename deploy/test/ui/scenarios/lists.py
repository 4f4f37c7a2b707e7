"""Search, filters and paging, in the list of Services and in a large Service."""

from deploy.harness.case import differs
from deploy.test.ui import shop
from deploy.test.ui.appearance import inspect
from deploy.test.ui.browser import BACKSPACE
from deploy.test.ui.lab import scenario
from deploy.test.ui.page import NODE_ROWS, SERVICE_ROWS, by_id, service_row, state

PAGE_SIZE = 100
# More than one Endpoints object of Kubernetes holds.
POD_COUNT = 1_150
# More than the connections that a browser opens to one host.
TAB_COUNT = 8


@scenario("lists", "search, filters and paging, and a Service with more than 1,000 endpoints that changes")
def lists(lab, page):
    shop.create(lab)
    lab.start_ui()
    search_and_filters(lab, page)
    paging(lab, page)
    large_service(lab, page)
    many_tabs(lab, page)


def rows(*names):
    return [f"service-{name}" for name in names]


def search_and_filters(lab, page):
    page.open("/services")
    page.expect_ids("the list has every Service", SERVICE_ROWS, rows(*shop.SERVICES))
    lab.backends["prometheus-node3"].kill()
    lab.backends["storefront-node2"].kill()
    broken = ["monitoring/prometheus", "shop/storefront"]
    healthy = [name for name in shop.SERVICES if name not in broken]
    page.expect_ids("problems come first", SERVICE_ROWS, rows(*broken, *healthy))
    page.expect("a row names its problem", {service_row(broken[0]): ["Failing", "none is ready"]})

    page.keys("/graf")
    page.expect_ids("typing filters the list", SERVICE_ROWS, rows("monitoring/grafana"))
    lab.eventually("the link has the search", lambda: differs(page.location(), "/services?q=graf"))
    page.keys(BACKSPACE * 4)
    page.expect_ids("an empty search shows everything", SERVICE_ROWS, rows(*broken, *healthy))
    page.run("document.querySelector('select[name=type]').focus()")
    page.keys("N")
    page.expect_ids("choosing a type filters the list", SERVICE_ROWS, rows("monitoring/grafana"))
    lab.eventually("the link has the filter", lambda: differs(page.location(), "/services?type=NodePort"))

    cluster_ip = lab.cluster.api("/api/v1/namespaces/shop/services/cache")["spec"]["clusterIP"]
    for query, names in {
        "q=CHECK": ["shop/checkout"],
        "q=monitoring": ["monitoring/prometheus", "monitoring/grafana"],
        "q=team%3Dorders": ["shop/checkout"],
        f"q={shop.PUBLIC_ADDRESS}": ["shop/storefront"],
        f"q={cluster_ip}&namespace=shop": ["shop/cache"],
        "type=LoadBalancer": ["shop/storefront"],
        "health=failing": ["monitoring/prometheus"],
        "health=not+checked": ["shop/payments", "shop/postgres"],
        "health=degraded": ["shop/storefront"],
        "health=healthy&namespace=monitoring": ["monitoring/grafana"],
    }.items():
        page.open(f"/services?{query}")
        page.expect_ids(f"the link ?{query} selects its Services", SERVICE_ROWS, rows(*names))
    chosen = page.run("return ['health', 'namespace'].map((name) => document.getElementsByName(name)[0].value)")
    lab.expect("the controls show the link's filters", differs(chosen, ["healthy", "monitoring"]))
    page.open("/nodes?q=node2")
    page.expect_ids("nodes can be searched", NODE_ROWS, ["node-node2"])


def paging(lab, page):
    names = [f"tenant-{number:03}" for number in range(PAGE_SIZE + 20)]
    lab.cluster.apply([shop.namespace("tenants"), *(shop.service("tenants", name) for name in names)])
    ids = rows(*(f"tenants/{name}" for name in names))
    page.open("/services?namespace=tenants")
    page.expect_ids("the first page is full", SERVICE_ROWS, ids[:PAGE_SIZE])
    page.click(".pager a[rel=next]", "/services?namespace=tenants&page=2")
    page.expect_ids("the next page keeps the filter and has the rest", SERVICE_ROWS, ids[PAGE_SIZE:])
    page.expect("it is the last", {".pager": str(len(names))}, ["a[rel=next]"])
    inspect(page, "services-paged")
    page.keys("/tenant-007")
    page.expect_ids("a search covers all pages", SERVICE_ROWS, [ids[7]])
    for number in ("0", "-1", "99", "x", "9" * 30):
        page.open(f"/services?namespace=tenants&page={number}")
        page.expect(f"page={number} shows a page that exists", {SERVICE_ROWS: "tenant-"})
    page.open("/")
    inspect(page, "overview-many-problems")


def pod_address(number):
    return f"10.50.{number // 250}.{number % 250 + 1}"


def pod(number, ready=True):
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": f"worker-{number:04}", "namespace": "shop", "labels": {"app": "workers"}},
        "spec": {"containers": [{"name": "main", "image": "none", "ports": [{"name": "http", "containerPort": 80}]}]},
        "status": {"podIP": pod_address(number), "conditions": [{"type": "Ready", "status": str(ready)}]},
    }


def card(number):
    return f"endpoint-{pod_address(number)}-worker-{number:04}"


def large_service(lab, page):
    # Nothing listens at the pods' addresses.
    workers = shop.service("shop", "workers", annotations={"fairlead.io/outlier-ejection": "false"})
    # The Service comes last, so that the nodes program it once.
    lab.cluster.apply([*map(pod, range(POD_COUNT)), workers])
    path, last = "/services/shop/workers", POD_COUNT - 1
    page.open(path)
    page.expect("all pods are counted", {"#findings": f"{POD_COUNT} of {POD_COUNT} selected pods are ready"})
    seen = page.ids(".endpoint")
    lab.expect("one page of endpoints is shown", differs(len(seen), PAGE_SIZE))
    for number in range(2, POD_COUNT // PAGE_SIZE + 2):
        page.click(".pager a[rel=next]", f"{path}?page={number}")
        seen += page.ids(".endpoint")
    lab.expect("the pages have each endpoint once, by address", differs(seen, list(map(card, range(POD_COUNT)))))

    page.open(path)
    lab.cluster.api(f"/api/v1/namespaces/shop/pods/worker-{last}/status", pod(last, ready=False), "PUT")
    page.expect(
        "an endpoint that fails moves to the first page",
        {f"{by_id(card(last))} .badge": "Not ready", "#findings": f"{last} of {POD_COUNT} selected pods are ready"},
    )
    inspect(page, "service-large")
    lab.cli("delete", "pod", f"worker-{last}", "-n", "shop", "--grace-period=0", "--force")
    page.expect("a deleted pod leaves", {"#findings": f"{last} of {last} selected pods"}, [by_id(card(last))])
    page.expect("ready pods that accept no connection are not healthy", {"#health .badge": "Failing"})
    page.keys(f"/worker-{POD_COUNT}")
    page.expect_ids("no endpoint matches a future pod", ".endpoint", [])
    lab.cluster.apply([pod(POD_COUNT)])
    page.expect_ids("a new pod appears in the search", ".endpoint", [card(POD_COUNT)])
    page.expect_findings("it has the findings of why", "#findings", lambda: lab.why("workers"))


def many_tabs(lab, page):
    tabs = []
    for _ in range(TAB_COUNT):
        tabs.append(page.browser.command("window/new", type="tab")["handle"])
        page.browser.command("window", handle=tabs[-1])
        page.open("/services/shop/cache")
        page.run("""
            document.addEventListener("visibilitychange", () => {
              if (!document.hidden) window.goodOnReturn = document.querySelectorAll(".badge.ok").length;
            });""")
    lab.cli("label", "service", "cache", "-n", "shop", "changed=while-hidden")
    page.expect("the last of many tabs is live", {state("live"): "", "#labels": "while-hidden"})
    page.browser.command("window", handle=tabs[0])
    page.expect("a hidden tab catches up", {state("live"): "", "#labels": "while-hidden"})
    lab.expect("until then it shows nothing as healthy", differs(page.run("return window.goodOnReturn"), 0))
