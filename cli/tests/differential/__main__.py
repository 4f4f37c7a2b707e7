"""Records what Kubernetes answers to the cases in cases/, or replays them against Fairlead and compares."""

import argparse
import importlib
import json
import secrets
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

from cli.tests.differential.case import MERGE_PATCH, Case, Difference, Json, Mismatch, Server, Session, compact
from cli.tests.differential.control_plane import kubernetes

HERE = Path(__file__).resolve().parent
DOCUMENT = HERE.parents[2] / "docs/reference/differences.md"
CASES = "cli.tests.differential.cases"
MODULES = sorted(path.stem for path in (HERE / "cases").glob("*.py"))
CONCURRENT_CASES = 16
# The ranges for a module that does not set SERVICE_CIDRS. cli/tests/it/differential.rs starts a server for each value.
DUAL_STACK = "10.96.0.0/12,fd00:96::/108"
# The answers of each case, by the case's name and then by label.
Answers = dict[str, dict[str, Json]]


def run_case(server: Server, case: Case) -> dict[str, Json]:
    session = Session(server, f"case-{secrets.token_hex(6)}")
    with closing(session.connection):
        session.must("POST", "/api/v1/namespaces", {"metadata": {"name": session.namespace}})
        try:
            case.run(session)
        except (RuntimeError, LookupError) as error:
            if server.is_kubernetes:
                raise RuntimeError(case.name) from error
            session.note("failure", repr(error))
        # Frees the ClusterIPs and NodePorts for the next case.
        for service in session.must("GET", "services")["items"]:
            path = f"services/{service['metadata']['name']}"
            if service["metadata"].get("finalizers"):
                session.must("PATCH", path, {"metadata": {"finalizers": None}}, MERGE_PATCH)
            session.call("DELETE", path)
    return session.answers


def run_module(server: Server, module: str) -> Answers:
    cases: list[Case] = list(importlib.import_module(f"{CASES}.{module}").cases())
    if repeated := [name for name, count in Counter(case.name for case in cases).items() if count > 1]:
        raise ValueError(f"{module} repeats the names {repeated}")
    answers = {case.name: run_case(server, case) for case in cases if not case.concurrent}
    concurrent = [case for case in cases if case.concurrent]
    with ThreadPoolExecutor(CONCURRENT_CASES) as pool:
        answers.update(
            zip((case.name for case in concurrent), pool.map(partial(run_case, server), concurrent), strict=True)
        )
    return {case.name: answers[case.name] for case in cases}


def service_cidrs(module: str) -> str:
    return getattr(importlib.import_module(f"{CASES}.{module}"), "SERVICE_CIDRS", DUAL_STACK)


def modules_for(server: Server, modules: list[str]) -> list[str]:
    """Returns those of `modules` that are written for the Service ranges of `server`."""
    session = Session(server, "default")
    with closing(session.connection):
        cidrs = ",".join(session.must("GET", "/apis/networking.k8s.io/v1/servicecidrs/kubernetes")["spec"]["cidrs"])
    if selected := [module for module in modules if service_cidrs(module) == cidrs]:
        return selected
    raise ValueError(f"none of {modules} is written for the Service ranges {cidrs}")


def record(server: Server, modules: list[str]) -> None:
    for module in modules_for(server, modules):
        answers = run_module(server, module)
        save(module, answers)
        print(f"{module}: recorded {len(answers)} cases")


def save(module: str, answers: Answers) -> None:
    """Writes each case's name on a line, followed by one indented line for each answer."""
    with (HERE / f"answers/{module}.txt").open("w") as file:
        for name, values in answers.items():
            file.write(f"{name}\n")
            file.writelines(f"  {label}\t{compact(value)}\n" for label, value in values.items())


def load(module: str) -> Answers:
    answers: Answers = {}
    values: dict[str, Json] = {}
    for line in (HERE / f"answers/{module}.txt").read_text().splitlines():
        if line.startswith("  "):
            label, _, value = line[2:].partition("\t")
            values[label] = json.loads(value)
        else:
            values = answers[line] = {}
    return answers


def is_refusal(answer: Json) -> bool:
    return isinstance(answer, dict) and "reason" in answer


def mismatches(name: str, recorded: dict[str, Json], actual: dict[str, Json]) -> list[Mismatch]:
    found = []
    for label in recorded | actual:
        expected, got = recorded.get(label), actual.get(label, actual.get("failure"))
        if expected != got:
            found.append(Mismatch(name, label, expected, got))
            # Only one of the servers made the change, so later answers cannot be compared.
            if is_refusal(expected) != is_refusal(got):
                break
    return found


def replay(server: Server, modules: list[str]) -> list[str]:
    """Returns the problems: unexplained mismatches, and differences that are undocumented or no longer occur."""
    problems = []
    seen: Counter[str] = Counter()
    for module in modules_for(server, modules):
        differences: list[Difference] = importlib.import_module(f"{CASES}.{module}").DIFFERENCES
        seen.update({difference.name: 0 for difference in differences})
        recorded, actual = load(module), run_module(server, module)
        if list(recorded) != list(actual):
            problems.append(f"{module}: the cases have changed; record them again")
            continue
        found = [mismatch for name in recorded for mismatch in mismatches(name, recorded[name], actual[name])]
        for mismatch in found:
            if name := next((difference.name for difference in differences if difference.explains(mismatch)), None):
                seen[name] += 1
            else:
                problems.append(
                    f"{module}: {mismatch.case}: {mismatch.label}\n"
                    f"  Kubernetes {compact(mismatch.kubernetes)}\n  Fairlead   {compact(mismatch.fairlead)}"
                )
        print(f"{module}: {len(recorded)} cases, {len({mismatch.case for mismatch in found})} differ")
    document = DOCUMENT.read_text()
    for name, count in sorted(seen.items()):
        print(f"{name}: {count} answers")
        if not count:
            problems.append(f"the difference {name} no longer occurs")
        if f"`{name}`" not in document:
            problems.append(f"the difference {name} is missing from docs/reference/differences.md")
    return problems


def main() -> int:
    parser = argparse.ArgumentParser("python3 -B -m cli.tests.differential", description=__doc__)
    parser.add_argument("action", choices=["record", "replay"])
    parser.add_argument(
        "target",
        help="record: the directory of kube-apiserver and kube-controller-manager, or a JSON file with the url, token "
        "and ca_file of a running control plane; replay: the URL of a Fairlead server without TLS",
    )
    parser.add_argument(
        "modules", nargs="*", default=MODULES, help="modules of cases/ (default: all that suit the server)"
    )
    arguments = parser.parse_args()
    if arguments.action == "replay":
        problems = replay(Server(arguments.target), arguments.modules)
        print(*problems, f"{len(problems)} problems", sep="\n")
        return 1 if problems else 0
    target = Path(arguments.target).resolve()
    if not target.is_dir():
        record(Server(**json.loads(target.read_text())), arguments.modules)
        return 0
    for cidrs in sorted({service_cidrs(module) for module in arguments.modules}):
        with kubernetes(target, cidrs) as server:
            record(server, arguments.modules)
    return 0


if __name__ == "__main__":
    sys.exit(main())
