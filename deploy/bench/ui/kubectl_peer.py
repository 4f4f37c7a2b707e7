"""What the page is compared with: kubectl's list and watch, against the same servers."""

import subprocess
import threading
import time
from pathlib import Path

from deploy.bench.control_plane.objects import Pod
from deploy.bench.lib.lab import output_of
from deploy.harness.cluster import Cluster
from deploy.harness.downloads import conda_program
from deploy.harness.process import Process, require_all_running
from deploy.harness.system import Failure

KUBECTL = "kubectl"
WATCH_SECONDS = 120


def _get(cluster: Cluster, *arguments: str) -> list[str | Path]:
    files: list[str | Path] = ["--kubeconfig", cluster.kubeconfig, "--cache-dir", cluster.directory / "kubectl-cache"]
    return [conda_program(KUBECTL, KUBECTL), *files, "get", *arguments, "--no-headers"]


def list_seconds(cluster: Cluster, arguments: tuple[str, ...], count: int) -> float:
    """Returns how long `kubectl get` takes to print `count` objects and exit."""
    started = time.time()
    output = output_of(*_get(cluster, *arguments))
    seconds = time.time() - started
    if (printed := len(output.splitlines())) != count:
        raise Failure(f"kubectl get {' '.join(arguments)} printed {printed} rows instead of {count}")
    return seconds


class PodWatch:
    """`kubectl get pods -w`, and the wall clock time at which it last printed each pod."""

    def __init__(self, cluster: Cluster, pods: list[Pod]) -> None:
        self._printed: dict[str, float] = {}
        self.process = Process(KUBECTL, *_get(cluster, "pods", "-w"), stdout=subprocess.PIPE).start()
        threading.Thread(target=self._read, daemon=True).start()
        self.wait_for(pods)

    def _read(self) -> None:
        for line in self.process.child.stdout or ():
            self._printed[line.split()[0].decode()] = time.time()

    def wait_for(self, pods: list[Pod]) -> float:
        """Returns when the last of the pods was printed, and forgets them, so that the next call needs new rows."""
        names, deadline = [f"pod-{pod.number}" for pod in pods], time.monotonic() + WATCH_SECONDS
        while missing := sum(name not in self._printed for name in names):
            require_all_running()
            if time.monotonic() > deadline:
                raise Failure(f"kubectl has not printed {missing} of {len(names)} pods after {WATCH_SECONDS} s")
            time.sleep(0.05)
        return max(self._printed.pop(name) for name in names)
