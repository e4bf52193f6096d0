"""Keeps notes in a list of Redis. With SAFE=true, a note is acknowledged only when all replicas have it."""

import json
import os
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from redis import RedisError
from redis.sentinel import Sentinel

SAFE = os.environ["SAFE"] == "true"
REPLICAS = 2
WAIT_MS = 1500

regions = sorted(["iad", "lhr", "nrt"], key=lambda region: region != os.environ["FLY_REGION"])
sentinels = Sentinel([(f"{region}.redis.internal", 26379) for region in regions], socket_timeout=1)
primary = sentinels.master_for("notes", socket_connect_timeout=1, socket_timeout=2.5)


class Unavailable(Exception):
    pass


def add(note: str) -> str:
    # WAIT counts the replicas that have the writes of its own connection, and a pipeline uses one connection.
    commands = primary.pipeline(transaction=False).rpush("notes", note)
    if not SAFE:
        commands.execute()
        return note

    _, replicas = commands.wait(REPLICAS, WAIT_MS).execute()
    if replicas < REPLICAS:
        raise Unavailable(f"{replicas} of {REPLICAS} replicas have the note")
    return note


def all_notes() -> list[str]:
    role, notes = primary.pipeline(transaction=False).role().lrange("notes", 0, -1).execute()
    if role[0] != b"master":
        primary.connection_pool.disconnect(inuse_connections=False)
        raise Unavailable("the primary has changed")
    return [note.decode() for note in notes]


def readiness() -> str:
    if sentinels.sentinels[0].sentinel_master("notes")["num-other-sentinels"] < REPLICAS:
        raise Unavailable("the sentinels have not met yet")
    _, replicas = primary.pipeline(transaction=False).incr("probes").wait(REPLICAS, WAIT_MS).execute()
    if replicas < REPLICAS:
        raise Unavailable(f"{replicas} of {REPLICAS} replicas follow the primary")
    return "ready"


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        note = self.rfile.read(int(self.headers["content-length"])).decode()
        self.respond(lambda: add(note))

    def do_GET(self) -> None:
        self.respond(readiness if self.path == "/ready" else all_notes)

    def respond(self, operation: Callable[[], object]) -> None:
        try:
            body = json.dumps(operation()).encode()
            status = 200
        except (RedisError, Unavailable) as error:
            self.log_error("%r", error)
            body = repr(error).encode()
            status = 503
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, *_: Any) -> None:
        """Only errors are logged."""


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("0.0.0.0", 8080), Handler).serve_forever()
