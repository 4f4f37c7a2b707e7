"""Containers that crash, are stopped, keep restarting or finish, with real Docker and Podman."""

import json
import os
import signal

from deploy.harness.objects import workloads_directory
from deploy.test.hosts import diagnosis
from deploy.test.hosts.catalog import profile, with_newer_engines
from deploy.test.hosts.engines import IMAGE, Docker, Podman, labels, publish
from deploy.test.hosts.profiles.containers import IPV4, start_cluster, start_engine


def expect_states(case, title, **expected):
    """Each value lists the copies of a workload as `STATE` or `STATE: EXIT`."""

    def problems():
        found = {name: [] for name in expected}
        for item in json.loads(case.report("get", "workloads").stdout)["items"]:
            how = [item["exit"]["text"]] if "exit" in item else []
            found.get(item["metadata"]["name"], []).append(": ".join([item["state"], *how]))
        return [f"{name}: {sorted(found[name])}" for name in expected if sorted(found[name]) != expected[name]]

    case.eventually(title, problems)


def expect_finding(case, level, text, hint):
    def problems():
        result = case.report("check")
        is_found = any(text in found["text"] and hint in found["hint"] for found in diagnosis.findings(result, level))
        return [] if is_found else diagnosis.describe(result)

    case.eventually(f"check says at the level {level}: {text}", problems)


def run_script(engine, name, script, *flags):
    arguments = [*engine.run_flags, *labels(name), "--network=host", *flags]
    engine.cli("run", "--detach", "--name", name, *arguments, IMAGE, "/bin/sh", "-c", script)


def crash(engine, name):
    os.kill(int(engine.cli("inspect", "--format={{.State.Pid}}", name).stdout), signal.SIGKILL)


def container_of_a_file(case, engine):
    engine.run("plain", *publish(8084))
    file = workloads_directory(case.n1) / "bound.yaml"
    file.write_text("{name: bound, container: plain}")
    expect_states(case, "a file names a container without labels", bound=["Running"])
    crash(engine, "plain")
    expect_states(case, "that container has crashed", bound=["Failed: signal KILL"])
    engine.cli("rm", "plain")
    expect_finding(case, "note", "container plain does not exist on n1", "")
    file.unlink()
    expect_states(case, "the file is removed", bound=[])


@profile("podman-crashes", "containers that end in Podman", engine_type=Podman)
@profile("docker-crashes", "containers that end in Docker", engine_type=Docker)
def ended_containers(case, engine_type):
    engine = start_engine(case, engine_type)
    engine.run_server("web-1", *labels("web"), *publish(8081))
    engine.run_server("web-2", *labels("web"), *publish(8082))
    start_cluster(case, engine, [])
    case.cluster.create_services("web", families=IPV4)
    expect_states(case, "both replicas run", web=["Running", "Running"])

    killed, log = "Failed: signal KILL", f"{engine.command[0]} logs --tail 50 web-1"
    crash(engine, "web-1")
    expect_states(case, "one replica has crashed", web=[killed, "Running"])
    expect_finding(case, "warn", "container web-1 failed on n1 (signal KILL", log)

    # The container ignores SIGTERM, so it has the same exit code as the one that crashed.
    engine.cli("stop", "-t", "1", "web-2")
    expect_states(case, "the other was stopped", web=[killed, "Stopped: signal KILL"])
    expect_finding(case, "wrong", "Service default/web has no working copy", log)

    run_script(engine, "job", "/bin/busybox sleep 1")
    run_script(engine, "loop", "/bin/busybox sleep 1; exit 3", "--restart=always")
    run_script(engine, "temporary", "/bin/busybox sleep 2; exit 4", "--rm")
    run_script(engine, "removed", "/bin/busybox sleep 999", "--rm", "--stop-timeout=1")
    others = {"job": ["Completed: exit code 0"], "loop": ["Restarting: exit code 3"]}
    others["temporary"] = ["Failed: exit code 4"]
    expect_states(case, "a job, a loop and --rm", removed=["Running"], **others)
    engine.cli("rm", "--force", "removed")

    for name in ("polite", "killed"):
        run_script(engine, name, "trap 'exit 1' TERM; /bin/busybox sleep 999 & wait")
    expect_states(case, "two more run", polite=["Running"], killed=["Running"])
    engine.cli("stop", "polite")
    engine.cli("kill", "killed")
    others |= {"polite": ["Stopped: exit code 1"], "killed": [killed]}
    expect_states(case, "a stop that ends in an error, and a kill", **others)

    case.agents[case.n1].restart()
    run_script(engine, "late", "exit 5")
    others |= {"web": [killed, "Stopped: signal KILL"], "late": ["Failed: exit code 5"]}
    expect_states(case, "a restarted agent knows the same", removed=[], **others)

    engine.run_server("web-3", *labels("web"), *publish(8083))
    engine.cli("rm", "--force", "job", "loop", "late")
    run_script(engine, "temporary", "/bin/busybox sleep 999", "--rm")
    gone = {"job": [], "loop": [], "late": []}
    expect_states(case, "successors and removals end the reports", web=["Running"], temporary=["Running"], **gone)
    container_of_a_file(case, engine)


with_newer_engines("docker-crashes", "podman-crashes")
