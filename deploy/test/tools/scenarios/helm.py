"""The life of a Helm release, by a user who can edit only the release's namespace."""

import base64
import json
import shutil

from deploy.harness.case import differs
from deploy.harness.namespaces import WORK
from deploy.harness.sandbox import TOOLS_ROOT
from deploy.harness.system import COMMAND_SECONDS, wait_for
from deploy.test.tools.lab import ERROR_LINE, log_lines, scenario

NAMESPACE = "shop"
CHART = TOOLS_ROOT / "chart"
ALWAYS_RENDERED = (
    *("deployment", "statefulset", "daemonset", "service", "configmap", "secret"),
    *("serviceaccount", "role", "rolebinding", "networkpolicy"),
    *("poddisruptionbudget", "horizontalpodautoscaler", "persistentvolumeclaim"),
)
KINDS = ",".join([*ALWAYS_RENDERED, "ingress"])
OBJECTS = {f"{kind}/web" for kind in ALWAYS_RENDERED}
WAIT = ("--wait", "--timeout=90s")


class Release:
    def __init__(self, lab, program):
        self.lab = lab
        lab.kubectl("create", "namespace", NAMESPACE)
        self.command = [program, "--kubeconfig", lab.create_user("deployer", f"editor:{NAMESPACE}"), "-n", NAMESPACE]

    def helm(self, *arguments, **options):
        result = self.lab.n2.run(*self.command, *arguments, **options)
        errors = [line for line in result.stderr.splitlines() if ERROR_LINE.search(line)]
        self.lab.expect(f"helm {arguments[0]} logs no errors", errors)
        return result

    def get(self, plural):
        return self.lab.cluster.api(f"/api/v1/namespaces/{NAMESPACE}/{plural}/web")

    def history(self):
        return [revision["status"] for revision in json.loads(self.helm("history", "web", "-o", "json").stdout)]

    def expect_state(self, when, greeting, port, objects):
        lab, service = self.lab, self.get("services")["spec"]
        lab.expect(f"objects {when}", differs(lab.names(KINDS, "-n", NAMESPACE, "-l", "owner!=helm"), objects))
        lab.expect(f"ConfigMap {when}", differs(self.get("configmaps")["data"], {greeting: "true"}))
        lab.expect(f"Secret {when}", differs(base64.b64decode(self.get("secrets")["data"]["key"]).decode(), greeting))
        lab.expect(f"Service ports {when}", differs([entry["port"] for entry in service["ports"]], [port]))
        lab.expect_response(f"traffic {when}", lab.n1, "web", f"http://{service['clusterIP']}:{port}")
        return service["clusterIP"]


def install_before_the_pod_exists(lab, release):
    install = lab.start("helm-install", *release.command, "install", "web", CHART, *WAIT)

    def counted():
        deployments = lab.cluster.api(f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments")["items"]
        return any(deployment.get("status", {}).get("observedGeneration") for deployment in deployments)

    wait_for("the Deployment's status", lambda: install.require_running() or counted())
    lab.expect("install --wait waits for the pod", differs(release.history(), ["pending-install"]))
    lab.add_backend("web", 8080, NAMESPACE)
    code = install.wait(COMMAND_SECONDS)
    lab.expect("install --wait ends when the pod is ready", log_lines(install) if code else [])
    lab.expect_no_errors(install)


def stock_chart_life(lab, release):
    """Uses the chart that `helm create` generates, with the pod that is already registered."""
    chart = WORK / "stock"
    shutil.rmtree(chart, ignore_errors=True)
    release.helm("create", chart)
    labels = ("app.kubernetes.io/name=stock", "app.kubernetes.io/instance=stock")
    lab.kubectl("label", "pods", "-n", NAMESPACE, "-l", "app=web", *labels)
    install = release.helm("install", "stock", chart, *WAIT)
    lab.expect("Helm shows the warning", [] if "has no effect" in install.output else [install.output])
    address = lab.cluster.api(f"/api/v1/namespaces/{NAMESPACE}/services/stock")["spec"]["clusterIP"]
    lab.expect_response("traffic through the stock chart", lab.n1, "web", f"http://{address}")
    release.helm("upgrade", "stock", chart, "--set", "autoscaling.enabled=true", *WAIT)
    objects = {f"{kind}/stock" for kind in ("deployment", "service", "serviceaccount", "horizontalpodautoscaler")}
    lab.expect("objects of the stock chart", differs(lab.names(KINDS, "-n", NAMESPACE, "-l", "owner!=helm"), objects))
    release.helm("uninstall", "stock", *WAIT)
    lab.expect("uninstalling the stock chart leaves nothing", differs(lab.names(KINDS, "-n", NAMESPACE), set()))


@scenario("helm-4", "Helm 4 installs, upgrades, rolls back and uninstalls a chart, with --wait", program="helm-4")
@scenario("helm-3", "the same with Helm 3, which patches and waits differently", program="helm-3")
def release_life(lab, program):
    lab.start_agent()
    release = Release(lab, program)
    install_before_the_pod_exists(lab, release)
    addresses = {release.expect_state("after install", "hello", 80, OBJECTS | {"ingress/web"})}

    release.helm("upgrade", "web", CHART, "--set", "greeting=goodbye,port=81,ingress=false", *WAIT)
    addresses.add(release.expect_state("after upgrade", "goodbye", 81, OBJECTS))

    release.helm("rollback", "web", 1, *WAIT)
    addresses.add(release.expect_state("after rollback", "hello", 80, OBJECTS | {"ingress/web"}))
    lab.expect("the Service keeps its ClusterIP", differs(len(addresses), 1))

    short = release.helm("upgrade", "web", CHART, "--set", "replicas=2", "--wait", "--timeout=3s", check=False)
    lab.expect("upgrade --wait fails while a replica is missing", [] if short.returncode else [short.output])
    lab.expect("history", differs(release.history(), ["superseded", "superseded", "deployed", "failed"]))

    release.helm("uninstall", "web", *WAIT)
    lab.expect("uninstall leaves nothing", differs(lab.names(KINDS, "-n", NAMESPACE), set()))

    stock_chart_life(lab, release)

    lab.lan.run(program, "install", "web", CHART, "-n", "other", "--create-namespace", "--set", "clusterRole=true")
    cluster_objects = lab.names("clusterroles,clusterrolebindings")
    lab.expect("cluster-scoped objects", differs(cluster_objects, {"clusterrole/web", "clusterrolebinding/web"}))
    releases = json.loads(lab.lan.run(program, "list", "--all-namespaces", "-o", "json").stdout)
    listed = [(entry["namespace"], entry["status"]) for entry in releases]
    lab.expect("an administrator installs into a new namespace", differs(listed, [("other", "deployed")]))
