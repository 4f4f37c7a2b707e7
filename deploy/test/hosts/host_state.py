"""Reads the parts of a host's network configuration that an agent may change."""

import os
import re
from pathlib import Path

from deploy.harness.network import ROUTE_PROTOCOL

_SYSCTL_DIRECTORIES = ("ipv4/conf", "ipv6/conf", "ipv4/vs", "netfilter", "bridge")
# A counter, a write-only secret, and settings that all network namespaces share.
_IGNORED_SYSCTLS = re.compile(r"nf_conntrack_(count|max|buckets|expect_max)$|stable_secret$|/nf_log")
_OUR_NAMES = re.compile(r"fairlead|KUBE-", re.IGNORECASE)
# Routes of addresses, of router advertisements and of the profile itself.
_FOREIGN_ROUTE = re.compile(rf"proto (kernel|ra|{ROUTE_PROTOCOL})\b")


def sysctls(host):
    with host.entered():
        names = ["ipv4/ip_forward"]
        for top in _SYSCTL_DIRECTORIES:
            for directory, _, files in os.walk(f"/proc/sys/net/{top}"):
                names += [f"{directory.removeprefix('/proc/sys/net/')}/{file}" for file in files]
        return {
            name: Path("/proc/sys/net", name).read_text().strip() for name in names if not _IGNORED_SYSCTLS.search(name)
        }


def changed_sysctls(before, after):
    """Interfaces come and go, so only settings that exist both times are compared."""
    return [f"net/{name}: {before[name]} became {now}" for name, now in after.items() if before.get(name, now) != now]


def routes(host):
    """Returns the routes and routing rules that neither the kernel nor the profile made."""
    listing = host.shell("ip -4 route show table all; ip -6 route show table all; ip -4 rule; ip -6 rule").stdout
    return {line.strip() for line in listing.splitlines() if not _FOREIGN_ROUTE.search(line)}


def named_objects(host, in_vm):
    """Returns the rules, chains, sets, devices, addresses and virtual servers that are Fairlead's."""
    commands = ["iptables-legacy-save", "ip6tables-legacy-save", "ipset list -name", "ip -brief link"]
    commands += ["ip -oneline address show dev lo"]
    if not in_vm:
        commands += ["nft --stateless list ruleset"]
    found = [line.strip() for line in host.shell("; ".join(commands)).stdout.splitlines() if _OUR_NAMES.search(line)]
    if in_vm:
        found += host.run("ipvsadm", "--save", "--numeric").stdout.splitlines()
        timeouts = host.run("ipvsadm", "--list", "--timeout").stdout.splitlines()
        found += [line for line in timeouts if ": 900 " not in line]
    return found
