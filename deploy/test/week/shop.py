"""A web server whose requests take 0.3 s, and which dies at once on SIGTERM. Usage: shop.py PORT RELEASE_DIRECTORY.

The directory's file `version` says how it behaves: `broken` answers with status 500, `crashing` exits at once, and
`short-lived` after three seconds.
"""

import http.server
import os
import socket
import sys
import threading
import time
from pathlib import Path

REQUEST_SECONDS = 0.3
WARM_UP_SECONDS = 1

version = (Path(sys.argv[2]) / "version").read_text().strip()
ready_at = time.monotonic() + WARM_UP_SECONDS


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        time.sleep(float(self.path.partition("?seconds=")[2] or REQUEST_SECONDS))
        status = 500 if version == "broken" else 503 if time.monotonic() < ready_at else 200
        body = f"{socket.gethostname()}:{version}\n".encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128


def crash():
    print("out of memory", file=sys.stderr, flush=True)
    os._exit(1)


print(f"starting version {version}", file=sys.stderr, flush=True)
if version == "crashing":
    sys.exit("the configuration is missing")
if version == "short-lived":
    threading.Timer(3, crash).start()
Server(("", int(sys.argv[1])), Handler).serve_forever()
