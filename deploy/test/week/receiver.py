"""A webhook that appends a line to a file for each problem that it is told of: the event, and the problem's text.

Usage: receiver.py ADDRESS PORT FILE
"""

import json
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with Path(sys.argv[3]).open("a", encoding="utf-8") as file:
            file.writelines(f"{message['event']}: {problem['text']}\n" for problem in message["problems"])
        self.send_response(204)
        self.end_headers()


HTTPServer((sys.argv[1], int(sys.argv[2])), Receiver).serve_forever()
