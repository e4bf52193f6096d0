"""A collector that logs a line for each request, with the marks and the nodes that it names."""

import re
import socket
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        words = set(re.findall(rb"mark-[a-z-]+-end|skein-[a-z]{3}-1", body))
        echo = "own output" if b"received /v1/" in body else ""
        line = f"received {self.path} {self.headers['x-key']} {sorted(words)} {echo}"
        print(line, flush=True)
        self.send_response(200)
        self.send_header("content-length", "0")
        self.end_headers()


class Server(ThreadingHTTPServer):
    address_family = socket.AF_INET6
    request_queue_size = 128


Server(("::", 4318), Handler).serve_forever()
