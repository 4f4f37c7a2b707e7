"""docs/recipes/cloud-addresses.md, with the providers' real clients. `lan` is the cloud's router and has a mock API."""

import json
import threading
import time
from abc import ABC, abstractmethod
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from urllib.parse import parse_qsl, urlsplit

from deploy.harness.case import differs
from deploy.harness.system import wait_for
from deploy.test.dns.outside import start_nginx
from deploy.test.tools.lab import Lab, scenario
from deploy.test.tools.machine import Machine
from deploy.test.tools.manual import load_recipe

ADDRESS = "198.51.100.7"
API_ADDRESS, API_PORT = "10.0.0.1", 8900
CREDENTIAL = "dummy123" * 8
REFUSAL = "the mock refuses this credential"
INTERVAL_SECONDS = 5
WORKLOAD = "{apiVersion: fairlead.io/v1, kind: Workload, name: web, ports: [8080]}"
# What fairlead-address-hook.service does, with a shorter interval.
UNIT = f"set -a; . /etc/default/fairlead-address-hook; exec fairlead agent address-hook --interval {INTERVAL_SECONDS}s"


class Cloud(ABC):
    """An API that routes ADDRESS to one machine. A machine's ID is the number in its name."""

    # The position of its hook among the recipe's blocks.
    block: int
    content_type: str
    endpoint_variable: str

    def __init__(self, lab: Lab) -> None:
        self._router = lab.lan
        self.machines = dict(enumerate(lab.machines, 1))
        self.holder: int | None = None
        self.assignments = 0
        self.refuses = False
        # The source address of each request.
        self.callers: list[str] = []
        cloud = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
                allowed = CREDENTIAL in self.headers.get("Authorization", "") and not cloud.refuses
                request = f"{self.command} {urlsplit(self.path).path}"
                status, text = cloud.answer(request, body) if allowed else (401, cloud.error(REFUSAL))
                cloud.callers.append(self.client_address[0])
                self.send_response(status)
                self.send_header("Content-Type", cloud.content_type)
                self.end_headers()
                self.wfile.write(text.encode())

            do_POST = do_GET

            def log_message(self, *_: object) -> None:
                pass

        with self._router.entered():
            server = ThreadingTCPServer((API_ADDRESS, API_PORT), Handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()

    def assign(self, number: int) -> None:
        self._router.configure(f"route replace {ADDRESS} via {self.machines[number].address}")
        self.assignments += 1
        self.holder = number

    @abstractmethod
    def variables(self, number: int) -> str:
        """Returns the variables that the recipe asks for."""

    @abstractmethod
    def answer(self, request: str, body: str) -> tuple[int, str]: ...

    @abstractmethod
    def error(self, message: str) -> str: ...


class Hetzner(Cloud):
    block, content_type, endpoint_variable = 0, "application/json", "HCLOUD_ENDPOINT"

    def variables(self, number: int) -> str:
        return f"TOKEN={CREDENTIAL} SERVER_ID={number}"

    def answer(self, request: str, body: str) -> tuple[int, str]:
        floating = {"id": 70, "type": "ipv4", "ip": ADDRESS, "server": self.holder}
        unrelated = {"id": 71, "type": "ipv4", "ip": f"{ADDRESS}1", "server": None}
        action = {"id": 9, "command": "assign_floating_ip", "status": "success", "progress": 100}
        if request == "POST /floating_ips/70/actions/assign":
            self.assign(json.loads(body)["server"])
            return 201, json.dumps({"action": action | {"status": "running", "progress": 0}})
        answers = {
            "GET /floating_ips": {"floating_ips": [unrelated, floating]},
            "GET /floating_ips/70": {"floating_ip": floating},
            "GET /actions": {"actions": [action]},
            "GET /actions/9": {"action": action},
            **{f"GET /servers/{number}": {"server": {"id": number}} for number in self.machines},
        }
        return (200, json.dumps(answers[request])) if request in answers else (404, self.error(request))

    def error(self, message: str) -> str:
        return json.dumps({"error": {"code": "mock", "message": message}})


class Aws(Cloud):
    block, content_type, endpoint_variable = 1, "text/xml", "EC2_ENDPOINT"

    def variables(self, number: int) -> str:
        return f"KEY_ID={CREDENTIAL} SECRET=dummy REGION=mock-1 INTERFACE_ID=eni-{number}"

    def answer(self, request: str, body: str) -> tuple[int, str]:
        match dict(parse_qsl(body)):
            case {"Action": "DescribeNetworkInterfaces" as action, "NetworkInterfaceId.1": interface}:
                addresses = [f"{ADDRESS}1", *([ADDRESS] if interface == f"eni-{self.holder}" else [])]
                items = "".join(f"<item><privateIpAddress>{address}</privateIpAddress></item>" for address in addresses)
                item = f"<item><privateIpAddressesSet>{items}</privateIpAddressesSet></item>"
                result = f"<networkInterfaceSet>{item}</networkInterfaceSet>"
            case {
                "Action": "AssignPrivateIpAddresses" as action,
                "AllowReassignment": "true",
                "NetworkInterfaceId": interface,
                "PrivateIpAddress.1": address,
            } if address == ADDRESS:
                self.assign(int(interface.removeprefix("eni-")))
                result = f"<networkInterfaceId>{interface}</networkInterfaceId>"
            case unknown:
                return 400, self.error(str(unknown))
        return 200, f"<{action}Response>{result}</{action}Response>"

    def error(self, message: str) -> str:
        return f"<Response><Errors><Error><Code>Mock</Code><Message>{message}</Message></Error></Errors></Response>"


@scenario("cloud-hetzner", "the recipe's hook against a mock API", machines=3, recipe=True, provider=Hetzner)
@scenario("cloud-aws", "the recipe's hook against a mock API", machines=3, recipe=True, provider=Aws)
def cloud_addresses(lab: Lab, provider: type[Cloud]) -> None:
    cloud = provider(lab)
    *hooks, create, print_owner = load_recipe("cloud-addresses")

    def start_programs(host: Machine) -> None:
        start_nginx(host, 8080, "return 200 web;")
        host.start("hook", "sh", "-ec", UNIT)

    def expect_served(when: str) -> Machine:
        def problems() -> list[str]:
            return differs(f"m{cloud.holder}", lab.administrator_shell(f"{print_owner.strip()} || true").output)

        lab.eventually(f"the cloud routes to the owner {when}", problems)
        lab.expect_response(f"the address answers {when}", lab.n2, "web", ADDRESS)
        return cloud.machines[cloud.holder]

    def wait_for_calls(host: Machine, count: int) -> None:
        wanted = cloud.callers.count(host.address) + count
        wait_for(f"{count} calls from {host.name}", lambda: cloud.callers.count(host.address) >= wanted)

    def why_problems(shows_failure: bool) -> list[str]:
        output = lab.cluster.cli("why", "web", check=False).output
        return [] if (REFUSAL in output) == shows_failure else output.splitlines()

    for number, host in cloud.machines.items():
        host.shell(f"{cloud.variables(number)}\n{hooks[cloud.block]}")
        with host.path("/etc/default/fairlead-address-hook").open("a") as settings:
            settings.write(f"{cloud.endpoint_variable}=http://{API_ADDRESS}:{API_PORT}\n")
        host.write("/etc/fairlead/workloads.d/web.yaml", WORKLOAD)
        start_programs(host)

    cloud.refuses = True
    lab.administrator_shell(f"ADDRESS={ADDRESS}\n{create}")
    lab.eventually("why shows a failing hook", lambda: why_problems(True))
    cloud.refuses = False
    first = expect_served("after a retry")
    lab.eventually("why no longer shows the failure", lambda: why_problems(False))
    wait_for_calls(first, 3)
    lab.expect("further runs assign nothing", differs(cloud.assignments, 1))
    lab.expect("only the owner calls the API", differs(set(cloud.callers), {first.address}))

    cloud.assign(cloud.holder % 3 + 1)
    lab.expect("the owner takes the address back", differs(expect_served("after a change by hand").name, first.name))

    died = time.monotonic()
    lab.power_off(first)
    retries = ("--connect-timeout", 0.2, "--max-time", 1)
    while lab.n2.run("curl", *retries, ADDRESS, check=False).stdout != "web" and time.monotonic() < died + 60:
        time.sleep(0.05)
    print(f"{provider.__name__}: no answer for {time.monotonic() - died:.1f} s after the owner died", flush=True)
    second = expect_served("after its host died")
    lab.power_on(first)
    start_programs(first)
    wait_for("the host's pod", lambda: lab.cluster.cli("get", "pods", check=False).stdout.count("1/1") == 3)

    # It still reaches the API and its own server, which has no quorum.
    others = [host for host in lab.machines if host is not second]
    lab.cluster.use_server(others[0].address)
    second.configure(*(f"route add blackhole {host.address}" for host in others))
    wait_for("the address to leave the isolated owner", lambda: cloud.machines[cloud.holder] is not second)
    third = expect_served("after a partition")
    wait_for_calls(third, 1)
    assignments, calls = cloud.assignments, cloud.callers.count(second.address)
    wait_for_calls(third, 4)
    second.configure(*(f"route delete blackhole {host.address}" for host in others))
    wait_for_calls(third, 2)
    lab.expect("the former owner runs no hook", differs(cloud.callers.count(second.address), calls))
    lab.expect("the address stays", differs(cloud.assignments, assignments))
