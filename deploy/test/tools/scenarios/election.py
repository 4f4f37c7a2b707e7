"""Leader election by client-go, as kube-controller-manager uses it."""

from deploy.harness.case import differs
from deploy.harness.system import wait_for
from deploy.test.tools.lab import log_lines, scenario

LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases"
# A list without "*" enables no controller, so the process does nothing but hold the Lease.
FLAGS = ("--controllers=-ttl-controller", "--secure-port=0")


def logged(candidate, text):
    return any(text in line.lower() for line in log_lines(candidate))


@scenario("election", "two kube-controller-managers share a Lease; the second takes over when the first dies")
def election(lab):
    kubeconfig = lab.create_user("candidate", "editor:kube-system")

    def start(name, awaited):
        candidate = lab.start(name, "kube-controller-manager", f"--kubeconfig={kubeconfig}", *FLAGS)
        wait_for(f"{name} to log {awaited!r}", lambda: candidate.require_running() or logged(candidate, awaited))
        return candidate

    def lease():
        return lab.cluster.api(f"{LEASES}/kube-controller-manager")["spec"]

    def wait_for_renewals(holder, count):
        times = set()
        wait_for("renewals", lambda: holder.require_running() or times.add(lease()["renewTime"]) or len(times) > count)

    first = start("first", "successfully acquired lease")
    before = lease()
    second = start("second", "attempting to acquire leader lease")
    wait_for_renewals(first, 3)
    lab.expect("the first keeps the Lease", differs(lease() | {"renewTime": ""}, before | {"renewTime": ""}))
    lab.expect("the second waits", differs(logged(second, "successfully acquired lease"), False))

    first.kill()
    lab.eventually("the second takes over", lambda: differs(logged(second, "successfully acquired lease"), True))
    wait_for_renewals(second, 1)
    after = lease()
    lab.expect("the Lease has a new holder", differs(after["holderIdentity"] == before["holderIdentity"], False))
    lab.expect("the Lease counts one transition", differs(after["leaseTransitions"], 1))
    table = lab.kubectl("get", "leases", "-n", "kube-system").stdout
    lab.expect("kubectl shows the holder", [] if after["holderIdentity"] in table else [table])

    def announcements():
        events = lab.cluster.api("/api/v1/namespaces/kube-system/events?fieldSelector=reason%3DLeaderElection")
        return {event["message"] for event in events["items"]}

    expected = {f"{spec['holderIdentity']} became leader" for spec in (before, after)}
    lab.eventually("each leader writes an Event", lambda: differs(announcements(), expected))
    for candidate in (first, second):
        lab.expect_no_errors(candidate)
