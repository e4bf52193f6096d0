"""Keeps payments in the PostgreSQL that takes writes at the moment."""

import json
import os
import select
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from queue import Empty, LifoQueue
from typing import Any

import psycopg2
from psycopg2.extensions import POLL_OK, POLL_READ

SAFE = os.environ["SAFE"] == "true"
CONNECT_TIMEOUT_S = 1.5
QUERY_TIMEOUT_S = 3

regions = sorted(["iad", "lhr", "nrt"], key=lambda region: region != os.environ["FLY_REGION"])
idle: LifoQueue[Any] = LifoQueue()


class Unavailable(Exception):
    pass


def wait(connection: Any, timeout_s: float) -> None:
    """Closes a connection that fails or is late. A commit that is cancelled instead would report success."""
    deadline = time.monotonic() + timeout_s
    try:
        while (state := connection.poll()) != POLL_OK:
            poller = select.poll()
            poller.register(connection, select.POLLIN if state == POLL_READ else select.POLLOUT)
            if not poller.poll(max(deadline - time.monotonic(), 0) * 1000):
                raise Unavailable("the database does not answer")
    except (psycopg2.Error, Unavailable):
        connection.close()
        raise


def connect() -> Any:
    errors = []
    for region in regions:
        try:
            connection = psycopg2.connect(
                f"host={region}.db.internal user=postgres sslmode=disable gssencmode=disable target_session_attrs=primary",
                async_=True,
            )
            wait(connection, CONNECT_TIMEOUT_S)
            return connection
        except (psycopg2.Error, Unavailable) as error:
            errors.append(f"{region}: {error}")
    raise Unavailable(f"there is no primary: {errors}")


def query(statement: str, *values: object) -> list[str]:
    """Returns the first column. A primary is restarted when it is demoted, so no pooled connection leads to a replica."""
    try:
        connection = idle.get_nowait()
    except Empty:
        connection = connect()
    cursor = connection.cursor()
    cursor.execute(statement, values)
    wait(connection, QUERY_TIMEOUT_S)
    column = [row[0] for row in cursor]
    idle.put(connection)
    return column


def readiness() -> str:
    states = query("select sync_state from pg_stat_replication where state = 'streaming' and application_name = any(%s)", regions)
    if len(states) < 2:
        raise Unavailable(f"{len(states)} of 2 replicas follow the primary")
    if SAFE and ("sync" not in states or query("show synchronous_standby_names") == ["*"]):
        raise Unavailable("Patroni has not chosen the synchronous replica yet")
    return "ready"


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        reference = self.rfile.read(int(self.headers["content-length"])).decode()
        self.respond(lambda: query("insert into payments values (%s) returning reference", reference))

    def do_GET(self) -> None:
        self.respond(readiness if self.path == "/ready" else lambda: query("select reference from payments"))

    def respond(self, operation: Callable[[], object]) -> None:
        try:
            body = json.dumps(operation()).encode()
            status = 200
        except (psycopg2.Error, Unavailable) as error:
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
