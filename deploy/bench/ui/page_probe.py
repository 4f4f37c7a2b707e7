"""The time at which the browser shows an expected state, taken inside the page by probe.js."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from deploy.harness.system import Failure
from deploy.test.ui.browser import Browser, BrowserError

SCRIPT = Path(__file__).with_name("probe.js")
WAIT_SECONDS = 60


@dataclass(frozen=True)
class Expectation:
    """Exactly `count` elements match the selector and have text that matches the regular expression."""

    selector: str
    pattern: str = ""
    count: int = 1


LIVE = Expectation("#connection[data-state=live]")


class Probe:
    def __init__(self, browser: Browser) -> None:
        self.browser = browser
        self._expected: list[dict[str, object]] = []
        self._on_load: str | None = None
        browser.command("timeouts", script=1000 * WAIT_SECONDS)
        browser.run_on_every_page(SCRIPT.read_text())

    def expect_on_load(self, expectations: Sequence[Expectation]) -> None:
        """Leaves the current page, and starts to wait for the expectations in the next one."""
        if self._on_load:
            self.browser.devtools("Page.removeScriptToEvaluateOnNewDocument", identifier=self._on_load)
        self.browser.open("about:blank")
        self._set(expectations)
        source = f"benchProbe.expect({json.dumps(self._expected)})"
        self._on_load = self.browser.devtools("Page.addScriptToEvaluateOnNewDocument", source=source)["identifier"]

    def expect_change(self, expectations: Sequence[Expectation]) -> None:
        self._set(expectations)
        if not self._unmet():
            raise Failure(f"the page shows a change before it is made: {self._expected}")
        self.browser.run("benchProbe.expect(arguments[0])", self._expected)

    def shown_at(self) -> float:
        """Waits for the expectations, and returns the wall clock time after the first frame that met them."""
        try:
            return float(self.browser.run("return benchProbe.shown")) / 1000
        except BrowserError as error:
            text = self.browser.run("return document.body.innerText")
            raise Failure(f"{error}\nThe page does not meet {self._unmet()}. It shows:\n{text[:1500]}") from error

    def check(self, expectations: Sequence[Expectation]) -> None:
        self._set(expectations)
        if unmet := self._unmet():
            raise Failure(f"the page does not meet {unmet}")

    def _set(self, expectations: Sequence[Expectation]) -> None:
        self._expected = [asdict(expectation) for expectation in (LIVE, *expectations)]

    def _unmet(self) -> list[object]:
        return list(self.browser.run("return benchProbe.unmet(arguments[0])", self._expected))
