"""Takes orders at `POST /orders`, and lists them at `GET /orders`. The variable BUG switches one bug on."""

import contextlib
import json
import os
import queue
import threading
from concurrent import futures
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from pg8000.native import Connection, Error, literal

BUG = os.environ.get("BUG", "")
if BUG not in ("", "early-ack", "blind-retry", "no-timeout", "replica-read", "no-reconnect"):
    raise SystemExit(f"there is no bug {BUG!r}")
TIMEOUT = None if BUG == "no-timeout" else 1


class Pool:
    """Connections to the database of the first of some regions that has one running."""

    def __init__(self, regions: list[str]) -> None:
        self.regions = regions
        self.idle: queue.LifoQueue[Connection] = queue.LifoQueue()

    def connect(self) -> Connection:
        for region in self.regions[:-1]:
            with contextlib.suppress(Error, OSError):
                return Connection("postgres", host=f"{region}.db.internal", timeout=TIMEOUT, ssl_context=False)
        return Connection("postgres", host=f"{self.regions[-1]}.db.internal", timeout=TIMEOUT, ssl_context=False)

    def run(self, sql: str) -> Any:
        try:
            connection = self.idle.get_nowait()
        except queue.Empty:
            connection = self.connect()
        try:
            rows = connection.run(sql)
        except (Error, OSError):
            if BUG == "no-reconnect":
                self.idle.put(connection)
            else:
                with contextlib.suppress(Error, OSError):
                    connection.close()
            raise
        self.idle.put(connection)
        return rows


primary = Pool([os.environ["PRIMARY_REGION"], *os.environ.get("FAILOVER_REGION", "").split()])
nearest = Pool([os.environ["FLY_REGION"]])
attempts = futures.ThreadPoolExecutor(32)


def store(item: str) -> None:
    primary.run(f"insert into orders (item) values ({literal(item)})")


def store_with_retry(item: str) -> None:
    # Connecting may take longer than a write.
    primary.run("select 1")
    try:
        attempts.submit(store, item).result(timeout=0.3)
    except (Error, OSError, futures.TimeoutError):
        store(item)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        try:
            rows = (nearest if BUG == "replica-read" else primary).run("select id, item from orders")
        except (Error, OSError) as error:
            self.answer(503, {"error": str(error)})
        else:
            self.answer(200, [{"id": number, "item": item} for number, item in rows])

    def do_POST(self) -> None:
        item = json.loads(self.rfile.read(int(self.headers["content-length"])))["item"]
        try:
            if BUG == "early-ack":
                threading.Thread(target=store, args=(item,)).start()
            elif BUG == "blind-retry":
                store_with_retry(item)
            else:
                store(item)
        except (Error, OSError) as error:
            self.answer(503, {"error": str(error)})
        else:
            self.answer(201, {"item": item})

    def answer(self, status: int, content: object) -> None:
        body = json.dumps(content).encode()
        self.send_response(status)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("0.0.0.0", 8080), Handler).serve_forever()
