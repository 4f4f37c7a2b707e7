"""Real Docker and Podman on n1.

Containers only sleep. The test's servers and clients use their network namespaces, so every packet takes the engine's
real path and no image has to be downloaded.
"""

import io
import json
import os
import shutil
import socket
import stat
import tarfile
from pathlib import Path

from deploy.harness.namespaces import WORK, cgroup
from deploy.harness.network import Host
from deploy.harness.process import Process
from deploy.harness.sandbox import TOOLS
from deploy.harness.system import mount, run, wait_for
from deploy.test.hosts.traffic import serve

IMAGE = "localhost/sleep"
CONTAINER_PORT = 80
ROOTLESS_ID = 64123


def labels(name, port=CONTAINER_PORT):
    values = {"name": name, "labels.app": name, "port": f"tcp={port},udp={port}/UDP"}
    return [f"--label=fairlead.io/{key}={value}" for key, value in values.items()]


def publish(port, address=None):
    prefix = f"{address}:" if address else ""
    return [f"--publish={prefix}{port}:{CONTAINER_PORT}/{protocol}" for protocol in ("tcp", "udp")]


def hold_back(program):
    """Makes `program` Debian 12's in a sandbox that has newer engines, until the engine's `upgrade`."""
    # The newer engines cover /usr. With a private root, removing that cover affects no other process.
    uncover = f'mount --make-private / && umount --lazy /usr && exec {shutil.which(program)} "$@"'
    (TOOLS / program).write_text(
        f"#!/bin/sh\nexec unshare --mount --propagation=unchanged sh -c '{uncover}' - \"$@\"\n"
    )
    (TOOLS / program).chmod(0o755)


class Engine:
    # The program that `hold_back` applies to.
    server = ""
    command = ()
    run_flags = ()
    network_flags = ()
    agent_flags = ()

    def cli(self, *arguments, **options):
        return run(*self.command, *arguments, **options)

    def run(self, name, *flags):
        """Starts a container and returns it as a host."""
        self.cli("run", "--detach", "--name", name, *self.run_flags, *flags, IMAGE, "/bin/busybox", "sleep", "3600")
        return self.host_of(name)

    def host_of(self, name):
        pid = self.cli("inspect", "--format={{.State.Pid}}", name).stdout.strip()
        return Host(f"container {name}", f"/proc/{pid}/ns/net")

    def run_server(self, name, *flags):
        container = self.run(name, *flags)
        serve(container, CONTAINER_PORT, name)
        return container

    def create_network(self, name, subnet, ipv6):
        flags = ["--ipv6", f"--subnet={subnet.cidr[6]}"] if ipv6 else []
        self.cli("network", "create", *self.network_flags, f"--subnet={subnet.cidr[4]}", *flags, name)

    def run_health_check(self, name):
        """Runs a container's health check once, if the engine does not do that by itself."""

    def start(self):
        self._daemon.start()
        _wait_for_api(self.api)

    def stop(self):
        self._daemon.stop()

    def restart(self):
        self.stop()
        self.start()

    def upgrade(self):
        """Ends `hold_back`, from the next start on."""
        (TOOLS / self.server).unlink(missing_ok=True)

    def import_image(self):
        archive = WORK / "image.tar"
        with tarfile.open(archive, "w") as tar:
            program = Path("/bin/busybox").read_bytes()
            entry = tarfile.TarInfo("bin/busybox")
            entry.size, entry.mode = len(program), 0o755
            tar.addfile(entry, io.BytesIO(program))
            link = tarfile.TarInfo("bin/sh")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(link)
        self.cli("import", archive, IMAGE)


def _wait_for_api(path):
    def answers():
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(60)
            if client.connect_ex(str(path)) != 0:
                return False
            client.sendall(b"GET /_ping HTTP/1.0\r\n\r\n")
            return b" 200 " in client.recv(64)

    wait_for(f"the API at {path}", answers)


class Docker(Engine):
    server = "dockerd"
    command = ("docker",)
    api = Path("/run/docker.sock")

    def __init__(self, *flags, host=None):
        """With `host`, it is a second Docker, with files of its own."""
        isolation = [
            "--storage-driver=vfs",
            "--exec-opt=native.cgroupdriver=cgroupfs",
            "--cgroup-parent",
            cgroup(),
        ]
        daemon = ["dockerd", *isolation, "--log-level=warn", *flags]
        if host:
            files = Path(f"/run/docker-{host.name}")
            self.api = files.with_suffix(".sock")
            self.command = ("docker", f"--host=unix://{self.api}")
            own = [f"--data-root=/var/lib/{files.name}", f"--exec-root={files}", f"--pidfile={files}.pid"]
            daemon = ["nsenter", f"--net={host.namespace}", *daemon, self.command[1], *own]
        self._daemon = Process("dockerd", *daemon)
        self.start()
        self.import_image()


class Podman(Engine):
    server = "podman"
    command = ("podman",)
    network_flags = ("--disable-dns",)
    api = Path("/run/podman/podman.sock")

    def __init__(self):
        # The sandbox has no systemd, and may not be allowed to raise resource limits.
        Path("/etc/containers/containers.conf").write_text(
            "[containers]\ndefault_ulimits = ['nofile=1024:1024', 'nproc=1024:1024']\nlog_driver = 'k8s-file'\n"
            "[engine]\ncgroup_manager = 'cgroupfs'\nevents_logger = 'file'\nruntime = 'runc'\n"
            "[network]\nnetwork_backend = 'netavark'\n"
        )
        os.environ["STORAGE_DRIVER"] = "vfs"
        self._prepare()
        self.import_image()
        self._daemon = Process("podman", *self.command, "system", "service", "--time=0", f"unix://{self.api}")
        self.start()

    def run(self, name, *flags):
        container = super().run(name, *flags)
        self.pin_bridges()
        return container

    def pin_bridges(self):
        """Netavark sets no address on a bridge, so it changes with each port and containers keep a stale neighbour."""
        for bridge in json.loads(run("ip", "-json", "link", "show", "type", "bridge").stdout):
            run("ip", "link", "set", bridge["ifname"], "address", bridge["address"])

    def _prepare(self):
        self.api.parent.mkdir()
        self.run_flags = ("--cgroup-parent", cgroup())

    def run_health_check(self, name):
        # Podman leaves the schedule to systemd timers.
        self.cli("healthcheck", "run", name, check=False)


class RootlessPodman(Podman):
    runtime = Path(f"/run/user/{ROOTLESS_ID}")
    home = Path("/var/lib/rootless")
    api = runtime / "podman.sock"
    agent_flags = (f"--container-socket={api}",)
    command = (
        *("setpriv", f"--reuid={ROOTLESS_ID}", f"--regid={ROOTLESS_ID}", "--clear-groups"),
        *("env", f"HOME={home}", f"XDG_RUNTIME_DIR={runtime}", "podman"),
    )

    def _prepare(self):
        """Adds a user to the sandbox's /etc, and gives the sandbox the /dev/net/tun that udev would create."""
        for file, line in (
            ("passwd", f"rootless:x:{ROOTLESS_ID}:{ROOTLESS_ID}::{self.home}:/bin/sh"),
            ("group", f"rootless:x:{ROOTLESS_ID}:"),
            ("subuid", "rootless:5000000:65536"),
            ("subgid", "rootless:5000000:65536"),
        ):
            with open(f"/etc/{file}", "a") as opened:
                print(line, file=opened)
        for directory in (self.runtime, self.home):
            directory.mkdir(mode=0o700, parents=True)
            os.chown(directory, ROOTLESS_ID, ROOTLESS_ID)
        # Podman mounts over this directory, or else over its parent, which holds the user's home.
        Path("/var/lib/cni").mkdir()
        device = os.stat("/dev/net/tun").st_rdev
        mount("tmpfs", "/dev/net", "tmpfs", options="mode=755")
        os.mknod("/dev/net/tun", stat.S_IFCHR, device)
        os.chmod("/dev/net/tun", 0o666)
