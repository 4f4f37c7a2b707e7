"""Draws the README's chart from the --results file of the control plane benchmark, as SVG."""

import json
from dataclasses import dataclass
from pathlib import Path

from deploy.bench.control_plane.kubernetes_row import CREATE, KUBERNETES, LATENCY, MEMORY, writes_per_second
from deploy.bench.lib.figures import FAIRLEAD
from deploy.harness.arguments import new_parser

WIDTH, MARGIN, BAR_START, BAR_LENGTH, PANEL_HEIGHT, HEADER_HEIGHT = 640, 20, 110, 420, 82, 42
# The chart has its own background, so it is readable even if the page's theme differs from the browser's.
STYLE = """\
text { font: 14px system-ui, sans-serif; fill: #1f2328 } .strong { font-weight: 600 } .note { fill: #59636e }
.card { fill: #ffffff; stroke: #d1d9e0 } .Fairlead { fill: #0969da } .Kubernetes { fill: #8c959f }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc } .note { fill: #9198a1 } .card { fill: #0d1117; stroke: #3d444d }
  .Fairlead { fill: #4493f8 } .Kubernetes { fill: #6e7681 }
}"""


@dataclass(frozen=True)
class Panel:
    figure: str
    heading: str
    unit: str
    better: str

    def label(self, value: float) -> str:
        return f"{value:,.{1 if value < 10 else 0}f}{self.unit}"


PANELS = (
    Panel(writes_per_second(CREATE), "REST writes per second, on creation", "", "higher"),
    Panel(LATENCY, "Pod readiness to first connection", " ms", "lower"),
    Panel(MEMORY, "Control plane memory (RSS)", " MiB", "lower"),
)


def draw_panel(panel: Panel, values: dict[str, float], top: int) -> list[str]:
    note = f'<tspan class="note" dx="8">{panel.better} is better</tspan>'
    lines = [f'<text x="{MARGIN}" y="{top + 14}"><tspan class="strong">{panel.heading}</tspan>{note}</text>']
    for name, y in ((FAIRLEAD, top + 24), (KUBERNETES, top + 46)):
        length = max(1, round(BAR_LENGTH * values[name] / max(values.values())))
        lines += [
            f'<text x="{MARGIN}" y="{y + 14}">{name}</text>',
            f'<rect class="{name}" x="{BAR_START}" y="{y}" width="{length}" height="18"/>',
            f'<text x="{BAR_START + length + 8}" y="{y + 14}">{panel.label(values[name])}</text>',
        ]
    return lines


def draw(title: str, figures: dict[str, dict[str, float]]) -> str:
    height = HEADER_HEIGHT + len(PANELS) * PANEL_HEIGHT
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">',
        f"<title>{FAIRLEAD} and {KUBERNETES}, {title}</title>",
        f"<style>\n{STYLE}\n</style>",
        f'<rect class="card" x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="6"/>',
        f'<text class="note" x="{MARGIN}" y="26">{title}, on the same machine</text>',
    ]
    for index, panel in enumerate(PANELS):
        lines += draw_panel(panel, figures[panel.figure], HEADER_HEIGHT + index * PANEL_HEIGHT)
    return "\n".join([*lines, "</svg>", ""])


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("results", type=Path)
    parser.add_argument("chart", type=Path, help="the SVG file to write")
    arguments = parser.parse_args()
    try:
        results = json.loads(arguments.results.read_text())
        for title, figures in results.items():
            if KUBERNETES in figures.get(MEMORY, {}):
                arguments.chart.parent.mkdir(parents=True, exist_ok=True)
                arguments.chart.write_text(draw(title, figures))
                return
    except (OSError, json.JSONDecodeError) as error:
        parser.error(str(error))
    parser.error(f"{arguments.results} has no comparison with Kubernetes; run the row kubernetes")


if __name__ == "__main__":
    main()
