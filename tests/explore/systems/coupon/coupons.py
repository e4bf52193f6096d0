"""Issues and redeems coupons. With SAFE=true, one statement both checks a coupon and spends it."""

import os
import select
import time
from collections.abc import Callable
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from queue import Empty, LifoQueue
from typing import Any

import psycopg2
from psycopg2.extensions import POLL_OK, POLL_READ

SAFE = os.environ["SAFE"] == "true"
TIMEOUT_S = 2

idle: LifoQueue[Any] = LifoQueue()


def wait(connection: Any) -> None:
    """Closes a connection that fails or is late."""
    deadline = time.monotonic() + TIMEOUT_S
    try:
        while (state := connection.poll()) != POLL_OK:
            poller = select.poll()
            poller.register(connection, select.POLLIN if state == POLL_READ else select.POLLOUT)
            if not poller.poll(max(deadline - time.monotonic(), 0) * 1000):
                raise TimeoutError("the database does not answer")
    except (psycopg2.Error, TimeoutError):
        connection.close()
        raise


def count_rows(statement: str, *values: str) -> int:
    try:
        connection = idle.get_nowait()
    except Empty:
        connection = psycopg2.connect("host=db.internal user=postgres sslmode=disable gssencmode=disable", async_=True)
        wait(connection)
    cursor = connection.cursor()
    cursor.execute(statement, values)
    wait(connection)
    rows: int = cursor.rowcount
    idle.put(connection)
    return rows


def issue(code: str) -> HTTPStatus:
    count_rows("insert into coupons values (%s)", code)
    return HTTPStatus.CREATED


def redeem(code: str) -> HTTPStatus:
    if SAFE:
        spent = count_rows("update coupons set spent = true where code = %s and not spent", code)
    elif count_rows("select from coupons where code = %s and not spent", code):
        spent = count_rows("update coupons set spent = true where code = %s", code)
    else:
        spent = 0
    return HTTPStatus.OK if spent else HTTPStatus.CONFLICT


def readiness() -> HTTPStatus:
    count_rows("select from coupons limit 1")
    return HTTPStatus.OK


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        code = self.rfile.read(int(self.headers["content-length"])).decode()
        self.respond(lambda: issue(code) if self.path == "/coupons" else redeem(code))

    def do_GET(self) -> None:
        self.respond(readiness)

    def respond(self, operation: Callable[[], HTTPStatus]) -> None:
        try:
            status = operation()
        except (psycopg2.Error, TimeoutError) as error:
            self.log_error("%r", error)
            status = HTTPStatus.SERVICE_UNAVAILABLE
        self.send_response(status)
        self.send_header("content-length", "0")
        self.end_headers()

    def log_request(self, *_: Any) -> None:
        """Only errors are logged."""


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("0.0.0.0", 8080), Handler).serve_forever()
