"""The scenarios of a suite, and where each of them can run."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from deploy.harness.case import Case

MODES = ("nftables", "iptables", "ipvs")
NO_NFTABLES = {"ipvs": "the user-mode kernel that provides IPVS has no nftables address families"}

Function = TypeVar("Function", bound=Callable[..., None])

# Gets an empty directory and the names of the scenarios that will run. It can download what they need, which a sandbox
# cannot. If it creates `bin` in the directory, that becomes the sandboxes' TOOLS_ROOT.
Prepare = Callable[[Path, list[str]], None]


@dataclass(frozen=True)
class Download:
    """Tools for one scenario's sandbox. If `fetch` returns None, the scenario fails."""

    description: str
    fetch: Callable[[], Path | None]
    # False for programs that change daily, and could therefore fail a commit that is not at fault.
    is_pinned: bool = True


@dataclass(frozen=True)
class Scenario:
    summary: str
    # Takes the suite's type of Case.
    run: Callable[[Any], None]
    modes: Sequence[str] = MODES
    # {mode: reason} for the modes in which it cannot run.
    excluded: Mapping[str, str] = field(default_factory=dict)
    # The modes that run in another kernel, and the script in deploy/vm that starts it.
    vm_modes: Sequence[str] = ("ipvs",)
    vm_script: str = "run.sh"
    vm_flags: Sequence[str] = ()
    download: Download | None = None
    # Purposes for deploy/build/packages.sh, besides those of the suite.
    packages: Sequence[str] = ()


@dataclass
class Suite:
    name: str
    case_type: type[Case]
    # Purposes for deploy/build/packages.sh.
    packages: Sequence[str]
    # How much of a CPU a case needs, so that it meets its deadlines.
    cpus: float = 0.5
    prepare: Prepare | None = None
    scenarios: dict[str, Scenario] = field(default_factory=dict)

    def register(
        self, name: str, summary: str, call: Callable[[Callable[..., None], Any], None], **fields: Any
    ) -> Callable[[Function], Function]:
        """Returns a decorator that adds a Scenario with `fields`. A function may be registered several times.

        `call` gets the function and the Case, so that a suite can build its hosts first and pass other arguments.
        """

        def add(function: Function) -> Function:
            self.scenarios[name] = Scenario(summary, lambda case: call(function, case), **fields)
            return function

        return add
