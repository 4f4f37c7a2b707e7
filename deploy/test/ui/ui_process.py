"""A running `fairlead ui`, and plain HTTP requests to it."""

import http.client
import itertools
import re

from deploy.harness.namespaces import WORK
from deploy.harness.process import Process
from deploy.harness.sandbox import BINARY
from deploy.harness.system import COMMAND_SECONDS, Failure, wait_for

URL = re.compile(r"(?P<origin>http://127\.0\.0\.1:(?P<port>\d+))/\?token=(?P<token>[\w-]+)\n")
_numbers = itertools.count(1)


class UiProcess:
    def __init__(self, *arguments, **environment):
        """Runs `fairlead` with `arguments`, and returns once it has printed its URL."""
        name = f"ui-{next(_numbers)}"
        self.stdout = WORK / f"{name}.out"
        variables = (f"{variable}={value}" for variable, value in environment.items())
        self.process = Process(name, "env", *variables, BINARY, *arguments, stdout=self.stdout).start()
        self.stderr = self.process.log
        wait_for("the URL", lambda: "\n" in self.stdout.read_text() or not self.process.is_running)
        if not (printed := URL.fullmatch(self.stdout.read_text())):
            raise Failure(f"fairlead ui printed {self.stdout.read_text()!r} and {self.stderr.read_text()!r}")
        self.url, self.origin, self.token = printed[0].strip(), printed["origin"], printed["token"]
        self.port = int(printed["port"])

    def request(self, path, method="GET", **headers):
        """Returns the response with its `text`, which for an event stream is the first event with data."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=COMMAND_SECONDS)
        try:
            connection.request(method, path, headers=headers)
            response = connection.getresponse()
            is_stream = response.getheader("Content-Type", "").startswith("text/event-stream")
            response.text = (_first_event(response) if is_stream else response.read()).decode()
            return response
        finally:
            connection.close()

    def cookie(self):
        """Returns the value for a Cookie header."""
        return self.request(f"/?token={self.token}").getheader("Set-Cookie").split(";")[0]

    def stop(self, number):
        """Sends a signal and returns the exit code."""
        self.process.send_signal(number)
        return self.process.wait(COMMAND_SECONDS)


def _first_event(stream):
    event = b""
    for line in stream:
        event += line
        if not line.strip() and b"data:" in event:
            break
    return event
