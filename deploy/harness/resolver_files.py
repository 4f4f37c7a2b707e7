"""Resolver files for the hosts of a sandbox, which otherwise share one /etc."""

import shutil
from pathlib import Path

from deploy.harness.namespaces import WORK
from deploy.harness.network import Host


def etc_of(host: Host) -> Path:
    return WORK / f"{host.name}-etc"


def with_own_resolver(host: Host, *command: object) -> list[object]:
    """Returns a command that runs on `host` with `etc_of(host)` as /etc. That starts with the present resolver files.

    The sandbox's /etc belongs to n1, so only n1 sees what a scenario changes there.
    """
    if host.name == "n1":
        return [*command]
    etc = etc_of(host)
    if not etc.exists():
        etc.mkdir()
        for name in ("resolv.conf", "nsswitch.conf", "ld.so.cache"):
            shutil.copy(Path("/etc", name), etc)
        # systemd-resolved's stub is on n1 only.
        if (uplinks := Path("/run/systemd/resolve/resolv.conf")).exists():
            shutil.copy(uplinks, etc)
    Path("/run/systemd").mkdir(exist_ok=True)
    script = f'mount --bind {etc} /etc; mount -t tmpfs tmpfs /run/systemd; exec "$@"'
    return ["ip", "netns", "exec", host.name, "sh", "-ec", script, "sh", *command]
