"""docs/recipes/https.md. m1 and m2 run Traefik, m3 runs lego and the backend, and lan is the client and the CA.

Machines have no running systemd, so the units are verified and enabled, and the scenario runs the service's command.
"""

import configparser
import json
import re
import socket
import ssl

from deploy.harness.case import catching, differs
from deploy.harness.process import Process
from deploy.harness.sandbox import BINARY, HOME
from deploy.harness.system import Result, wait_for
from deploy.test.dns.outside import Upstream, start_nginx, wait_for_port
from deploy.test.tools.lab import Lab, scenario
from deploy.test.tools.machine import Machine
from deploy.test.tools.manual import load_recipe

ADDRESS, NAME, ADDED_NAME = "10.0.0.200", "shop.example.com", "www.example.com"
ACME_PORT, MANAGEMENT_PORT = 14000, 15000
LIBRARIES = "/var/lib/libraries"
ENVIRONMENT = f"LEGO_CA_CERTIFICATES={HOME}/pebble.crt LD_LIBRARY_PATH={LIBRARIES}"
HTTPS = ("--resolve", f"{NAME}:443:{ADDRESS}", "--cacert", "root.crt", f"https://{NAME}")


def start_pebble(lab: Lab) -> Process:
    """Starts the CA, and saves the root of the certificates that it issues as root.crt."""
    host = lab.lan
    Upstream(host, host.address, {"example.com": ADDRESS})
    key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-keyout", "pebble.key")
    names = ("-subj", "/CN=pebble", "-addext", f"subjectAltName=IP:{host.address}")
    host.run("openssl", "req", "-x509", *key, *names, "-out", "pebble.crt")
    settings = {
        "listenAddress": f"{host.address}:{ACME_PORT}",
        "managementListenAddress": f"{host.address}:{MANAGEMENT_PORT}",
        "certificate": "pebble.crt",
        "privateKey": "pebble.key",
        "httpPort": 80,
    }
    (HOME / "pebble.json").write_text(json.dumps({"pebble": settings}))
    # A renewal must pass a challenge too.
    environment = ("env", "PEBBLE_AUTHZREUSE=0", "PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0")
    pebble = host.start("pebble", *environment, "pebble", "-config=pebble.json", f"-dnsserver={host.address}:53")
    wait_for_port(host, host.address, MANAGEMENT_PORT)
    root = f"https://{host.address}:{MANAGEMENT_PORT}/roots/0"
    host.run("curl", "-fsS", "--cacert", "pebble.crt", "-o", "root.crt", root)
    return pebble


def copy_libraries(issuer: Machine) -> None:
    """A development build loads libraries from the builder's cache, which lego's user may be unable to read."""
    libraries = re.findall(r"=> (/\S+)", issuer.run("ldd", BINARY).stdout)
    issuer.run("install", "-D", "--target-directory", LIBRARIES, *libraries)


def issued_serial(issuer: Machine) -> str:
    output = issuer.run("openssl", "x509", "-noout", "-serial", "-in", f"/var/lib/lego/certificates/{NAME}.crt").stdout
    return output.strip().removeprefix("serial=")


def served_serial(lab: Lab, proxy: Machine, name: str) -> str:
    """Raises an error unless the certificate is valid for `name`."""
    context = ssl.create_default_context(cafile="root.crt")
    with context.wrap_socket(lab.lan.socket(4, socket.SOCK_STREAM), server_hostname=name) as client:
        client.settimeout(5)
        client.connect((proxy.address, 443))
        return client.getpeercert()["serialNumber"]


def run_service(issuer: Machine, check: bool = True) -> Result:
    unit = configparser.ConfigParser()
    unit.read(issuer.path("/etc/systemd/system/lego.service"))
    user, command = unit["Service"]["User"], unit["Service"]["ExecStart"]
    return issuer.shell(f"cd /; {ENVIRONMENT} runuser -u {user} -- {command}", check=check)


def change_setting(issuer: Machine, key: str, value: str) -> None:
    settings = issuer.path("/etc/lego/settings")
    settings.write_text(re.sub(f"{key}=.*", f'{key}="{value}"', settings.read_text()))


def expect_timer(lab: Lab, issuer: Machine, schedule: str) -> None:
    # The real systemctl. Offline, it enables units and ignores `start`.
    issuer.shell(f"export PATH=/usr/bin:/bin SYSTEMD_OFFLINE=1\n{schedule}")
    enabled = issuer.path("/etc/systemd/system/timers.target.wants/lego.timer").is_symlink()
    lab.expect("the timer is enabled", differs(enabled, True))
    verified = issuer.run("systemd-analyze", "verify", "--recursive-errors=no", "lego.timer", "lego.service")
    lab.expect("systemd accepts the units", verified.output.splitlines())


@scenario("https", "its recipe: two Traefiks get and renew a certificate from an ACME server", machines=3, recipe=True)
def https(lab: Lab) -> None:
    *proxies, issuer = lab.machines
    create, start_traefik, set_up_lego, issue, schedule, add_name = load_recipe("https", *proxies)

    def expect_served(check: str, name: str = NAME) -> None:
        expected = [issued_serial(issuer)] * len(proxies)

        def problems() -> list[str]:
            return differs([served_serial(lab, proxy, name) for proxy in proxies], expected)

        lab.eventually(check, lambda: catching(problems))

    def expect_renewal(check: str) -> None:
        before = issued_serial(issuer)
        run_service(issuer)
        lab.expect(f"{check}: the certificate is new", [before] if issued_serial(issuer) == before else [])
        expect_served(f"{check}: every Traefik serves it")

    pebble = start_pebble(lab)
    copy_libraries(issuer)
    lab.administrator_shell(f"ADDRESS={ADDRESS}\n{create}")
    start_nginx(issuer, 8080, "location / { return 200 shop; }")
    issuer.write("/etc/fairlead/workloads.d/web.yaml", "name: web\nnamespace: shop\nports: [{name: http, port: 8080}]")
    for proxy in proxies:
        proxy.start("traefik", "sh", "-ec", start_traefik)
    issuer.shell(f"EMAIL=admin@example.com ACME_SERVER=https://{lab.lan.address}:{ACME_PORT}/dir\n{set_up_lego}")
    wait_for("the pods", lambda: lab.cluster.cli("get", "pods", "-n", "shop").stdout.count("1/1") == 4)
    for address in (*(proxy.address for proxy in proxies), ADDRESS):
        challenge = ("-H", f"Host: {NAME}", f"http://{address}/.well-known/acme-challenge/token")
        lab.expect_response(f"{address} routes challenges to lego's closed port", lab.lan, "Bad Gateway", *challenge)

    issuer.shell(f"export {ENVIRONMENT}\n{issue}")
    expect_served("both Traefiks serve the certificate")
    lab.expect_response("HTTPS reaches the pod through the address", lab.lan, "shop", *HTTPS)
    expect_timer(lab, issuer, schedule)
    report = lab.cluster.cli("check", check=False)
    lab.expect("lego's closed port does not fail `check`", report.output.splitlines() if report.returncode else [])

    first = issued_serial(issuer)
    lab.cluster.cli("delete", "secret", "web-tls", "-n", "shop")
    run_service(issuer)
    lab.expect("a recent certificate is not renewed", differs(issued_serial(issuer), first))
    lab.expect("a missing Secret is written", differs(lab.names("secrets", "-n", "shop"), {"secret/web-tls"}))

    # More than the five years of Pebble's certificates.
    change_setting(issuer, "RENEW_DAYS", "9999")
    expect_renewal("a renewal")

    change_setting(issuer, "DOMAINS", f"{NAME} {ADDED_NAME}")
    issuer.shell(f"export {ENVIRONMENT}\n{add_name}")
    expect_served("both Traefiks serve a certificate for an added name", ADDED_NAME)

    lab.power_off(proxies.pop(0))
    ready = ("get", "endpoints", "traefik", "-n", "shop", "-o", "jsonpath={.subsets[*].addresses[*].ip}")
    wait_for("one endpoint", lambda: lab.cluster.cli(*ready, check=False).stdout.strip() == proxies[0].address)
    lab.expect_response("HTTPS survives a dead host", lab.lan, "shop", *HTTPS)
    expect_renewal("a renewal with a dead host")

    pebble.stop()
    lab.expect("the service fails without the CA", differs(run_service(issuer, check=False).returncode, 1))
    expect_served("a failed renewal keeps the certificate")
