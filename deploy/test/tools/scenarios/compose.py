"""The recipe for Compose on several hosts, with its own commands and files, under load."""

import contextlib
import http.client
import threading
from collections import Counter
from collections.abc import Callable, Iterator

from deploy.harness.case import differs
from deploy.test.tools.container_engines import (
    download_compose,
    import_image,
    install_compose,
    start_docker,
    start_podman,
)
from deploy.test.tools.lab import Lab, scenario
from deploy.test.tools.machine import Machine
from deploy.test.tools.manual import load_recipe

PAUSE_SECONDS = 0.005
MIN_REQUESTS = 200


def request(address: str) -> str:
    """Returns the response to a request on a new connection, or the error."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=10)) as connection:
        try:
            connection.request("GET", "/")
            return connection.getresponse().read().decode()
        except (OSError, http.client.HTTPException) as error:
            return repr(error)


@contextlib.contextmanager
def load(clients: list[Machine], address: str) -> Iterator[list[str]]:
    """Sends requests from each client until the block ends, and collects their outcomes."""
    outcomes, done = [], threading.Event()

    def send(client: Machine) -> None:
        with client.entered():
            while not done.wait(PAUSE_SECONDS):
                outcomes.append(request(address))

    threads = [threading.Thread(target=send, args=(client,)) for client in clients]
    for thread in threads:
        thread.start()
    try:
        yield outcomes
    finally:
        done.set()
        for thread in threads:
            thread.join()


@scenario(
    "compose-podman",
    "the same with Podman",
    machines=2,
    containers=True,
    recipe=True,
    prepare=download_compose,
    start_engine=start_podman,
)
@scenario(
    "compose",
    "a Compose redeploy under load loses no request, as in docs/recipes/compose.md",
    machines=2,
    containers=True,
    recipe=True,
    prepare=download_compose,
    start_engine=start_docker,
)
def compose(lab: Lab, start_engine: Callable[[Machine], None]) -> None:
    create_service, deploy = load_recipe("compose")
    install_compose()
    lab.administrator_shell(create_service)
    address = lab.cluster.api("/api/v1/namespaces/default/services/web")["spec"]["clusterIP"]

    def deploy_on(machine: Machine, version: int) -> None:
        machine.shell("unset KUBECONFIG\n" + deploy.replace("VERSION=1", f"VERSION={version}"))

    for machine in lab.machines:
        start_engine(machine)
        for version in (1, 2):
            import_image(machine, version)
        deploy_on(machine, 1)

    for step, version in (("an upgrade", 2), ("a deployment that changes nothing", 2), ("a rollback", 1)):
        with load(lab.machines, address) as outcomes:
            for machine in lab.machines:
                deploy_on(machine, version)
        responses = {f"{machine.name}-{number}" for machine in lab.machines for number in (1, 2)}
        failures = Counter(outcome for outcome in outcomes if outcome not in responses)
        print(f"Compose, {step}: {failures.total()} of {len(outcomes)} requests failed", flush=True)
        lab.expect(f"{step} loses no request", [f"{count} times: {error}" for error, count in failures.items()])
        lab.expect(f"{step} ran under load", [] if len(outcomes) >= MIN_REQUESTS else [f"{len(outcomes)} requests"])
        # Without waiting, because the command returns only once every node uses the new containers.
        for client in lab.machines:
            with client.entered():
                answers = {request(address) for _ in range(40)}
            expected = {f"{machine.name}-{version}" for machine in lab.machines}
            lab.expect(f"{client.name} reaches both hosts after {step}", differs(answers, expected))
