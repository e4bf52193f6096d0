"""Notes in memory. Virginia is the primary. London takes over after 2 s of silence, and follows again when it is back."""

import contextlib
import json
import os
import socket
import threading
import time
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

IS_PRIMARY = os.environ["FLY_REGION"] == "iad"
TAKEOVER_SECONDS = 2

notes: list[str] = []
last_heard: float | None = None


def ask_primary(note: bytes | None) -> list[str]:
    with urllib.request.urlopen("http://iad.notes.internal:8080/", note, timeout=1) as response:
        return list(json.load(response))


def follow() -> None:
    global last_heard
    while not IS_PRIMARY:
        with contextlib.suppress(OSError):
            notes[:] = ask_primary(None)
            last_heard = time.monotonic()
        time.sleep(0.2)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        note = self.rfile.read(int(self.headers.get("content-length", 0)))
        status, content = 200, notes
        if IS_PRIMARY or (last_heard is not None and time.monotonic() - last_heard > TAKEOVER_SECONDS):
            if note:
                notes.append(note.decode())
        else:
            try:
                content = ask_primary(note or None)
            except OSError:
                status, content = 503, []

        body = json.dumps(content).encode()
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET


class Server(ThreadingHTTPServer):
    address_family = socket.AF_INET6
    request_queue_size = 128


threading.Thread(target=follow, daemon=True).start()
Server(("::", 8080), Handler).serve_forever()
