"""Notes in memory, for clients that have logged in. The first segment of a path says how the app behaves."""

import json
import os
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

versions: dict[str, list[str]] = {}
notes: dict[str, list[str]] = {}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        value = self.rfile.read(int(self.headers["content-length"])).decode()
        if self.path == "/login":
            self.answer(200, {"user": {"token": value}}, {"set-cookie": f"session={value}; Secure; HttpOnly"})
        elif self.path == "/refusing" or self.headers["cookie"] != f"session={self.headers['authorization']}":
            self.answer(403, "log in first")
        else:
            stored = notes.setdefault(self.path, [])
            # Only some writes meet the bug.
            bug = self.path if int(value) % 3 == 0 else ""
            stored += {"/losing": [], "/doubling": [value, value]}.get(bug, [value])
            time.sleep(0.3 if bug == "/slow" else 0)
            self.answer(500 if bug == "/unsure" else 303, None, {"location": f"{self.path}/n{value}"})

    def do_PUT(self) -> None:
        value = self.rfile.read(int(self.headers["content-length"])).decode()
        stored = versions.setdefault(self.path, [])
        is_new = value not in stored
        stored.append(value)
        if self.path.startswith("/dropping") and is_new and int(value) % 3 == 0:
            self.close_connection = True
        else:
            self.answer(200, None)

    def do_GET(self) -> None:
        directory, _, value = self.path.partition("/n")
        if self.path == "/dropping":
            self.answer(200, [value for path, stored in list(versions.items()) if "dropping" in path for value in stored])
        elif self.path in versions:
            stored = versions[self.path]
            self.answer(200, stored[0] if self.path.startswith("/stale") and len(stored) % 2 else stored[-1])
        elif value:
            self.answer(200 if value in notes.get(directory, []) else 404, value)
        else:
            self.answer(200, [{"text": note, "title": note} for note in notes.get(self.path, [])])

    def answer(self, status: int, content: object, headers: dict[str, str] | None = None) -> None:
        body = json.dumps(content).encode()
        self.send_response(status)
        for name, value in {"content-length": str(len(body)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
