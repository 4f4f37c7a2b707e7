"""The measured values, their targets and the table."""

import statistics
from dataclasses import dataclass
from typing import Literal

from deploy.harness.system import Failure

FAIRLEAD = "Fairlead"
# A figure has regressed if it is worse than the baseline's by more than this share.
TOLERANCE = 0.1


@dataclass(frozen=True)
class Figure:
    """One line of the table."""

    event: str
    name: str
    decimals: int = 2
    # The target for Fairlead's value. Every round must meet it.
    at_most: float | None = None
    # The target for the median ratio to the first program that Fairlead is compared with.
    ratio_at_most: float | None = None
    ratio_at_least: float | None = None
    # None for a figure that says nothing about Fairlead, or that is a single extreme and too noisy to compare.
    better: Literal["lower", "higher"] | None = "lower"

    def has_regressed(self, value: float, baseline: float) -> bool:
        if self.better == "higher":
            return value < baseline * (1 - TOLERANCE)
        return self.better == "lower" and value > baseline * (1 + TOLERANCE)


class Figures:
    def __init__(self) -> None:
        self._rounds: dict[Figure, list[dict[str, float]]] = {}

    def add(self, figure: Figure, values: dict[str, float]) -> None:
        """Records one round's value for each program."""
        self._rounds.setdefault(figure, []).append(values)

    def medians(self) -> dict[str, dict[str, dict[str, float]]]:
        """Returns the median value by event, figure and program."""
        medians: dict[str, dict[str, dict[str, float]]] = {}
        for figure, rounds in self._rounds.items():
            by_program = {program: statistics.median(values[program] for values in rounds) for program in rounds[0]}
            medians.setdefault(figure.event, {})[figure.name] = by_program
        return medians

    def compare_with(self, baseline: "Figures") -> tuple[str, list[Figure]]:
        """Returns a table of Fairlead's medians next to the baseline's, and the figures that have regressed."""
        lines, regressed = [["compared with the baseline", "now", "baseline", "ratio", ""]], []
        for figure in filter(lambda figure: figure.better and figure in baseline._rounds, self._rounds):
            now, before = (statistics.median(run[FAIRLEAD] for run in of._rounds[figure]) for of in (self, baseline))
            if figure.has_regressed(now, before):
                regressed.append(figure)
            values = [f"{value:,.{figure.decimals}f}" for value in (now, before)]
            verdict = [f"{now / before:.2f}" if before else "", "WORSE" if figure in regressed else ""]
            lines.append([f"  {figure.event}: {figure.name}", *values, *verdict])
        return align(lines), regressed

    def table(self) -> str:
        lines = []
        for event in dict.fromkeys(figure.event for figure in self._rounds):
            lines.append([event, f"{FAIRLEAD} (range)", "target", "compared with (ratio)"])
            lines += [_cells(figure, rounds) for figure, rounds in self._rounds.items() if figure.event == event]
        return align(lines)


def align(lines: list[list[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join("  ".join(map(str.ljust, line, widths)).rstrip() for line in lines)


def fail_if_regressed(regressed: list[Figure]) -> None:
    if regressed:
        names = "".join(f"\n  {figure.event}: {figure.name}" for figure in regressed)
        raise Failure(f"these figures are more than {TOLERANCE:.0%} worse than the baseline's:{names}")


def _cells(figure: Figure, rounds: list[dict[str, float]]) -> list[str]:
    def number(value: float) -> str:
        return f"{value:,.{figure.decimals}f}"

    def ratio(peer: str) -> float | None:
        ratios = [values[FAIRLEAD] / values[peer] for values in rounds if values[peer]]
        return statistics.median(ratios) if len(ratios) == len(rounds) else None

    def verdict(met: bool) -> str:
        return "met" if met else "MISSED"

    ours = [values[FAIRLEAD] for values in rounds]
    ratios = {peer: ratio(peer) for peer in rounds[0] if peer != FAIRLEAD}
    targets = []
    if figure.at_most is not None:
        targets.append(f"<= {figure.at_most:g} {verdict(max(ours) <= figure.at_most)}")
    first = next(iter(ratios.values()), None)
    if figure.ratio_at_least is not None and ratios:
        targets.append(
            f"ratio >= {figure.ratio_at_least:.2f} {verdict(first is not None and first >= figure.ratio_at_least)}"
        )
    if figure.ratio_at_most is not None and ratios:
        targets.append(
            f"ratio <= {figure.ratio_at_most:.2f} {verdict(first is not None and first <= figure.ratio_at_most)}"
        )
    peers = [
        f"{peer} {number(statistics.median(values[peer] for values in rounds))}"
        + ("" if by is None else f" ({by:.{4 if 0 < by < 0.02 else 2}f})")
        for peer, by in ratios.items()
    ]
    summary = number(statistics.median(ours)) + (f" ({number(min(ours))}-{number(max(ours))})" if ours[1:] else "")
    return [f"  {figure.name}", summary, ", ".join(targets), ", ".join(peers)]
