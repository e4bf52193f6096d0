"""Grants `POST /SHOW/SEAT` to the first client. The name of the show selects how."""

import os
import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

granted: Counter[str] = Counter()
lock = threading.Lock()


def claim(path: str) -> int:
    show = path.split("/")[1]
    if show == "racy":
        is_free = granted[path] == 0
        time.sleep(0.2)
        granted[path] += is_free
    else:
        with lock:
            is_free = granted[path] < (2 if show == "double" else 1)
            granted[path] += is_free
    return 200 if is_free or show == "polite" else 409


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.send_response(claim(self.path))
        self.send_header("content-length", "0")
        self.end_headers()


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
