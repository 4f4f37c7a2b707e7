"""The list of host profiles. Each module in profiles/ adds to it with the `profile` decorator."""

from collections.abc import Callable
from dataclasses import dataclass, replace

MODES = ("nftables", "iptables", "ipvs")
NO_NFTABLES = {"ipvs": "the user-mode kernel that provides IPVS has no nftables address families"}


@dataclass(frozen=True)
class Profile:
    name: str
    summary: str
    run: Callable
    # The modes that --short runs.
    short: tuple
    # {mode: reason} for the modes in which the profile cannot run.
    excluded: dict
    # The Debian release whose nft comes first in PATH.
    nft_suite: str | None
    # The modes that run in another kernel, and the script in deploy/vm that starts it.
    vm_modes: tuple = ("ipvs",)
    vm_script: str = "run.sh"
    # The Debian release whose container engines replace the system's.
    engine_suite: str | None = None
    # The packages in deploy/build/conda whose programs are added to PATH.
    conda: str | None = None

    @property
    def download(self):
        """What the profile needs of another Debian release or of conda-forge, as (what, suite)."""
        if self.conda:
            return (self.conda, "conda-forge")
        return ("engines", self.engine_suite) if self.engine_suite else self.nft_suite and ("nft", self.nft_suite)


PROFILES = {}


def profile(name, summary, short=(), excluded=None, nft_suite=None, vm_modes=("ipvs",), **arguments):
    """Registers a function that takes a Case and `arguments`. A function may be registered several times."""

    def register(function):
        PROFILES[name] = Profile(
            name, summary, lambda case: function(case, **arguments), short, excluded or {}, nft_suite, vm_modes
        )
        return function

    return register


def with_newer_engines(*names):
    """Registers these profiles again, with the engines of Debian unstable."""
    for name in names:
        known, new = PROFILES[name], f"{name}-unstable"
        excluded = known.excluded | {"ipvs": "the user-mode kernel runs only Debian 12's engines"}
        summary = f"{name} with Debian unstable's engine"
        PROFILES[new] = replace(known, name=new, summary=summary, short=(), excluded=excluded, engine_suite="unstable")


def with_conda(name, packages):
    PROFILES[name] = replace(PROFILES[name], conda=packages)


def in_debian_kernel(*names):
    """Moves these profiles to Debian's own kernel in qemu, which has WireGuard, and IPVS together with nftables."""
    for name in names:
        PROFILES[name] = replace(PROFILES[name], vm_modes=MODES, vm_script="qemu.sh")
