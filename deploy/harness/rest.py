"""Single HTTP requests, for the REST API and for metrics."""

import http.client
import json
import re
import ssl
from pathlib import Path

from deploy.harness.system import COMMAND_SECONDS, Failure


def client_tls(ca: Path, identity: Path) -> ssl.SSLContext:
    """`identity` has the client's certificate and its key."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(ca)
    context.load_cert_chain(identity)
    return context


def request(
    address: str, path: str, tls: ssl.SSLContext | None = None, method: str = "GET", body: object = None
) -> str:
    """Returns the body of a successful response from HOST:PORT. `body` is sent as JSON."""
    connection = (
        http.client.HTTPSConnection(address, timeout=COMMAND_SECONDS, context=tls)
        if tls
        else http.client.HTTPConnection(address, timeout=COMMAND_SECONDS)
    )
    try:
        connection.request(method, path, json.dumps(body) if body else None, {"Content-Type": "application/json"})
        response = connection.getresponse()
        text = response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        raise Failure(f"{method} {path} on {address}: {error!r}") from error
    finally:
        connection.close()
    if response.status >= http.HTTPStatus.MULTIPLE_CHOICES:
        raise Failure(f"{method} {path} on {address}: {response.status} {text[-2000:]}")
    return text


def read_metrics(address: str, tls: ssl.SSLContext | None = None) -> dict[str, float]:
    """Returns the sum of each metric's series, which is 0 if it has none."""
    text = request(address, "/metrics", tls)
    sums = dict.fromkeys(re.findall(r"^# TYPE (\w+)", text, re.MULTILINE), 0.0)
    for name, value in re.findall(r"^(\w+)(?:{.*})? (\S+)$", text, re.MULTILINE):
        sums[name] = sums.get(name, 0) + float(value)
    return sums
