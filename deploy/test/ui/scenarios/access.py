"""Who may see what: roles, Secrets, markup in the cluster's data, and the guards of the HTTP server."""

import base64
import http.server
import os
import signal
import threading
from urllib.parse import quote

from deploy.harness.case import differs
from deploy.harness.sandbox import BINARY, HOME
from deploy.harness.system import wait_for
from deploy.test.ui import shop
from deploy.test.ui.appearance import inspect
from deploy.test.ui.lab import ADMINISTRATOR, scenario
from deploy.test.ui.page import SERVICE_ROWS, endpoint, service_row, state
from deploy.test.ui.ui_process import URL, UiProcess

MARKUP = "'><img id=injected src=/injected onerror=window.injected=1><script>window.injected=1</script>&amp;"
QUOTED_MARKUP = f'"{MARKUP}'
SECRET = "correct-horse-battery-staple"
DEFAULT_PORT = 7480


@scenario("access", "the token and other guards, opening a browser, markup, Secrets, and a viewer of one namespace")
def access(lab, page):
    shop.create(lab)
    ui = lab.start_ui()
    guards(lab, page, ui)
    opening_a_browser(lab)
    markup(lab, page)
    secrets(lab, page, ui)
    viewer(lab, page)


def missing(text, *parts):
    return [f"{part!r} is not in {text!r}" for part in parts if part not in text]


def guards(lab, page, ui):
    lab.eventually("the token leaves the address bar", lambda: differs(page.location(), "/"))
    lab.expect("scripts cannot read the cookie", differs(page.run("return document.cookie"), ""))
    attributes = ui.request(f"/?token={ui.token}").getheader("Set-Cookie")
    lab.expect("the cookie stays with the site", missing(attributes, "HttpOnly", "SameSite=Lax"))
    listening = lab.lan.run("ss", "-Hltn", f"sport = {ui.port}").stdout.splitlines()
    lab.expect("it listens on loopback", differs([line.split()[3] for line in listening], [f"127.0.0.1:{ui.port}"]))

    cookie = ui.cookie()
    wrong_token = ui.token[:-1] + ("1" if ui.token.endswith("0") else "0")
    cross_site = {"Sec-Fetch-Site": "cross-site"}
    requests = {
        "the cookie": (200, "", {"Cookie": cookie}),
        "the token": (200, f"?token={ui.token}", {}),
        "localhost": (200, "", {"Cookie": cookie, "Host": f"localhost:{ui.port}"}),
        "its own origin": (200, "", {"Cookie": cookie, "Origin": ui.origin}),
        "no token": (401, "", {}),
        "an empty token": (401, "?token=", {}),
        "a wrong token": (401, f"?token={wrong_token}", {}),
        "a part of the token": (401, f"?token={ui.token[:-1]}", {}),
        "a wrong cookie": (401, "", {"Cookie": f"{cookie.split('=')[0]}={wrong_token}"}),
        "another host": (403, "", {"Cookie": cookie, "Host": f"example.com:{ui.port}"}),
        "another host with the token": (403, f"?token={ui.token}", {"Host": f"localhost.example.com:{ui.port}"}),
        "another origin": (403, "", {"Cookie": cookie, "Origin": "http://example.com"}),
        "another port's origin": (403, "", {"Cookie": cookie, "Origin": "http://127.0.0.1:1"}),
        "an image on another site": (403, "", {"Cookie": cookie, **cross_site, "Sec-Fetch-Dest": "image"}),
        "a link on another site": (200, "", {"Cookie": cookie, **cross_site, "Sec-Fetch-Dest": "document"}),
        "an opaque origin": (403, "", {"Cookie": cookie, "Origin": "null"}),
        **{method: (405, "", {"Cookie": cookie, "method": method}) for method in ("POST", "PUT", "PATCH", "DELETE")},
    }
    for name, (status, query, options) in requests.items():
        for path in ("/services", "/live/services"):
            response = ui.request(path + query, **options)
            outcome = (response.status, "storefront" in response.text)
            lab.expect(
                f"{path} with {name}: {status}", differs(outcome, (status, status == 200)) + lax_policy(response)
            )
    for path, status in (("/assets/ui.js", 200), ("/assets/ui.css", 200), ("/assets/nothing", 404), ("/nothing", 404)):
        response = ui.request(path, Cookie=cookie)
        lab.expect(f"{path}: {status}", differs(response.status, status) + lax_policy(response))


def lax_policy(response):
    policy = response.getheader("Content-Security-Policy", "")
    loopholes = [f"the policy allows {word}" for word in ("unsafe-", "*", "http") if word in policy]
    return missing(policy, "default-src 'none'", "frame-ancestors 'none'") + loopholes


def opening_a_browser(lab):
    program, opened = HOME / "xdg-open", HOME / "opened"
    program.write_text(f'#!/bin/sh\necho "$@" >> {opened}\n')
    program.chmod(0o755)
    opened.touch()
    command = ("--config", ADMINISTRATOR, "ui")

    quiet = UiProcess(*command, "--no-open", BROWSER=program)
    lab.expect("it has a default port", differs(quiet.port, DEFAULT_PORT))
    busy = lab.lan.run(BINARY, *command, "--no-open", f"--port={quiet.port}", check=False)
    lab.expect("a busy --port is an error", differs(busy.returncode, 1) + missing(busy.stderr, str(quiet.port)))

    ui = UiProcess(*command, BROWSER=program)
    wait_for("the browser", opened.read_text)
    given = URL.match(opened.read_text())
    lab.expect("only the process without --no-open opens a browser", differs(given["origin"], ui.origin))
    lab.expect("tokens differ", differs(len({quiet.token, ui.token, given["token"]}), 3))
    statuses = [ui.request(f"/?token={given['token']}").status for _ in range(2)]
    lab.expect("the token on the browser's command line works once", differs(statuses, [200, 401]))
    lab.expect("another process's cookie is refused", differs(ui.request("/", Cookie=quiet.cookie()).status, 401))

    alone = UiProcess(*command, BROWSER=HOME / "missing")
    lab.eventually("a missing browser gives a hint", lambda: missing(alone.stderr.read_text(), "browser"))
    lab.expect("it serves without a browser", differs(alone.request(f"/?token={alone.token}").status, 200))
    for process in (quiet, ui, alone):
        outcome = (process.stop(signal.SIGINT), process.stdout.read_text())
        lab.expect("it prints only the URL, and exits with 0", differs(outcome, (0, f"{process.url}\n")))
    lab.expect("one browser was opened", differs(opened.read_text(), given[0]))

    by_default = UiProcess(*command, BROWSER="", PATH=f"{HOME}:{os.environ['PATH']}")
    lab.eventually("without $BROWSER it runs xdg-open", lambda: differs(len(opened.read_text().splitlines()), 2))
    by_default.stop(signal.SIGINT)


class InvalidRedirect(http.server.BaseHTTPRequestHandler):
    """A probe's output quotes a Location header that is not a URL."""

    def do_GET(self):
        self.send_response(http.HTTPStatus.FOUND)
        self.send_header("Location", f"http://[{MARKUP}")
        self.end_headers()

    def log_message(self, *_):
        pass


def markup(lab, page):
    def expect_text(name, shown):
        """Checks the open page, which got the markup in a live update, and then the same page as it is first served."""
        for how in ("live", "loaded"):
            page.expect(f"markup in {name} is text ({how})", shown, ["#injected", "main script"])
            lab.expect(f"markup in {name} does not run ({how})", differs(page.run("return window.injected"), None))
            page.open(page.location())

    node, path = lab.nodes[1], "/services/shop/checkout"
    page.open(path)
    # A line break must not end a server-sent event.
    lab.cli("annotate", "service", "checkout", "-n", "shop", f"note={QUOTED_MARKUP}\r\n\r\ndata: {MARKUP}\rend")
    expect_text("an annotation", {"#annotations": [QUOTED_MARKUP, f"data: {MARKUP} end"], "#history": MARKUP})

    with node.host.entered():
        server = http.server.ThreadingHTTPServer((node.ip[4], 8099), InvalidRedirect)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    lab.add_workload(node, "shop", "checkout", server.server_port)
    expect_text("probe output", {f"{endpoint(node, 'checkout')} .probe": MARKUP, "#findings": MARKUP})
    inspect(page, "service-markup")
    page.open(f"/nodes/{node.name}")
    expect_text("a workload's status", {"#workloads": MARKUP})

    page.open("/services")
    page.keys(f"/{QUOTED_MARKUP}")
    search = "return new URLSearchParams(location.search).get('q')"
    lab.eventually("the search is in the link", lambda: differs(page.run(search), QUOTED_MARKUP))
    page.expect_ids("it matches nothing", SERVICE_ROWS, [])
    expect_text("a search", {})
    typed = page.run("return document.querySelector('#search').value")
    lab.expect("the search field has the text", differs(typed, QUOTED_MARKUP))
    page.expect_clean("with markup")
    name = quote(QUOTED_MARKUP, safe="")
    for path in (f"/services/shop/{name}", f"/nodes/{name}", f"/services?namespace={name}&type={name}"):
        page.browser.open(page.origin + path)
        lab.expect(f"markup in the link {path[:20]} is text", page.ids("#injected, main script"))
    page.expect_clean("with markup in links", failed_requests="status of 40[04]")

    # This also shows that a violation does not go unnoticed elsewhere.
    page.open("/")
    page.run("document.body.setAttribute('style', 'display: none')")
    lab.eventually("the browser enforces the policy", lambda: missing(str(page.browser.console()), "CSP violation"))
    page.expect("an inline style has no effect", {"h1": "Overview"})


def secrets(lab, page, ui):
    # It has a Service's name, so that a look-up by name alone would find it.
    metadata = {"name": "checkout", "namespace": "shop", "labels": {"app": "checkout"}}
    lab.cluster.apply([{"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {"key": SECRET}}])
    values = (SECRET, base64.b64encode(SECRET.encode()).decode())
    cookie = ui.cookie()
    paths = ["/", "/services", "/nodes", *(f"/nodes/{node.name}" for node in lab.nodes)]
    for path in paths + [f"/services/{name}" for name in shop.SERVICES]:
        page.open(path)
        text = page.html() + ui.request(path, Cookie=cookie).text
        lab.expect(f"{path} shows no Secret", [value for value in values if value in text])
    for path in ("/secrets/shop/checkout", "/api/v1/namespaces/shop/secrets/checkout"):
        lab.expect(f"{path} is not served", differs(ui.request(path, Cookie=cookie).status, 404))


def viewer(lab, page):
    def expect_hidden(name, *words):
        lab.eventually(name, lambda: [f"the page contains {word}" for word in words if word in page.html()])

    config = lab.create_viewer("alice", "shop")
    lab.start_ui("-n", "shop", config=config)
    page.expect("a viewer learns why members are missing", {state("live"): "", "#restricted": ""}, ["#members tr[id]"])
    inspect(page, "viewer-overview")
    for path in ("/", "/nodes", "/nodes/node2", "/services?namespace=monitoring", "/services"):
        page.open(path)
        expect_hidden(f"{path} shows nothing of another namespace", "grafana", "prometheus")
    own = sorted(f"service-{name}" for name in shop.SERVICES if name.startswith("shop/"))
    lab.eventually("the viewer sees one namespace", lambda: differs(sorted(page.ids(SERVICE_ROWS)), own))
    inspect(page, "viewer-services")

    grafana = lab.cluster.api("/api/v1/namespaces/monitoring/services/grafana")["spec"]["clusterIP"]
    page.open("/services/monitoring/grafana")
    page.expect("another namespace's Service is forbidden", {"#forbidden": ""}, ["#diagram", "#history"])
    expect_hidden("none of its data is sent", grafana, "grafana-node2")
    inspect(page, "viewer-forbidden")
    lab.cli("auth", "bind", "user:alice", "--role", "viewer", "-n", "monitoring")
    page.expect("a new role takes effect", {"#addresses": grafana}, ["#forbidden"])
    page.open("/services?namespace=monitoring")
    page.expect("the second namespace can be listed", {service_row("monitoring/grafana"): "Not checked"})

    card = endpoint(lab.nodes[1], "postgres")
    page.open("/services/shop/postgres")
    lab.backends["postgres-node2"].kill()
    page.expect("the viewer sees the cause of a failure", {"#health .badge": "Failing", f"{card} .probe": "refused"})
    page.expect_findings("the viewer has the findings of why", "#findings", lambda: lab.why("postgres", config))
    inspect(page, "viewer-service")

    lab.cli("auth", "unbind", "user:alice", "-n", "shop")
    page.expect("a removed role takes the data away", {"#forbidden": ""}, ["#diagram", "#history"])
    expect_hidden("nothing of it stays in the page", "postgres-node2")
    page.open("/services")
    expect_hidden("nothing of it stays in the list", "storefront")

    page.open("/services/monitoring/grafana")
    lab.cli("cert", "revoke", "user:alice")
    page.expect("a revoked certificate is obvious", {state("denied"): "", "#banner": "credentials"}, [".badge.ok"])
    expect_hidden("it takes the data away", grafana)
    inspect(page, "viewer-denied")
    page.expect_clean("as a viewer", failed_requests="status of 403")
