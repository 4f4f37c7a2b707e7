"""Docker or Podman on a machine, with the web application of the recipes. The `docker` command works with both."""

import json
import tarfile
from pathlib import Path

from deploy.harness.namespaces import WORK, cgroup
from deploy.harness.sandbox import HOME, TOOLS_ROOT
from deploy.harness.system import wait_for
from deploy.test.tools.machine import Machine
from deploy.test.tools.programs import add_program

IMAGE = "registry.example.com/shop/web"
# It listens only after a while, and exits as soon as it gets the stop signal: the two ways to lose a request.
_APPLICATION = """
trap 'exit 0' TERM
/bin/busybox sleep 1
/bin/busybox httpd -f -p 80 -h /www &
wait
"""


def start_docker(machine: Machine) -> None:
    isolation = ("--storage-driver=vfs", "--exec-opt=native.cgroupdriver=cgroupfs", "--cgroup-parent", cgroup())
    _serve(machine, "dockerd", *isolation, "--log-level=warn")


def start_podman(machine: Machine) -> None:
    # The machine has no systemd, and may not be allowed to raise resource limits.
    machine.write(
        "/etc/containers/containers.conf",
        "[containers]\ndefault_ulimits = ['nofile=1024:1024', 'nproc=1024:1024']\nlog_driver = 'k8s-file'\n"
        "[engine]\ncgroup_manager = 'cgroupfs'\nevents_logger = 'file'\nruntime = 'runc'\n"
        "[network]\nnetwork_backend = 'netavark'\n",
    )
    _serve(machine, "env", "STORAGE_DRIVER=vfs", "podman", "system", "service", "--time=0", "unix:///run/docker.sock")


def download_compose(directory: Path) -> None:
    add_program(directory, "docker-compose", "docker-compose", "docker-compose")


def install_compose() -> None:
    """Makes `docker compose` work for a project in the home directory whose service is `web`."""
    plugins = HOME / ".docker/cli-plugins"
    plugins.mkdir(parents=True)
    (plugins / "docker-compose").symlink_to(TOOLS_ROOT / "bin/docker-compose")
    # The sandbox removes this control group afterwards.
    (HOME / "compose.override.yaml").write_text(json.dumps({"services": {"web": {"cgroup_parent": cgroup()}}}))


def _serve(machine: Machine, *command: str) -> None:
    engine = machine.start("engine", *command)

    def answers() -> bool:
        engine.require_running()
        return machine.run("docker", "version", check=False).returncode == 0

    wait_for(f"the container engine of {machine.name}", answers)


def import_image(machine: Machine, version: int) -> None:
    """Stands in for a pull. The application answers `/` with MACHINE-VERSION, and has `/metrics`."""
    root = WORK / f"{machine.name}-image-{version}"
    (root / "www").mkdir(parents=True)
    (root / "run.sh").write_text(_APPLICATION)
    (root / "www/index.html").write_text(f"{machine.name}-{version}")
    (root / "www/metrics").write_text(f"shop_version {version}\n")
    archive = root.with_suffix(".tar")
    with tarfile.open(archive, "w", dereference=True) as tar:
        tar.add(root, ".")
        tar.add("/bin/busybox", "bin/busybox")
    machine.run("docker", "import", '--change=CMD ["/bin/busybox", "sh", "/run.sh"]', archive, f"{IMAGE}:{version}")
