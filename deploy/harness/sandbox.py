"""The namespaces of one test case.

The case has a private /etc, /run and /var/lib, so real daemons run with their default paths.
"""

import contextlib
import os
import socket
from collections.abc import Callable
from pathlib import Path

from deploy.harness import namespaces
from deploy.harness.namespaces import WORK
from deploy.harness.system import DEPLOY, MS_BIND, MS_REC, MS_SHARED, mount

BINARY = WORK / "bin/fairlead"
HOME = WORK / "home"
TOOLS = WORK / "tools"
TOOLS_ROOT = WORK / "tools-root"
PATH = f"{TOOLS}:{BINARY.parent}:/usr/sbin:/usr/bin:/sbin:/bin"


def start(body: Callable[[], None], binary: Path, tools: Path | None, seconds: float) -> int:
    """Runs `body` in a new sandbox and returns the supervisor's process id.

    `tools` becomes TOOLS_ROOT. Its `bin` comes first in PATH. Without one, it is an unpacked Debian release whose /usr
    covers the system's.
    """

    def enter() -> None:
        _mount_private_files(binary, tools)
        socket.sethostname("n1")
        os.chdir("/")
        os.umask(0o022)
        os.environ.clear()
        os.environ.update(PATH=PATH, HOME=str(HOME), LC_ALL="C.UTF-8", FAIRLEAD_MEMBER_CACHE="off")
        body()

    return namespaces.start(enter, seconds)


def _mount_private_files(binary: Path, tools: Path | None) -> None:
    # These are opened first because the mounts below may cover their paths.
    checkout = DEPLOY.parent
    kept = {path: os.open(path, os.O_PATH) for path in (binary, tools, checkout, "/sys/fs/cgroup") if path}

    def bind(path: str | Path, target: str | Path) -> None:
        mount(f"/proc/self/fd/{kept[path]}", target, flags=MS_BIND | MS_REC)

    mount("tmpfs", "/run", "tmpfs", options="mode=755")
    for path in (BINARY.parent, TOOLS, HOME, Path("/run/lock")):
        path.mkdir(parents=True)
    BINARY.touch()
    bind(binary, BINARY)
    if tools:
        TOOLS_ROOT.mkdir()
        bind(tools, TOOLS_ROOT)
        if not (TOOLS_ROOT / "bin").exists():
            mount("overlay", "/usr", "overlay", options=f"lowerdir={TOOLS_ROOT}/root/usr:/usr")
        for tool in TOOLS_ROOT.glob("bin/*"):
            (TOOLS / tool.name).write_text(f'#!/bin/sh\nexec {tool} "$@"\n')
            (TOOLS / tool.name).chmod(0o755)
    # /sys/class/net shows the network namespace that mounted it.
    mount("sysfs", "/sys", "sysfs")
    bind("/sys/fs/cgroup", "/sys/fs/cgroup")
    for directory in ("/var/lib", "/var/log", "/var/tmp", "/dev/shm"):
        mount("tmpfs", directory, "tmpfs")
    # The case runs programs of the checkout, which may have been in one of those.
    if not DEPLOY.exists():
        checkout.mkdir(parents=True, exist_ok=True)
        bind(checkout, checkout)
    # The binary's libraries may be in the last three.
    for directory in ("/etc", "/opt", "/tmp", "/var/cache"):
        upper, work = (WORK / "overlay" / directory.strip("/") / name for name in ("upper", "work"))
        upper.mkdir(parents=True)
        upper.chmod(os.stat(directory).st_mode)
        work.mkdir()
        mount("overlay", directory, "overlay", options=f"lowerdir={directory},upperdir={upper},workdir={work}")
    for directory in ("/etc/docker", "/etc/fairlead"):
        with contextlib.suppress(FileNotFoundError):
            mount("tmpfs", directory, "tmpfs")
    # As under systemd. The mounts were made private first, so nothing propagates to the machine.
    mount("none", "/", flags=MS_REC | MS_SHARED)
    for descriptor in kept.values():
        os.close(descriptor)
