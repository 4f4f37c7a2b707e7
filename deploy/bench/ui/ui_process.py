"""The `fairlead ui` process, on the browser's host."""

import select
import subprocess
from urllib.parse import urlsplit

from cluster import Cluster
from lab import STARTUP_SECONDS, BenchError, Process


class Ui:
    def __init__(self, cluster: Cluster) -> None:
        """Returns as soon as the process has printed its URL."""
        self._lab, log = cluster.lab, cluster.directory / "ui.log"
        # Each port is a new origin, so the browser has none of its assets in the cache.
        command = [cluster.binary, "--config", cluster.directory / "admin.yaml", "ui", "--no-open", "--port", "0"]
        with log.open("wb") as errors:
            child = subprocess.Popen(list(map(str, command)), stdout=subprocess.PIPE, stderr=errors)
        self.process = Process("fairlead ui", child, log)
        self._lab.processes.append(self.process)
        output = child.stdout
        if not (output and select.select([output], [], [], STARTUP_SECONDS)[0] and (line := output.readline())):
            raise BenchError(f"fairlead ui printed no URL: {log.read_text(errors='replace')[-2000:]}")
        self._url = urlsplit(line.decode().strip())

    def url(self, path: str) -> str:
        return self._url._replace(path=path).geturl()

    def stop(self) -> None:
        self._lab.stop(self.process)
