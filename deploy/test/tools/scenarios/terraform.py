"""docs/recipes/terraform.md, with OpenTofu and the Kubernetes provider."""

import json
import os
import shutil
from pathlib import Path

from deploy.harness.case import differs
from deploy.harness.downloads import conda_prefix
from deploy.harness.sandbox import HOME, TOOLS_ROOT
from deploy.test.dns.outside import start_nginx
from deploy.test.tools.lab import Lab, scenario
from deploy.test.tools.manual import load_recipe
from deploy.test.tools.programs import add_program

ADDRESS = "10.0.0.200"
SERVICE = "/api/v1/namespaces/default/services/web"
POOLS = "/apis/fairlead.io/v1/addresspools"
# What `tofu plan -detailed-exitcode` returns.
NO_CHANGES, CHANGES = 0, 2


def prepare(directory: Path) -> None:
    add_program(directory, "tofu", "opentofu", "tofu")
    # The package is laid out for Terraform's registry.
    providers = conda_prefix("opentofu") / "plugins/registry.terraform.io"
    shutil.copytree(providers, directory / "providers/registry.opentofu.org")


def add_backend(lab: Lab) -> None:
    node = lab.machines[0]
    start_nginx(node, 8081, "location / { return 200 web; }")
    workload = {"apiVersion": "fairlead.io/v1", "kind": "Workload", "name": "web", "labels": {"app": "web"}}
    node.write("/etc/fairlead/workloads.d/web.json", json.dumps(workload | {"ports": [{"name": "http", "port": 8081}]}))


def expect_plan(lab: Lab, name: str, code: int) -> None:
    plan = lab.machines[0].run("tofu", "plan", "-no-color", "-detailed-exitcode", check=False)
    lab.expect(name, [] if plan.returncode == code else [plan.output])


def check_changes_by_hand(lab: Lab) -> None:
    node, patch = lab.machines[0], ("patch", "service", "web", "-p", '{"spec": {"selector": {"app": "other"}}}')
    lab.cluster.cli(*patch)
    expect_plan(lab, "the plan shows a change by hand", CHANGES)
    node.run("tofu", "apply", "-auto-approve")
    lab.expect("apply undoes it", differs(lab.cluster.api(SERVICE)["spec"]["selector"], {"app": "web"}))

    lab.kubectl(*patch)
    refused = node.run("tofu", "apply", "-auto-approve", check=False)
    lab.expect("a change by kubectl is a conflict", [] if "conflict" in refused.output else [refused.output])
    lab.cluster.cli("patch", "service", "web", "-p", '{"spec": {"selector": {"app": "web"}}}')

    node.run("tofu", "state", "rm", "kubernetes_manifest.web")
    node.run("tofu", "import", "kubernetes_manifest.web", "apiVersion=v1,kind=Service,namespace=default,name=web")


def check_namespace_editor(lab: Lab) -> None:
    """The provider lists CustomResourceDefinitions, which must not need a cluster-wide role."""
    kubeconfig = lab.create_user("deployer", "editor:default")
    manifest = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "own", "namespace": "default"}}
    configuration = {
        "provider": {"kubernetes": {"config_path": str(kubeconfig)}},
        "resource": {"kubernetes_manifest": {"own": {"manifest": manifest | {"spec": {"ports": [{"port": 80}]}}}}},
    }
    (HOME / "editor").mkdir()
    (HOME / "editor/main.tf.json").write_text(json.dumps(configuration))
    lab.machines[0].shell("cd editor; tofu init; tofu apply -auto-approve")
    lab.expect("a namespace's editor creates a Service", differs("service/own" in lab.names("services"), True))


@scenario("terraform", "OpenTofu manages a Service and an AddressPool", prepare=prepare, machines=1, recipe=True)
def terraform(lab: Lab) -> None:
    node = lab.machines[0]
    os.environ["TF_CLI_ARGS_init"] = f"-plugin-dir={TOOLS_ROOT / 'providers'}"
    add_backend(lab)
    write_kubeconfig, create, change, destroy = load_recipe("terraform")
    lab.administrator_shell(write_kubeconfig, node)

    lab.expect("the output is the pool's first address", differs(node.shell(create).stdout.split()[-1], ADDRESS))
    lab.expect_response("the address leads to the pod", lab.n2, "web", f"http://{ADDRESS}")
    expect_plan(lab, "a second plan is empty", NO_CHANGES)
    created = lab.cluster.api(SERVICE)
    check_changes_by_hand(lab)

    node.shell(change)
    lab.expect_response("the new port leads to the pod", lab.n2, "web", f"http://{ADDRESS}:8080")
    changed = lab.cluster.api(SERVICE)
    lab.expect("the Service is updated in place", differs(changed["metadata"]["uid"], created["metadata"]["uid"]))
    lab.expect("the pool grows", differs(lab.cluster.api(f"{POOLS}/lan")["status"]["available"], 20))

    node.shell(destroy)
    lab.expect("destroy leaves nothing", differs(lab.names("services,addresspools"), {"service/kubernetes"}))
    check_namespace_editor(lab)
