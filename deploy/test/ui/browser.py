"""Headless Chromium, driven through chromedriver with the few WebDriver commands that tests and benchmarks need."""

import base64
import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any, Literal, Self

# WebDriver's code points for keys that have no character.
BACKSPACE, TAB, ENTER, ESCAPE, ARROW_DOWN = "\ue003", "\ue004", "\ue007", "\ue00c", "\ue015"
COMMAND_SECONDS = 120

_FLAGS = (
    "--headless",
    "--disable-gpu",
    "--hide-scrollbars",
    "--no-first-run",
    # These keep the browser's own traffic off the network.
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-quic",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
)


class BrowserError(Exception):
    """The browser did not start, or a command failed."""


class Browser:
    """One tab with an empty profile. Use it in a `with` statement, or call `start` and `stop`.

    Every call must be made in the network namespace in which the browser was started. `record_requests` enables
    `requests`, and slows the browser down.
    """

    def __init__(self, width: int = 1280, height: int = 800, record_requests: bool = False) -> None:
        self._size = (width, height)
        self._logs = {"browser": "ALL"} | ({"performance": "ALL"} if record_requests else {})
        self._cleanup = contextlib.ExitStack()
        self._port = 0
        self._session = ""

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        with contextlib.ExitStack() as cleanup:
            directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="fairlead-browser-")))
            log = directory / "chromedriver.log"
            with log.open("w") as output:
                driver = subprocess.Popen(
                    [_find("chromedriver"), "--port=0"],
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    env=os.environ | {"HOME": str(directory), "TMPDIR": str(directory)},
                    start_new_session=True,
                )
            cleanup.callback(_kill_group, driver)
            self._port = _wait_for_port(driver, log)
            # Chromium refuses to run as root with its sandbox.
            flags = [*_FLAGS, *(["--no-sandbox"] if os.geteuid() == 0 else [])]
            options = {"binary": _find("chromium"), "args": flags}
            wanted = {"goog:chromeOptions": options, "goog:loggingPrefs": self._logs}
            created = self._request("POST", "/session", {"capabilities": {"alwaysMatch": wanted}})
            self._session = f"/session/{created['sessionId']}"
            cleanup.callback(self._quit)
            self.resize(*self._size)
            self._cleanup = cleanup.pop_all()

    def stop(self) -> None:
        self._cleanup.close()

    def open(self, url: str) -> None:
        """Returns after the page's load event."""
        self.command("url", url=url)

    def run(self, script: str, *arguments: object) -> Any:
        """Runs a function body, which sees `arguments`, and returns its result. A promise is awaited."""
        return self.command("execute/sync", script=script, args=arguments)

    def run_on_every_page(self, script: str) -> None:
        """Runs `script` in each document that is loaded from now on, before the document's own scripts."""
        self.devtools("Page.addScriptToEvaluateOnNewDocument", source=script)

    def keys(self, text: str) -> None:
        """Presses and releases each key in turn, wherever the focus is."""
        actions = [{"type": action, "value": key} for key in text for action in ("keyDown", "keyUp")]
        self.command("actions", actions=[{"type": "key", "id": "keyboard", "actions": actions}])

    def click(self, selector: str) -> None:
        (element,) = self.command("element", using="css selector", value=selector).values()
        self.command(f"element/{element}/click")

    def resize(self, width: int, height: int) -> None:
        """Sets the size of the viewport, which can be narrower than a window."""
        self._size = (width, height)
        self.devtools(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False
        )

    def set_colour_scheme(self, scheme: Literal["light", "dark"]) -> None:
        self.devtools("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    def screenshot(self, max_height: int = 4000) -> bytes:
        """Returns a PNG of the whole page, cut off at `max_height` pixels."""
        width, height = self._size
        self.resize(width, min(self.run("return document.documentElement.scrollHeight"), max_height))
        try:
            return base64.b64decode(self.devtools("Page.captureScreenshot", format="png")["data"])
        finally:
            self.resize(width, height)

    def console(self) -> list[dict[str, Any]]:
        """Returns the console's entries since the last call. Each has a `level`, a `source` and a `message`."""
        return list(self.command("se/log", type="browser"))

    def requests(self) -> list[str]:
        """Returns the URLs that pages have requested since the last call."""
        events = [json.loads(entry["message"])["message"] for entry in self.command("se/log", type="performance")]
        return [event["params"]["request"]["url"] for event in events if event["method"] == "Network.requestWillBeSent"]

    def command(self, path: str, /, **parameters: object) -> Any:
        """Posts a WebDriver command of the session, such as `back` or `refresh`."""
        return self._request("POST", f"{self._session}/{path}", parameters)

    def devtools(self, method: str, /, **parameters: object) -> Any:
        """Calls a method of the Chrome DevTools Protocol."""
        return self.command("goog/cdp/execute", cmd=method, params=parameters)

    def _quit(self) -> None:
        with contextlib.suppress(BrowserError):
            self._request("DELETE", self._session, {})

    def _request(self, method: str, path: str, body: object) -> Any:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=COMMAND_SECONDS)
        try:
            connection.request(method, path, json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            value = json.load(response)["value"]
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise BrowserError(f"chromedriver did not answer {method} {path}: {error}") from error
        finally:
            connection.close()
        if response.status != http.HTTPStatus.OK:
            raise BrowserError(f"{path.removeprefix(self._session)}: {value['message']}")
        return value


def _find(program: str) -> str:
    if path := shutil.which(program):
        return path
    raise BrowserError(f"{program} is not in PATH; `deploy/build/packages.sh browser` installs it")


def _wait_for_port(driver: subprocess.Popen[bytes], log: Path) -> int:
    deadline = time.monotonic() + COMMAND_SECONDS
    while not (started := re.search(r"started successfully on port (\d+)\.", log.read_text())):
        if driver.poll() is not None or time.monotonic() > deadline:
            raise BrowserError(f"chromedriver did not start: {log.read_text()}")
        time.sleep(0.02)
    return int(started[1])


def _kill_group(driver: subprocess.Popen[bytes]) -> None:
    """Ends chromedriver, and the browser if it did not quit."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(driver.pid, signal.SIGKILL)
    driver.wait()
