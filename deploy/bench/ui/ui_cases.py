"""The two clusters, their pages, and what a page must show for a timing to end."""

from dataclasses import dataclass

from deploy.bench.control_plane.objects import Pod, Service, one_pod_each
from deploy.bench.ui.page_probe import Expectation

ROWS_PER_PAGE = 100


@dataclass(frozen=True)
class Page:
    name: str
    path: str
    # With every pod ready. Includes a total, which the page can only show once it has all the data.
    complete: list[Expectation]
    # With the first pod unready.
    changed: list[Expectation]


@dataclass(frozen=True)
class Burst:
    pods: list[Pod]
    # With all of these pods unready.
    changed: list[Expectation]


@dataclass(frozen=True)
class Case:
    title: str
    pods: list[Pod]
    pages: list[Page]
    # The arguments of the `kubectl get` that first views are compared with, and how many rows it prints.
    listing: tuple[str, ...]
    listed: int
    burst: Burst | None = None


def many_services(count: int) -> Case:
    pods = one_pod_each(0, count)
    # Every cluster also has the Service default/kubernetes.
    total, first = count + 1, f"default/{pods[0].service.name}"
    overview = Page(
        "Overview",
        "/",
        complete=[Expectation("#summary .badge", f"^{total} healthy$"), Expectation("#members tbody tr", count=3)],
        changed=[Expectation(f'[id="problem-service-{first}"] .badge', "^Failing$")],
    )
    services = Page(
        "Services",
        "/services",
        complete=[
            Expectation("#count", f"^{total} of {total} "),
            Expectation("#services tbody .badge", "^Healthy$", min(total, ROWS_PER_PAGE)),
        ],
        changed=[Expectation(f'[id="service-{first}"] .badge', "^Failing$")],
    )
    return Case(f"{count:,} Services", pods, [overview, services], ("services", "-A"), total)


def large_service(count: int, burst: int) -> Case:
    service = Service("app")
    pods = [Pod(number, service) for number in range(count)]

    def with_unready(unready: int) -> list[Expectation]:
        rows = min(count, ROWS_PER_PAGE)
        return [
            Expectation("#diagram h3", f": {count - unready} of {count} ready$"),
            Expectation(".endpoint .badge", "^Not ready$", min(unready, rows)),
            Expectation(".endpoint", count=rows),
        ]

    complete = [*with_unready(0), Expectation("#history p", "^Loading", 0)]
    page = Page("Service", f"/services/{service.namespace}/{service.name}", complete, with_unready(1))
    return Case(f"{count:,} endpoints", pods, [page], ("pods",), count, Burst(pods[:burst], with_unready(burst)))
