"""Lost servers, a lost quorum and a lost `fairlead ui` process. Old data must never look healthy."""

import itertools
import signal

from deploy.harness.case import differs
from deploy.harness.sandbox import BINARY
from deploy.test.ui import shop
from deploy.test.ui.appearance import inspect
from deploy.test.ui.lab import ADMINISTRATOR, scenario
from deploy.test.ui.page import by_id, state

STOREFRONT = "/services/shop/storefront"
PAGES = ("/", "/services", "/nodes", "/nodes/node1", STOREFRONT)
_changes = itertools.count()


@scenario("outages", "the server in use, the quorum and the `fairlead ui` process die or freeze")
def outages(lab, page):
    shop.create(lab)
    killed_server(lab, page)
    killed_quorum(lab, page)
    frozen_quorum(lab, page)
    ui = frozen_server(lab, page)
    lost_process(lab, page, ui)
    start_during_outage(lab, page)


def open_through(lab, page, node):
    """Starts a process that knows only the server of `node`, and so must learn of the others."""
    lab.cluster.wait_until_ready()
    ui = lab.start_ui("--server", f"{node.ip[4]}:7400")
    page.open(STOREFRONT)
    return ui


def expect_live(lab, page, name):
    """Requires that the open Service is healthy, and that a new change reaches it."""
    label = f"change-{next(_changes)}"
    command = ("label", "service", "storefront", "-n", "shop", "--overwrite", f"release={label}")
    lab.require("a write", lambda: lab.cli(*command) and [])
    page.expect(name, {state("live"): "", "#labels": label, "#diagram .badge.ok": "Ready"}, [".badge.unknown"])
    lab.expect(f"{name}: no banner", [text for text in page.texts("#banner") if text])


def expect_outage(page, name, connection, banner):
    page.expect(name, {state(connection): "", "#banner[role=alert]": banner}, [".badge.ok"])


def killed_server(lab, page):
    used = lab.nodes[0]
    open_through(lab, page, used)
    used.server.kill()
    expect_live(lab, page, "the page continues with another server")
    page.open("/")
    member = by_id(f"member-{used.name}")
    page.expect("the overview shows the dead member", {"#problems": used.name, member: ""}, [f"{member} .badge.ok"])
    inspect(page, "overview-member-down")
    page.open(STOREFRONT)


def killed_quorum(lab, page):
    _, second, third = lab.nodes
    second.server.kill()
    expect_outage(page, "a lost quorum is obvious", "no-quorum", "No quorum")
    inspect(page, "service-no-quorum")
    for path in PAGES:
        page.open(path, "no-quorum")
        expect_outage(page, f"{path} shows nothing as healthy without a quorum", "no-quorum", "No quorum")
        if path == "/":
            inspect(page, "overview-no-quorum")
    third.server.kill()
    expect_outage(page, "it is obvious that no server answers", "disconnected", "No connection to the servers")
    inspect(page, "service-disconnected")
    for node in lab.nodes:
        node.server.start()
    expect_live(lab, page, "the page recovers with the servers")


def frozen_quorum(lab, page):
    """Frozen servers keep their connections open, so no error tells the process of them."""
    leader, *frozen = lab.nodes
    lab.move_leader(leader)
    open_through(lab, page, leader)
    for node in frozen:
        node.server.freeze()
    expect_outage(page, "a leader without followers is no quorum", "no-quorum", "No quorum")
    for node in frozen:
        node.server.resume()
    expect_live(lab, page, "the page recovers when the servers continue")


def frozen_server(lab, page):
    used = lab.nodes[0]
    ui = open_through(lab, page, used)
    used.server.freeze()
    expect_live(lab, page, "the page leaves a frozen server")
    used.server.resume()
    page.expect_clean("during outages of the servers")
    return ui


def lost_process(lab, page, ui):
    lost = "Lost the connection to fairlead ui"
    ui.process.freeze()
    expect_outage(page, "a frozen process is obvious", "stopped", lost)
    ui.process.resume()
    expect_live(lab, page, "the page recovers when the process continues")
    lab.expect("SIGTERM ends the process while a page is open", differs(ui.stop(signal.SIGTERM), 0))
    expect_outage(page, "a stopped process is obvious", "stopped", lost)
    inspect(page, "service-stopped")
    page.browser.open("data:,")
    page.expect_clean("after the process stopped", failed_requests="/live/.*net::ERR_")


def start_during_outage(lab, page):
    survivor, *others = lab.nodes
    for node in others:
        node.server.kill()
    ui = lab.start_ui()
    expect_outage(page, "the process starts without a quorum", "no-quorum", "No quorum")
    page.expect("unknown data is not an empty cluster", {}, ["#empty"])
    inspect(page, "overview-started-without-quorum")
    page.open(STOREFRONT, "no-quorum")
    others[0].server.start()
    expect_live(lab, page, "its page fills when the quorum returns")

    page.browser.open("data:,")
    lab.expect("SIGINT ends the process", differs(ui.stop(signal.SIGINT), 0))
    for node in (survivor, others[0]):
        node.server.kill()
    result = lab.lan.run(BINARY, "--config", ADMINISTRATOR, "ui", "--no-open", check=False)
    lab.expect("without a server, it fails and prints no URL", differs((result.returncode, result.stdout), (1, "")))
    lab.expect("the error names a server", [] if any(a in result.stderr for a in lab.cluster.grpc) else [result.stderr])
