"""A host with its own name, files and processes, so that a recipe's commands run with their real paths."""

import os
import signal
from pathlib import Path
from typing import Any

from deploy.harness.namespaces import WORK
from deploy.harness.network import Host
from deploy.harness.process import Process
from deploy.harness.sandbox import PATH, TOOLS_ROOT
from deploy.harness.system import Result, run, wait_for

NODE_DNS = "169.254.74.53"
# {flag of nsenter: file in /proc/PID/ns}
_NAMESPACES = {"mount": "mnt", "net": "net", "pid": "pid_for_children", "uts": "uts"}
# $1 is the machine's name, and $2 its disk. WORK, and with it the current directory, is common to all hosts.
_BOOT = f"""
hostname "$1"
for directory in etc var/lib var/log; do mount --bind "$2/$directory" "/$directory"; done
mount -t tmpfs -o mode=755 tmpfs "$2/run"
mkdir "$2/run/test" "$2/run/lock" "$2/run/cgroup" "$2/run/bin"
mount --rbind /sys/fs/cgroup "$2/run/cgroup"
mount -t sysfs sysfs /sys
mount --move "$2/run/cgroup" /sys/fs/cgroup
mount --rbind {WORK} "$2/run/test"
mount --rbind "$2/run" /run
mount -t tmpfs tmpfs /dev/shm
cat /proc/sys/kernel/random/uuid > /run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
ln -s {TOOLS_ROOT}/guest/systemctl /run/bin/
mount --make-rshared /
touch "$2/booted"
# As the first process, the shell reaps orphans while it waits.
sleep infinity & wait
"""


class Machine(Host):
    """Has its own /etc, /run, /var/lib and /var/log. All but /run survive `halt`."""

    def __init__(self, name: str, namespace: str) -> None:
        super().__init__(name, namespace)
        self.disk = WORK / f"{name}-disk"
        for directory in ("run", "var/lib", "var/log"):
            (self.disk / directory).mkdir(parents=True)
        run("cp", "--archive", "/etc", self.disk)
        self.write("/etc/resolv.conf", "")
        self.write("/etc/hosts", f"127.0.0.1 localhost {name}\n")
        self.path("/etc/fairlead/workloads.d").mkdir(parents=True, exist_ok=True)

    def boot(self) -> None:
        (self.disk / "booted").unlink(missing_ok=True)
        namespaces = ["unshare", "--mount-proc", "--uts", "--pid", "--kill-child"]
        self._init = Process(f"{self.name}-boot", *namespaces, "bash", "-ec", _BOOT, "boot", self.name, self.disk)
        with self.entered():
            self._init.start()
        wait_for(f"{self.name} to boot", lambda: self._init.require_running() or (self.disk / "booted").exists())

    def halt(self) -> None:
        """Kills every process."""
        self._init.kill()

    def path(self, absolute: str) -> Path:
        """Returns where the test finds a file of the machine's disk."""
        return self.disk / absolute.lstrip("/")

    def write(self, absolute: str, text: str) -> None:
        """Replaces a file in one step."""
        self.path(absolute).parent.mkdir(parents=True, exist_ok=True)
        (self.disk / "new").write_text(text)
        (self.disk / "new").rename(self.path(absolute))

    def command(self, *command: object) -> list[object]:
        own = Path(f"/proc/{self._init.pid}/ns")
        namespaces = [f"--{flag}={own / file}" for flag, file in _NAMESPACES.items()]
        return ["nsenter", *namespaces, f"--wdns={Path.cwd()}", "env", f"PATH=/run/bin:{PATH}", *command]

    def run(self, *command: object, **options: Any) -> Result:
        return run(*self.command(*command), **options)

    def start(self, name: str, *command: object) -> Process:
        """Starts a program. Its log is named MACHINE-NAME."""
        return super().start(f"{self.name}-{name}", *command)

    def stop(self, process: Process, number: signal.Signals = signal.SIGTERM) -> None:
        """Ends a program of this machine. `Process.stop` would end only nsenter, which passes no signal on."""
        for child in Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split():
            os.kill(int(child), number)
        process.wait()

    def answers_dns(self) -> bool:
        query = ("+short", "+time=1", "+tries=1", f"@{NODE_DNS}", "kubernetes.default.svc.cluster.local")
        answer = self.run("dig", *query, check=False)
        return answer.returncode == 0 and bool(answer.stdout)
