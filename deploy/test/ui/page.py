"""The browser's tab, and checks of what it shows."""

import re

from deploy.harness.case import differs

# Runs before the page's own script, and turns what must not happen even briefly into console errors.
_MONITOR = """
document.addEventListener("securitypolicyviolation", (event) =>
  console.error(`CSP violation: ${event.violatedDirective} ${event.blockedURI}`));
new MutationObserver(() => {
  const state = document.getElementById("connection")?.dataset.state;
  const badge = document.querySelector(".badge.ok");
  if (state && state !== "live" && badge) console.error(`shown as good while ${state}: ${badge.textContent}`);
}).observe(document, { subtree: true, childList: true, attributes: true });
"""
_VISIBLE_TEXTS = """
return [...document.querySelectorAll(arguments[0])].filter((e) => e.checkVisibility()).map((e) => e.innerText);
"""
_FINDINGS = """
const texts = (item, selector) => [...item.querySelectorAll(selector)].map((element) => element.textContent);
// A note on unavailable backends looks like a warning.
const level = (badge) => (badge.textContent === "Partial" ? "note" : badge.className.replace("badge ", ""));
return [...document.querySelectorAll(`${arguments[0]} li.finding`)].map((item) => ({
  level: level(item.querySelector(".badge")),
  text: texts(item, ".text")[0],
  details: texts(item, ".details li"),
  hint: texts(item, ".hint, .details li").join(" "),
}));
"""
# Such as a round trip or the age of an ejection, which change between two readings.
_DURATION = re.compile(r"\b[\d.]+ ?m?s\b")

SERVICE_ROWS, NODE_ROWS = '#services tr[id^="service-"]', '#nodes tr[id^="node-"]'


def by_id(name):
    """Returns a selector for an id that may contain dots and slashes."""
    return f'[id="{name}"]'


def service_row(name):
    return by_id(f"service-{name}")


def endpoint(node, workload):
    return by_id(f"endpoint-{node.ip[4]}-{workload}-{node.name}")


def state(name):
    return f'#connection[data-state="{name}"]'


class Page:
    def __init__(self, lab, browser):
        self.lab, self.browser = lab, browser
        self.run, self.keys = browser.run, browser.keys
        self.origin = None
        self._origins = set()
        browser.run_on_every_page(_MONITOR)

    # Navigation

    def log_in(self, ui):
        self.origin = ui.origin
        self._origins.add(ui.origin)
        self.browser.open(ui.url)
        self._mark()

    def open(self, path, connection="live"):
        self.browser.open(self.origin + path)
        self._mark()
        self.lab.require(f"{path} to be {connection}", lambda: self.problems({state(connection): ""}))

    def follow(self, name, path, action):
        """Requires that `action` leads to the page at `path`."""
        action()
        self.lab.require(name, lambda: differs(self.location(), path))
        self._mark()
        self.expect(name, {state("live"): ""})

    def click(self, selector, path):
        self.follow(f"{selector} leads to {path}", path, lambda: self.browser.click(selector))

    # Observations

    def location(self):
        return self.run("return location.pathname + location.search")

    def texts(self, selector):
        """Returns the text of each visible element."""
        return [" ".join(text.split()) for text in self.run(_VISIBLE_TEXTS, selector)]

    def ids(self, selector):
        return self.run("return [...document.querySelectorAll(arguments[0])].map((element) => element.id)", selector)

    def html(self):
        return self.run("return document.documentElement.outerHTML")

    def problems(self, shown, absent=()):
        """`shown` is {selector: text or list of texts that its visible elements contain}. `absent` has selectors."""
        found = [] if self.run("return window.openedByTest") else ["the page was reloaded"]
        for selector, wanted in shown.items():
            texts = self.texts(selector)
            missing = [
                text for text in ([wanted] if isinstance(wanted, str) else wanted) if text not in " ".join(texts)
            ]
            if not texts:
                found.append(f"nothing visible matches {selector}")
            elif missing:
                found.append(f"{selector} lacks {missing}: {texts}")
        found += [f"{selector} exists: {self.texts(selector)}" for selector in absent if self.ids(selector)]
        return found and [*found, f"at {self.location()}: {self.texts('#connection, #banner')}"]

    # Checks

    def expect(self, name, shown, absent=(), seconds=None):
        """Waits until the page, without being reloaded, has no `problems`."""
        return self.lab.eventually(name, lambda: self.problems(shown, absent), seconds)

    def expect_ids(self, name, selector, ids):
        return self.lab.eventually(name, lambda: self.problems({}) + differs(self.ids(selector), ids))

    def expect_findings(self, name, selector, findings):
        """Waits until the list at `selector` has exactly the command's findings, which `findings` returns."""

        def lines(items):
            """Returns {finding: hint}. The page shows a hint's backticks as formatting."""
            return {
                _DURATION.sub("", f"[{item['level']}] {item['text']} {item['details']}"): item["hint"].replace("`", "")
                for item in items
            }

        def problems():
            printed, shown = lines(findings()), lines(self.run(_FINDINGS, selector))
            return [
                *([] if printed else ["the command has no findings"]),
                *(f"only printed: {line}" for line in printed if line not in shown),
                *(f"only shown: {line}" for line in shown if line not in printed),
                *(f"hint not shown: {hint}" for line, hint in printed.items() if hint not in shown.get(line, hint)),
                *self.problems({}),
            ]

        return self.lab.eventually(name, problems)

    def expect_clean(self, when, failed_requests=None):
        """Checks the console and the requests since the last call. `failed_requests` matches the expected failures."""

        def is_expected(entry):
            return failed_requests and entry["source"] == "network" and re.search(failed_requests, entry["message"])

        errors = [e for e in self.browser.console() if e["level"] in ("WARNING", "SEVERE") and not is_expected(e)]
        self.lab.expect(f"{when}: no console error or CSP violation", [entry["message"] for entry in errors])
        # chromedriver starts with a page at "data:,".
        own = ("data:,", *(f"{origin}/" for origin in self._origins))
        foreign = [url for url in self.browser.requests() if not url.startswith(own)]
        self.lab.expect(f"{when}: no request to another origin", foreign)

    def _mark(self):
        self.run("window.openedByTest = true")
