"""The list of host profiles. Each module in profiles/ adds to it with the `profile` decorator."""

from collections.abc import Callable
from dataclasses import dataclass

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
    # The modes that run in the user-mode kernel.
    vm_modes: tuple = ("ipvs",)


PROFILES = {}


def profile(name, summary, short=(), excluded=None, nft_suite=None, vm_modes=("ipvs",), **arguments):
    """Registers a function that takes a Case and `arguments`. A function may be registered several times."""

    def register(function):
        PROFILES[name] = Profile(
            name, summary, lambda case: function(case, **arguments), short, excluded or {}, nft_suite, vm_modes
        )
        return function

    return register
