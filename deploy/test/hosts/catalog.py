"""The list of host profiles. Each module in profiles/ adds to it with the `profile` decorator."""

from dataclasses import replace
from functools import partial

from deploy.harness.downloads import conda_prefix, debian_engines, debian_nft
from deploy.harness.suite import MODES, Download, Suite
from deploy.test.hosts.case import HostCase

SUITE = Suite("hosts", HostCase, packages=["host-profiles", "vm"])
PROFILES = SUITE.scenarios


def profile(name, summary, excluded=None, nft_suite=None, vm_modes=("ipvs",), **arguments):
    """Registers a function that takes a HostCase and `arguments`.

    `nft_suite` is the Debian release whose nft comes first in PATH.
    """
    download = nft_suite and Download(
        f"the nft of Debian {nft_suite}", partial(debian_nft, nft_suite), is_pinned=nft_suite != "unstable"
    )
    fields = {"excluded": excluded or {}, "vm_modes": vm_modes, "download": download}
    return SUITE.register(name, summary, lambda function, case: function(case, **arguments), **fields)


def _on_newer_engines(known):
    download = Download("the engines of Debian unstable", partial(debian_engines, "unstable"), is_pinned=False)
    excluded = {**known.excluded, "ipvs": "the user-mode kernel runs only Debian 12's engines"}
    return replace(known, excluded=excluded, download=download)


def with_newer_engines(*names):
    """Registers these profiles again, with the engines of Debian unstable."""
    for name in names:
        summary = f"{name} with Debian unstable's engine"
        PROFILES[f"{name}-unstable"] = replace(_on_newer_engines(PROFILES[name]), summary=summary)


def only_with_newer_engines(*names):
    for name in names:
        PROFILES[name] = _on_newer_engines(PROFILES[name])


def with_conda(name, pins):
    """Adds the programs of deploy/build/conda/PINS.txt to a profile's PATH."""
    PROFILES[name] = replace(PROFILES[name], download=Download(pins, partial(conda_prefix, pins)))


def in_debian_kernel(*names, release="bookworm"):
    """Moves these profiles to Debian's own kernel in qemu, which has WireGuard, and IPVS together with nftables."""
    for name in names:
        PROFILES[name] = replace(PROFILES[name], vm_modes=MODES, vm_script="qemu.sh", vm_flags=("-r", release))
