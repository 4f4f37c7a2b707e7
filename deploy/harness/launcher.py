"""The namespaces of a benchmark or a recording.

Unlike in a sandbox, WORK is on a real disk, so that a write costs what it would in production. The machine's files and
the environment stay visible, and there is no time limit.
"""

import os
import signal
import tempfile
from collections.abc import Callable

from deploy.harness import namespaces
from deploy.harness.downloads import conda_prefix
from deploy.harness.namespaces import WORK
from deploy.harness.system import MS_BIND, mount


def launch(body: Callable[[], None], conda: str | None = None) -> int:
    """Calls `body` in new namespaces, and returns the exit status.

    `conda` names packages in deploy/build/conda to install first, because nothing can be downloaded there.
    """
    namespaces.exit_on_signals()
    if conda:
        conda_prefix(conda)
    with tempfile.TemporaryDirectory(prefix="fairlead-bench.", dir=os.environ.get("BENCH_DIR", "/var/tmp")) as work:
        supervisor = namespaces.start(lambda: _enter(body, work))
        try:
            return os.waitstatus_to_exitcode(os.waitpid(supervisor, 0)[1])
        except SystemExit:
            os.kill(supervisor, signal.SIGTERM)
            os.waitpid(supervisor, 0)
            raise


def _enter(body: Callable[[], None], work: str) -> None:
    # Opened first because the next mount may cover its path.
    descriptor = os.open(work, os.O_PATH)
    # A private /run holds the names of the network namespaces, and hides the sockets of this machine's daemons.
    mount("tmpfs", "/run", "tmpfs")
    WORK.mkdir()
    mount(f"/proc/self/fd/{descriptor}", WORK, flags=MS_BIND)
    os.close(descriptor)
    for name in [name for name in os.environ if name.startswith(("FAIRLEAD_", "OTEL_"))]:
        del os.environ[name]
    os.environ["FAIRLEAD_MEMBER_CACHE"] = "off"
    body()
