"""The tests that are not scenarios of a Python suite: the demo, the deployment test, Jepsen and other make targets."""

import math

from deploy.harness.jobs import ScriptJob

# A job that compiles has the machine to itself. It would starve the others, and may replace the binary for a while.
ALONE = {"cpus": math.inf, "is_sampled": False, "limit_seconds": 6 * 3600}
# These miss their deadlines unless they get most of two CPUs. Two runs of deploy.sh would also share host names.
CPU_BOUND = {"cpus": 1.5, "lock": "cpu-bound"}
LIFECYCLE_SEEDS = range(1, 31)
RELEASES_WITH_INIT = ("0.3.0", "0.4.0", "0.5.0")
MAKE_TARGETS = ("lint", "docs", "test", "test-api", "jepsen", "test-package", "test-arm64")
# Those that need no other build. `make jepsen` runs them all.
JEPSEN_SCENARIOS = """crash kill pause partition one-way loss clock power behind replace members clients agents five
    pools owners silence distance bandwidth mtu moves hang ranges"""


def demo(client, mode, **fields):
    return ScriptJob(
        scenario=f"demo/{client}",
        mode=mode,
        command=["deploy/demo/demo.sh", "{binary}"],
        environment={"CLIENT": client, "MODE": mode},
        packages=["demo", "vm"],
        **fields,
    )


def deployment(name, phases, **environment):
    """Phases that need no binary but the one under test."""
    return ScriptJob(
        scenario=f"deploy/{name}",
        command=["deploy/test/deploy.sh", "{binary}"],
        environment={"SHORT": "1", "PHASES": f"up {phases}", **environment},
        packages=["hosts", "deb"],
        **CPU_BOUND,
    )


def jepsen(name):
    command = ["deploy/test/jepsen.sh", "{binary}", name]
    return ScriptJob(scenario=f"jepsen/{name}", command=command, packages=["jepsen"], **CPU_BOUND)


def make(scenario, *arguments):
    # The variables that have selected this job must not narrow its target down.
    cleared = dict.fromkeys(("MAKEFLAGS", "ONLY", "SHORT", "FILTER", "SKIP_UNIT"), "")
    return ScriptJob(scenario=scenario, command=["make", *arguments], environment=cleared, **ALONE)


def upgrade_from(release):
    return make(f"deploy/from-{release}", "test-deploy", f"RELEASE={release}", "PHASES=up dhcp release_upgrade")


ANSIBLE_PHASES = (
    "up virgin site again site_notifications traffic dns units upgrade add remove power backup rotate quorum reset"
)

SCRIPTS = [
    demo("fairlead", "iptables"),
    demo("fairlead", "nftables"),
    demo("fairlead", "ipvs", **ALONE),
    demo("kubectl", "iptables"),
    deployment("site", "site traffic dns units reset"),
    deployment("tutorial", "tutorial"),
    deployment("engines", "engines"),
    deployment("help", "help"),
    deployment("notifications", "notifications"),
    deployment("week", "week"),
    deployment("restarts", "restarts"),
    *(deployment(f"lifecycle-{seed}", "dhcp lifecycle", SEEDS=str(seed)) for seed in LIFECYCLE_SEEDS),
    *map(jepsen, JEPSEN_SCENARIOS.split()),
    make("deploy/ansible", "test-deploy", f"PHASES={ANSIBLE_PHASES}"),
    deployment("set-up", "tutorial tutorial_again pod_network mishaps refusals interruptions adoption", SHORT=""),
    *map(upgrade_from, RELEASES_WITH_INIT),
    *(make(f"make/{target}", target) for target in MAKE_TARGETS),
]
