"""Programs of an ordinary host that read or write its resolver settings. They are unpacked, and not installed."""

import shutil
from pathlib import Path

from deploy.harness.process import Process
from deploy.harness.sandbox import TOOLS_ROOT
from deploy.harness.system import mount, run, wait_for

ROOT = TOOLS_ROOT / "host-programs"
# Only the hostname is asked for, so facter looks for no cloud.
FACTER = "require 'facter'; p %i[domain fqdn].map { |fact| Facter::Resolvers::Linux::Hostname.resolve(fact) }"
NAME_COMMANDS = {
    "facter": ["ruby", "-e", FACTER],
    "hostname -f": ["hostname", "-f"],
    "hostname -A": ["hostname", "-A"],
    "dnsdomainname": ["dnsdomainname"],
    # Ansible's facts fqdn and domain come from this call.
    "Ansible": ["python3", "-c", "import socket; print(socket.getfqdn())"],
    "Postfix": ["postconf", "-d", "myhostname", "mydomain"],
}


def add_host_programs():
    """Lays the programs over the sandbox's /usr, below the files that it has already."""
    layers = ["/usr", ROOT / "usr"]
    mount("overlay", "/usr", "overlay", options=f"lowerdir={':'.join(map(str, layers))}")
    # Debian 12 still ships some libraries in /lib, and Postfix has a directory of its own.
    directories = [*ROOT.glob("lib/*-linux-gnu"), "/usr/lib/postfix"]
    Path("/etc/ld.so.conf.d/host-programs.conf").write_text("".join(f"{path}\n" for path in directories))
    run("ldconfig", "-X")


def start_dbus():
    if Path("/run/dbus/system_bus_socket").exists():
        return
    Path("/run/dbus").mkdir(exist_ok=True)
    Process("dbus", "dbus-daemon", "--system", "--nofork", "--nopidfile").start()
    wait_for("D-Bus", Path("/run/dbus/system_bus_socket").exists)


def own_names(host):
    """Returns {program: the name and domain that it derives for the host, or its error}."""
    return {program: host.run(*command, check=False).output.strip() for program, command in NAME_COMMANDS.items()}


class NetworkManager:
    """Manages eth0 of `host`, with the address that it has. `settings` go into the [main] section."""

    def __init__(self, host, settings):
        self.host = host
        directory = Path("/etc/NetworkManager")
        shutil.rmtree(directory, ignore_errors=True)
        (directory / "dnsmasq.d").mkdir(parents=True)
        (directory / "system-connections").mkdir()
        (directory / "NetworkManager.conf").write_text(
            f"[main]\nplugins=keyfile\nhostname-mode=none\nauth-polkit=false\nno-auto-default=*\n{settings}\n"
            "[keyfile]\nunmanaged-devices=*,except:interface-name:eth0\n"
            "[device]\nmanaged=1\nkeep-configuration=no\n"
        )

    def start(self, gateway, name_server, domain):
        connection = Path("/etc/NetworkManager/system-connections/eth0.nmconnection")
        connection.touch(0o600)
        connection.write_text(
            "[connection]\nid=eth0\ntype=ethernet\ninterface-name=eth0\n"
            f"[ipv4]\nmethod=manual\naddress1={self.host.ip[4]}/24,{gateway}\ndns={name_server}\ndns-search={domain}\n"
            "[ipv6]\nmethod=ignore\n"
        )
        # With a read-only /sys, it does not wait for udev.
        script = "mount -o remount,bind,ro /sys; exec NetworkManager --debug"
        self.host.start("network-manager", "unshare", "--mount", "sh", "-ec", script)
        self._wait_for(name_server, domain)

    def change(self, name_server, domain):
        """Gives the connection another name server and search domain, as a new lease does."""
        self.host.run("nmcli", "connection", "modify", "eth0", "ipv4.dns", name_server, "ipv4.dns-search", domain)
        self.host.run("nmcli", "device", "reapply", "eth0")
        self._wait_for(name_server, domain)

    def _wait_for(self, name_server, domain):
        listed = Path("/run/NetworkManager/no-stub-resolv.conf")
        wanted = {f"nameserver {name_server}", f"search {domain}"}
        wait_for("NetworkManager's list", lambda: listed.exists() and wanted <= set(listed.read_text().splitlines()))
        # It answers only after it has written its other files too.
        self.host.run("nmcli", "general", "status")
