#!/usr/bin/python
# Copyright: The Fairlead authors
# Apache-2.0 (see LICENSE)
"""What a host has of Fairlead, read in one go."""

from __future__ import annotations

DOCUMENTATION = r"""
module: host_info
short_description: Tells what a host has of Fairlead
version_added: 1.0.0
description:
  - Reads which program is installed and which one was staged beside it, what the units run, and how far server and agent are
    with joining a cluster. Changes nothing.
  - A unit is called stale if it runs, but not with what the host has now, because its program, its settings or its unit are newer
    than the process. Read from the host itself, so a run that was interrupted is caught up with by the next one.
options:
  staged:
    description: The package or program that is to be installed, on the host.
    type: path
    default: ""
  servers:
    description: Servers, as C(host:port), to ask whether they accept the node's certificate.
    type: list
    elements: str
    default: []
author:
  - The Fairlead authors (@fairlead)
attributes:
  check_mode:
    support: full
    description: Nothing is changed.
"""

EXAMPLES = r"""
- name: See what is here
  fairlead.fairlead.host_info:
  register: found
"""

RETURN = r"""
installed:
  description: Version of the program that is installed; empty if there is none.
  type: str
  returned: always
  sample: "0.5.0"
differs:
  description: Whether what was staged is not what is installed.
  type: bool
  returned: always
users:
  description: Whether the users of server and agent are here.
  type: bool
  returned: always
server:
  description: The server, with C(founders) and C(join) as its settings have them.
  type: dict
  returned: always
agent:
  description:
    - The agent; C(joined) if it has a certificate.
    - C(from_command) is true if C(fairlead init) or C(fairlead join) wrote its configuration.
    - C(certificate) is C(accepted) if one of O(servers) accepts it. Otherwise it is C(rejected) if the certificate is expired,
      not valid yet, revoked or from a retired CA, and C(unknown) if no server gave an answer.
  type: dict
  returned: always
firewall:
  description: The unit that loads the guard of the ports.
  type: dict
  returned: always
dns_standby:
  description: The unit that answers node-local DNS while the agent is stopped.
  type: dict
  returned: always
dns_command:
  description: Whether the installed binary has the command C(fairlead dns).
  type: bool
  returned: always
founding:
  description: A cluster that is being founded from this host.
  type: dict
  returned: always
admin:
  description: Whether an administrator's configuration is here.
  type: bool
  returned: always
"""

import glob
import hashlib
import json
import os
import pwd
import re
import socket
import ssl
import time

from ansible.module_utils.basic import AnsibleModule

PROGRAM = "/usr/bin/fairlead"
SERVER = "/var/lib/fairlead/server"
AGENT = "/var/lib/fairlead/agent"
FOUNDING = "/var/lib/fairlead/founding"
SETUP_RECORD = "/var/lib/fairlead/setup.json"
REJECTIONS = ("SSLV3_ALERT_CERTIFICATE_EXPIRED", "SSLV3_ALERT_CERTIFICATE_REVOKED", "TLSV1_ALERT_UNKNOWN_CA")
# OpenSSL's verification errors for a chain that leads to no trusted CA.
UNKNOWN_ISSUER = (2, 19, 20)


def text_of(path):
    """A file's text; empty if there is none."""
    try:
        with open(path, encoding="utf-8") as file:
            return file.read()
    except FileNotFoundError:
        return ""


def digest(path):
    """SHA-256 of a file; empty if there is none."""
    try:
        with open(path, "rb") as file:
            found = hashlib.sha256()
            for part in iter(lambda: file.read(1 << 20), b""):
                found.update(part)
            return found.hexdigest()
    except FileNotFoundError:
        return ""


def setting(text, name):
    """A text of a TOML file's top level."""
    found = re.search(rf'^{name}\s*=\s*"([^"]*)"', text, re.MULTILINE)
    return found.group(1) if found else ""


def started_at(monotonic):
    """When a process began, in seconds since 1970, from systemd's microseconds since the boot."""
    return time.time() - (time.monotonic() - int(monotonic or 0) / 1e6)


def unit(module, name, settings):
    """A unit: whether it runs, is enabled, and runs what is here now."""
    asked = "LoadState,ActiveState,UnitFileState,MainPID,ExecMainStartTimestampMonotonic,FragmentPath,DropInPaths"
    shown = module.run_command(["systemctl", "show", f"--property={asked}", name])[1]
    state = dict(line.split("=", 1) for line in shown.splitlines() if "=" in line)
    pid = int(state.get("MainPID") or 0)
    stale = False
    if pid:
        try:
            program = os.readlink(f"/proc/{pid}/exe")
        except OSError:
            program = ""
        drop_ins = state.get("DropInPaths", "").split()
        files = [settings, f"/etc/default/{name}", state.get("FragmentPath", "")] + drop_ins
        # What lies in /run is for joining, and says nothing later.
        files = [file for file in files if file and not file.startswith("/run/") and os.path.exists(file)]
        newest = max((os.stat(file).st_mtime for file in files), default=0.0)
        stale = program.endswith(" (deleted)") or newest > started_at(state.get("ExecMainStartTimestampMonotonic"))
    return {
        "known": state.get("LoadState") == "loaded",
        "active": state.get("ActiveState") in ("active", "reloading"),
        "enabled": state.get("UnitFileState") == "enabled",
        "stale": stale,
    }


def has_users():
    """Whether both users are here."""
    known = {entry.pw_name for entry in pwd.getpwall()}
    return {"fairlead", "fairlead-agent"} <= known


def installed(module):
    """Version of the program that is here."""
    if not os.path.exists(PROGRAM):
        return ""
    code, said, _error = module.run_command([PROGRAM, "--version"])
    return said.split()[-1] if code == 0 and said.split() else "unknown"


def differs(module, staged):
    """Whether the staged file is not what is installed."""
    if not staged or not os.path.exists(staged):
        return False
    if not staged.endswith(".deb"):
        return digest(staged) != digest(PROGRAM)
    code, there, error = module.run_command(["dpkg-deb", "--show", "--showformat=${Package} ${Version}", staged])
    if code != 0:
        module.fail_json(msg=f"{staged} is no Debian package: {error.strip()}")
    package, version = there.split()
    here = module.run_command(["dpkg-query", "--show", "--showformat=${db:Status-Status} ${Version}", package])[1]
    return here.strip() != f"installed {version}"


def handshake(context, server):
    """Returns whether the server accepted or rejected the client certificate, or unknown."""
    host, port = server.rsplit(":", 1)
    try:
        with socket.create_connection((host.strip("[]"), int(port)), timeout=5) as plain:
            with context.wrap_socket(plain, server_hostname="server.fairlead.internal") as secure:
                # In TLS 1.3 the answer follows the handshake: either an alert or the server's HTTP/2 settings.
                return "accepted" if secure.recv(1) else "unknown"
    except ssl.SSLCertVerificationError as error:
        return "rejected" if error.verify_code in UNKNOWN_ISSUER else "unknown"
    except ssl.SSLError as error:
        return "rejected" if error.reason in REJECTIONS else "unknown"
    except OSError:
        return "unknown"


def certificate_status(state_dir, servers):
    """Returns whether the servers accept the node's certificate: accepted, rejected or unknown."""
    if not servers or not os.path.exists(f"{state_dir}/node.pem"):
        return "unknown"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_alpn_protocols(["h2"])
    try:
        context.load_verify_locations(f"{state_dir}/ca.pem")
        context.load_cert_chain(f"{state_dir}/node.pem")
    except OSError:
        return "rejected"
    status = "unknown"
    for server in servers:
        answer = handshake(context, server)
        if answer == "accepted":
            return answer
        if answer == "rejected":
            status = answer
    return status


def node_ip(agent_settings: str) -> str:
    """Returns the node's addresses. For an agent that finds them itself, these are the ones of the last `init` or `join`."""
    configured = setting(agent_settings, "node-ip")
    if configured.split(",")[0] not in ("", "0.0.0.0", "::"):
        return configured
    plan = json.loads(text_of(SETUP_RECORD) or "{}").get("plan") or {}
    return ",".join(plan[key] for key in ("address", "second_address") if plan.get(key))


def main():
    """Looks, and tells."""
    options = {"staged": {"type": "path", "default": ""}, "servers": {"type": "list", "elements": "str", "default": []}}
    module = AnsibleModule(argument_spec=options, supports_check_mode=True)
    settings = text_of("/etc/fairlead/server.toml")
    server = unit(module, "fairlead-server", "/etc/fairlead/server.toml")
    server.update(
        name=setting(settings, "name"),
        founders=setting(settings, "initial-cluster"),
        join=setting(settings, "join"),
        service_cidr=setting(settings, "service-cidr"),
        cluster_domain=setting(settings, "cluster-domain"),
        node_port_range=setting(settings, "node-port-range"),
        listen_dns=setting(settings, "listen-dns"),
        data=os.path.exists(f"{SERVER}/db/CURRENT"),
        authorities=bool(glob.glob(f"{SERVER}/pki/ca/*.pem")),
        certificates=os.path.exists(f"{SERVER}/pki/peer.pem"),
    )
    agent = unit(module, "fairlead-agent", "/etc/fairlead/agent.toml")
    agent.update(joined=os.path.exists(f"{AGENT}/node.pem"), certificate=certificate_status(AGENT, module.params["servers"]))
    agent_settings = text_of("/etc/fairlead/agent.toml")
    agent.update(
        name=setting(agent_settings, "node-name"),
        node_ip=node_ip(agent_settings),
        from_command=os.path.exists(SETUP_RECORD) and not agent_settings.startswith("# Written by Ansible"),
    )
    module.exit_json(
        changed=False,
        installed=installed(module),
        differs=differs(module, module.params["staged"]),
        users=has_users(),
        server=server,
        agent=agent,
        dns_standby=unit(module, "fairlead-dns-standby", "/etc/fairlead/agent.toml"),
        dns_command=os.path.exists(PROGRAM) and module.run_command([PROGRAM, "dns", "--help"])[0] == 0,
        firewall=unit(module, "fairlead-firewall", "/etc/fairlead/firewall.nft"),
        founding={
            "founders": text_of(f"{FOUNDING}/founders").strip(),
            "complete": os.path.exists(f"{FOUNDING}/made/admin.yaml"),
        },
        admin=os.path.exists("/etc/fairlead/admin.yaml"),
    )


if __name__ == "__main__":
    main()
