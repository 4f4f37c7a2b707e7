"""`kubectl apply --prune`, by label and by ApplySet."""

import json

from deploy.harness.case import differs
from deploy.harness.sandbox import HOME
from deploy.test.tools.lab import scenario
from deploy.test.tools.manual import load_examples

KINDS = "services,configmaps,secrets,deployments,ingresses"
LABELS = {"app": "shop"}
TEMPLATE = {"metadata": {"labels": LABELS}, "spec": {"containers": [{"name": "web", "image": "web"}]}}
BODIES = {
    "Service": {"apiVersion": "v1", "spec": {"ports": [{"port": 80}]}},
    "ConfigMap": {"apiVersion": "v1", "data": {"key": "value"}},
    "Secret": {"apiVersion": "v1", "stringData": {"key": "value"}},
    "Deployment": {"apiVersion": "apps/v1", "spec": {"selector": {"matchLabels": LABELS}, "template": TEMPLATE}},
    "Ingress": {
        "apiVersion": "networking.k8s.io/v1",
        "spec": {"defaultBackend": {"service": {"name": "kept", "port": {"number": 80}}}},
    },
}


def manifests(name, labels=LABELS):
    items = [{"kind": kind, "metadata": {"name": name, "labels": labels}} | body for kind, body in BODIES.items()]
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": items})


def objects(*names):
    return {f"{kind.lower()}/{name}" for kind in BODIES for name in names}


@scenario("prune", "kubectl apply --prune deletes what left the manifests, and nothing else")
def prune(lab):
    (by_label,) = load_examples("Pruning")
    by_apply_set = "KUBECTL_APPLYSET=true kubectl apply -n sets -f manifests/ --prune --applyset=shop"
    directory = HOME / "manifests"
    directory.mkdir()
    (directory / "kept.json").write_text(manifests("kept"))
    for namespace, command in (("default", by_label), ("sets", by_apply_set)):
        if namespace != "default":
            lab.kubectl("create", "namespace", namespace)
        lab.kubectl("apply", "-n", namespace, "-f", "-", stdin=manifests("other-app", {"app": "other"}))
        lab.kubectl("create", "-n", namespace, "-f", "-", stdin=manifests("not-applied"))
        others = objects("other-app", "not-applied")

        def expect(name, expected, namespace=namespace):
            found = lab.names(KINDS, "-n", namespace, "-l", "app")
            lab.expect(f"{name} in {namespace}", differs(found, expected))

        (directory / "dropped.json").write_text(manifests("dropped"))
        lab.lan.shell(command)
        (directory / "dropped.json").unlink()
        lab.lan.shell(f"{command.strip()} --dry-run=server")
        expect("a dry run deletes nothing", others | objects("kept", "dropped"))
        lab.lan.shell(command)
        expect("only the dropped objects are pruned", others | objects("kept"))
