"""The help's examples on tokens, users, roles and the files that commands write."""

import json
import re

from deploy.harness.sandbox import HOME
from deploy.test.tools.help_site import Site, scenario


@scenario("help-access", "the help's examples on tokens, users, roles and files have their effect")
def access(site: Site) -> None:
    site.start_cluster([site.n1], {"node2": site.n2})
    tokens(site)
    users(site)
    bearer_tokens(site)
    client_files(site)
    reports(site)


def newest_id(site: Site, command: str) -> str:
    return re.findall(r"\b[0-9a-f]{10}\b", site.shell(command).stdout)[-1]


def tokens(site: Site) -> None:
    site.example(
        "fairlead token create --print-join-command",
        "grep '^fairlead join fl' output; fairlead token list | grep $(cut -d. -f4 output)",
    )
    site.example(
        """fairlead token create --ttl 24h --description "rack 12" > agent.token""",
        "[ -s agent.token ]; fairlead token list | grep 'rack 12'",
    )
    token = newest_id(site, "fairlead token list | grep 'rack 12'")
    site.example(
        "fairlead token delete 0dba9c017a", "! fairlead token list | grep 'rack 12'", values={"0dba9c017a": token}
    )


def may(config: str, arguments: str) -> str:
    return f"fairlead --config {config} auth can-i {arguments}"


def users(site: Site) -> None:
    site.example("fairlead user create alice > alice.yaml", "fairlead --config alice.yaml auth whoami | grep alice")
    site.example("fairlead auth bind user:alice --role viewer", may("alice.yaml", "read -A"))
    site.example("fairlead auth unbind user:alice", f"! {may('alice.yaml', 'read -A')}")
    site.example(
        "fairlead user create alice --group dev > alice.yaml", "fairlead --config alice.yaml auth whoami | grep -w dev"
    )
    site.shell("fairlead create namespace staging")
    site.example("fairlead auth bind group:dev --role editor -n staging", may("alice.yaml", "write -n staging"))
    site.example("fairlead auth unbind group:dev -n staging", f"! {may('alice.yaml', 'write -n staging')}")
    site.example(
        "fairlead user create alice --role editor > alice.yaml",
        f"{may('alice.yaml', 'write')}; kubectl --kubeconfig alice.yaml get services",
    )
    site.example("fairlead cert revoke user:alice", "fairlead --config alice.yaml auth whoami 2>&1 | grep revoked")
    site.shell("fairlead user create alice --role editor > alice.yaml")
    site.example("fairlead config import alice.yaml", may("~/.config/fairlead/config.yaml", "write"))
    site.example(
        "fairlead config import alice.yaml --config ~/.kube/config", "kubectl --kubeconfig ~/.kube/config get services"
    )
    site.shell("rm ~/.config/fairlead/config.yaml ~/.kube/config")
    site.example("fairlead user delete alice", f"! {may('alice.yaml', 'read')}; ! fairlead user list | grep alice")
    certificate = """sed -n 's/.*client-certificate-data"*: "*\\([^",]*\\).*/\\1/p' bob.yaml | base64 -d"""
    day = 24 * 3600
    site.example(
        "fairlead user create bob --ttl 720h > bob.yaml",
        f"{certificate} | openssl x509 -checkend {29 * day}; ! {certificate} | openssl x509 -checkend {31 * day}",
    )


def bearer_tokens(site: Site) -> None:
    whoami = "fairlead auth whoami --token-file ci.token"
    site.example("fairlead user token create ci > ci.token", f"{whoami} | grep -w ci")
    token = newest_id(site, "fairlead user token list")
    site.example("fairlead user token delete 2771f2cf92", f"! {whoami}", values={"2771f2cf92": token})
    site.example("fairlead user token create ci --group dev --ttl 168h > ci.token", f"{whoami} | grep -w dev")


def client_files(site: Site) -> None:
    kubectl = "kubectl --kubeconfig kubeconfig.yaml --request-timeout 2s get namespace default"
    site.example("fairlead kubeconfig -o kubeconfig.yaml", kubectl)
    (HOME / "kubeconfig.yaml").unlink()
    address = site.cluster.api("/api/v1/namespaces/default/services/kubernetes")["spec"]["clusterIP"]
    site.shell("fairlead dns install", site.n2)
    site.example(
        "fairlead kubeconfig --in-cluster -o kubeconfig.yaml",
        f"grep -e {address} -e kubernetes.default kubeconfig.yaml; {kubectl}",
        seen_on=site.n2,
    )
    (HOME / "kubeconfig.yaml").unlink()
    site.example(
        "fairlead kubeconfig --url https://fairlead.example.com:7443 -o kubeconfig.yaml",
        f"grep https://fairlead.example.com:7443 kubeconfig.yaml; {kubectl} --server https://{site.n1.address}:7443",
    )
    config = json.loads(site.config.read_text())
    config["contexts"].append({**config["contexts"][0], "name": "prod"})
    site.config.write_text(json.dumps(config))
    site.example("fairlead config use-context prod", "fairlead config current-context | grep -x prod; fairlead status")
    site.example("fairlead completion bash > fairlead.bash", "bash -ec '. ./fairlead.bash; complete -p fairlead'")
    (HOME / ".config/fish/completions").mkdir(parents=True)
    site.example(
        "fairlead completion fish > ~/.config/fish/completions/fairlead.fish",
        "grep 'complete.* fairlead' ~/.config/fish/completions/fairlead.fish",
    )


def reports(site: Site) -> None:
    site.example("fairlead debug", "grep node2 fairlead-debug*.json")
    site.example("fairlead debug -f diagnostics.json", "grep node2 diagnostics.json")
    workload = {"name": "api", "namespace": "staging", "ports": [7443]}
    site.n2.write("/etc/fairlead/workloads.d/api.json", json.dumps({**workload, "address": site.n1.address}))
    site.shell("fairlead create service clusterip api --tcp 443:7443 -n staging")
    site.wait_for("fairlead get endpoints api -n staging | grep :7443")
    site.example("fairlead connectivity test -n staging --junit report.xml", "grep '<testcase.*api' report.xml")
