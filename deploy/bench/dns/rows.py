"""What the benchmark compares, its targets, and the table of results."""

import statistics
from collections.abc import Callable
from dataclasses import dataclass

from deploy.bench.dns.measure import Sample
from deploy.bench.lib.figures import FAIRLEAD, Figures, align
from deploy.bench.lib.figures import Figure as NamedFigure

RATE = 2000
# The target for the mean latency of linearizable queries at that rate, as a multiple of CoreDNS's.
LATENCY_TARGET = 3
BASELINE = "baseline "


@dataclass(frozen=True)
class Case:
    """One load on one DNS server. `place` is server or agent, for a peer the kind of host that it runs on."""

    load: str
    place: str
    program: str


@dataclass(frozen=True)
class Row:
    """Fairlead against a peer. Throughput should reach `target` times the peer's, and CPU time stay within it."""

    group: str
    load: str
    place: str
    consistency: str
    peer: str
    target: float | None = None

    @property
    def cases(self) -> tuple[Case, Case]:
        return Case(self.load, self.place, self.consistency), Case(self.load, self.place, self.peer)

    @property
    def baseline(self) -> Case:
        return Case(self.load, self.place, BASELINE + self.consistency)


ROWS = [
    Row("linearizable", "throughput", "server", "linearizable", "CoreDNS", 4),
    Row("linearizable", "throughput", "server", "linearizable", "Knot"),
    Row("linearizable", "throughput", "agent", "linearizable", "CoreDNS"),
    Row("linearizable", "throughput", "agent", "linearizable", "Knot"),
    Row("local", "throughput", "server", "local", "Knot", 0.8),
    Row("local", "throughput", "agent", "local", "Knot", 0.8),
    Row("cpu-linearizable", "paced", "server", "linearizable", "CoreDNS", 1.5),
    Row("cpu-linearizable", "paced", "agent", "linearizable", "CoreDNS", 1.5),
    Row("cpu-local", "paced", "server", "local", "CoreDNS", 0.5),
    Row("cpu-local", "paced", "agent", "local", "CoreDNS", 0.5),
    Row("forward", "cached", "agent", "forwarding", "CoreDNS forward", 2),
    Row("forward", "uncached", "agent", "forwarding", "CoreDNS forward", 2),
    Row("srv", "srv-tcp", "server", "linearizable", "CoreDNS"),
    Row("srv", "srv-udp", "server", "linearizable", "CoreDNS"),
]
SHORT_NAME = "short-name"
GROUPS = [*dict.fromkeys(row.group for row in ROWS), SHORT_NAME]
PLACES = ["server", "agent"]

Results = dict[Case, list[Sample]]
Figure = Callable[[Sample], float]


@dataclass(frozen=True)
class Section:
    """How the rows of one load are printed."""

    title: str
    figure: Figure
    detail_title: str
    detail: Callable[[Callable[[Figure], float]], str]


def busy(median: Callable[[Figure], float]) -> str:
    return f"{median(lambda sample: sample.server_busy):.0%}/{median(lambda sample: sample.client_busy):.0%}"


def latency(median: Callable[[Figure], float]) -> str:
    achieved = median(rate)
    shortfall = f" (at only {achieved:,.0f}/s)" if achieved < 0.95 * RATE else ""
    return f"{median(lambda sample: sample.latency):,.0f}{shortfall}"


def size(median: Callable[[Figure], float]) -> str:
    return f"{median(lambda sample: sample.response_bytes):,.0f}"


def rate(sample: Sample) -> float:
    return sample.rate


def cpu(sample: Sample) -> float:
    return sample.cpu_per_query


SECTIONS = {
    "throughput": Section("Queries per second", rate, "CPU use of server/dnsperf", busy),
    "cached": Section("Cached outside names per second", rate, "CPU use of server/dnsperf", busy),
    "uncached": Section("Uncached outside names per second", rate, "CPU use of server/dnsperf", busy),
    "paced": Section(f"CPU per query at {RATE:,}/s (µs)", cpu, "mean latency (µs)", latency),
    "srv-tcp": Section("CPU per SRV query, TCP (µs)", cpu, "response (bytes)", size),
    "srv-udp": Section("CPU per SRV query, UDP (µs)", cpu, "response (bytes)", size),
}


def cases(rows: list[Row], with_baseline: bool) -> list[Case]:
    """Returns each case once, with those that are compared with each other next to each other."""
    unique = dict.fromkeys(case for row in rows for case in (*row.cases, *[row.baseline] * with_baseline))
    return sorted(unique, key=lambda case: (list(SECTIONS).index(case.load), PLACES.index(case.place)))


def cells(row: Row, results: Results) -> list[str]:
    section = SECTIONS[row.load]
    ours, peer = (results[case] for case in row.cases)

    def median_of(samples: list[Sample]) -> Callable[[Figure], float]:
        return lambda figure: statistics.median(map(figure, samples))

    ratios = [section.figure(one) / section.figure(other) for one, other in zip(ours, peer, strict=True)]
    ratio = statistics.median(ratios)
    target = ""
    if row.target is not None:
        sign, met = (">=", ratio >= row.target) if section.figure is rate else ("<=", ratio <= row.target)
        target = f"{sign} {row.target:g} {'met' if met else 'MISSED'}"
    place = "follower" if (row.place, row.consistency) == ("server", "linearizable") else row.place
    return [
        f"  {place}, {row.consistency}",
        f"{median_of(ours)(section.figure):,.0f}",
        f"{row.peer} {median_of(peer)(section.figure):,.0f}",
        f"{ratio:.2f} ({min(ratios):.2f}-{max(ratios):.2f})",
        target,
        f"{section.detail(median_of(ours))} vs {section.detail(median_of(peer))}",
    ]


def table(rows: list[Row], results: Results) -> str:
    lines = []
    for load, section in SECTIONS.items():
        if body := [cells(row, results) for row in rows if row.load == load]:
            lines += [[section.title, "Fairlead", "peer", "ratio (range)", "target", section.detail_title], *body]
    return align(lines)


def latencies(rows: list[Row], results: Results) -> Figures:
    figures = Figures()
    for row in (row for row in rows if row.group == "cpu-linearizable"):
        figure = NamedFigure(f"Mean latency at {RATE:,}/s (µs)", row.place, 0, ratio_at_most=LATENCY_TARGET)
        for ours, theirs in zip(*(results[case] for case in row.cases), strict=True):
            figures.add(figure, {FAIRLEAD: ours.latency, row.peer: theirs.latency})
    return figures


def own_figures(rows: list[Row], results: Results, case_of: Callable[[Row], Case]) -> Figures:
    """Returns the figures of one Fairlead binary, to compare with those of another."""
    figures = Figures()
    for row in {case_of(row): row for row in rows}.values():
        section, event = SECTIONS[row.load], f"{row.place}, {row.consistency}"
        main = NamedFigure(event, section.title, 0, better="higher" if section.figure is rate else "lower")
        for sample in results[case_of(row)]:
            figures.add(main, {FAIRLEAD: section.figure(sample)})
            if row.load == "paced":
                figures.add(NamedFigure(event, section.detail_title, 0), {FAIRLEAD: sample.latency})
    return figures
