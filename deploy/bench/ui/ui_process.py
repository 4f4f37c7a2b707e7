"""The `fairlead ui` process, on the browser's host."""

import select
import subprocess
from urllib.parse import urlsplit

from deploy.harness.cluster import Cluster
from deploy.harness.process import Process
from deploy.harness.system import SETUP_SECONDS, Failure


class Ui:
    def __init__(self, cluster: Cluster) -> None:
        """Returns as soon as the process has printed its URL."""
        # Each port is a new origin, so the browser has none of its assets in the cache.
        self.process = Process("ui", *cluster.command, "ui", "--no-open", "--port", "0", stdout=subprocess.PIPE).start()
        output = self.process.child.stdout
        if not (output and select.select([output], [], [], SETUP_SECONDS)[0] and (line := output.readline())):
            raise Failure(f"fairlead ui printed no URL: {self.process.read_log()[-2000:]}")
        self._url = urlsplit(line.decode().strip())

    def url(self, path: str) -> str:
        return self._url._replace(path=path).geturl()

    def stop(self) -> None:
        self.process.stop()
