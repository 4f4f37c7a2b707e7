"""An HTTPS webhook and a mail server on loopback, which append what they get to the file `received`."""

import http.server
import socketserver
import ssl
import threading
from pathlib import Path

TLS = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
TLS.load_cert_chain("receivers.crt", "receivers.key")
RECEIVED = Path("received")
SMTP_REPLIES = {
    b"EHLO": b"250-mail\r\n250-STARTTLS\r\n250 AUTH PLAIN",
    b"STAR": b"220 go on",
    b"AUTH": b"235 welcome",
    b"DATA": b"354 go on",
    b"QUIT": b"221 bye",
}


def record(data: bytes) -> None:
    with RECEIVED.open("ab") as file:
        file.write(data)


class Webhook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        record(f"POST {self.path}\n{self.headers}".encode() + body + b"\n")
        self.send_response(200)
        self.end_headers()


class MailServer(socketserver.BaseRequestHandler):
    def handle(self):
        connection = self.request
        connection.sendall(b"220 mail\r\n")
        reader = connection.makefile("rb")
        while line := reader.readline():
            record(line)
            connection.sendall(SMTP_REPLIES.get(line[:4], b"250 ok") + b"\r\n")
            if line.startswith(b"STARTTLS"):
                connection = TLS.wrap_socket(connection, server_side=True)
                reader = connection.makefile("rb")
            elif line.startswith(b"DATA"):
                while (line := reader.readline()) not in (b".\r\n", b""):
                    record(line)
                connection.sendall(b"250 ok\r\n")


webhook = http.server.ThreadingHTTPServer(("127.0.0.1", 443), Webhook)
webhook.socket = TLS.wrap_socket(webhook.socket, server_side=True)
for port in (25, 587):
    threading.Thread(target=socketserver.ThreadingTCPServer(("127.0.0.1", port), MailServer).serve_forever).start()
RECEIVED.touch()
webhook.serve_forever()
