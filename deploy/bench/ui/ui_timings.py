"""The measurements of one case. Every sample of the page has one of kubectl next to it."""

import random
import time
from dataclasses import dataclass
from pathlib import Path

from deploy.bench.control_plane.objects import Pod, readiness
from deploy.bench.control_plane.stack import FairleadStack
from deploy.bench.lib import usage
from deploy.bench.lib.figures import FAIRLEAD, Figure, Figures
from deploy.bench.lib.usage import idle_cpu
from deploy.bench.ui.kubectl_peer import KUBECTL, PodWatch, list_seconds
from deploy.bench.ui.page_probe import Expectation, Probe
from deploy.bench.ui.rest_writer import Writer
from deploy.bench.ui.ui_cases import Case, Page
from deploy.bench.ui.ui_process import Ui
from deploy.harness.process import require_all_running

VIEW_MS, CHANGE_MS = 1000, 500
WRITE_CLIENTS = 32
# The pause before a sample. It varies, so that the samples meet the timers of `fairlead ui` at different phases.
PAUSE_SECONDS = (0.3, 1.0)


@dataclass(frozen=True)
class Options:
    samples: int
    idle_seconds: int
    screenshots: Path | None


class CaseRun:
    def __init__(self, stack: FairleadStack, probe: Probe, case: Case, options: Options, figures: Figures) -> None:
        self.stack, self.probe, self.case, self.options, self.figures = stack, probe, case, options, figures
        self.writer = Writer(stack.servers, stack.tls, WRITE_CLIENTS)

    def run(self) -> None:
        self.load()
        # Fills kubectl's discovery cache, as any earlier use would have.
        list_seconds(self.stack.cluster, self.case.listing, self.case.listed)
        cluster_alone = idle_cpu({"cluster": self.stack.processes}, self.options.idle_seconds)["cluster"]
        for page in self.case.pages:
            self.stack.bench.announce(self.event(page))
            for _ in range(self.options.samples):
                self.view(page, "first view, from the start of ui (ms)").stop()
            # This process has served the page once before the next samples.
            ui = Ui(self.stack.cluster)
            self.probe.expect_on_load(page.complete)
            self.probe.browser.open(ui.url(page.path))
            self.probe.shown_at()
            for _ in range(self.options.samples):
                self.view(page, "view with ui running (ms)", ui)
            watch = PodWatch(self.stack.cluster, self.case.pods)
            self.changes(page, watch)
            self.idle(page, ui, watch, cluster_alone)
            if self.options.screenshots:
                (self.options.screenshots / f"{page.name.lower()}.png").write_bytes(self.probe.browser.screenshot())
            ui.stop()
            self.stack.lab.stop(watch.process)

    def load(self) -> None:
        self.stack.bench.announce(f"creating {self.case.title}")
        self.writer.write([[service.create()] for service in dict.fromkeys(pod.service for pod in self.case.pods)])
        self.writer.write([[pod.create_running()] for pod in self.case.pods])
        self.stack.check_endpoints(self.case.pods)
        self.stack.settle()

    def view(self, page: Page, name: str, ui: Ui | None = None) -> Ui:
        """Times the opening of the page. Without `ui`, that includes starting one."""
        self.probe.expect_on_load(page.complete)
        self.pause()
        peer = list_seconds(self.stack.cluster, self.case.listing, self.case.listed)
        self.pause()
        started = time.time()
        ui = ui or Ui(self.stack.cluster)
        self.probe.browser.open(ui.url(page.path))
        self.add_timing(page, name, self.probe.shown_at() - started, peer, VIEW_MS)
        return ui

    def changes(self, page: Page, watch: PodWatch) -> None:
        steps: list[tuple[str, list[Pod], list[Expectation], float | None]]
        steps = [("a change visible (ms)", self.case.pods[:1], page.changed, CHANGE_MS)]
        if burst := self.case.burst:
            steps.append((f"the last of {len(burst.pods):,} changes visible (ms)", burst.pods, burst.changed, None))
        for name, pods, changed, target in steps:
            for _ in range(self.options.samples):
                self.add_timing(page, name, *self.change(pods, False, changed, watch), target)
                self.add_timing(page, name, *self.change(pods, True, page.complete, watch), target)

    def change(self, pods: list[Pod], ready: bool, shown: list[Expectation], watch: PodWatch) -> tuple[float, float]:
        """Returns the seconds from the start of the last write until the page, and until kubectl, shows the result."""
        self.probe.expect_change(shown)
        self.pause()
        sent = self.writer.write([[pod.patch_status(readiness(ready))] for pod in pods])
        return self.probe.shown_at() - sent, watch.wait_for(pods) - sent

    def idle(self, page: Page, ui: Ui, watch: PodWatch, cluster_alone: float) -> None:
        self.pause()
        groups = {FAIRLEAD: [ui.process], "cluster": self.stack.processes}
        percent = {name: micros / 1e4 for name, micros in idle_cpu(groups, self.options.idle_seconds).items()}
        # A page that has lost its connection would cost nothing.
        self.probe.check(page.complete)
        event, memory = self.event(page), {FAIRLEAD: ui.process, KUBECTL: watch.process}
        self.figures.add(Figure(event, "ui's RSS (MiB)", 0), {name: usage.rss_mib([memory[name]]) for name in memory})
        self.figures.add(Figure(event, "ui's idle CPU (% of a core)"), {FAIRLEAD: percent[FAIRLEAD]})
        self.figures.add(
            Figure(event, "servers' and agent's idle CPU (% of a core)"),
            {FAIRLEAD: percent["cluster"], "without ui": cluster_alone / 1e4},
        )

    def pause(self) -> None:
        require_all_running()
        time.sleep(random.uniform(*PAUSE_SECONDS))

    def add_timing(self, page: Page, name: str, ours: float, peer: float, at_most: float | None) -> None:
        self.figures.add(Figure(self.event(page), name, 0, at_most), {FAIRLEAD: 1000 * ours, KUBECTL: 1000 * peer})

    def event(self, page: Page) -> str:
        return f"{self.case.title}: {page.name} page"
